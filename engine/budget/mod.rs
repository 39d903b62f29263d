//! Limits the memory and the reserved disk space of one core's requests, however many clients are connected.
//!
//! Every connection has a [`BudgetHolder`], its handle to the budget. The holder acquires a [`BudgetPermit`] before it
//! uses memory for a body, an incomplete request head or a long response. It waits for the permit for at most
//! [`BUDGET_WAIT`].
//!
//! A holder is *stalled* while it waits for its client, which it reports by calling [`BudgetHolder::poll_demand`].
//! Under memory pressure, the holders that have stalled longest must release the buffers that they can do without
//! ([`Demand::Shrink`]). If that is not enough, they are evicted ([`Demand::Evict`]). Holders whose [`Account`] has at
//! least its *fair share*, the average over all accounts that hold memory, are chosen first.
//!
//! Disk space that is reserved for a body but not yet written has a budget too. A request gets this space immediately
//! or not at all. While little of it is left, the holders that have stalled longest are evicted.
//!
//! The module guarantees that the limits of [`crate::limits`] hold at all times, that every wait has a timeout, and
//! that some memory is reserved for small bodies. The caller decides how a request shrinks, and which response its
//! client gets.

mod ledger;
mod sizes;

use std::cell::{Cell, RefCell, RefMut};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ledger::Ledger;
pub use ledger::{Account, BudgetClass};
pub use sizes::CoreMemory;

use crate::error::{Error, Result};
use crate::io::{self, Instant, OneshotSender, oneshot};
use crate::limits::{
    ABORT_AFTER_STALL, AMPLE_BODY_BYTES, BLOCK_BYTES, BUDGET_WAIT, EXTENT_BYTES, PIECE_BLOCKS,
    SHRINK_AFTER_STALL, SMALL_SPACE_BYTES, SMALL_SPACE_RESERVE_BYTES, SPACE_BUDGET_BYTES,
};

/// Interval between attempts to reclaim memory while the budget is under pressure.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(50);

/// Longest time that background work defers to clients while more than half of the body budget is in use.
const YIELD_WAIT: Duration = Duration::from_secs(1);

/// Bytes that a client has to transfer to count as making progress.
const PROGRESS_BYTES: usize = BLOCK_BYTES;

/// The action that the budget demands of a stalled holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// Release the buffers whose contents can be read or received again.
    Shrink,
    /// Abort the request and release everything.
    Evict,
}

/// Counters of the actions taken because memory or reservable disk space was low.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shortages {
    /// Requests that were rejected because they waited too long for memory, or because no disk space was left to
    /// reserve.
    pub refused: u64,
    /// Requests that were asked to shrink.
    pub shrunk: u64,
    /// Requests and incomplete request heads that were evicted because their clients were slow.
    pub evicted: u64,
}

/// A request that waits for memory.
struct Waiter {
    permit: BudgetPermit,
    sender: OneshotSender<BudgetPermit>,
}

#[derive(Default)]
struct BudgetInner {
    ledger: RefCell<Ledger>,
    waiters: RefCell<BTreeMap<u64, Waiter>>,
    holders: RefCell<Vec<Weak<BudgetHolder>>>,
    reclaiming: Cell<bool>,
    shortages: Cell<Shortages>,
    /// Total bytes that may be reserved before the disk runs low on space, as of the last reservation.
    disk_limit: Cell<usize>,
}

/// The memory budget of one core. Cheap to clone.
#[derive(Clone, Default)]
pub struct Budget(Rc<BudgetInner>);

/// The budget handle of a connection or another user of memory. Tracks its usage and how long its client has stalled.
pub struct BudgetHolder {
    budget: Budget,
    /// Whether this is background work, which defers to clients.
    is_background: bool,
    account: Cell<Account>,
    input: Cell<usize>,
    bodies: Cell<usize>,
    space: Cell<usize>,
    /// When the current wait for the client began; `None` while the holder is not waiting.
    waits_since: Cell<Option<Instant>>,
    /// The total duration of earlier waits for the client. During that time, the client transferred only `progress`
    /// bytes, which is too few to count as progress.
    waited: Cell<Duration>,
    progress: Cell<usize>,
    /// Whether the holder has shrunk since its client last made progress.
    shrunk: Cell<bool>,
    /// Whether the holder may be asked to shrink again as soon as its client has transferred any bytes.
    shrinks_again: Cell<bool>,
    demand: Cell<Option<Demand>>,
    waker: RefCell<Option<Waker>>,
}

/// Memory or disk space acquired from the budget. It is released on drop.
pub struct BudgetPermit {
    holder: Rc<BudgetHolder>,
    account: Account,
    class: BudgetClass,
    bytes: usize,
    /// False while the request for this permit is queued.
    granted: bool,
}

impl Budget {
    /// Creates a budget of the full size, with nothing in use.
    pub fn new() -> Budget {
        Budget::with_memory(CoreMemory::default())
    }

    /// Creates a budget with the sizes in `memory`, with nothing in use.
    pub fn with_memory(memory: CoreMemory) -> Budget {
        let budget = Budget::default();
        budget.0.ledger.borrow_mut().memory = memory;
        budget.0.disk_limit.set(usize::MAX);
        budget
    }

    /// Creates a holder without an account.
    pub fn holder(&self) -> Rc<BudgetHolder> {
        self.new_holder(HolderKind::Request)
    }

    /// Creates a holder for background work. Such a holder lets clients go first, so that background work alone does
    /// not cause slow clients to be evicted.
    pub fn background_holder(&self) -> Rc<BudgetHolder> {
        self.new_holder(HolderKind::Background)
    }

    fn new_holder(&self, kind: HolderKind) -> Rc<BudgetHolder> {
        let holder = Rc::new(BudgetHolder {
            budget: self.clone(),
            is_background: kind == HolderKind::Background,
            account: Cell::default(),
            input: Cell::new(0),
            bodies: Cell::new(0),
            space: Cell::new(0),
            waits_since: Cell::new(None),
            waited: Cell::default(),
            progress: Cell::new(0),
            shrunk: Cell::new(false),
            shrinks_again: Cell::new(false),
            demand: Cell::new(None),
            waker: RefCell::new(None),
        });

        let mut holders = self.0.holders.borrow_mut();
        // Before the list grows, remove the holders that were dropped. Then reserve spare capacity, so that this
        // cleanup is rare.
        if holders.len() == holders.capacity() {
            holders.retain(|holder| holder.strong_count() > 0);
            let alive = holders.len();
            holders.reserve(alive);
        }

        holders.push(Rc::downgrade(&holder));
        holder
    }

    /// Returns the bytes in use in a class.
    pub fn held(&self, class: BudgetClass) -> usize {
        self.0.ledger.borrow().held(class)
    }

    /// Returns the free bytes of the body budget.
    pub fn free(&self) -> usize {
        self.0.ledger.borrow().free(BudgetClass::Small)
    }

    /// Returns the sizes of the budget.
    pub fn memory(&self) -> CoreMemory {
        self.0.ledger.borrow().memory
    }

    /// Whether at least half of the body budget is free, so that large buffers and read-ahead are allowed.
    pub fn is_plentiful(&self) -> bool {
        self.can_spare(0)
    }

    /// Whether half of the body budget would still be free after `bytes` more were taken.
    pub fn can_spare(&self, bytes: usize) -> bool {
        self.free() >= self.memory().bodies / 2 + bytes
    }

    /// Returns [`AMPLE_BODY_BYTES`], scaled to the size of this budget.
    pub fn ample_bytes(&self) -> usize {
        self.memory().scale(AMPLE_BODY_BYTES)
    }

    /// Returns the counters of refused, shrunk and evicted requests.
    pub fn shortages(&self) -> Shortages {
        self.0.shortages.get()
    }

    fn ledger_mut(&self) -> RefMut<'_, Ledger> {
        self.0.ledger.borrow_mut()
    }

    fn count(&self, update: impl FnOnce(&mut Shortages)) {
        let mut shortages = self.0.shortages.get();
        update(&mut shortages);
        self.0.shortages.set(shortages);
    }

    /// Grants free memory to the waiters, in the ledger's fair order.
    fn serve(&self) {
        loop {
            let Some(ticket) = self.0.ledger.borrow_mut().next() else {
                return;
            };

            let waiter = self.0.waiters.borrow_mut().remove(&ticket);
            let Waiter { mut permit, sender } = waiter.expect("a ticket has its waiter");
            permit.grant();
            sender.send(permit);
        }
    }

    fn under_pressure(&self) -> bool {
        let ledger = self.0.ledger.borrow();
        ledger.free(BudgetClass::Small) < self.ample_bytes()
            || ledger.free(BudgetClass::Input) < self.memory().input / 4
            || ledger.waiting(BudgetClass::Small) + ledger.waiting(BudgetClass::Large) > 0
            || ledger.held(BudgetClass::Space) > self.space_threshold()
    }

    /// Returns the amount of reserved disk space above which holders are evicted. It is half of the space budget or
    /// half of the disk limit, whichever is lower.
    fn space_threshold(&self) -> usize {
        SPACE_BUDGET_BYTES.min(self.0.disk_limit.get()) / 2
    }

    /// Starts the task that reclaims memory, if the budget is under pressure and the task is not running.
    fn reclaim_if_needed(&self) {
        if !self.under_pressure() || self.0.reclaiming.replace(true) {
            return;
        }

        // The task holds only a weak reference while it sleeps, so that it does not keep the budget alive.
        let inner = Rc::downgrade(&self.0);
        io::spawn(async move {
            while let Some(budget) = inner.upgrade().map(Budget) {
                if !budget.under_pressure() {
                    budget.0.reclaiming.set(false);
                    return;
                }

                budget.reclaim(io::now());
                drop(budget);
                io::sleep(RECLAIM_INTERVAL).await;
            }
        });
    }

    /// Reclaims memory and reserved disk space from stalled holders, in the order of [`Budget::stalled_holders`]:
    ///
    /// 1. Holders are asked to shrink while less than three quarters of the body budget is free.
    /// 2. Holders of bodies are evicted while less than a quarter of the body budget is free.
    /// 3. Holders of disk space are evicted while more than [`Budget::space_threshold`] is reserved.
    /// 4. Holders of input are evicted while less than a quarter of the input budget is free.
    ///
    /// The first two steps also make room for the requests that are waiting for memory.
    fn reclaim(&self, now: Instant) {
        let ledger = self.0.ledger.borrow();
        let waiting = ledger.waiting(BudgetClass::Small) + ledger.waiting(BudgetClass::Large);
        let free = ledger.free(BudgetClass::Small);
        let free_input = ledger.free(BudgetClass::Input);
        let reserved_space = ledger.held(BudgetClass::Space);
        drop(ledger);

        let memory = self.memory();
        let stalled = self.stalled_holders(now);

        let shortfall = (self.ample_bytes() + waiting).saturating_sub(free);
        demand_from(
            &stalled,
            Demand::Shrink,
            BudgetClass::Large,
            shortfall,
            SHRINK_AFTER_STALL,
        );

        // Evict only enough for some of the waiters: they need not all be served at the same time.
        let waiter_bytes = waiting.min(memory.bodies / 8);
        let shortfall = (memory.bodies / 4 + waiter_bytes).saturating_sub(free);
        demand_from(
            &stalled,
            Demand::Evict,
            BudgetClass::Large,
            shortfall,
            ABORT_AFTER_STALL,
        );

        let shortfall = reserved_space.saturating_sub(self.space_threshold());
        demand_from(
            &stalled,
            Demand::Evict,
            BudgetClass::Space,
            shortfall,
            ABORT_AFTER_STALL,
        );

        let shortfall = (memory.input / 4).saturating_sub(free_input);
        demand_from(
            &stalled,
            Demand::Evict,
            BudgetClass::Input,
            shortfall,
            SHRINK_AFTER_STALL,
        );
    }

    /// Returns the stalled holders that hold memory or disk space, in the order in which to reclaim from them: those
    /// with less than a fair share come last, and within each group the longest stall comes first.
    fn stalled_holders(&self, now: Instant) -> Vec<StalledHolder> {
        let ledger = self.0.ledger.borrow();
        let share = ledger.fair_share();

        let mut stalled = Vec::new();
        for holder in self.0.holders.borrow().iter().filter_map(Weak::upgrade) {
            let held = holder.bodies.get() + holder.input.get() + holder.space.get();
            if held > 0
                && holder.demand.get().is_none()
                && let Some(stall) = holder.stall(now)
            {
                let is_below_share = ledger.held_by(holder.account.get()) < share;
                stalled.push(StalledHolder {
                    holder,
                    stall,
                    is_below_share,
                });
            }
        }

        stalled.sort_by_key(|stalled| (stalled.is_below_share, Reverse(stalled.stall)));
        stalled
    }
}

/// The work for which a holder takes memory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HolderKind {
    Request,
    Background,
}

/// A holder that waits for its client.
struct StalledHolder {
    holder: Rc<BudgetHolder>,
    stall: Duration,
    /// Whether the holder's account holds less than a fair share.
    is_below_share: bool,
}

/// Sends `demand`, in order, to the holders that have stalled for at least `min_stall`. Stops once the bytes of `class`
/// that these holders use add up to `shortfall`. Small and large bodies count as one class here.
fn demand_from(
    stalled: &[StalledHolder],
    demand: Demand,
    class: BudgetClass,
    mut shortfall: usize,
    min_stall: Duration,
) {
    for StalledHolder { holder, stall, .. } in stalled {
        if shortfall == 0 {
            break;
        }

        let held = holder.held(class).get();
        let can_comply = demand == Demand::Evict || !holder.shrunk.get();
        if can_comply && held > 0 && *stall >= min_stall {
            shortfall = shortfall.saturating_sub(held);
            holder.send_demand(demand);
        }
    }
}

impl BudgetHolder {
    /// Sets the account that future acquisitions are charged to.
    pub fn set_account(&self, account: Account) {
        self.account.set(account);
    }

    /// Whether less than half of the input budget is free, so that a body should be received in small pieces.
    pub fn input_is_low(&self) -> bool {
        self.budget.0.ledger.borrow().free(BudgetClass::Input) < self.budget.memory().input / 2
    }

    /// Acquires `bytes` without waiting, if they are free and the class has no waiters.
    pub fn try_acquire(self: &Rc<Self>, class: BudgetClass, bytes: usize) -> Option<BudgetPermit> {
        let account = self.account.get();
        let is_granted = self.budget.ledger_mut().try_take(class, account, bytes);
        self.budget.reclaim_if_needed();
        if !is_granted {
            return None;
        }

        let mut permit = BudgetPermit {
            holder: self.clone(),
            account,
            class,
            bytes,
            granted: false,
        };
        permit.grant();
        Some(permit)
    }

    /// Returns the length of the next extent (a contiguous range on disk) for a shard of which `received` bytes have
    /// arrived. While the reserved space is below a quarter of the threshold for evictions, the length is the maximum.
    /// Otherwise it is about `received`, so that stalled clients reserve little. It is always a multiple of the size of
    /// one write or read.
    pub fn extent_bytes(&self, received: u64) -> u64 {
        if self.budget.held(BudgetClass::Space) < self.budget.space_threshold() / 4 {
            return EXTENT_BYTES;
        }

        crate::reach!("extent-shortened");
        received
            .next_power_of_two()
            .clamp((PIECE_BLOCKS * BLOCK_BYTES) as u64, EXTENT_BYTES)
    }

    /// Checks that `bytes` of disk space could be reserved for a body now.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if the space budget is exhausted.
    pub fn check_space(&self, bytes: usize) -> Result<()> {
        let reserve = if bytes > SMALL_SPACE_BYTES {
            SMALL_SPACE_RESERVE_BYTES
        } else {
            0
        };
        if self.budget.held(BudgetClass::Space) + bytes + reserve <= SPACE_BUDGET_BYTES {
            return Ok(());
        }

        crate::reach!("space-refused");
        self.budget.count(|shortages| shortages.refused += 1);
        Err(Error::Busy(crate::error::busy::SPACE_RESERVED))
    }

    /// Acquires `bytes` of disk space for a body, without waiting. `disk_share` is how many more bytes this core's
    /// requests may reserve before the disk runs low on space.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if the space budget is exhausted.
    pub fn reserve_space(self: &Rc<Self>, bytes: usize, disk_share: usize) -> Result<BudgetPermit> {
        let disk_limit = self
            .budget
            .held(BudgetClass::Space)
            .saturating_add(disk_share);
        self.budget.0.disk_limit.set(disk_limit);

        self.check_space(bytes)?;
        let space = self.try_acquire(BudgetClass::Space, bytes);
        Ok(space.expect("space has no waiters and was just checked"))
    }

    /// Acquires `bytes`, and waits for them if necessary.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if the bytes do not become free within [`BUDGET_WAIT`]. Background work waits a quarter
    /// as long.
    pub async fn acquire(
        self: &Rc<Self>,
        class: BudgetClass,
        bytes: usize,
    ) -> Result<BudgetPermit> {
        if self.is_background {
            self.defer_to_clients().await;
        }
        if let Some(permit) = self.try_acquire(class, bytes) {
            return Ok(permit);
        }

        crate::reach!("memory-waited-for");
        let account = self.account.get();
        let (sender, served) = oneshot();
        let ticket = self.budget.ledger_mut().queue(class, account, bytes);
        let permit = BudgetPermit {
            holder: self.clone(),
            account,
            class,
            bytes,
            granted: false,
        };
        self.budget
            .0
            .waiters
            .borrow_mut()
            .insert(ticket, Waiter { permit, sender });
        let _guard = WaitGuard {
            budget: &self.budget,
            class,
            account,
            ticket,
        };

        // This account may hold less than those of the earlier waiters, which puts it first in line.
        self.budget.serve();
        self.budget.reclaim_if_needed();

        // Background work may hold memory while it waits for more, and clients may need that memory. Background work
        // therefore times out much sooner, which makes it release what it holds.
        let timeout = if self.is_background {
            BUDGET_WAIT / 4
        } else {
            BUDGET_WAIT
        };
        match io::timeout(timeout, served).await {
            Ok(Ok(permit)) => {
                crate::reach!("memory-served-after-a-wait");
                Ok(permit)
            }
            _ => {
                crate::reach!("memory-not-served-in-time");
                self.budget.count(|shortages| shortages.refused += 1);
                Err(Error::Busy(
                    "timed out waiting for memory that other requests are using",
                ))
            }
        }
    }

    async fn defer_to_clients(&self) {
        let began = io::now();
        while !self.budget.is_plentiful() && began.elapsed() < YIELD_WAIT {
            io::sleep(RECLAIM_INTERVAL).await;
        }
    }

    /// Marks this holder as waiting for its client, and polls for a [`Demand`]. A later demand wakes the task.
    pub fn poll_demand(&self, cx: &Context<'_>) -> Poll<Demand> {
        if let Some(demand) = self.demand.take() {
            self.shrunk.set(true);
            return Poll::Ready(demand);
        }

        if self.waits_since.get().is_none() {
            self.waits_since.set(Some(io::now()));
        }

        let mut waker = self.waker.borrow_mut();
        if waker
            .as_ref()
            .is_none_or(|waker| !waker.will_wake(cx.waker()))
        {
            *waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Records that the client transferred `bytes`, which ends the current wait. Returns the duration of that wait.
    ///
    /// The waits accumulate until `PROGRESS_BYTES` have been transferred, so a client that sends or reads only a
    /// trickle of bytes still counts as stalled.
    pub fn record_transfer(&self, bytes: usize) -> Duration {
        let waited = self.waiting();
        self.waits_since.set(None);
        self.waited.set(self.waited.get() + waited);
        self.progress.set(self.progress.get().saturating_add(bytes));

        if self.shrinks_again.take() {
            self.shrunk.set(false);
        }
        if self.progress.get() >= PROGRESS_BYTES {
            self.reset_stall();
        }
        waited
    }

    /// Allows another [`Demand::Shrink`] as soon as the client transfers any bytes, instead of only after a whole
    /// block. Call this method if shrinking did not cause work to be repeated. (A reader does not call it, because a
    /// reader must read the released data again.)
    pub fn may_shrink_again(&self) {
        self.shrinks_again.set(true);
    }

    /// Returns the duration of the current wait for the client.
    pub fn waiting(&self) -> Duration {
        self.waits_since
            .get()
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Whether the request waits for its client.
    pub fn is_waiting(&self) -> bool {
        self.waits_since.get().is_some()
    }

    /// Resets the stall time, and cancels any pending demand. Call this method when a new request or phase begins.
    pub fn reset_stall(&self) {
        self.waits_since.set(None);
        self.waited.set(Duration::ZERO);
        self.progress.set(0);
        self.shrunk.set(false);
        self.demand.set(None);
    }

    /// Returns the total time spent waiting since the client last made progress, or `None` if the holder is not
    /// waiting.
    fn stall(&self, now: Instant) -> Option<Duration> {
        Some(self.waited.get() + (now - self.waits_since.get()?))
    }

    fn send_demand(&self, demand: Demand) {
        self.demand.set(Some(demand));

        crate::reach!("asked-to-shrink", demand == Demand::Shrink);
        crate::reach!("asked-to-end", demand == Demand::Evict);
        #[cfg(sim)]
        if demand == Demand::Evict {
            io::sim::control::record_eviction();
        }
        self.budget.count(|shortages| match demand {
            Demand::Shrink => shortages.shrunk += 1,
            Demand::Evict => shortages.evicted += 1,
        });

        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }

    fn held(&self, class: BudgetClass) -> &Cell<usize> {
        match class {
            BudgetClass::Input => &self.input,
            BudgetClass::Small | BudgetClass::Large => &self.bodies,
            BudgetClass::Space => &self.space,
        }
    }
}

/// Removes a waiter from the queue on drop, unless it has been served.
struct WaitGuard<'a> {
    budget: &'a Budget,
    class: BudgetClass,
    account: Account,
    ticket: u64,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let was_waiting = self
            .budget
            .ledger_mut()
            .dequeue(self.class, self.account, self.ticket);
        debug_assert_eq!(
            was_waiting,
            self.budget.0.waiters.borrow().contains_key(&self.ticket)
        );

        if was_waiting {
            // The waiter is dropped only after the table is no longer borrowed.
            let waiter = self.budget.0.waiters.borrow_mut().remove(&self.ticket);
            drop(waiter);

            // The next waiter may need fewer bytes, and so may be served now.
            self.budget.serve();
        }
    }
}

impl BudgetPermit {
    /// Charges the bytes to the holder, once the ledger has granted them.
    fn grant(&mut self) {
        debug_assert!(!self.granted);
        self.granted = true;
        let held = self.holder.held(self.class);
        held.set(held.get() + self.bytes);
    }

    /// Returns the size of the permit in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Releases all but `bytes`.
    pub fn shrink(&mut self, bytes: usize) {
        let surplus = self.bytes.saturating_sub(bytes);
        self.bytes -= surplus;
        self.release(surplus);
    }

    /// Splits off `bytes`, to be released separately.
    pub fn split(&mut self, bytes: usize) -> BudgetPermit {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        BudgetPermit {
            holder: self.holder.clone(),
            account: self.account,
            class: self.class,
            bytes,
            granted: self.granted,
        }
    }

    fn release(&self, bytes: usize) {
        if !self.granted || bytes == 0 {
            return;
        }

        let held = self.holder.held(self.class);
        held.set(held.get() - bytes);
        let budget = &self.holder.budget;
        budget.ledger_mut().release(self.class, self.account, bytes);
        budget.serve();
    }
}

impl Drop for BudgetPermit {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

#[cfg(test)]
mod tests;
