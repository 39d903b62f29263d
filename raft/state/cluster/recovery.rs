//! Computes the row changes with which one surviving member restarts the cluster after the quorum was lost. This module
//! only reads rows; the caller writes the changes.
//!
//! Also defines the list of past recoveries (`s/recoveries` row, since generation 8), and the description of a backup
//! (`s/backup` row), which exists only in backup files.

use crate::Result;
use crate::state::kv::{Batch, Reader};
use crate::state::record::{
    CaPhase, IncarnationRecord, Member, MemberRecord, MemberState, Record, SettingsRecord,
};
use crate::state::{key, read};

/// One recovery.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct RecoveryRecord {
    /// The term of the last log entry that the recovery kept.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The index of that entry.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// A random number that distinguishes this recovery from a recovery of another copy of the metadata that has the
    /// same last entry.
    #[prost(fixed64, tag = "3")]
    pub nonce: u64,
    /// Whether a node restored itself automatically, in which case no operator has agreed to the loss of later entries.
    #[prost(bool, tag = "4")]
    pub is_automatic: bool,
}

/// The latest recoveries, whether they were confirmed or not.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RecoveriesRecord {
    /// At most [`RecoveriesRecord::LENGTH_MAX`], oldest first.
    #[prost(message, repeated, tag = "1")]
    pub recoveries: Vec<RecoveryRecord>,
}

impl RecoveriesRecord {
    /// The number of recoveries that are remembered.
    pub const LENGTH_MAX: usize = 64;
}

impl Record for RecoveriesRecord {
    const NAME: &'static str = "record of recoveries";
}

/// The origin of a backup.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct BackupRecord {
    /// The cluster's id, 16 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub cluster: Vec<u8>,
    /// The cluster's name.
    #[prost(string, tag = "2")]
    pub cluster_name: String,
    /// When the backup was taken, milliseconds since 1970.
    #[prost(uint64, tag = "3")]
    pub taken_ms: u64,
}

impl Record for BackupRecord {
    const NAME: &'static str = "backup record";
}

/// A recovery skips this many incarnation numbers. Lost log entries may have used those numbers, and data ids contain
/// them, so reusing a number could repeat an id.
const INCARNATION_GAP: u32 = 1 << 16;

/// The facts about a recovery that the caller supplies, because the rows do not show them.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecoveryParams {
    /// Whether the rows are known to have every acknowledged write, so that nobody needs to confirm the recovery.
    pub is_lossless: bool,
    /// The highest [epoch](SettingsRecord::epoch) that is recorded on the node's drives. The recovery chooses a higher
    /// epoch.
    pub epoch_of_drives: u32,
    /// See [`SettingsRecord::keeps_orphans_until_ms`].
    pub keeps_orphans_until_ms: u64,
}

/// Returns the row changes that make `survivor` the cluster's only active member, and the survivor's latest incarnation
/// record, which gets this `nonce`. `end` is the term and the index of the last log entry that the rows include, and
/// `now_ms` is the current time.
///
/// The other members become *detached*: they cannot connect until they are readmitted. They are also set to draining,
/// so that the survivor can accept writes on its own. Their shards count again once they are readmitted. Members that
/// were joining or leaving are removed.
pub fn recreate_group(
    rows: &impl Reader,
    survivor: &Member,
    nonce: u64,
    end: (u64, u64),
    now_ms: u64,
    params: RecoveryParams,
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

    // The survivor's certificates may be in any phase of a CA rotation, so restart the rotation from the beginning.
    ca.set_phase(CaPhase::Idle);
    batch.put(key::CA, ca.to_row());

    let old = read::settings(rows)?;
    // If an earlier recovery is still unconfirmed, keep its log position, because the former members' entries after
    // that position are still lost.
    let (recovered_term, recovered_index) = if old.is_recovering {
        (old.recovered_term, old.recovered_index)
    } else {
        end
    };
    batch.put(
        key::SETTINGS,
        SettingsRecord {
            is_recovering: old.is_recovering || !params.is_lossless,
            recovered_term,
            recovered_index,
            keeps_orphans_until_ms: params.keeps_orphans_until_ms,
            epoch: next_epoch(&old, now_ms).max(params.epoch_of_drives.saturating_add(1)),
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
        is_automatic: params.is_lossless,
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

/// Returns the epoch after a recovery. The epoch is based on the time in seconds, so that it increases even if the same
/// backup is recovered twice.
fn next_epoch(old: &SettingsRecord, now_ms: u64) -> u32 {
    let now_s = u32::try_from(now_ms / 1000).unwrap_or(0);
    now_s.max(old.epoch.saturating_add(1))
}

/// Returns an incarnation record for a node, whose number is [`INCARNATION_GAP`] above the node's latest.
fn skip_ahead(rows: &impl Reader, node: u16, nonce: u64) -> Result<IncarnationRecord> {
    let latest = read::incarnation(rows, node)?.unwrap_or_default();
    Ok(IncarnationRecord {
        incarnation: latest.incarnation.saturating_add(INCARNATION_GAP),
        nonce,
        cores: Vec::new(),
    })
}
