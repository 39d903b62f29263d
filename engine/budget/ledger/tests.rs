//! Tests of the ledger's limits and fair queueing.
use proptest::prelude::*;

use super::*;
use crate::limits::SMALL_BLOB_BYTES;
use crate::limits::{BODY_BUDGET_BYTES, INPUT_BUDGET_BYTES};

const A: Account = Account {
    credential: 1,
    address: 1,
};
const B: Account = Account {
    credential: 1,
    address: 2,
};
const C: Account = Account {
    credential: 2,
    address: 1,
};

#[derive(Clone, Debug)]
enum Step {
    Want(usize, BudgetClass, usize),
    /// Finishes the request at this index, modulo their number. Holders finish before waiters.
    Done(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let class = prop_oneof![
        Just(BudgetClass::Small),
        Just(BudgetClass::Large),
        Just(BudgetClass::Input),
        Just(BudgetClass::Space)
    ];
    let want = (0usize..6, class, 1usize..=16).prop_map(|(account, class, bytes)| {
        let unit = match class {
            BudgetClass::Input => 8 << 10,
            BudgetClass::Small => SMALL_BLOB_BYTES / 16,
            BudgetClass::Large => BODY_BUDGET_BYTES / 160,
            BudgetClass::Space => SPACE_BUDGET_BYTES / 40,
        };
        Step::Want(account, class, bytes * unit)
    });
    prop_oneof![2 => want, 1 => any::<usize>().prop_map(Step::Done)]
}

fn account(number: usize) -> Account {
    Account {
        credential: number as u64 / 3,
        address: number as u64 % 3,
    }
}

proptest! {
    #[test]
    fn limits_and_the_reserve_hold_and_the_account_that_holds_least_is_served_first(
        steps in prop::collection::vec(step(), 1..400),
    ) {
        let mut ledger = Ledger::default();
        let mut held: Vec<(Account, BudgetClass, usize)> = Vec::new();
        let mut waiting: Vec<(u64, Account, BudgetClass, usize)> = Vec::new();
        let ending = std::iter::repeat_n(Step::Done(0), steps.len());
        for step in steps.into_iter().chain(ending) {
            match step {
                Step::Want(number, class, bytes) => {
                    let account = account(number);
                    let others = waiting.iter().any(|(_, _, other, _)| *other == class);
                    let taken = ledger.try_take(class, account, bytes);
                    prop_assert!(!(taken && others), "a request overtook the waiters");
                    prop_assert!(taken || others || ledger.free(class) < bytes, "refused despite room");
                    match taken {
                        true => held.push((account, class, bytes)),
                        false if class == BudgetClass::Space => {}
                        false => waiting.push((ledger.queue(class, account, bytes), account, class, bytes)),
                    }
                }
                Step::Done(which) if !held.is_empty() => {
                    let (account, class, bytes) = held.swap_remove(which % held.len());
                    ledger.release(class, account, bytes);
                }
                Step::Done(which) if !waiting.is_empty() => {
                    let (ticket, account, class, _) = waiting.swap_remove(which % waiting.len());
                    prop_assert!(ledger.dequeue(class, account, ticket));
                }
                Step::Done(_) => {}
            }
            let of = |held: &[(Account, BudgetClass, usize)], account: Account| -> (usize, usize) {
                let bodies = || held.iter().filter(|(_, class, _)| class.is_body());
                let credential = bodies().filter(|(other, ..)| other.credential == account.credential);
                let address = bodies().filter(|(other, ..)| *other == account);
                (credential.map(|held| held.2).sum(), address.map(|held| held.2).sum())
            };
            while let Some(ticket) = ledger.next() {
                let at = waiting.iter().position(|(other, ..)| *other == ticket).expect("the ticket waits");
                let (_, account, class, bytes) = waiting.remove(at);
                for (_, other, ..) in waiting.iter().filter(|(_, _, other, _)| *other == class) {
                    prop_assert!(of(&held, account) <= of(&held, *other), "{account:?} before {other:?}");
                }
                held.push((account, class, bytes));
            }
            let sum = |class| held.iter().filter(|held| held.1 == class).map(|held| held.2).sum::<usize>();
            for class in [BudgetClass::Input, BudgetClass::Small, BudgetClass::Large, BudgetClass::Space] {
                prop_assert_eq!(ledger.held(class), sum(class));
                let waits: usize = waiting.iter().filter(|wait| wait.2 == class).map(|wait| wait.3).sum();
                prop_assert_eq!(ledger.waiting(class), waits);
            }
            prop_assert!(sum(BudgetClass::Input) <= INPUT_BUDGET_BYTES);
            prop_assert!(sum(BudgetClass::Space) <= SPACE_BUDGET_BYTES);
            prop_assert!(sum(BudgetClass::Large) <= BODY_BUDGET_BYTES - SMALL_RESERVE_BYTES);
            prop_assert!(sum(BudgetClass::Small) + sum(BudgetClass::Large) <= BODY_BUDGET_BYTES);
            prop_assert!(ledger.free(BudgetClass::Small) + sum(BudgetClass::Small) >= SMALL_RESERVE_BYTES);
        }
        prop_assert!(held.is_empty() && waiting.is_empty());
        prop_assert_eq!(ledger.free(BudgetClass::Small), BODY_BUDGET_BYTES);
    }
}

#[test]
fn a_small_body_is_served_however_much_large_bodies_hold_and_wait_for() {
    let mut ledger = Ledger::default();
    while ledger.try_take(BudgetClass::Large, A, 1 << 20) {}
    ledger.queue(BudgetClass::Large, A, 1 << 20);
    assert!(ledger.try_take(BudgetClass::Small, B, 4096));
    assert!(ledger.try_take(BudgetClass::Small, A, 4096));
}

#[test]
fn the_credential_and_then_the_address_that_holds_least_is_served_next() {
    let mut ledger = Ledger::default();
    let large = ledger.free(BudgetClass::Large);
    assert!(ledger.try_take(BudgetClass::Large, A, large - 30));
    assert!(ledger.try_take(BudgetClass::Large, B, 20));
    assert!(ledger.try_take(BudgetClass::Large, C, 10));
    let first_of_a = ledger.queue(BudgetClass::Large, A, 10);
    let second_of_a = ledger.queue(BudgetClass::Large, A, 10);
    let of_b = ledger.queue(BudgetClass::Large, B, 10);
    let of_c = ledger.queue(BudgetClass::Large, C, 10);
    assert_eq!(ledger.next(), None);
    ledger.release(BudgetClass::Large, A, 40);
    let served: Vec<u64> = std::iter::from_fn(|| ledger.next()).collect();
    assert_eq!(served, [of_c, of_b, first_of_a, second_of_a]);
}

#[test]
fn accounts_that_hold_nothing_are_forgotten() {
    let mut ledger = Ledger::default();
    for address in 0..100_000 {
        let account = Account {
            credential: address,
            address,
        };
        assert!(ledger.try_take(BudgetClass::Small, account, 1));
        ledger.release(BudgetClass::Small, account, 1);
    }
    assert!(
        ledger.accounts.len() <= IDLE_ACCOUNTS + 1 && ledger.credentials.len() <= IDLE_ACCOUNTS + 1
    );
}
