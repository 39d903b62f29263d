//! Checks at start-up that the Raft log and the metadata store are consistent, and decides how to recover. Pure.
//!
//! A single node applies an entry only once it is durable in the log (for clusters, see T16), and the log is purged only
//! up to the entry persisted in the store.
//!
//! A killed process leaves the store complete; a machine crash loses a suffix of the unpersisted writes. So
//! after a crash, the store's last applied entry (A below) lies between the log's purge point and its end. In any other
//! state, log and store come from different times or nodes, and starting would lose acknowledged writes or bring back
//! deleted data.
//!
//! |     | log                            | store            | meaning                                                | action                                  |
//! |-----|--------------------------------|------------------|--------------------------------------------------------|-----------------------------------------|
//! | T1  | empty                          | empty            | a new node, or one killed before it founded its group  | found after `init`, else join or refuse |
//! | T2  | empty                          | has A            | the log is missing                                     | refuse                                  |
//! | T3  | empty                          | rows, no A       | the log is missing                                     | refuse                                  |
//! | T4  | only the founding entry        | empty            | a crash while the group was founded                    | apply it, lead                          |
//! | T5  | starts at entry 0              | empty            | a crash before anything was persisted                  | apply the whole log                     |
//! | T6  | starts at entry 0              | rows, no A       | a replacement of all rows was interrupted              | delete the rows, apply the whole log    |
//! | T7  | only a vote                    | rows, no A       | the same, on a newly joined member                     | delete the rows, wait for the leader    |
//! | T8  | purged                         | empty            | the store is missing                                   | refuse                                  |
//! | T9  | purged                         | rows, no A       | a replacement was interrupted, its source is lost      | refuse                                  |
//! | T10 | purged beyond A                | has A            | an older copy of the store                             | refuse                                  |
//! | T11 | purged up to A                 | has A            | a crash after a snapshot and its purge                 | apply the rest                          |
//! | T12 | starts at or before A          | has A            | a crash between a snapshot and its purge, or any other | apply the rest                          |
//! | T13 | ends at A                      | has A            | everything was applied                                 | continue                                |
//! | T14 | a different entry at A         | has A            | log and store of different nodes or histories          | refuse                                  |
//! | T15 | ends before A, one member      | has A            | an older copy of the log                               | refuse                                  |
//! | T16 | ends before A, several members | has A            | a snapshot was installed, the log not yet truncated    | continue from the snapshot              |
//! | T17 | any                            | A does not parse | corruption                                             | refuse                                  |
//!
//! The table for the log itself is in `wal/recovery.rs`.

use std::ops::ControlFlow;

use super::applier::AppliedState;
use super::types::LogId;
use crate::state::kv::Reader;
use crate::{Error, Result};

/// A summary of the log at start-up.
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

/// A summary of the store at start-up.
#[derive(Clone, Debug, Default)]
pub struct StoreContents {
    /// The applied state; the default if the store has none.
    pub applied: AppliedState,
    /// The store has rows but no applied state.
    pub stray_rows: bool,
}

impl StoreContents {
    /// Reads the summary from a store.
    ///
    /// # Errors
    /// The store fails, or its applied state does not parse.
    pub fn of(reader: &impl Reader) -> Result<StoreContents> {
        let applied = AppliedState::read(reader).map_err(|error| match error {
            Error::Corrupt { what, why } => refused(format!(
                "the {what} of the metadata store is damaged ({why})"
            )),
            other => other,
        })?;
        let mut stray_rows = false;
        if applied.last.is_none() {
            reader.scan(&[0], &[0xff], &mut |_, _| {
                stray_rows = true;
                Ok(ControlFlow::Break(()))
            })?;
        }
        Ok(StoreContents {
            applied,
            stray_rows,
        })
    }
}

/// The action to take at start-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartAction {
    /// Log and store are both empty: the group may be founded.
    New,
    /// Delete all rows of the store first.
    ClearStore,
    /// Apply the log entries after the last applied entry.
    Apply,
}

fn refused(why: String) -> Error {
    Error::Refused(format!("{why}: {}", crate::RESTORE_ADVICE))
}

/// Decides by the table at the head of this file. `id` is this node's id in the group.
///
/// # Errors
/// [`Error::Refused`], with the operator's next step.
pub fn decide(log: &LogContents, store: &StoreContents, id: u64) -> Result<StartAction> {
    let log_is_missing = !log.voted && log.last.is_none();
    let Some(applied) = store.applied.last else {
        return match log.purged {
            Some(purged) => Err(refused(format!(
                "the metadata store is empty or incomplete, but the log begins after entry {}",
                purged.index
            ))),
            None if log_is_missing && store.stray_rows => Err(refused(
                "the metadata store has rows, but the log is missing".to_owned(),
            )),
            None if log_is_missing => {
                engine::reach!("start-founds-the-group");
                Ok(StartAction::New)
            }
            None if store.stray_rows => Ok(StartAction::ClearStore),
            None => {
                engine::reach!("start-applies-all-of-the-log");
                Ok(StartAction::Apply)
            }
        };
    };
    let applied_index = applied.index;
    if log_is_missing {
        return Err(refused(format!(
            "the metadata store ends at entry {applied_index}, but the log is missing"
        )));
    }
    if let Some(purged) = log.purged.filter(|purged| purged.index > applied_index) {
        return Err(refused(format!(
            "the metadata store ends at entry {applied_index}, but the log begins after entry {}",
            purged.index
        )));
    }
    let end = log.last.map(|last| last.index);
    if end < Some(applied_index) {
        let is_only_voter = store.applied.membership.membership().voter_ids().eq([id]);
        return if is_only_voter {
            engine::reach!("log-ends-before-the-store");
            let end = end.map_or("before its first entry".to_owned(), |end| {
                format!("at entry {end}")
            });
            Err(refused(format!(
                "the metadata store ends at entry {applied_index}, but the log ends {end}"
            )))
        } else {
            Ok(StartAction::Apply)
        };
    }
    if log.at_applied != Some(applied) {
        return Err(refused(format!(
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
