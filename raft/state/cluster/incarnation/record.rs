//! Records of which entries and commands were applied: a running hash of the log (`s/digest` row), and each node's
//! latest incarnation (one start of the node) with its executed commands (`s/process` rows).

use engine::ids::Origin;

use crate::state::record::Record;

/// Maximum number of gaps that are kept per core.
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
