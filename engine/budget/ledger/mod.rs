//! The accounting behind a core's memory budget: the bytes in use by class and by account, and fair queues of waiting
//! requests. This module does no I/O.
//!
//! Invariants:
//! - No class exceeds its limit.
//! - Large bodies never use the reserve for small bodies.
//! - A request is served immediately only if its class has no waiters.
//!
//! The waiter whose credential holds the fewest bytes is served first. Ties go to the waiter whose address holds the
//! fewest bytes, and then to the oldest waiter.

use std::collections::{BTreeMap, VecDeque};

use super::CoreMemory;
use crate::limits::{SMALL_RESERVE_BYTES, SPACE_BUDGET_BYTES};

/// Idle accounts are removed only once there are more accounts than this. A single client therefore does not cause an
/// allocation with each request.
const IDLE_ACCOUNTS: usize = 256;

/// The purpose of an allocation. Each class has its own limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BudgetClass {
    /// Incomplete HTTP request heads, and input that follows the request being served.
    Input,
    /// A body of at most [`crate::limits::SMALL_BLOB_BYTES`].
    Small,
    /// Any other body.
    Large,
    /// Disk space that is reserved for a body and not yet written. Requests never wait for it, because holders of
    /// memory and holders of space could deadlock.
    Space,
}

const CLASSES: usize = 4;

impl BudgetClass {
    fn is_body(self) -> bool {
        matches!(self, BudgetClass::Small | BudgetClass::Large)
    }
}

/// The client that memory is charged to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Account {
    /// Hash of the request's credential, or 0 until the request has been authenticated.
    pub credential: u64,
    /// The peer's address.
    pub address: u64,
}

/// A waiting request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Waiting {
    ticket: u64,
    bytes: usize,
}

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) memory: CoreMemory,
    held: [usize; CLASSES],
    /// The body bytes held by each account, and their sums for each credential.
    accounts: BTreeMap<Account, usize>,
    credentials: BTreeMap<u64, usize>,
    queues: [BTreeMap<Account, VecDeque<Waiting>>; CLASSES],
    waiting_bytes: [usize; CLASSES],
    last_ticket: u64,
}

impl Ledger {
    /// Returns the bytes in use in a class.
    pub(super) fn held(&self, class: BudgetClass) -> usize {
        self.held[class as usize]
    }

    /// Returns the bytes still available to a class.
    pub(super) fn free(&self, class: BudgetClass) -> usize {
        let bodies = self.held(BudgetClass::Small) + self.held(BudgetClass::Large);
        match class {
            BudgetClass::Input => self.memory.input - self.held(BudgetClass::Input),
            BudgetClass::Small => self.memory.bodies - bodies,
            BudgetClass::Large => (self.memory.bodies - self.memory.scale(SMALL_RESERVE_BYTES))
                .saturating_sub(self.held(BudgetClass::Large))
                .min(self.memory.bodies - bodies),
            BudgetClass::Space => SPACE_BUDGET_BYTES - self.held(BudgetClass::Space),
        }
    }

    /// Returns the bytes that requests of the class are waiting for.
    pub(super) fn waiting(&self, class: BudgetClass) -> usize {
        self.waiting_bytes[class as usize]
    }

    /// Returns the body bytes that an account holds.
    pub(super) fn held_by(&self, account: Account) -> usize {
        self.accounts.get(&account).copied().unwrap_or(0)
    }

    fn held_by_credential(&self, credential: u64) -> usize {
        self.credentials.get(&credential).copied().unwrap_or(0)
    }

    /// Returns the fair share: the average of the body bytes held, over all accounts that hold any.
    pub(super) fn fair_share(&self) -> usize {
        let holders = self.accounts.values().filter(|held| **held > 0).count();
        (self.held(BudgetClass::Small) + self.held(BudgetClass::Large)) / holders.max(1)
    }

    /// Takes `bytes` if they are free and the class has no waiters.
    pub(super) fn try_take(&mut self, class: BudgetClass, account: Account, bytes: usize) -> bool {
        let is_available = self.queues[class as usize].is_empty() && bytes <= self.free(class);
        if is_available {
            self.take(class, account, bytes);
        }
        is_available
    }

    fn take(&mut self, class: BudgetClass, account: Account, bytes: usize) {
        self.held[class as usize] += bytes;
        if class.is_body() {
            if self.accounts.len() > IDLE_ACCOUNTS {
                self.accounts.retain(|_, held| *held > 0);
                self.credentials.retain(|_, held| *held > 0);
            }
            *self.accounts.entry(account).or_default() += bytes;
            *self.credentials.entry(account.credential).or_default() += bytes;
        }

        debug_assert!(self.is_consistent(account));
    }

    /// Releases `bytes`.
    pub(super) fn release(&mut self, class: BudgetClass, account: Account, bytes: usize) {
        self.held[class as usize] -= bytes;
        if class.is_body() {
            let account_bytes = self.accounts.get_mut(&account);
            let credential_bytes = self.credentials.get_mut(&account.credential);
            let (Some(account_bytes), Some(credential_bytes)) = (account_bytes, credential_bytes)
            else {
                unreachable!("the bytes were taken");
            };
            *account_bytes -= bytes;
            *credential_bytes -= bytes;
        }

        debug_assert!(self.is_consistent(account));
    }

    /// Whether all limits hold, the account's bytes do not exceed its credential's, and the credential's do not exceed
    /// the total.
    fn is_consistent(&self, account: Account) -> bool {
        let bodies = self.held(BudgetClass::Small) + self.held(BudgetClass::Large);
        let large_limit = self.memory.bodies - self.memory.scale(SMALL_RESERVE_BYTES);
        let credential_bytes = self.held_by_credential(account.credential);

        self.held(BudgetClass::Input) <= self.memory.input
            && self.held(BudgetClass::Space) <= SPACE_BUDGET_BYTES
            && self.held(BudgetClass::Large) <= large_limit
            && self.held_by(account) <= credential_bytes
            && credential_bytes <= bodies
            && bodies <= self.memory.bodies
    }

    /// Queues a request and returns its ticket. [`Ledger::next`] returns the same ticket when the request is served.
    pub(super) fn queue(&mut self, class: BudgetClass, account: Account, bytes: usize) -> u64 {
        debug_assert_ne!(class, BudgetClass::Space, "nothing serves such a waiter");
        self.last_ticket += 1;
        self.waiting_bytes[class as usize] += bytes;

        let waiting = Waiting {
            ticket: self.last_ticket,
            bytes,
        };
        self.queues[class as usize]
            .entry(account)
            .or_default()
            .push_back(waiting);
        self.last_ticket
    }

    /// Removes a request that no longer waits. Returns false if it was already served.
    pub(super) fn dequeue(&mut self, class: BudgetClass, account: Account, ticket: u64) -> bool {
        let Some(queue) = self.queues[class as usize].get_mut(&account) else {
            return false;
        };
        let Some(position) = queue.iter().position(|waiting| waiting.ticket == ticket) else {
            return false;
        };

        if let Some(waiting) = queue.remove(position) {
            self.waiting_bytes[class as usize] -= waiting.bytes;
        }
        if queue.is_empty() {
            self.queues[class as usize].remove(&account);
        }

        debug_assert!(!self.queues[class as usize].is_empty() || self.waiting(class) == 0);
        true
    }

    /// Serves the next waiter if enough bytes are free, and returns its ticket. If they are not, smaller requests of
    /// the same class do not overtake that waiter.
    pub(super) fn next(&mut self) -> Option<u64> {
        [BudgetClass::Input, BudgetClass::Small, BudgetClass::Large]
            .into_iter()
            .find_map(|class| self.serve_class(class))
    }

    fn serve_class(&mut self, class: BudgetClass) -> Option<u64> {
        let queues = &self.queues[class as usize];
        let (account, Waiting { ticket, bytes }) = queues
            .iter()
            .filter_map(|(account, queue)| Some((*account, *queue.front()?)))
            .min_by_key(|(account, waiting)| {
                let credential_bytes = self.held_by_credential(account.credential);
                (credential_bytes, self.held_by(*account), waiting.ticket)
            })?;
        if bytes > self.free(class) {
            return None;
        }

        self.dequeue(class, account, ticket);
        self.take(class, account, bytes);
        Some(ticket)
    }
}

#[cfg(test)]
mod tests;
