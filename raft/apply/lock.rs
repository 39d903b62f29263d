//! Object Lock (AWS, "Locking objects with Object Lock"). It is enforced here, the one layer that no caller can pass by.

use super::Session;
use crate::{
    Result, key,
    kv::Reader,
    read,
    record::{BucketRecord, LockMode, MemberState, ObjectLock, ProcessRecord, Retention, VersionRecord},
};

impl<R: Reader> Session<'_, R> {
    /// Whether a version must not be deleted.
    pub(super) fn is_protected(&self, version: &VersionRecord, bypasses_governance: bool) -> Result<bool> {
        let lock = version.lock.filter(|_| !engine::canary!("locks-not-enforced")).unwrap_or_default();
        if lock.legal_hold == Some(true) {
            return Ok(true);
        }
        Ok(match self.active(lock.retention)? {
            Some(retention) => retention.mode() == LockMode::Compliance || !bypasses_governance,
            None => false,
        })
    }

    /// Whether a version's retention may become another one, or none. It may always get longer.
    pub(super) fn may_change_retention(
        &self,
        version: &VersionRecord,
        new: Option<Retention>,
        bypasses_governance: bool,
    ) -> Result<bool> {
        let Some(old) = self.active(version.lock.and_then(|lock| lock.retention))? else { return Ok(true) };
        let keeps_it = new.is_some_and(|new| new.mode == old.mode && new.until_ms >= old.until_ms);
        Ok(keeps_it || old.mode() == LockMode::Governance && bypasses_governance)
    }

    /// The lock of a new object: its own, with the bucket's retention if it brings none.
    pub(super) fn lock_of_new(&self, bucket: &BucketRecord, own: Option<ObjectLock>) -> Option<ObjectLock> {
        let default = bucket.object_lock.and_then(|lock| lock.default);
        let Some(default) = default.filter(|_| own.is_none_or(|own| own.retention.is_none())) else {
            return own;
        };
        let retention = Some(Retention { mode: default.mode, until_ms: default.until_ms(self.now_ms) });
        Some(ObjectLock { retention, ..own.unwrap_or_default() })
    }

    /// A retention that has not ended.
    fn active(&self, retention: Option<Retention>) -> Result<Option<Retention>> {
        let Some(retention) = retention else { return Ok(None) };
        Ok(if retention.until_ms > self.witnessed_ms()? { Some(retention) } else { None })
    }

    /// The time by which retentions end: the second latest of those that the nodes have told last, so that no clock alone ends
    /// one early. One node alone has only its own.
    fn witnessed_ms(&self) -> Result<u64> {
        let mut told = Vec::new();
        for member in read::members(&self.rows)? {
            if member.record.state() == MemberState::Removed {
                continue;
            }
            told.push(match self.applier.processes.get(&member.number) {
                Some(process) => process.told_ms,
                None => {
                    self.record::<ProcessRecord>(&key::process(member.number))?.unwrap_or_default().told_ms
                }
            });
        }
        told.sort_unstable();
        Ok(if told.len() > 1 { told[told.len() - 2] } else { self.now_ms })
    }
}
