//! Stores the audit records (`a/` rows) within a size limit, in such a way that no caller can evict another caller's
//! records.
//!
//! Each record belongs to the [account](super::Actor::account) of its actor. The invariants below may not hold just
//! after the limit was lowered; each new record then brings the log closer to them.
//! - The keys and values of all `a/` rows together do not exceed the limit.
//! - An account holds at most its *share*, a sixteenth of the limit. Beyond that, its own oldest records are removed.
//! - An account loses records to another account only while the whole log is full. The log then removes its oldest
//!   record if that record is older than [`RETENTION_MS`], and otherwise the oldest record of the largest account.
//! - An access key may add half a share in a burst, and then half a share per day. Further changes are refused, so a
//!   key cannot evict its own record within a day.
//! - Revocations are never refused. Beyond that rate, their records go to a separate account.
//! - *Routine* changes are never refused either, so that test suites can make any number of them. The routine changes
//!   are the creation of a private bucket without tags, and the deletion of such a bucket by its creator. Each key has
//!   a second account for these records, in which they evict only each other. Once a key has exceeded its rate, a
//!   change that removes public access also counts as routine.
//!
//! Apply depends on the numbers in this file, so changing any of them needs a new generation.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::AuditRecord;
use crate::Result;
use crate::error::corrupt;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{CommandKind, Outcome, Setting};
use crate::state::kv::Reader;
use crate::state::record::Record;
use crate::state::{key, read};

/// The default size limit of the audit log, in bytes. A share then holds about 30,000 typical records.
pub const DEFAULT_LIMIT_BYTES: u64 = 128 << 20;
/// The lowest limit, bytes. The longest record fits into half of a share.
pub const LIMIT_BYTES_MIN: u64 = 1 << 20;

/// The number of shares in the limit.
const SHARES: u64 = 16;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// A full log removes records beyond this age first. Otherwise the accounts of revoked keys would eventually fill the
/// log.
const RETENTION_MS: u64 = 90 * DAY_MS;
/// The maximum number of records that one command removes. Removing that many of the shortest records makes room for
/// the longest record.
const REMOVALS_MAX: usize = 512;
/// The maximum number of records, all of the same millisecond, that the deletion of a bucket searches for the bucket's
/// creation.
const CREATIONS_SEARCHED_MAX: usize = 64;
/// The maximum size of an account's row, not counting its name, in bytes.
const ACCOUNT_ROW_BYTES: u64 = 48;
/// The account for revocations made by keys that have exceeded their rate.
const REVOCATIONS: &str = "(revocations)";

/// Returns the lowest id that a record of this time can have, given milliseconds since 1970. Each millisecond has 1,000
/// ids. The time is capped, so that half of the range of ids remains for later records.
pub fn first_id_at(time_ms: u64) -> u64 {
    time_ms.min(u64::MAX / 2000) * 1000
}

/// The totals of the audit log. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct AuditTotals {
    /// The id of the latest record.
    #[prost(uint64, tag = "1")]
    pub last_id: u64,
    /// The size of all `a/` rows, bytes.
    #[prost(uint64, tag = "2")]
    pub size_bytes: u64,
    /// The number of records that were removed to make room.
    #[prost(uint64, tag = "3")]
    pub removed: u64,
}

impl Record for AuditTotals {
    const NAME: &'static str = "totals of the audit log";
}

/// An account that has records. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Account {
    /// The size of the account's records and their entries, in bytes.
    #[prost(uint64, tag = "1")]
    size_bytes: u64,
    /// The id of its oldest record.
    #[prost(uint64, tag = "2")]
    first_id: u64,
    /// The level of the leaky bucket that limits the account's rate, in bytes, at the time `charged_ms`.
    #[prost(uint64, tag = "3")]
    recent_bytes: u64,
    /// The time of its latest record, milliseconds since 1970.
    #[prost(uint64, tag = "4")]
    charged_ms: u64,
}

impl Record for Account {
    const NAME: &'static str = "account of the audit log";
}

impl Account {
    /// Returns the level of the leaky bucket now.
    fn recent_bytes_at(self, now_ms: u64, bytes_per_day: u64) -> u64 {
        let elapsed_ms = now_ms.saturating_sub(self.charged_ms);
        let leaked_bytes = elapsed_ms.saturating_mul(bytes_per_day) / DAY_MS;
        self.recent_bytes.saturating_sub(leaked_bytes)
    }
}

/// The row that lists a record under its account. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Entry {
    /// The size of the record's row plus this row, in bytes. The field has a fixed width, so its value does not affect
    /// that size.
    #[prost(fixed64, tag = "1")]
    size_bytes: u64,
}

impl Record for Entry {
    const NAME: &'static str = "entry of the audit log";
}

/// The accounts, sorted by size and by the age of their oldest record, so that a full log can choose a record to
/// remove. Apply loads the index when the log first becomes full.
#[derive(Default)]
pub(crate) struct AccountIndex {
    by_size: BTreeSet<(u64, String)>,
    by_first_id: BTreeSet<(u64, String)>,
}

impl AccountIndex {
    fn load(rows: &impl Reader) -> Result<AccountIndex> {
        let mut index = AccountIndex::default();
        let prefix = key::audit_account("");
        rows.scan(&prefix, &key::prefix_end(&prefix), &mut |row, value| {
            let name = String::from_utf8_lossy(&row[prefix.len()..]);
            index.replace(&name, None, Some(Account::from_row(value)?));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(index)
    }

    fn replace(&mut self, name: &str, old: Option<Account>, new: Option<Account>) {
        if let Some(old) = old {
            self.by_size.remove(&(old.size_bytes, name.to_owned()));
            self.by_first_id.remove(&(old.first_id, name.to_owned()));
        }
        if let Some(new) = new {
            self.by_size.insert((new.size_bytes, name.to_owned()));
            self.by_first_id.insert((new.first_id, name.to_owned()));
        }
    }

    /// Returns the account whose oldest record must be removed next.
    fn next_to_shrink(&self, now_ms: u64) -> Option<&str> {
        let (first_id, oldest) = self.by_first_id.first()?;
        if *first_id < first_id_at(now_ms.saturating_sub(RETENTION_MS)) {
            return Some(oldest);
        }
        self.by_size.last().map(|(_, largest)| largest.as_str())
    }
}

impl<R: Reader> Transaction<'_, R> {
    /// Executes an audited command, and stores its record if it has taken effect.
    pub(crate) fn execute_audited(
        &mut self,
        command: CommandKind,
        mut record: AuditRecord,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        if !record.is_storable() {
            return Ok(Outcome::InvalidRecord);
        }
        record.id = first_id_at(self.now_ms);
        record.at_ms = self.now_ms;

        let Some((name, recent_bytes)) = self.choose_account(command.operation(), &mut record)?
        else {
            return Ok(Outcome::TooManyChanges);
        };

        // Tools that enforce a configuration set the same values again and again. Remember the bucket's record, so that
        // a command that leaves it unchanged gets no audit record.
        let bucket_before = match command.operation() {
            CommandKind::ChangeBucket(change) => self.bucket_record(&change.name)?,
            _ => None,
        };
        let outcome = command.apply(self, changes)?;
        if !outcome.is_change() {
            return Ok(outcome);
        }
        if let Some(before) = bucket_before
            && self.bucket_record(&before.name)?.as_ref() == Some(&before)
        {
            return Ok(outcome);
        }

        self.store_audit_record(record, &name, recent_bytes, changes)?;
        Ok(outcome)
    }

    /// Records a change that apply made on its own initiative. The text of `action` is stored in the rows, so it is
    /// frozen.
    pub(crate) fn audit_own_change(
        &mut self,
        action: &str,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        let record = AuditRecord {
            at_ms: self.now_ms,
            action: action.to_owned(),
            ..AuditRecord::default()
        };
        let name = record.actor.account().into_owned();
        self.store_audit_record(record, &name, 0, changes)
    }

    /// Gives a record its id, and adds it to the account with this name.
    fn store_audit_record(
        &mut self,
        mut record: AuditRecord,
        name: &str,
        recent_bytes: u64,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        let limit_bytes = read::settings(&self.rows)?.audit_limit();
        let mut totals: AuditTotals = self.record(key::AUDIT_TOTALS)?.unwrap_or_default();
        record.id = first_id_at(self.now_ms).max(totals.last_id.wrapping_add(1));

        self.make_audit_room(&mut totals, name, size_bytes(&record, name), limit_bytes)?;
        self.add_audit_record(&mut totals, name, &record, recent_bytes)?;
        self.rows.put(key::AUDIT_TOTALS.to_vec(), totals.to_row());
        changes.push(Change::Audited(Arc::new(record)));
        Ok(())
    }

    /// Returns the account for a record, and the new level of its leaky bucket; `None` if the actor has exceeded its
    /// rate.
    fn choose_account(
        &mut self,
        command: &CommandKind,
        record: &mut AuditRecord,
    ) -> Result<Option<(String, u64)>> {
        let own_name = record.actor.account().into_owned();
        let routine_name = format!("{own_name} (buckets)");
        if self.is_routine(command, &routine_name)? {
            record.is_routine = true;
            return Ok(Some((routine_name, 0)));
        }
        if record.actor.is_trusted() {
            return Ok(Some((own_name, 0)));
        }

        let bytes_per_day = read::settings(&self.rows)?.audit_limit() / SHARES / 2;
        let account = self.audit_account(&own_name)?.unwrap_or_default();
        let recent_bytes = account
            .recent_bytes_at(self.now_ms, bytes_per_day)
            .saturating_add(size_bytes(record, &own_name));

        Ok(if recent_bytes <= bytes_per_day {
            Some((own_name, recent_bytes))
        } else if record.is_revocation {
            Some((REVOCATIONS.to_owned(), 0))
        } else if ends_public_access(command) {
            record.is_routine = true;
            Some((routine_name, 0))
        } else {
            None
        })
    }

    /// Whether a command is a routine change for the actor whose routine records are in the account `routine_name`.
    fn is_routine(&mut self, command: &CommandKind, routine_name: &str) -> Result<bool> {
        let name = match command {
            CommandKind::CreateBucket(create) => {
                return Ok(create.grants == 0 && create.tags.is_none());
            }
            CommandKind::DeleteBucket(delete) => &delete.name,
            _ => return Ok(false),
        };

        // The deletion of a bucket that does not exist is refused, and so stores no record.
        let Some(bucket) = self.bucket_record(name)? else {
            return Ok(true);
        };

        // Look for the bucket's creation among the account's records of that millisecond.
        let start = key::audit_entry(routine_name, first_id_at(bucket.created_ms));
        let end = key::audit_entry(routine_name, first_id_at(bucket.created_ms + 1));
        let mut ids = Vec::new();
        self.rows.scan(&start, &end, &mut |row, _| {
            ids.push(key::audit_id(row)?);
            Ok(if ids.len() < CREATIONS_SEARCHED_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        })?;

        // This depends on the wording of the description of `CreateBucket`.
        for id in ids {
            let record = self.record::<AuditRecord>(&key::audit_record(id))?;
            if record.is_some_and(|record| {
                record.action.strip_prefix("create the bucket ") == Some(name)
            }) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes records until there is room for a record of this size in the account `name`.
    fn make_audit_room(
        &mut self,
        totals: &mut AuditTotals,
        name: &str,
        size_bytes: u64,
        limit_bytes: u64,
    ) -> Result<()> {
        for _ in 0..REMOVALS_MAX {
            let own_bytes = self.audit_account(name)?.unwrap_or_default().size_bytes;
            let needed_bytes = size_bytes + account_row_bytes(name);

            let account_to_shrink = if own_bytes.saturating_add(size_bytes) > limit_bytes / SHARES {
                Some(name.to_owned())
            } else if totals.size_bytes.saturating_add(needed_bytes) > limit_bytes {
                let index = match &mut self.applier.audit_accounts {
                    Some(index) => index,
                    empty => empty.insert(AccountIndex::load(&self.rows)?),
                };
                index.next_to_shrink(self.now_ms).map(str::to_owned)
            } else {
                None
            };
            let Some(account_to_shrink) = account_to_shrink else {
                break;
            };
            self.remove_oldest_audit_record(totals, &account_to_shrink)?;
        }
        Ok(())
    }

    fn remove_oldest_audit_record(&mut self, totals: &mut AuditTotals, name: &str) -> Result<()> {
        let old = self.audit_account(name)?;
        let account = old.unwrap_or_default();

        // The scan starts at the oldest entry, so it does not step over the tombstones of removed entries.
        let start = key::audit_entry(name, account.first_id);
        let end = key::audit_entry(name, u64::MAX);
        let mut entries = Vec::with_capacity(2);
        self.rows.scan(&start, &end, &mut |row, value| {
            entries.push((key::audit_id(row)?, Entry::from_row(value)?));
            if entries.len() == 2 {
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let Some((id, entry)) = entries.first() else {
            return Err(corrupt(Account::NAME, "it has no record"));
        };

        self.rows.delete(key::audit_record(*id));
        self.rows.delete(key::audit_entry(name, *id));
        totals.size_bytes = totals.size_bytes.wrapping_sub(entry.size_bytes);
        totals.removed = totals.removed.wrapping_add(1);

        let new = entries.get(1).map(|(next_id, _)| Account {
            size_bytes: account.size_bytes.wrapping_sub(entry.size_bytes),
            first_id: *next_id,
            ..account
        });
        self.replace_audit_account(totals, name, old, new);
        Ok(())
    }

    fn add_audit_record(
        &mut self,
        totals: &mut AuditTotals,
        name: &str,
        record: &AuditRecord,
        recent_bytes: u64,
    ) -> Result<()> {
        let size_bytes = size_bytes(record, name);
        let entry = Entry { size_bytes };
        self.rows.put(key::audit_record(record.id), record.to_row());
        self.rows
            .put(key::audit_entry(name, record.id), entry.to_row());
        totals.last_id = record.id;
        totals.size_bytes = totals.size_bytes.wrapping_add(size_bytes);

        let old = self.audit_account(name)?;
        let new = Account {
            size_bytes: size_bytes.wrapping_add(old.map_or(0, |old| old.size_bytes)),
            first_id: old.map_or(record.id, |old| old.first_id),
            recent_bytes,
            charged_ms: self.now_ms,
        };
        self.replace_audit_account(totals, name, old, Some(new));
        Ok(())
    }

    fn audit_account(&self, name: &str) -> Result<Option<Account>> {
        self.record(&key::audit_account(name))
    }

    fn replace_audit_account(
        &mut self,
        totals: &mut AuditTotals,
        name: &str,
        old: Option<Account>,
        new: Option<Account>,
    ) {
        if old.is_some() {
            totals.size_bytes = totals.size_bytes.wrapping_sub(account_row_bytes(name));
        }
        if let Some(new) = new {
            totals.size_bytes = totals.size_bytes.wrapping_add(account_row_bytes(name));
            self.rows.put(key::audit_account(name), new.to_row());
        } else {
            self.rows.delete(key::audit_account(name));
        }

        if let Some(index) = &mut self.applier.audit_accounts {
            index.replace(name, old, new);
        }
    }
}

/// Whether a command can only reduce public access to a bucket.
fn ends_public_access(command: &CommandKind) -> bool {
    let CommandKind::ChangeBucket(change) = command else {
        return false;
    };
    match &change.setting {
        Some(Setting::PublicAccessBlock(block)) => {
            block.block_acls && block.ignore_acls && block.block_policy && block.restrict_policy
        }
        Some(Setting::Grants(grants)) => *grants == 0,
        _ => false,
    }
}

/// Returns the size of the keys and values of a record's two rows, bytes. Each value begins with one version byte. The
/// value of the entry also has a protobuf tag and 8 bytes, which makes 10.
fn size_bytes(record: &AuditRecord, account: &str) -> u64 {
    let record_row = key::audit_record(record.id).len() + 1 + prost::Message::encoded_len(record);
    let entry_row = key::audit_entry(account, record.id).len() + 10;
    (record_row + entry_row) as u64
}

fn account_row_bytes(name: &str) -> u64 {
    ACCOUNT_ROW_BYTES + name.len() as u64
}
