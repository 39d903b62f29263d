//! Enforces Object Lock (AWS, "Locking objects with Object Lock") in apply, the one layer that no caller can bypass.

use crate::state::apply::Transaction;
use crate::state::kv::Reader;
use crate::state::record::{BucketRecord, LockMode, ObjectLock, Retention, VersionRecord};

impl<R: Reader> Transaction<'_, R> {
    /// Whether a version must not be deleted.
    pub(crate) fn is_protected(&self, version: &VersionRecord, bypasses_governance: bool) -> bool {
        let lock = version.lock.unwrap_or_default();
        if lock.legal_hold == Some(true) {
            return true;
        }
        match self.active(lock.retention) {
            Some(retention) => retention.mode() == LockMode::Compliance || !bypasses_governance,
            None => false,
        }
    }

    /// Whether a version's retention may be replaced or removed. Extending it is always allowed.
    pub(crate) fn may_change_retention(
        &self,
        version: &VersionRecord,
        new: Option<Retention>,
        bypasses_governance: bool,
    ) -> bool {
        let Some(old) = self.active(version.lock.and_then(|lock| lock.retention)) else {
            return true;
        };
        let keeps_protection =
            new.is_some_and(|new| new.mode == old.mode && new.until_ms >= old.until_ms);
        keeps_protection || (old.mode() == LockMode::Governance && bypasses_governance)
    }

    /// Returns the lock for a new object: the `requested` lock, plus the bucket's default retention
    /// if no retention was requested.
    pub(crate) fn lock_of_new(
        &self,
        bucket: &BucketRecord,
        requested: Option<ObjectLock>,
    ) -> Option<ObjectLock> {
        if requested.is_some_and(|requested| requested.retention.is_some()) {
            return requested;
        }
        let Some(default) = bucket.object_lock.and_then(|lock| lock.default) else {
            return requested;
        };
        let retention = Some(Retention {
            mode: default.mode,
            until_ms: default.until_ms(self.now_ms),
        });
        Some(ObjectLock {
            retention,
            ..requested.unwrap_or_default()
        })
    }

    /// Returns the retention unless a quorum of clocks agrees that it has expired.
    fn active(&self, retention: Option<Retention>) -> Option<Retention> {
        retention.filter(|retention| retention.until_ms > self.passed_ms)
    }
}
