//! The timer queue of one core, ordered by deadline. The earliest deadline is the executor's timeout when it waits for
//! I/O.
//!
//! Most timers are timeouts that never fire. To make cancelling cheap, a cancelled timer stays in the heap until it is
//! the earliest timer, or until the cancelled timers outnumber the active ones.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::task::Waker;

use slab::Slab;

use crate::io::Instant;

/// The cancelled timers may outnumber the active ones by this many.
const CANCELLED_SURPLUS_MAX: usize = 64;

/// Identifies a timer. Timers with the same deadline fire in the order of their ids.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimerId {
    /// Never reused, unlike the slot.
    serial: u64,
    slot: usize,
}

/// The wakers of sleeping tasks.
#[derive(Default)]
pub struct Timers {
    /// The deadlines of active and cancelled timers. The earliest deadline always belongs to an active timer.
    deadlines: BinaryHeap<Reverse<(Instant, TimerId)>>,
    /// The serial number and the waker of each timer that is set.
    waiting: Slab<(u64, Waker)>,
    last_serial: u64,
}

impl TimerId {
    fn is_in(self, waiting: &Slab<(u64, Waker)>) -> bool {
        waiting
            .get(self.slot)
            .is_some_and(|(serial, _)| *serial == self.serial)
    }
}

impl Timers {
    /// Returns the earliest deadline.
    pub fn next(&self) -> Option<Instant> {
        self.deadlines.peek().map(|Reverse((at, _))| *at)
    }

    /// Sets a timer. If the timer `existing` is still set, only replaces its waker.
    pub fn set(&mut self, at: Instant, existing: Option<TimerId>, waker: &Waker) -> TimerId {
        if let Some(id) = existing
            && id.is_in(&self.waiting)
        {
            self.waiting[id.slot].1.clone_from(waker);
            return id;
        }

        self.last_serial += 1;
        let serial = self.last_serial;
        let slot = self.waiting.insert((serial, waker.clone()));
        let id = TimerId { serial, slot };
        self.deadlines.push(Reverse((at, id)));
        id
    }

    /// Cancels a timer and returns its waker, unless it has fired.
    pub fn remove(&mut self, id: TimerId) -> Option<Waker> {
        if !id.is_in(&self.waiting) {
            return None;
        }

        let (_, waker) = self.waiting.remove(id.slot);
        if self.deadlines.len() > 2 * self.waiting.len() + CANCELLED_SURPLUS_MAX {
            self.deadlines
                .retain(|Reverse((_, id))| id.is_in(&self.waiting));
        }

        // Restore the invariant that the earliest deadline belongs to an active timer.
        while let Some(Reverse((_, earliest))) = self.deadlines.peek()
            && !earliest.is_in(&self.waiting)
        {
            self.deadlines.pop();
        }
        Some(waker)
    }

    /// Removes the timers that are due and appends their wakers to `wakers`.
    pub fn expire(&mut self, now: Instant, wakers: &mut Vec<Waker>) {
        while let Some(&Reverse((at, id))) = self.deadlines.peek()
            && at <= now
        {
            wakers.push(self.remove(id).expect("the earliest timer is set"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_agrees_with_a_sorted_set(
            steps in prop::collection::vec((0..100_u64, any::<prop::sample::Index>()), 1..200),
        ) {
            let mut timers = Timers::default();
            let mut model = BTreeSet::new();
            let mut all = Vec::new();
            for (now, (delay, cancelled)) in (0..).zip(steps) {
                let at = Instant(now + delay);
                let id = timers.set(at, None, Waker::noop());
                prop_assert!(timers.set(at, Some(id), Waker::noop()) == id);
                model.insert((at, id));
                all.push((at, id));
                let cancelled = cancelled.get(&all);
                prop_assert_eq!(timers.remove(cancelled.1).is_some(), model.remove(cancelled));
                let mut fired = Vec::new();
                timers.expire(Instant(now), &mut fired);
                let due = model.extract_if(.., |(at, _)| at.0 <= now).count();
                prop_assert_eq!(fired.len(), due);
                prop_assert_eq!(timers.next(), model.first().map(|(at, _)| *at));
            }
        }
    }

    #[test]
    fn cancelled_timers_do_not_pile_up_behind_an_earlier_one() {
        let mut timers = Timers::default();
        timers.set(Instant(1), None, Waker::noop());
        for _ in 0..10_000 {
            let id = timers.set(Instant(2), None, Waker::noop());
            timers.remove(id);
        }
        assert!(timers.deadlines.len() < 100);
        assert_eq!(timers.next(), Some(Instant(1)));
    }
}
