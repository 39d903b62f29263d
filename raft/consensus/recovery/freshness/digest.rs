//! Detects a member whose applied entries have diverged from the leader's.
//!
//! Every member keeps a running hash, its *digest*, of the entries that it applies and that have a *stamp* (the fields
//! that the leader adds to an entry). The leader puts its latest digest into each entry's stamp, and apply compares
//! that digest with its own before it executes the entry. Every startup commits an entry, so a member that has diverged
//! stops again at every startup.

use std::collections::VecDeque;

use engine::hash::crc32c;
use engine::ids::mix64;
use parking_lot::Mutex;

use super::{Evidence, Verdict, judge};
use crate::state::kv::Reader;
use crate::state::record::DigestRecord;
use crate::state::{key, read};
use crate::{Error, Result};

/// The number of digests that are kept. A stamp with an older digest is not compared.
const MAX_DIGESTS: usize = 1024;

/// The latest digests of this member, oldest first. The apply thread writes them, and the Raft core reads them.
#[derive(Debug, Default)]
pub struct Digests(Mutex<VecDeque<DigestRecord>>);

impl Digests {
    /// Resumes from the digest that is saved in the store.
    pub fn load(&self, rows: &impl Reader) -> Result<()> {
        let stored = read::record::<DigestRecord>(rows, key::DIGEST)?;
        *self.0.lock() = stored.into_iter().collect();
        Ok(())
    }

    /// Returns the digest of all entries applied so far.
    pub fn latest(&self) -> Option<DigestRecord> {
        self.0.lock().back().copied()
    }

    /// Adds the entry at `index` to the digest. `leader` is the digest in the entry's stamp.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if this member has diverged from the leader.
    pub fn add(&self, index: u64, entry: &[u8], leader: Option<DigestRecord>) -> Result<()> {
        let checksum = u64::from(crc32c(entry));
        let mut digests = self.0.lock();
        if let Some(leader) = leader
            && let Some(&own) = digests.iter().rfind(|digest| digest.index <= leader.index)
            && let Verdict::Stale(cause) = judge(Evidence::Digests { own, leader })
        {
            return Err(Error::stale(cause));
        }

        let previous_hash = digests.back().map_or(0, |last| last.hash);
        if digests.len() == MAX_DIGESTS {
            digests.pop_front();
        }
        digests.push_back(DigestRecord {
            index,
            hash: mix64(mix64(previous_hash ^ index) ^ checksum),
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_diverged_long_ago_is_refused() {
        let replica = |first: &[u8]| {
            let digests = Digests::default();
            digests.add(1, first, None).unwrap();
            (2..2000).for_each(|index| digests.add(index, b"same", digests.latest()).unwrap());
            digests
        };
        let leader = replica(b"a").latest();
        assert_eq!(replica(b"a").add(2000, b"next", leader), Ok(()));
        let error = replica(b"b").add(2000, b"next", leader).unwrap_err();
        assert!(error.to_string().contains("diverged"), "{error}");
    }
}
