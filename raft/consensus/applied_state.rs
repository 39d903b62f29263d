//! The `s/applied` row, which records how far the log has been applied to the store. Every batch writes this row.

use super::types::{LogId, StoredMembership};
use super::wal::record::{Cursor, log_id_bytes, put_membership, take_membership};
use crate::state::key::APPLIED;
use crate::state::kv::Reader;

/// The version of the applied-state row, and of the row layout as a whole. Version 1 had separate rows for current
/// object versions, and version 2 had no placement index.
const APPLIED_VERSION: u8 = 3;
/// The usual length of the applied-state row in a cluster of about five members, in bytes.
const USUAL_APPLIED_BYTES: usize = 256;
const OLD_LAYOUT: &str = "cannot read a metadata store that was written by an earlier version: \
    run that version, and copy the objects to a new cluster";

/// How far the log has been applied to the store.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AppliedState {
    /// The last entry that was applied.
    pub last: Option<LogId>,
    /// The last membership that was applied.
    pub membership: StoredMembership,
}

impl AppliedState {
    /// Returns the index of the last applied entry; 0 if there is none.
    pub(crate) fn last_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index)
    }

    /// Encodes the `s/applied` row: the version; two log ids, each preceded by a presence byte; the membership.
    pub fn to_row(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(USUAL_APPLIED_BYTES);
        row.push(APPLIED_VERSION);

        for id in [&self.last, self.membership.log_id()] {
            row.push(u8::from(id.is_some()));
            row.extend(id.as_ref().map(log_id_bytes).unwrap_or_default());
        }

        put_membership(&mut row, self.membership.membership());
        row
    }

    /// Decodes the `s/applied` row.
    ///
    /// # Errors
    /// Fails if the row is corrupt, or has a different version.
    pub fn from_row(row: &[u8]) -> crate::Result<AppliedState> {
        if matches!(row.first(), Some(1 | 2)) {
            return Err(crate::Error::Refused(OLD_LAYOUT.to_owned()));
        }
        AppliedState::parse(row).ok_or(crate::Error::Corrupt {
            what: "applied state",
            why: "it cannot be decoded",
        })
    }

    fn parse(row: &[u8]) -> Option<AppliedState> {
        let mut cursor = Cursor(row);
        if cursor.byte()? != APPLIED_VERSION {
            return None;
        }

        let mut ids = [None, None];
        for id in &mut ids {
            if cursor.byte()? != 0 {
                *id = Some(cursor.log_id()?);
            }
        }

        let membership = take_membership(&mut cursor)?;
        if !cursor.0.is_empty() {
            return None;
        }

        let [last, membership_log_id] = ids;
        Some(AppliedState {
            last,
            membership: StoredMembership::new(membership_log_id, membership),
        })
    }

    /// Reads the applied state from a store; returns the default if there is none.
    pub fn read(reader: &(impl Reader + ?Sized)) -> crate::Result<AppliedState> {
        reader
            .get(APPLIED)?
            .map_or(Ok(AppliedState::default()), |row| {
                AppliedState::from_row(&row)
            })
    }

    /// Like [`AppliedState::read`], but decodes only the index of the last entry. Returns 0 if no entry was applied.
    pub(crate) fn read_index(reader: &impl Reader) -> crate::Result<u64> {
        let Some(row) = reader.get(APPLIED)? else {
            return Ok(0);
        };

        // The presence byte 1 means that the id of the last entry follows.
        if let Some(rest) = row.strip_prefix(&[APPLIED_VERSION, 1])
            && let Some(last) = Cursor(rest).log_id()
        {
            return Ok(last.index);
        }

        Ok(AppliedState::from_row(&row)?.last_index())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::consensus::types::{Membership, log_id};
    use crate::state::kv::{Batch, Kv, MemoryKv};

    #[test]
    fn the_bytes_of_the_applied_state_are_frozen() {
        let nodes = BTreeMap::from([(
            1,
            openraft::BasicNode {
                addr: "a:1".to_owned(),
            },
        )]);
        let members =
            Membership::new(vec![BTreeSet::from([1])], nodes).expect("a voter that is a node");
        let state = AppliedState {
            last: Some(log_id(3, 1, 9)),
            membership: StoredMembership::new(Some(log_id(1, 1, 0)), members),
        };
        assert_eq!(hex::encode(state.to_row()), GOLDEN);
        assert_eq!(
            AppliedState::from_row(&state.to_row()).expect("decodes"),
            state
        );
        let empty = AppliedState::default();
        assert_eq!(
            AppliedState::from_row(&empty.to_row()).expect("decodes"),
            empty
        );
    }

    #[test]
    fn a_truncated_or_later_version_applied_state_is_refused() {
        let row = AppliedState {
            last: Some(log_id(3, 1, 9)),
            ..AppliedState::default()
        }
        .to_row();
        for len in 0..row.len() {
            assert!(AppliedState::from_row(&row[..len]).is_err(), "cut at {len}");
        }
        assert!(AppliedState::from_row(&[&[4], &row[1..]].concat()).is_err());
        assert!(AppliedState::from_row(&[&row[..], &[0]].concat()).is_err());
    }

    /// Its blobs are in no placement index, so the inventory would delete them all as orphans.
    #[test]
    fn a_store_of_an_earlier_layout_is_refused_with_advice() {
        for version in [1, 2] {
            let kv = MemoryKv::new();
            let mut batch = Batch::default();
            batch.put(
                APPLIED,
                [&[version], &hex::decode(GOLDEN).expect("hex")[1..]].concat(),
            );
            kv.write(batch).expect("writes");
            assert_eq!(
                AppliedState::read(&kv.snapshot()),
                Err(crate::Error::Refused(OLD_LAYOUT.to_owned()))
            );
        }
    }

    const GOLDEN: &str = "0301030000000000000001000000000000000900000000000000010100000000000000010000000000000000000000000000000100000001000000010000000000000001000000010000000000000003000000613a31";
}
