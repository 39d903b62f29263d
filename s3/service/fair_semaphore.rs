//! A semaphore of one core that divides its units fairly between callers (max-min fairness).
//!
//! A *share* is a group of callers that count as one, such as a key and its sessions. A share
//! without competitors may take all units. When several shares compete:
//! - A share that stays within an equal part of the limit never waits, even if other shares hold all units and never
//!   release them. The total then exceeds the limit until units are released. The excess for each share is at most one
//!   equal part, or one acquisition.
//! - Released units go to the waiting share that holds the fewest, and within a share to its oldest
//!   waiter.
//!
//! So only a share that wants more than its equal part has to wait, and only such a share can time out.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use engine::FixedState;
use engine::io::{self, OneshotSender, oneshot};
use hashbrown::HashMap;
use raft::consensus::debts::Debtor;

use crate::iam::principal::Principal;

/// A group of callers that count as one when a resource is divided. A share is one of:
/// - a key or a role, with all its sessions and the service accounts that it has created for itself
/// - the root credential with its sessions
/// - all anonymous callers
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Share(pub(crate) u64);

impl Share {
    pub(crate) fn of(principal: &Principal) -> Share {
        let payer = principal.owner().unwrap_or(principal);
        Share(Debtor::named(payer.name()).0)
    }

    /// The name under which apply charges the share's commands.
    pub(crate) fn debtor(self) -> Debtor {
        Debtor(self.0)
    }
}

/// A semaphore with max-min fairness between shares. Clones share the units.
#[derive(Clone)]
pub(crate) struct FairSemaphore {
    ledger: Rc<RefCell<Ledger>>,
}

/// Units of a [`FairSemaphore`]. They are released on drop.
pub(crate) struct FairPermit {
    semaphore: FairSemaphore,
    share: Share,
    units: usize,
}

/// Who holds the units of a semaphore, and who waits for them.
struct Ledger {
    limit: usize,
    held: usize,
    /// The shares that hold units or wait for some.
    accounts: HashMap<Share, Account, FixedState>,
    /// The shares that wait, in the order in which they are served.
    order: BTreeSet<Rank>,
    next_ticket: u64,
}

#[derive(Default)]
struct Account {
    held: usize,
    /// The waiters, keyed by ticket, which is their order of arrival.
    waiters: BTreeMap<u64, Waiter>,
}

struct Waiter {
    units: usize,
    sender: OneshotSender<FairPermit>,
}

/// The position of a waiting share in the queue. Shares are ordered by the units that they hold,
/// fewest first, and then by their oldest waiter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    held: usize,
    first_ticket: u64,
    share: Share,
}

impl Account {
    fn rank(&self, share: Share) -> Option<Rank> {
        let (&first_ticket, _) = self.waiters.first_key_value()?;
        Some(Rank {
            held: self.held,
            first_ticket,
            share,
        })
    }
}

impl Ledger {
    /// Changes an account, and updates the total `held` and the queue `order` to match.
    fn change<T>(&mut self, share: Share, change: impl FnOnce(&mut Account) -> T) -> T {
        let account = self.accounts.entry(share).or_default();
        if let Some(rank) = account.rank(share) {
            self.order.remove(&rank);
        }

        self.held -= account.held;
        let result = change(account);
        self.held += account.held;

        match account.rank(share) {
            Some(rank) => {
                self.order.insert(rank);
            }
            None if account.held == 0 => {
                self.accounts.remove(&share);
            }
            None => {}
        }
        result
    }

    /// Whether a share that holds `held` units may have `units` more, regardless of what the other shares hold.
    fn is_within_equal_part(&self, held: usize, units: usize) -> bool {
        held == 0 || held + units <= self.limit / self.accounts.len()
    }

    fn is_free(&self, units: usize) -> bool {
        self.held + units <= self.limit
    }

    /// Whether a new acquisition may have `units` without queueing.
    fn may_skip_queue(&self, share: Share, units: usize) -> bool {
        if self.order.is_empty() && self.is_free(units) {
            return true;
        }
        let account = self.accounts.get(&share);
        account.is_none_or(|account| {
            account.waiters.is_empty() && self.is_within_equal_part(account.held, units)
        })
    }

    /// Removes the next waiter and adds its units to its account, if the waiter may have them.
    fn next_to_serve(&mut self) -> Option<(Share, Waiter)> {
        let Rank {
            held,
            first_ticket,
            share,
        } = *self.order.first()?;
        let units = self.accounts[&share].waiters[&first_ticket].units;
        if !self.is_free(units) && !self.is_within_equal_part(held, units) {
            return None;
        }

        let waiter = self.change(share, |account| {
            account.held += units;
            account.waiters.remove(&first_ticket)
        });
        Some((share, waiter?))
    }
}

impl FairSemaphore {
    /// Creates a semaphore with `limit` units.
    pub(crate) fn new(limit: usize) -> FairSemaphore {
        let state = Ledger {
            limit,
            held: 0,
            accounts: HashMap::default(),
            order: BTreeSet::new(),
            next_ticket: 0,
        };
        FairSemaphore {
            ledger: Rc::new(RefCell::new(state)),
        }
    }

    /// Takes `units` immediately, ahead of the waiters and regardless of the limit. They count against the share like
    /// any other units.
    pub(crate) fn overdraw(&self, share: Share, units: usize) -> FairPermit {
        self.ledger
            .borrow_mut()
            .change(share, |account| account.held += units);
        FairPermit {
            semaphore: self.clone(),
            share,
            units,
        }
    }

    /// Takes `units`, waiting for at most `timeout`. Returns `None` on timeout.
    pub(crate) async fn acquire_within(
        &self,
        share: Share,
        units: usize,
        timeout: Duration,
    ) -> Option<FairPermit> {
        if self.ledger.borrow().may_skip_queue(share, units) {
            return Some(self.overdraw(share, units));
        }
        // Boxed, so that the state of this rare wait does not enlarge every caller.
        Box::pin(self.wait(share, units, timeout)).await
    }

    /// Takes `units` without waiting, unless the share would then hold more than twice the limit. A share that holds
    /// nothing always succeeds. This suits a caller that is already using the resource that it asks for.
    pub(crate) fn try_overdraw(&self, share: Share, units: usize) -> Option<FairPermit> {
        let ledger = self.ledger.borrow();
        let held = ledger
            .accounts
            .get(&share)
            .map_or(0, |account| account.held);
        if held > 0 && held + units > 2 * ledger.limit {
            return None;
        }

        drop(ledger);
        Some(self.overdraw(share, units))
    }

    #[cfg(test)]
    pub(crate) fn has_waiters(&self) -> bool {
        !self.ledger.borrow().order.is_empty()
    }

    async fn wait(&self, share: Share, units: usize, timeout: Duration) -> Option<FairPermit> {
        let (sender, permit) = oneshot();
        let _queued = self.enqueue(share, Waiter { units, sender });

        // This share may hold fewer units than the other waiting shares, and so be served immediately.
        self.serve();
        match io::timeout(timeout, permit).await {
            Ok(Ok(permit)) => Some(permit),
            Ok(Err(_)) | Err(_) => None,
        }
    }

    fn enqueue(&self, share: Share, waiter: Waiter) -> Queued<'_> {
        let mut state = self.ledger.borrow_mut();
        let ticket = state.next_ticket;
        state.next_ticket += 1;
        state.change(share, |account| account.waiters.insert(ticket, waiter));
        Queued {
            semaphore: self,
            share,
            ticket,
        }
    }

    /// Gives units to the waiters, in order, until the next one has to wait.
    fn serve(&self) {
        loop {
            let Some((share, Waiter { units, sender })) = self.ledger.borrow_mut().next_to_serve()
            else {
                return;
            };
            sender.send(FairPermit {
                semaphore: self.clone(),
                share,
                units,
            });
        }
    }
}

/// A waiter's place in the queue. Dropping it cancels the wait.
struct Queued<'a> {
    semaphore: &'a FairSemaphore,
    share: Share,
    ticket: u64,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.semaphore
            .ledger
            .borrow_mut()
            .change(self.share, |account| account.waiters.remove(&self.ticket));
        // The next waiter may want fewer units.
        self.semaphore.serve();
    }
}

impl FairPermit {
    /// Releases all but `units`.
    pub(crate) fn shrink(&mut self, units: usize) {
        let surplus = self.units.saturating_sub(units);
        self.units -= surplus;

        self.semaphore
            .ledger
            .borrow_mut()
            .change(self.share, |account| account.held -= surplus);
        self.semaphore.serve();
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        self.shrink(0);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_lite::future::poll_once;

    use super::*;

    const FLOOD: Share = Share(1);
    const OTHER: Share = Share(2);
    const LONG: Duration = Duration::from_secs(600);

    async fn at_once(semaphore: &FairSemaphore, share: Share, units: usize) -> Option<FairPermit> {
        poll_once(semaphore.acquire_within(share, units, LONG))
            .await
            .flatten()
    }

    #[test]
    fn a_share_alone_takes_everything_and_another_still_gets_its_part_at_once() {
        io::block_on(async {
            let semaphore = FairSemaphore::new(8);
            let all = at_once(&semaphore, FLOOD, 8).await.unwrap();
            let overdrawn = semaphore.overdraw(FLOOD, 100);
            assert!(at_once(&semaphore, FLOOD, 1).await.is_none());
            let first = at_once(&semaphore, OTHER, 1).await.unwrap();
            let rest = at_once(&semaphore, OTHER, 3).await.unwrap();
            assert!(at_once(&semaphore, OTHER, 1).await.is_none());
            drop((all, overdrawn, first, rest));
            let state = semaphore.ledger.borrow();
            assert!(state.held == 0 && state.accounts.is_empty() && state.order.is_empty());
        })
        .unwrap();
    }

    #[test]
    fn released_units_go_to_the_share_that_holds_the_fewest() {
        io::block_on(async {
            let semaphore = FairSemaphore::new(8);
            let _flood = at_once(&semaphore, FLOOD, 4).await.unwrap();
            let _other = at_once(&semaphore, OTHER, 3).await.unwrap();
            let third = at_once(&semaphore, Share(3), 1).await.unwrap();
            let mut older = pin!(semaphore.acquire_within(FLOOD, 1, LONG));
            let mut newer = pin!(semaphore.acquire_within(OTHER, 1, LONG));
            assert!(poll_once(&mut older).await.is_none() && poll_once(&mut newer).await.is_none());
            drop(third);
            let served = poll_once(&mut newer).await.flatten().unwrap();
            assert!(poll_once(&mut older).await.is_none());
            drop(served);
            assert!(poll_once(&mut older).await.flatten().is_some());
        })
        .unwrap();
    }

    #[test]
    fn a_waiter_that_gives_up_blocks_nobody_and_keeps_nothing() {
        io::block_on(async {
            let semaphore = FairSemaphore::new(8);
            let held = at_once(&semaphore, FLOOD, 6).await.unwrap();
            let mut large = Box::pin(semaphore.acquire_within(FLOOD, 5, LONG));
            let mut small = Box::pin(semaphore.acquire_within(FLOOD, 1, LONG));
            assert!(poll_once(&mut large).await.is_none() && poll_once(&mut small).await.is_none());
            drop(large);
            assert_eq!(semaphore.ledger.borrow().held, 7);
            // It was served, and is dropped before it has noticed.
            drop(small);
            assert!(
                semaphore
                    .acquire_within(FLOOD, 3, Duration::ZERO)
                    .await
                    .is_none()
            );
            drop(held);
            assert!(semaphore.ledger.borrow().accounts.is_empty());
        })
        .unwrap();
    }
}
