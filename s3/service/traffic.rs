//! Counts the requests of one core by bucket and by access key, until the node collects the counts about a second
//! later.
//!
//! - Only the names of existing buckets and verified keys are recorded, so an unauthenticated client cannot invent
//!   names.
//! - A request counts for one key and for at most one bucket. There are no counts for a combination of a key and a
//!   bucket.
//! - Counting takes no lock. It allocates only when a core sees more names between two collections than ever before.

use std::hash::{BuildHasher, Hasher};
use std::ops::{AddAssign, Range};

use engine::{FixedState, io};
use hashbrown::HashTable;

use super::{Port, RequestRecord};
use crate::error::Code;
use crate::iam::principal::ANONYMOUS_NAME;
use crate::limits::TALLY_NAMES_MAX;

/// The key name under which a node's own reads for replication are counted. No key can have this name.
pub const REPLICATION_NAME: &str = "(replication)";

/// The traffic of some finished requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of requests, including those that failed.
    pub requests: u64,
    /// Requests that failed with an error of the status 4xx.
    pub client_errors: u64,
    /// Requests that failed with an error of the status 5xx, even if their response had begun with 200.
    pub server_errors: u64,
    /// Bytes of request bodies.
    pub bytes_in: u64,
    /// Bytes of responses, heads included.
    pub bytes_out: u64,
}

impl Counts {
    fn of(record: &RequestRecord<'_>) -> Counts {
        let status = record.error.map_or(record.status, Code::status);
        Counts {
            requests: 1,
            client_errors: (400..500).contains(&status).into(),
            server_errors: (status >= 500).into(),
            bytes_in: record.bytes_in,
            bytes_out: record.bytes_out,
        }
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.requests += other.requests;
        self.client_errors += other.client_errors;
        self.server_errors += other.server_errors;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
    }
}

/// A core's traffic since the last collection.
#[derive(Default)]
pub struct Tallies {
    /// The counts by bucket name. Requests to a view of a bucket's history count for that bucket.
    pub buckets: Tally,
    /// The counts by key name. Temporary credentials count for the key or the role whose permissions they have.
    /// Requests without a valid signature count for [`ANONYMOUS_NAME`].
    pub keys: Tally,
}

impl Tallies {
    /// Counts a finished request. `bucket` is the bucket that the request addressed, if that bucket exists.
    pub(super) fn count(&mut self, record: &RequestRecord<'_>, port: Port, bucket: Option<&str>) {
        let counts = Counts::of(record);
        let key = if port == Port::Replication {
            REPLICATION_NAME
        } else {
            record.principal.name().unwrap_or(ANONYMOUS_NAME)
        };

        self.keys.add(key, counts);
        if let Some(bucket) = bucket {
            self.buckets.add(bucket, counts);
        }
    }
}

/// The counts of at most [`TALLY_NAMES_MAX`] names.
pub struct Tally {
    /// All names, one after the other, so that a new name needs no allocation of its own.
    names: String,
    /// The range of each name in `names`, and its counts.
    entries: Vec<(Range<usize>, Counts)>,
    /// Positions in `entries`, by the hash of the name.
    positions: HashTable<usize>,
    /// The position of the last request's name. Consecutive requests often have the same name, so this usually avoids
    /// computing the hash.
    last_position: usize,
    /// A random seed, which prevents a tenant from choosing names whose hashes collide.
    seed: u64,
    /// The counts of the names that did not fit.
    overflow: Counts,
}

impl Default for Tally {
    fn default() -> Tally {
        Tally {
            names: String::new(),
            entries: Vec::new(),
            positions: HashTable::new(),
            last_position: 0,
            seed: io::random_u64(),
            overflow: Counts::default(),
        }
    }
}

impl Tally {
    /// Adds to the counts of a name.
    #[inline]
    pub fn add(&mut self, name: &str, counts: Counts) {
        if let Some((range, total)) = self.entries.get_mut(self.last_position)
            && self.names.as_bytes()[range.clone()] == *name.as_bytes()
        {
            *total += counts;
            return;
        }

        *self.find_or_insert(name) += counts;
    }

    /// Passes each name and its counts to `receive`, and empties the tally. Returns the counts of the names that did
    /// not fit.
    pub fn drain(&mut self, mut receive: impl FnMut(&str, Counts)) -> Counts {
        for (range, counts) in self.entries.drain(..) {
            receive(&self.names[range], counts);
        }

        self.names.clear();
        self.positions.clear();
        std::mem::take(&mut self.overflow)
    }

    fn find_or_insert(&mut self, name: &str) -> &mut Counts {
        let name_at = |position: &usize| &self.names.as_bytes()[self.entries[*position].0.clone()];
        let hash = seeded_hash(self.seed, name.as_bytes());

        let found = self
            .positions
            .find(hash, |position| name_at(position) == name.as_bytes());
        if let Some(position) = found {
            self.last_position = *position;
            return &mut self.entries[*position].1;
        }

        let position = self.entries.len();
        if position == TALLY_NAMES_MAX {
            return &mut self.overflow;
        }

        let rehash = |position: &usize| seeded_hash(self.seed, name_at(position));
        self.positions.insert_unique(hash, position, rehash);
        let start = self.names.len();
        self.names.push_str(name);
        self.entries
            .push((start..self.names.len(), Counts::default()));
        self.last_position = position;
        &mut self.entries[position].1
    }
}

fn seeded_hash(seed: u64, name: &[u8]) -> u64 {
    let mut hasher = FixedState.build_hasher();
    hasher.write_u64(seed);
    hasher.write(name);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::service::RequestId;

    fn requests(requests: u64) -> Counts {
        Counts {
            requests,
            ..Counts::default()
        }
    }

    fn drained(tally: &mut Tally) -> (BTreeMap<String, Counts>, Counts) {
        let mut named = BTreeMap::new();
        let overflow = tally.drain(|name, counts| {
            assert_eq!(named.insert(name.to_owned(), counts), None, "{name}");
        });
        (named, overflow)
    }

    #[test]
    fn a_full_tally_keeps_counting_its_names_and_has_room_again_after_a_collection() {
        let mut tally = Tally::default();
        for _ in 0..2 {
            for number in 0..TALLY_NAMES_MAX + 5 {
                tally.add(&format!("bucket-{number}"), requests(1));
            }
        }

        let (named, overflow) = drained(&mut tally);
        assert_eq!(named.len(), TALLY_NAMES_MAX);
        assert!(named.values().all(|counts| *counts == requests(2)));
        assert_eq!(overflow, requests(10));

        tally.add("late", requests(1));
        tally.add("late", requests(2));
        let expected = BTreeMap::from([("late".to_owned(), requests(3))]);
        assert_eq!(drained(&mut tally), (expected, requests(0)));
    }

    #[test]
    fn an_error_counts_even_if_its_response_began_with_200() {
        let errors = |status, error| {
            let counts = Counts::of(&RequestRecord {
                error,
                ..RequestRecord::unparsed(status, &RequestId::new(0))
            });
            (counts.client_errors, counts.server_errors)
        };

        assert_eq!(errors(200, None), (0, 0));
        assert_eq!(errors(304, None), (0, 0));
        assert_eq!(errors(404, Some(Code::NoSuchKey)), (1, 0));
        assert_eq!(errors(503, Some(Code::SlowDown)), (0, 1));
        assert_eq!(errors(200, Some(Code::InternalError)), (0, 1));
    }

    #[test]
    fn the_reads_of_replication_count_for_no_real_key() {
        let record = RequestRecord {
            principal: crate::iam::principal::Principal::Root("replication".into()),
            ..RequestRecord::unparsed(200, &RequestId::new(0))
        };
        let mut tallies = Tallies::default();
        tallies.count(&record, Port::Replication, Some("photos"));

        let (keys, _) = drained(&mut tallies.keys);
        assert_eq!(Vec::from_iter(keys.keys()), [REPLICATION_NAME]);
    }
}
