//! The `s/digest` row and the `s/process` rows: which entries and commands were applied.

use engine::ids::Origin;

use super::Record;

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
    const WHAT: &'static str = "digest record";
}

/// The process of a node that proposes commands.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ProcessRecord {
    /// Its number: how often the node has started.
    #[prost(uint32, tag = "1")]
    pub incarnation: u32,
    /// As in the command that began it.
    #[prost(fixed64, tag = "2")]
    pub nonce: u64,
    /// Which of its commands were executed, by core.
    #[prost(message, repeated, tag = "3")]
    pub cores: Vec<ExecutedCommands>,
    // Tag 4 is reserved: it was the time at the node.
}

impl ProcessRecord {
    /// Whether a command will never be executed from now on: it was, or its process has ended.
    pub fn has_executed(&self, origin: Origin, number: u64) -> bool {
        self.incarnation != origin.incarnation
            || self.cores.get(usize::from(origin.core)).is_some_and(|core| core.has(number))
    }
}

impl Record for ProcessRecord {
    const WHAT: &'static str = "process record";

    fn check(&self) -> Result<(), &'static str> {
        let ascend = |core: &ExecutedCommands| {
            core.gaps.len().is_multiple_of(2) && core.gaps.is_sorted_by(|a, b| a < b)
        };
        if self.cores.iter().all(ascend) { Ok(()) } else { Err("the gaps do not ascend") }
    }
}

/// The commands of one core that were executed. It numbers them in the order in which it proposes them.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ExecutedCommands {
    /// No later command was executed.
    #[prost(uint64, tag = "1")]
    pub next: u64,
    /// The ranges of earlier ones that were not: the first of each, and the one after its last.
    #[prost(uint64, repeated, tag = "2")]
    pub gaps: Vec<u64>,
}

impl ExecutedCommands {
    /// Whether a command was executed, or is too old to tell.
    pub fn has(&self, number: u64) -> bool {
        number < self.next && self.gaps.partition_point(|bound| *bound <= number).is_multiple_of(2)
    }

    /// Adds a command. False if it was executed before, or is too old to tell.
    pub fn add(&mut self, number: u64) -> bool {
        if number >= self.next {
            if number > self.next {
                self.gaps.extend([self.next, number]);
            }
            self.next = number + 1;
        } else {
            let after = self.gaps.partition_point(|bound| *bound <= number);
            if after.is_multiple_of(2) {
                return false;
            }
            let (start, end) = (self.gaps[after - 1], self.gaps[after]);
            let rest = [(start, number), (number + 1, end)].into_iter().filter(|(start, end)| start < end);
            self.gaps.splice(after - 1..=after, rest.flat_map(|(start, end)| [start, end]));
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
            let (mut executed, mut seen) = (ExecutedCommands::default(), BTreeSet::new());
            for number in numbers {
                prop_assert_eq!(executed.has(number), seen.contains(&number), "{} of {:?}", number, executed);
                prop_assert_eq!(executed.add(number), seen.insert(number), "{} of {:?}", number, executed);
                let record = ProcessRecord { cores: vec![executed.clone()], ..ProcessRecord::default() };
                prop_assert_eq!(ProcessRecord::from_row(&record.to_row()), Ok(record));
            }
        }
    }

    /// A command that is as old as that is refused rather than executed twice.
    #[test]
    fn the_oldest_gaps_are_forgotten() {
        let mut executed = ExecutedCommands::default();
        assert!((0..=MAX_GAPS as u64).all(|number| executed.add(2 * number + 1)));
        assert_eq!(executed.gaps.len(), 2 * MAX_GAPS);
        assert!(!executed.add(0) && executed.add(2));
    }
}
