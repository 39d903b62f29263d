//! Checks at startup that the Raft log and the metadata store are consistent, and decides how to recover. The decision
//! does no I/O.
//!
//! The store is only a cache, and is rebuilt if it is damaged or too old. But it is also a *witness*: it shows what the
//! log once contained, because a single node applies an entry only when the entry is durable in the log. If the log
//! does not have the store's last applied entry (A in the table), then the log and the store come from different times
//! or nodes, and starting would lose acknowledged writes.
//!
//! |     | log                            | store             | meaning                                             | action                                  |
//! |-----|--------------------------------|-------------------|-----------------------------------------------------|-----------------------------------------|
//! | T1  | empty                          | empty             | a new node, or one killed before it founded         | found after `init`, else join or refuse |
//! | T2  | empty                          | anything else     | the log is missing                                  | refuse                                  |
//! | T3  | starts at entry 0              | empty             | a crash before anything was persisted               | apply the whole log                     |
//! | T4  | has A, or is purged up to it   | has A             | the usual case                                      | apply the rest                          |
//! | T5  | purged beyond A                | empty, or has A   | the store is missing, or an older copy              | rebuild                                 |
//! | T6  | any other                      | damaged           | a bad sector, or a missing file                     | rebuild                                 |
//! | T7  | a different entry at A         | has A             | log and store of different nodes or timelines       | refuse                                  |
//! | T8  | ends before A, one voter       | has or once had A | an older copy of the log                            | refuse                                  |
//! | T9  | ends before A, several voters  | has A             | a snapshot was installed, the log not yet truncated | continue from the snapshot              |
//!
//! The table for the log itself is in `wal/recovery.rs`.

use crate::consensus::applied_state::AppliedState;
use crate::consensus::types::LogId;
use crate::consensus::wal::Wal;
use crate::state::kv::{Kv, Reader};
use crate::{Error, Result};

/// A summary of the log at startup.
#[derive(Clone, Debug, Default)]
pub struct LogContents {
    /// A vote was saved.
    pub voted: bool,
    /// The last purged entry.
    pub purged: Option<LogId>,
    /// The last entry, purged or not.
    pub last: Option<LogId>,
    /// The entry at the store's last applied index, purged or not.
    pub at_applied: Option<LogId>,
}

impl LogContents {
    /// Reads the summary from a log.
    pub fn of(wal: &Wal, store: &StoreContents) -> LogContents {
        LogContents {
            voted: wal.vote().is_some(),
            purged: wal.purged(),
            last: wal.last(),
            at_applied: store
                .applied
                .last
                .and_then(|applied| wal.id_at(applied.index)),
        }
    }
}

/// A summary of the store at startup.
#[derive(Clone, Debug, Default)]
pub struct StoreContents {
    /// The applied state; the default if the store has none.
    pub applied: AppliedState,
    /// The latest applied state that the store is known to have had.
    pub once_applied: AppliedState,
    /// Why the store cannot be used.
    pub damage: Option<Error>,
}

impl StoreContents {
    /// Reads the summary from a store.
    ///
    /// # Errors
    /// Fails if the store was written by another version.
    pub fn of(store: &impl Kv) -> Result<StoreContents> {
        let mut contents = StoreContents::default();
        match read_applied(&store.snapshot()) {
            Ok(applied) => contents.applied = applied,
            Err(error @ Error::StoreDamaged(_)) => contents.damage = Some(error),
            Err(error @ Error::Corrupt { .. }) => {
                contents.damage = Some(Error::StoreDamaged(error.to_string()))
            }
            Err(error) => return Err(error),
        }

        // The store may have applied more than it has persisted.
        let written = store
            .last_written()
            .and_then(|row| AppliedState::from_row(&row).ok());
        let later = written.filter(|written| written.last > contents.applied.last);
        contents.once_applied = later.unwrap_or_else(|| contents.applied.clone());
        Ok(contents)
    }
}

/// Reads the applied state. Also checks that the members and the settings are readable, because startup needs them
/// before it can rebuild the store.
fn read_applied(rows: &impl Reader) -> Result<AppliedState> {
    let applied = AppliedState::read(rows)?;
    if applied.last.is_none() {
        let stray_rows = || Error::StoreDamaged("it has rows, but no applied state".to_owned());
        rows.scan(&[0], &[0xff], &mut |_, _| Err(stray_rows()))?;
    }

    crate::state::read::members(rows)?;
    crate::state::read::settings(rows)?;
    Ok(applied)
}

/// The action to take at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartAction {
    /// Log and store are both empty: the group may be founded.
    New,
    /// Rebuild the store first, for this reason.
    Rebuild(Error),
    /// Apply the log entries after the last applied entry.
    Apply,
}

/// Decides according to the table at the top of this module. `id` is this node's id in the group.
///
/// # Errors
/// Returns [`Error::Lost`] in the cases in which the table says "refuse".
pub fn decide(log: &LogContents, store: &StoreContents, id: u64) -> Result<StartAction> {
    let witness = &store.once_applied;
    let lost = |what: &str| {
        let index = witness.last_index();
        Error::Lost(format!(
            "the metadata store ends at entry {index}, but the log {what}"
        ))
    };

    // Without a log, the node must be new.
    if !log.voted && log.last.is_none() {
        if witness.last.is_some() || store.damage.is_some() {
            return Err(lost("is missing"));
        }
        engine::reach!("start-founds-the-group");
        return Ok(StartAction::New);
    }

    // The only voter applies only durable entries, so a log that ends before the store has lost entries. Check this
    // before a rebuild erases the evidence.
    let index_of = |id: Option<LogId>| id.map(|id| id.index);
    let end = index_of(log.last);
    if end < index_of(witness.last) && witness.membership.membership().voter_ids().eq([id]) {
        engine::reach!("log-ends-before-the-store");
        return Err(lost(&format!("ends at entry {}", end.unwrap_or(0))));
    }

    // Rebuild a store that is damaged, or that the log does not continue.
    if let Some(damage) = &store.damage {
        return Ok(StartAction::Rebuild(damage.clone()));
    }
    if index_of(log.purged) > index_of(store.applied.last) {
        let cause = "it is missing, or older than the log".to_owned();
        return Ok(StartAction::Rebuild(Error::StoreDamaged(cause)));
    }

    // Otherwise the log must agree with the store about the last applied entry.
    let Some(applied) = store.applied.last else {
        engine::reach!("start-applies-all-of-the-log");
        return Ok(StartAction::Apply);
    };
    let applied_index = applied.index;
    if end >= Some(applied_index) && log.at_applied != Some(applied) {
        return Err(Error::Lost(format!(
            "the metadata store and the log differ at entry {applied_index}"
        )));
    }

    engine::reach!(
        "start-with-the-log-purged-to-the-mark",
        log.purged == Some(applied)
    );
    engine::reach!(
        "start-with-all-of-the-log-applied",
        end == Some(applied_index)
    );
    engine::reach!(
        "start-applies-the-rest-of-the-log",
        end > Some(applied_index)
    );
    Ok(StartAction::Apply)
}

#[cfg(test)]
mod tests;
