//! Tracks each node's incarnation (one start of the node) and deduplicates its commands, so that apply executes a
//! command at most once. Also sets the time of each log entry.

use engine::ids::Origin;

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{Outcome, Stamp, StartIncarnation};
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::{Bytes16, IncarnationRecord, Record};

impl<R: Reader> Transaction<'_, R> {
    /// Begins an entry. Its time may precede that of earlier entries, so a wrong clock has no effect once corrected.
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
        // Earlier releases proposed each command only once, and their ids have no origin.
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
        // Refuse a node that was downgraded while the last other member was upgraded. That node
        // stops at the entry that raised the generation.
        let generation = crate::state::read::settings(&self.rows)?.raised_generation;
        if command
            .member
            .as_ref()
            .is_some_and(|member| member.generation < generation)
        {
            return Ok(Outcome::StartRefused);
        }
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
