//! Object Lock (AWS, "Locking objects with Object Lock"). It is enforced here, the one layer that no caller can pass by.

use super::Session;
use crate::state::kv::Reader;
use crate::state::record::{BucketRecord, LockMode, ObjectLock, Retention, VersionRecord};

impl<R: Reader> Session<'_, R> {
    /// Whether a version must not be deleted.
    pub(super) fn is_protected(&self, version: &VersionRecord, bypasses_governance: bool) -> bool {
        let lock = version.lock.filter(|_| !engine::canary!("locks-not-enforced")).unwrap_or_default();
        if lock.legal_hold == Some(true) {
            return true;
        }
        match self.active(lock.retention) {
            Some(retention) => retention.mode() == LockMode::Compliance || !bypasses_governance,
            None => false,
        }
    }

    /// Whether a version's retention may become another one, or none. It may always get longer.
    pub(super) fn may_change_retention(
        &self,
        version: &VersionRecord,
        new: Option<Retention>,
        bypasses_governance: bool,
    ) -> bool {
        let Some(old) = self.active(version.lock.and_then(|lock| lock.retention)) else { return true };
        let keeps_it = new.is_some_and(|new| new.mode == old.mode && new.until_ms >= old.until_ms);
        keeps_it || old.mode() == LockMode::Governance && bypasses_governance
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

    /// A retention that has not ended by a quorum of clocks.
    fn active(&self, retention: Option<Retention>) -> Option<Retention> {
        retention.filter(|retention| retention.until_ms > self.passed_ms)
    }
}
