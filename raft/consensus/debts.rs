//! Throttles access keys whose commands take too much time in apply.
//!
//! One thread applies the commands of all keys in order, and the size of a command does not show its cost: a short
//! command may delete 10,000 parts. Apply therefore measures the work of each S3 write, and work beyond
//! [`FREE_WORK_BYTES`] adds to the *debt* of the write's key. A debt is a length of time, [`DEBT_FACTOR`] times the
//! duration of the work, and it decreases as time passes (the generic cell rate algorithm, ITU-T I.371). Once a key's
//! debt exceeds [`DEBT_TOLERANCE`], the key is *throttled* until the debt has reached zero. The commands of a throttled
//! key wait before they are proposed, so that its expensive work takes about a quarter of the thread's time.
//!
//! Every node applies every command, so each node knows the debts of the whole cluster without exchanging messages.
//! Debts exist only in memory, and never change what apply does. Keys that make ordinary writes have no debt, and their
//! requests take no lock while no key is throttled.
//!
//! [`FREE_WORK_BYTES`]: crate::limits::FREE_WORK_BYTES

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::FixedState;
use engine::io::Instant;
use parking_lot::Mutex;

use crate::limits::{DEBT_FACTOR, DEBT_MAX, DEBT_TOLERANCE};
use crate::state::apply::Work;

/// The most time that is charged for one byte of work, in nanoseconds. This amounts to 50 µs for a short row. If a
/// batch took longer, the thread was stalled, which is not the fault of any key.
const WORK_NS_PER_BYTE_MAX: u64 = 100;

/// An access key or a role, with all its sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Debtor(pub u64);

impl Debtor {
    /// Returns the debtor for this key name. All callers without an access key share the debtor for `None`.
    pub fn named(key: Option<&str>) -> Debtor {
        Debtor(FixedState.hash_one(key))
    }
}

/// The debts of all keys, as one node sees them.
#[derive(Debug, Default)]
pub struct Debts {
    by_debtor: Mutex<BTreeMap<Debtor, Debt>>,
    /// False only if no debtor is throttled.
    has_throttled: AtomicBool,
}

#[derive(Debug)]
struct Debt {
    /// When the debt will reach zero.
    paid_at: Instant,
    is_throttled: bool,
}

impl Debts {
    /// Whether any key may be throttled. This takes no lock.
    pub fn has_throttled(&self) -> bool {
        self.has_throttled.load(Ordering::Relaxed)
    }

    /// Returns how long the next command of a throttled debtor must wait, which is until the debt has fallen to
    /// [`DEBT_TOLERANCE`]. Returns `None` if the debtor is not throttled.
    pub fn delay(&self, debtor: Debtor, now: Instant) -> Option<Duration> {
        let mut debts = self.by_debtor.lock();
        self.forget_paid(&mut debts, now);

        let debt = debts.get(&debtor).filter(|debt| debt.is_throttled)?;
        Some((debt.paid_at - now).saturating_sub(DEBT_TOLERANCE))
    }

    /// Charges each key for its share of a batch that apply worked on from `began` until `now`.
    pub fn charge(&self, work: &Work, began: Instant, now: Instant) {
        let busy_max = Duration::from_nanos(work.total_bytes.saturating_mul(WORK_NS_PER_BYTE_MAX));
        let busy = (now - began).min(busy_max);

        let mut debts = self.by_debtor.lock();
        for (key, excess_bytes) in &work.excess_bytes {
            let time = busy.mul_f64(*excess_bytes as f64 / work.total_bytes.max(1) as f64);
            let debt = debts.entry(Debtor::named(key.as_deref())).or_insert(Debt {
                paid_at: began,
                is_throttled: false,
            });

            debt.paid_at = (debt.paid_at.max(began) + time * DEBT_FACTOR).min(now + DEBT_MAX);
            debt.is_throttled |= debt.paid_at - now > DEBT_TOLERANCE;
        }
        self.forget_paid(&mut debts, now);
    }

    fn forget_paid(&self, debts: &mut BTreeMap<Debtor, Debt>, now: Instant) {
        debts.retain(|_, debt| debt.paid_at > now);

        let has_throttled = debts.values().any(|debt| debt.is_throttled);
        self.has_throttled.store(has_throttled, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    /// The work of a batch, of which the key `heavy` has caused half.
    fn work(total_bytes: u64) -> Work {
        Work {
            total_bytes,
            excess_bytes: vec![(Some("heavy".into()), total_bytes / 2)],
        }
    }

    fn delay_ms(debts: &Debts, key: &str, now_ms: u64) -> Option<u128> {
        let delay = debts.delay(Debtor::named(Some(key)), at(now_ms));
        delay.map(|delay| delay.as_millis())
    }

    #[test]
    fn a_key_is_throttled_for_its_part_of_a_batch_until_it_has_paid() {
        let debts = Debts::default();
        debts.charge(&work(1 << 30), at(0), at(100));

        assert_eq!(delay_ms(&debts, "other", 100), None);
        assert_eq!(delay_ms(&debts, "heavy", 100), Some(50));
        assert_eq!(delay_ms(&debts, "heavy", 199), Some(0));
        assert_eq!(delay_ms(&debts, "heavy", 200), None);
        assert!(!debts.has_throttled());
    }

    #[test]
    fn small_debts_throttle_a_key_only_if_they_come_faster_than_they_run_off() {
        for (interval_ms, is_throttled) in [(25, false), (15, true)] {
            let debts = Debts::default();
            for began_ms in (0..100).map(|batch| batch * interval_ms) {
                debts.charge(&work(1 << 30), at(began_ms), at(began_ms + 10));
            }
            assert_eq!(debts.has_throttled(), is_throttled);
        }
    }

    #[test]
    fn neither_a_stall_nor_a_long_replay_locks_a_key_out() {
        let debts = Debts::default();
        debts.charge(&work(100_000), at(0), at(60_000));
        assert_eq!(delay_ms(&debts, "heavy", 60_000), None);

        debts.charge(&work(1 << 40), at(60_000), at(120_000));
        assert!(delay_ms(&debts, "heavy", 120_000).is_some_and(|ms| ms < DEBT_MAX.as_millis()));
    }
}
