//! The consistency check of the members' metadata, as in CockroachDB: all members hash their rows at the same log
//! entry, and commit the hashes (`s/check` rows).

use std::collections::BTreeMap;

use crate::state::apply::Transaction;
use crate::state::command::Outcome;
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::Record;

/// The result of a member's latest check.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct CheckRecord {
    /// The log entry after which the rows were hashed.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// See [`super::recount::Recount::finish`].
    #[prost(fixed64, tag = "2")]
    pub hash: u64,
}

impl Record for CheckRecord {
    const NAME: &'static str = "check record";
}

/// Begins a check, or reports a member's result. Either command is harmless if it is repeated or arrives late.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CheckRows {
    /// The proposer's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The proposer's result. `None` begins a check: every member hashes its rows as they are after this entry.
    #[prost(message, optional, tag = "2")]
    pub result: Option<CheckRecord>,
    /// Whether the proposer is waiting for the check, so that members should run it at full speed. This field affects
    /// no row.
    #[prost(bool, tag = "3")]
    pub is_urgent: bool,
}

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn check_rows(&mut self, command: &CheckRows) -> Outcome {
        let Ok(node) = u16::try_from(command.node) else {
            return Outcome::InvalidRecord;
        };
        match command.result {
            Some(result) => self.rows.put(key::check(node), result.to_row()),
            None => self.begins_check = true,
        }
        self.is_check_urgent |= command.is_urgent;
        Outcome::Done
    }
}

/// How a member's rows compare with those of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Agreement {
    /// A majority of all members has the same rows.
    Confirmed,
    /// A majority of all members agrees on different rows.
    Outvoted,
    /// There is no majority yet, but more members have this member's hash than any other hash.
    Unopposed,
    /// There is no majority yet, and at least as many members have some other hash.
    Disputed,
}

/// Compares this member's hash with the hashes of the other members. `own` is `None` if this member's recount failed,
/// and an element of `others` is `None` if that member has not reported a result.
pub fn compare(own: Option<u64>, others: &[Option<u64>]) -> Agreement {
    let members = others.len() + 1;
    let mut counts = BTreeMap::new();
    for hash in others.iter().chain([&own]).flatten() {
        *counts.entry(*hash).or_insert(0) += 1;
    }

    let agreeing = own.and_then(|own| counts.remove(&own)).unwrap_or(0);
    let opposing = counts.into_values().max().unwrap_or(0);

    if 2 * agreeing > members {
        Agreement::Confirmed
    } else if 2 * opposing > members {
        Agreement::Outvoted
    } else if agreeing > opposing {
        Agreement::Unopposed
    } else {
        Agreement::Disputed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_of_all_members_decides() {
        let [a, b] = [Some(1), Some(2)];
        assert_eq!(compare(a, &[]), Agreement::Confirmed);
        assert_eq!(compare(a, &[a, b]), Agreement::Confirmed);
        assert_eq!(compare(a, &[b, b]), Agreement::Outvoted);
        assert_eq!(compare(None, &[b, b]), Agreement::Outvoted);
        assert_eq!(compare(a, &[None, None]), Agreement::Unopposed);
        assert_eq!(compare(a, &[b, None]), Agreement::Disputed);
        assert_eq!(compare(a, &[a, b, b]), Agreement::Disputed);
        assert_eq!(compare(None, &[]), Agreement::Disputed);
    }

    #[test]
    fn the_bytes_are_frozen() {
        let result = Some(CheckRecord { index: 7, hash: 9 });
        let bytes = prost::Message::encode_to_vec(&CheckRows {
            node: 2,
            result,
            is_urgent: false,
        });
        assert_eq!(hex::encode(bytes), "0802120b0807110900000000000000");
    }
}
