//! Computes the row changes with which one surviving member founds the cluster again after its
//! quorum was lost. Pure.

pub(crate) mod backup;
pub(crate) mod record;

use crate::Result;
use crate::state::kv::{Batch, Reader};
use crate::state::record::{
    CaPhase, IncarnationRecord, Member, MemberRecord, MemberState, Record, RecoveriesRecord,
    RecoveryRecord, SettingsRecord,
};
use crate::state::{key, read};

/// The incarnation numbers that a recovery skips. Lost log entries may have used them, and data ids contain them.
const INCARNATION_GAP: u32 = 1 << 16;

/// What is known about a recovery.
#[derive(Clone, Copy, Debug, Default)]
pub struct Terms {
    /// Whether the rows are known to have every acknowledged write, so that nobody needs to confirm the recovery.
    pub is_lossless: bool,
    /// The epoch that the node's drives record. The new one is higher.
    pub epoch_of_drives: u32,
    /// See [`SettingsRecord::keeps_orphans_until_ms`].
    pub keeps_orphans_until_ms: u64,
}

/// Returns the changes, and the survivor's last incarnation, which gets this `nonce`. `end` is the term and the index
/// of the last log entry in the rows, and `now_ms` the time.
///
/// The other members become detached. They are draining, so that the survivor accepts writes on its own, and their shards
/// count again once they are readmitted.
pub fn refound(
    rows: &impl Reader,
    survivor: &Member,
    nonce: u64,
    end: (u64, u64),
    now_ms: u64,
    terms: Terms,
) -> Result<(Batch, IncarnationRecord)> {
    let mut batch = Batch::default();
    let mut ca = read::ca(rows)?;
    for Member { number, record } in read::members(rows)? {
        let (record, state, is_detached) = match record.state() {
            _ if number == survivor.number => (survivor.record.clone(), MemberState::Active, false),
            MemberState::Removed => continue,
            MemberState::Joining | MemberState::Leaving => (record, MemberState::Removed, false),
            MemberState::Active | MemberState::Out | MemberState::Draining => {
                (record, MemberState::Draining, true)
            }
        };
        ca.is_exposed |= state == MemberState::Removed;
        let record = MemberRecord {
            state: state.into(),
            is_detached,
            is_replacement: false,
            expected_drives: 0,
            ..record
        };
        batch.put(key::member(number), record.to_row());
        let incarnation = skip_ahead(rows, number, nonce)?;
        batch.put(key::incarnation(number), incarnation.to_row());
    }
    // The survivor's certificates may be in any phase of a rotation, so that rotation starts again.
    ca.set_phase(CaPhase::Idle);
    batch.put(key::CA, ca.to_row());
    let old = read::settings(rows)?;
    // Keep the position of an earlier, unconfirmed recovery: the former members' entries after it
    // are still lost.
    let (recovered_term, recovered_index) = if old.is_recovering {
        (old.recovered_term, old.recovered_index)
    } else {
        end
    };
    batch.put(
        key::SETTINGS,
        SettingsRecord {
            is_recovering: old.is_recovering || !terms.is_lossless,
            recovered_term,
            recovered_index,
            keeps_orphans_until_ms: terms.keeps_orphans_until_ms,
            epoch: next_epoch(&old, now_ms).max(terms.epoch_of_drives.saturating_add(1)),
            ..old.clone()
        }
        .to_row(),
    );
    let mut recoveries = read::recoveries(rows)?;
    let (term, index) = end;
    recoveries.push(RecoveryRecord {
        term,
        index,
        nonce,
        is_automatic: terms.is_lossless,
    });
    let excess = recoveries
        .len()
        .saturating_sub(RecoveriesRecord::LENGTH_MAX);
    recoveries.drain(..excess);
    batch.put(key::RECOVERIES, RecoveriesRecord { recoveries }.to_row());
    batch.delete(key::DIGEST);
    batch.delete(key::BACKUP);
    Ok((batch, skip_ahead(rows, survivor.number, nonce)?))
}

/// Returns the epoch after a recovery. It is the time in seconds, so that it also rises if one backup is recovered twice.
fn next_epoch(old: &SettingsRecord, now_ms: u64) -> u32 {
    let now_s = u32::try_from(now_ms / 1000).unwrap_or(0);
    now_s.max(old.epoch.saturating_add(1))
}

/// Returns a record for a node whose incarnation number is [`INCARNATION_GAP`] after its latest.
fn skip_ahead(rows: &impl Reader, node: u16, nonce: u64) -> Result<IncarnationRecord> {
    let latest = read::incarnation(rows, node)?.unwrap_or_default();
    Ok(IncarnationRecord {
        incarnation: latest.incarnation.saturating_add(INCARNATION_GAP),
        nonce,
        cores: Vec::new(),
    })
}
