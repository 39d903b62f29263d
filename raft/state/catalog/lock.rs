//! Object Lock (AWS, "Locking objects with Object Lock"): a version's retention and legal hold, and a bucket's default
//! retention. Apply enforces them, because it is the one layer that no caller can bypass.

use crate::state::apply::Transaction;
use crate::state::kv::Reader;
use crate::state::record::{BucketRecord, VersionRecord};

/// The retention mode. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum LockMode {
    /// A caller with bypass permission can lift the retention.
    Governance = 0,
    /// No caller can lift the retention.
    Compliance = 1,
}

/// Prevents the deletion of a version until a given time.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Retention {
    /// The stored [`LockMode`]; read it with `mode()`.
    #[prost(enumeration = "LockMode", tag = "1")]
    pub mode: i32,
    /// The end of the retention, milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub until_ms: u64,
}

/// A version's retention and legal hold.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ObjectLock {
    /// The version's retention, which may have ended.
    #[prost(message, optional, tag = "1")]
    pub retention: Option<Retention>,
    /// Whether a legal hold prevents the version's deletion; `None` if a hold was never set.
    #[prost(bool, optional, tag = "2")]
    pub legal_hold: Option<bool>,
}

impl ObjectLock {
    /// Refuses an unknown mode, which may be stricter than the known modes.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        self.retention
            .map_or(Ok(()), |retention| check_mode(retention.mode))
    }
}

/// The retention of new versions in a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct DefaultRetention {
    /// The stored [`LockMode`]; read it with `mode()`.
    #[prost(enumeration = "LockMode", tag = "1")]
    pub mode: i32,
    /// The retention period in days; 0 if it is given in years.
    #[prost(uint32, tag = "2")]
    pub days: u32,
    /// The retention period in calendar years; 0 if it is given in days.
    #[prost(uint32, tag = "3")]
    pub years: u32,
}

impl DefaultRetention {
    /// Returns the end of a retention that starts at `start_ms`, in milliseconds since 1970. A period in years that
    /// starts on 29 February ends on 1 March, unless it ends in a leap year.
    pub fn until_ms(&self, start_ms: u64) -> u64 {
        const DAY_MS: u64 = 24 * 60 * 60 * 1000;
        /// Days from 0000-03-01 to 1970-01-01. Years are counted from 1 March, so that the leap day comes last.
        const EPOCH_DAY: u64 = 719_468;

        // Find the year of the start. Dividing by the mean length of a year over 400 years gives that year or the year
        // before.
        let day = start_ms / DAY_MS + EPOCH_DAY;
        let estimate = day * 400 / first_day(400);
        let year = estimate + u64::from(first_day(estimate + 1) <= day);

        let days = first_day(year + u64::from(self.years)) - first_day(year) + u64::from(self.days);
        start_ms.saturating_add(days.saturating_mul(DAY_MS))
    }
}

/// A bucket's Object Lock configuration. Versioning stays enabled once it is set.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct BucketLock {
    /// The retention of new versions that specify none.
    #[prost(message, optional, tag = "1")]
    pub default: Option<DefaultRetention>,
}

impl BucketLock {
    /// Refuses an unknown mode, and a period that does not set exactly one of days and years.
    pub fn check(&self) -> Result<(), &'static str> {
        let Some(default) = &self.default else {
            return Ok(());
        };
        check_mode(default.mode)?;
        if (default.days == 0) == (default.years == 0) {
            Err("a default retention must set either days or years")
        } else {
            Ok(())
        }
    }
}

/// Returns the number of days from 0000-03-01 to 1 March of `year`.
fn first_day(year: u64) -> u64 {
    365 * year + year / 4 - year / 100 + year / 400
}

fn check_mode(mode: i32) -> Result<(), &'static str> {
    LockMode::try_from(mode)
        .map(drop)
        .map_err(|_| "unknown retention mode")
}

/// Whether a command must respect a retention in governance mode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Governance {
    Enforced,
    Bypassed,
}

impl Governance {
    /// Converts the flag that a command carries.
    pub(crate) fn bypassed_if(is_bypassed: bool) -> Governance {
        if is_bypassed {
            Governance::Bypassed
        } else {
            Governance::Enforced
        }
    }
}

impl<R: Reader> Transaction<'_, R> {
    /// Whether a version must not be deleted.
    pub(crate) fn is_protected(&self, version: &VersionRecord, governance: Governance) -> bool {
        let lock = version.lock.unwrap_or_default();
        if lock.legal_hold == Some(true) {
            return true;
        }
        match self.active(lock.retention) {
            Some(retention) => {
                retention.mode() == LockMode::Compliance || governance == Governance::Enforced
            }
            None => false,
        }
    }

    /// Whether a version's retention may be replaced or removed. Extending it is always allowed.
    pub(crate) fn may_change_retention(
        &self,
        version: &VersionRecord,
        new: Option<Retention>,
        governance: Governance,
    ) -> bool {
        let Some(old) = self.active(version.lock.and_then(|lock| lock.retention)) else {
            return true;
        };

        let keeps_protection =
            new.is_some_and(|new| new.mode == old.mode && new.until_ms >= old.until_ms);
        keeps_protection
            || (old.mode() == LockMode::Governance && governance == Governance::Bypassed)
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
