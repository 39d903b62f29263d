//! Tracks which entries and commands were applied. The `s/digest` row holds a running hash of the log. The `s/process`
//! rows hold each node's latest *incarnation* (one run of the node's process), with the commands of that incarnation
//! that were executed.
//!
//! Apply uses the incarnations to execute each command at most once. This module also sets the time of each log entry.

use engine::ids::Origin;

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{Outcome, Stamp};
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::{Bytes16, MemberRecord, Record};

/// Maximum number of gaps (ranges of command numbers that were not executed) that are kept per core.
const MAX_GAPS: usize = 64;

/// A running hash of the applied entries.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct DigestRecord {
    /// The log index of the last entry that the hash covers.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The hash.
    #[prost(fixed64, tag = "2")]
    pub hash: u64,
}

impl Record for DigestRecord {
    const NAME: &'static str = "digest record";
}

/// A node's latest incarnation, which alone may propose commands for that node.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct IncarnationRecord {
    /// The incarnation number: how many times the node has started.
    #[prost(uint32, tag = "1")]
    pub incarnation: u32,
    /// The nonce from the command that started this incarnation.
    #[prost(fixed64, tag = "2")]
    pub nonce: u64,
    /// Which of its commands were executed, by core.
    #[prost(message, repeated, tag = "3")]
    pub cores: Vec<ExecutedCommands>,
    // Tag 4 is reserved: it was the time at the node.
}

impl IncarnationRecord {
    /// Whether a command can no longer be executed: it already was, or its incarnation has ended.
    pub fn has_executed(&self, origin: Origin, number: u64) -> bool {
        self.incarnation != origin.incarnation
            || self
                .cores
                .get(usize::from(origin.core))
                .is_some_and(|core| core.contains(number))
    }
}

impl Record for IncarnationRecord {
    const NAME: &'static str = "incarnation record";

    fn check(&self) -> Result<(), &'static str> {
        let are_ascending_pairs = self
            .cores
            .iter()
            .all(|core| core.gaps.len().is_multiple_of(2) && core.gaps.is_sorted_by(|a, b| a < b));
        if are_ascending_pairs {
            Ok(())
        } else {
            Err("the gaps in the command numbers are not ascending pairs")
        }
    }
}

/// The set of one core's executed commands. A core numbers its commands in the order in which it proposes them.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ExecutedCommands {
    /// One more than the highest executed command number.
    #[prost(uint64, tag = "1")]
    pub next: u64,
    /// The ranges of lower numbers that were not executed, as pairs of start (inclusive) and end (exclusive).
    #[prost(uint64, repeated, tag = "2")]
    pub gaps: Vec<u64>,
}

impl ExecutedCommands {
    /// Whether a command was executed, or is older than the tracked gaps.
    pub fn contains(&self, number: u64) -> bool {
        number < self.next
            && self
                .gaps
                .partition_point(|bound| *bound <= number)
                .is_multiple_of(2)
    }

    /// Marks a command as executed. Returns false if it already was, or is older than the tracked gaps.
    pub fn add(&mut self, number: u64) -> bool {
        if number >= self.next {
            if number > self.next {
                self.gaps.extend([self.next, number]);
            }
            self.next = number + 1;
        } else {
            let end_index = self.gaps.partition_point(|bound| *bound <= number);
            if end_index.is_multiple_of(2) {
                return false;
            }

            let start = self.gaps[end_index - 1];
            let end = self.gaps[end_index];
            let remaining_gaps = [(start, number), (number + 1, end)]
                .into_iter()
                .filter(|(start, end)| start < end);
            self.gaps.splice(
                end_index - 1..=end_index,
                remaining_gaps.flat_map(|(start, end)| [start, end]),
            );
        }

        if self.gaps.len() > 2 * MAX_GAPS {
            self.gaps.drain(..2);
        }
        true
    }
}

/// Begins a node's next incarnation. From then on, apply ignores commands from its earlier incarnations.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct StartIncarnation {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Chosen randomly by the incarnation. Makes this command idempotent, and distinguishes incarnations.
    #[prost(fixed64, tag = "2")]
    pub nonce: u64,
    /// The member record that the node reports.
    #[prost(message, optional, tag = "3")]
    pub member: Option<MemberRecord>,
    /// The nonces of the incarnations recorded in the data directory, if `check_known` is set. Earlier releases
    /// recorded none.
    #[prost(fixed64, repeated, tag = "4")]
    pub known_nonces: Vec<u64>,
    /// Refuse the command unless the node's latest incarnation is in `known_nonces`.
    #[prost(bool, tag = "5")]
    pub check_known: bool,
}

/// A command without effect.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Noop {}

impl<R: Reader> Transaction<'_, R> {
    /// Begins an entry. An entry's time may be earlier than that of previous entries, so that a wrong clock has no
    /// lasting effect once it is corrected.
    pub fn begin_entry(&mut self, stamp: Stamp) -> Result<()> {
        self.write_released();
        self.write_census();
        self.now_ms = stamp.at_ms;
        self.passed_ms = stamp.passed_ms;
        self.is_from_member = stamp.proposer == 0 || self.may_propose(stamp.proposer)?;
        Ok(())
    }

    /// Whether to execute a command. Rejects duplicates, and commands from a removed member or a superseded
    /// incarnation.
    pub(crate) fn admit(&mut self, command_id: Bytes16) -> Result<bool> {
        if !self.is_from_member {
            return Ok(false);
        }

        // An id without an origin cannot be checked for duplicates. Earlier releases, which proposed each command only
        // once, used such ids. A few internal commands that are harmless to repeat, such as `StartIncarnation`, still
        // have an id of all zeros.
        let Some((origin, number)) = Origin::of(command_id.to_bytes()) else {
            return Ok(true);
        };

        let record = self.incarnation_mut(origin.node)?;
        if record.incarnation != origin.incarnation {
            engine::reach!("command-of-an-ended-process");
            return Ok(false);
        }

        let core = usize::from(origin.core);
        if record.cores.len() <= core {
            record.cores.resize_with(core + 1, Default::default);
        }
        let is_new = record.cores[core].add(number);
        engine::reach!("command-repeated", !is_new);
        Ok(is_new)
    }

    pub(crate) fn start_incarnation(
        &mut self,
        command: StartIncarnation,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Ok(node) = u16::try_from(command.node) else {
            return Ok(Outcome::InvalidRecord);
        };

        // Refuse a node that was downgraded while the last of the other members was being upgraded. Such a node stops
        // when it reaches the entry that raised the generation.
        let generation = crate::state::read::settings(&self.rows)?.raised_generation;
        if command
            .member
            .as_ref()
            .is_some_and(|member| member.generation < generation)
        {
            return Ok(Outcome::StartRefused);
        }

        // A data directory that does not know the node's latest incarnation is stale. If the nonce is already the
        // latest, the command is a repetition.
        let record = self.incarnation_mut(node)?;
        let is_known = record.incarnation == 0 || command.known_nonces.contains(&record.nonce);
        if record.nonce != command.nonce && command.check_known && !is_known {
            engine::reach!("data-directory-has-forgotten");
            return Ok(Outcome::StartRefused);
        }

        if record.nonce != command.nonce {
            let incarnation = record.incarnation + 1;
            *record = IncarnationRecord {
                incarnation,
                nonce: command.nonce,
                ..IncarnationRecord::default()
            };
        }

        if let Some(member) = command.member {
            self.update_member(node, member, changes)?;
        }
        Ok(Outcome::Done)
    }

    /// Writes the incarnation records that this transaction changed.
    pub(crate) fn write_incarnations(&mut self) {
        for node in std::mem::take(&mut self.dirty_incarnations) {
            self.rows.put(
                key::incarnation(node),
                self.applier.incarnations[&node].to_row(),
            );
        }
    }

    /// Returns a node's incarnation record and marks it dirty.
    fn incarnation_mut(&mut self, node: u16) -> Result<&mut IncarnationRecord> {
        if !self.dirty_incarnations.contains(&node) {
            self.dirty_incarnations.push(node);
        }

        if !self.applier.incarnations.contains_key(&node) {
            let record = self.record(&key::incarnation(node))?.unwrap_or_default();
            self.applier.incarnations.insert(node, record);
        }
        Ok(self.applier.incarnations.entry(node).or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_command_counts_once_in_whatever_order(numbers in prop::collection::vec(0..40u64, 0..80)) {
            let mut executed = ExecutedCommands::default();
            let mut seen = BTreeSet::new();
            for number in numbers {
                prop_assert_eq!(executed.contains(number), seen.contains(&number), "{} of {:?}", number, executed);
                prop_assert_eq!(executed.add(number), seen.insert(number), "{} of {:?}", number, executed);
                let record = IncarnationRecord { cores: vec![executed.clone()], ..IncarnationRecord::default() };
                prop_assert_eq!(IncarnationRecord::from_row(&record.to_row()), Ok(record));
            }
        }
    }

    /// A command older than the tracked gaps is refused rather than executed twice.
    #[test]
    fn the_oldest_gaps_are_forgotten() {
        let mut executed = ExecutedCommands::default();
        assert!((0..=MAX_GAPS as u64).all(|number| executed.add(2 * number + 1)));
        assert_eq!(executed.gaps.len(), 2 * MAX_GAPS);
        assert!(!executed.add(0) && executed.add(2));
    }
}
