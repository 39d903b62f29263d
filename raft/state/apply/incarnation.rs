//! What an entry's time means, and which commands were executed before.

use engine::ids::Origin;

use super::{Change, Session};
use crate::Result;
use crate::consensus::proposal::Stamp;
use crate::state::command::{Outcome, StartProcess};
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::{Bytes16, ProcessRecord, Record};

impl<R: Reader> Session<'_, R> {
    /// Begins an entry. Its time may be before that of earlier entries: a wrong clock has no effect once it is corrected.
    pub fn begin_entry(&mut self, stamp: Stamp) -> Result<()> {
        self.write_released();
        self.now_ms = stamp.at_ms;
        self.passed_ms = stamp.passed_ms;
        self.is_from_member = stamp.proposer == 0 || self.may_propose(stamp.proposer)?;
        Ok(())
    }

    /// Whether to execute a command: not if it was executed before, nor if the process that proposed it has ended.
    pub(super) fn admit(&mut self, command_id: Bytes16) -> Result<bool> {
        if !self.is_from_member {
            return Ok(false);
        }
        // Earlier versions proposed each command once.
        let Some((origin, number)) = Origin::of(command_id.to_bytes()) else { return Ok(true) };
        let process = self.process(origin.node)?;
        if process.incarnation != origin.incarnation {
            engine::reach!("command-of-an-ended-process");
            return Ok(false);
        }
        let core = usize::from(origin.core);
        if process.cores.len() <= core {
            process.cores.resize_with(core + 1, Default::default);
        }
        let is_new = process.cores[core].add(number);
        engine::reach!("command-repeated", !is_new);
        Ok(is_new || engine::canary!("executed-commands-forgotten"))
    }

    pub(super) fn start_process(
        &mut self,
        command: StartProcess,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Ok(node) = u16::try_from(command.node) else { return Ok(Outcome::InvalidRecord) };
        let process = self.process(node)?;
        let is_known = process.incarnation == 0 || command.known.contains(&process.nonce);
        if process.nonce != command.nonce && command.remembers && !is_known {
            engine::reach!("data-directory-has-forgotten");
            return Ok(Outcome::PreconditionFailed);
        }
        if process.nonce != command.nonce {
            let incarnation = process.incarnation + 1;
            *process = ProcessRecord { incarnation, nonce: command.nonce, ..ProcessRecord::default() };
        }
        if let Some(member) = command.member {
            self.describe_member(node, member, changes)?;
        }
        Ok(Outcome::Done)
    }

    /// Writes what changed of processes.
    pub(super) fn finish_processes(&mut self) {
        for node in std::mem::take(&mut self.processes) {
            self.rows.put(key::process(node), self.applier.processes[&node].to_row());
        }
    }

    /// A node's process, which the caller is about to change.
    fn process(&mut self, node: u16) -> Result<&mut ProcessRecord> {
        if !self.processes.contains(&node) {
            self.processes.push(node);
        }
        if !self.applier.processes.contains_key(&node) {
            let record = self.record(&key::process(node))?.unwrap_or_default();
            self.applier.processes.insert(node, record);
        }
        Ok(self.applier.processes.entry(node).or_default())
    }
}
