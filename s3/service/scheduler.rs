//! Divides the time of a core between shares (groups of callers that count as one, such as a key
//! and its sessions), by deficit round robin (Shreedhar and Varghese, SIGCOMM '95).
//!
//! The executor runs ready tasks in order, so a caller with 10,000 busy connections would get 10,000 turns for each
//! turn of a caller with one. To prevent that, every poll of a request is timed and charged to the request's share. A
//! share that has used up its credit waits, outside the executor's queue, for the next round. A round ends as soon as
//! the executor has been through its queue. So the core never idles while a request waits, and a share without
//! competitors gets all of the core's time.
//!
//! A request runs freely until its caller is known, and that time is charged afterwards. Tasks that
//! a request spawns, and its work on other cores, are not charged.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use engine::io;

use super::fair_semaphore::Share;

/// The total credit that the busy shares divide in one round. Each time that a request becomes ready, it waits for
/// about this long.
const ROUND: Duration = Duration::from_millis(10);
/// The minimum credit of one share in one round.
const QUANTUM_MIN: Duration = Duration::from_micros(100);
/// The most time that one poll is charged for. A longer poll must have been preempted by the kernel, since requests
/// yield much sooner.
const CHARGE_MAX: Duration = Duration::from_millis(50);
/// A round wakes this many waiting requests of a share, plus two for each poll that the share had in the last round.
const WAKE_MIN: usize = 8;

/// The scheduler of one core.
#[derive(Default)]
pub(crate) struct Scheduler {
    rounds: Rc<Rounds>,
}

#[derive(Default)]
struct Rounds {
    /// The shares that have requests, have a negative credit, or have run in this round.
    accounts: RefCell<BTreeMap<Share, Rc<Account>>>,
    /// Whether the task that starts new rounds is running. The task is needed only while requests wait.
    is_task_running: Cell<bool>,
}

#[derive(Default)]
struct Account {
    /// The time that the share may still use in this round. It is negative after a poll that took
    /// more than was left.
    credit_ns: Cell<i64>,
    /// How often the share's requests were polled in this round.
    polls: Cell<usize>,
    /// The share's waiting requests, keyed by ticket, which is the order of their arrival.
    waiting: RefCell<BTreeMap<u64, Waker>>,
    next_ticket: Cell<u64>,
    /// Requests with a lower ticket have been woken, and may run while credit is left.
    woken_below: Cell<u64>,
}

/// The scheduling state of one request.
pub(crate) struct Turns<'a> {
    scheduler: &'a Scheduler,
    /// Set once the caller is known.
    account: RefCell<Option<Rc<Account>>>,
    /// Set while the request waits.
    ticket: Cell<Option<u64>>,
    /// Time that the request has used but that has not been charged to a share yet.
    uncharged: Cell<Duration>,
}

fn nanoseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

impl Scheduler {
    /// Begins a request.
    pub(crate) fn begin(&self) -> Turns<'_> {
        Turns {
            scheduler: self,
            account: RefCell::new(None),
            ticket: Cell::new(None),
            uncharged: Cell::default(),
        }
    }

    fn account(&self, share: Share) -> Rc<Account> {
        let mut accounts = self.rounds.accounts.borrow_mut();
        let account = accounts.entry(share).or_insert_with(|| {
            Rc::new(Account {
                credit_ns: Cell::new(nanoseconds(QUANTUM_MIN)),
                ..Account::default()
            })
        });
        account.clone()
    }

    fn start_rounds(&self) {
        if self.rounds.is_task_running.replace(true) {
            return;
        }

        let rounds = self.rounds.clone();
        io::spawn(async move {
            while rounds.next_round() {
                io::yield_now().await;
            }
            rounds.is_task_running.set(false);
        });
    }
}

impl Rounds {
    /// Gives each share new credit, and wakes requests to use it. Returns whether any request was
    /// waiting.
    fn next_round(&self) -> bool {
        let mut accounts = self.accounts.borrow_mut();
        if accounts
            .values()
            .all(|account| account.waiting.borrow().is_empty())
        {
            return false;
        }

        // Drop the accounts of idle shares to which no request refers.
        accounts.retain(|_, account| Rc::strong_count(account) > 1 || account.is_busy());

        let busy_shares = accounts
            .values()
            .filter(|account| account.is_busy())
            .count();
        let quantum_ns = (nanoseconds(ROUND) / busy_shares as i64).max(nanoseconds(QUANTUM_MIN));
        for account in accounts.values() {
            account.next_round(quantum_ns);
        }
        true
    }
}

impl Account {
    fn take_ticket(&self) -> u64 {
        let ticket = self.next_ticket.get();
        self.next_ticket.set(ticket + 1);
        ticket
    }

    fn is_busy(&self) -> bool {
        self.polls.get() > 0 || self.credit_ns.get() < 0 || !self.waiting.borrow().is_empty()
    }

    fn next_round(&self, quantum_ns: i64) {
        // Unused credit expires, so that no share can save up for a burst.
        self.credit_ns.update(|credit| credit.min(0) + quantum_ns);
        let polls = self.polls.take();
        if self.credit_ns.get() <= 0 {
            return;
        }

        // It is not known in advance how many requests the credit will cover. A request that is
        // woken after the credit has run out keeps its place in the queue.
        for (ticket, waker) in self.waiting.borrow().iter().take(WAKE_MIN + 2 * polls) {
            self.woken_below.set(ticket + 1);
            waker.wake_by_ref();
        }
    }
}

impl Turns<'_> {
    /// Runs a request. Once it has called [`Turns::join`], it is polled only in the turns of its
    /// share.
    pub(crate) async fn run<F: Future>(&self, mut request: Pin<&mut F>) -> F::Output {
        poll_fn(|cx| {
            if !self.has_turn(cx.waker()) {
                return Poll::Pending;
            }

            let began = io::now();
            let polled = request.as_mut().poll(cx);
            self.charge(began.elapsed());
            polled
        })
        .await
    }

    /// Assigns the request to a share, and waits for its turn. Returns how long that took. A
    /// request whose credentials are in its body joins twice: first the anonymous share, then its
    /// caller's share.
    pub(crate) async fn join(&self, share: Share) -> Duration {
        // A running request has no ticket, so there is nothing to remove from its former share's queue.
        self.account.replace(Some(self.scheduler.account(share)));

        let mut waits_since = None;
        poll_fn(|cx| match waits_since {
            None if self.has_turn(cx.waker()) => Poll::Ready(Duration::ZERO),
            None => {
                waits_since = Some(io::now());
                Poll::Pending
            }
            // `run` polls the request again only in its turn.
            Some(since) => Poll::Ready(since.elapsed()),
        })
        .await
    }

    /// Returns whether the request may run now. If not, it is queued, and `waker` is woken in a
    /// later round.
    fn has_turn(&self, waker: &Waker) -> bool {
        let Some(account) = &*self.account.borrow() else {
            return true;
        };

        let mut waiting = account.waiting.borrow_mut();
        let is_next = match self.ticket.get() {
            Some(ticket) => ticket < account.woken_below.get(),
            None => waiting.is_empty(),
        };
        if is_next && account.credit_ns.get() > 0 {
            if let Some(ticket) = self.ticket.take() {
                waiting.remove(&ticket);
            }
            return true;
        }

        let ticket = self.ticket.get().unwrap_or_else(|| account.take_ticket());
        self.ticket.set(Some(ticket));
        waiting.insert(ticket, waker.clone());
        self.scheduler.start_rounds();
        false
    }

    fn charge(&self, time: Duration) {
        self.uncharged
            .update(|earlier| earlier + time.min(CHARGE_MAX));
        if let Some(account) = &*self.account.borrow() {
            let time_ns = nanoseconds(self.uncharged.take());
            account.credit_ns.update(|credit| credit - time_ns);
            account.polls.update(|polls| polls + 1);
        }
    }
}

impl Drop for Turns<'_> {
    fn drop(&mut self) {
        if let (Some(account), Some(ticket)) = (self.account.get_mut(), self.ticket.get()) {
            account.waiting.borrow_mut().remove(&ticket);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_lite::future::poll_once;

    use super::*;

    /// A request of `steps` polls, each of which costs a millisecond more than it takes.
    async fn request(scheduler: &Scheduler, share: Share, steps: usize, polls: &Cell<usize>) {
        let turns = scheduler.begin();
        let work = async {
            turns.join(share).await;
            for _ in 0..steps {
                turns.charge(Duration::from_millis(1));
                polls.update(|polls| polls + 1);
                io::yield_now().await;
            }
        };
        turns.run(pin!(work)).await;
    }

    #[test]
    fn a_share_with_a_thousand_requests_delays_another_by_one_round_for_each_step() {
        io::block_on(async {
            let scheduler = Rc::new(Scheduler::default());
            let flood_polls = Rc::new(Cell::new(0));
            let mut flood = Vec::new();
            for _ in 0..1000 {
                let scheduler = scheduler.clone();
                let polls = flood_polls.clone();
                flood.push(io::spawn(async move {
                    request(&scheduler, Share(1), 3, &polls).await
                }));
            }
            let other = {
                let scheduler = scheduler.clone();
                let flood_polls = flood_polls.clone();
                io::spawn(async move {
                    request(&scheduler, Share(2), 5, &Cell::new(0)).await;
                    flood_polls.get()
                })
            };
            // In the executor's own order, the flood would have finished first.
            let overtaken_by = other.await.unwrap();
            assert!(overtaken_by < 500, "{overtaken_by}");
            for task in flood {
                task.await.unwrap();
            }
            assert_eq!(flood_polls.get(), 3000);
        })
        .unwrap();
    }

    #[test]
    fn a_request_that_is_dropped_while_it_waits_leaves_the_queue() {
        io::block_on(async {
            let scheduler = Scheduler::default();
            let polls = Cell::new(0);
            let mut first = Box::pin(request(&scheduler, Share(1), 1, &polls));
            let mut second = Box::pin(request(&scheduler, Share(1), 1, &polls));
            assert!(
                poll_once(&mut first).await.is_none() && poll_once(&mut second).await.is_none()
            );
            assert_eq!(polls.get(), 1, "the first request has used up the credit");
            drop(second);
            assert!(!scheduler.rounds.next_round());
        })
        .unwrap();
    }
}
