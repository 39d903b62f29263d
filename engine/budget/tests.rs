//! Tests of the memory budget: waiting, shrinking, eviction and disk space reservations.
use std::future::poll_fn;

use super::*;
use crate::blob::write::piece_blocks;
use crate::io::{block_on, now, sleep, spawn};
use crate::limits::{BODY_BUDGET_BYTES, EXTENT_BYTES, PIECE_BLOCKS, SMALL_RESERVE_BYTES};

const MIB: usize = 1 << 20;

/// Spawns a task that holds `bytes` for a stalled client, shrinks to `kept` on demand, and ends when evicted.
fn spawn_stalled(
    holder: Rc<BudgetHolder>,
    class: BudgetClass,
    bytes: usize,
    kept: usize,
) -> io::JoinHandle<Vec<Demand>> {
    spawn(async move {
        let mut held = holder.acquire(class, bytes).await.expect("memory");
        let mut demands = Vec::new();
        while demands.last() != Some(&Demand::Evict) {
            demands.push(poll_fn(|cx| holder.poll_demand(cx)).await);
            held.shrink(kept);
        }
        demands
    })
}

#[test]
fn stalled_clients_release_memory_to_waiters() {
    block_on(async {
        let budget = Budget::new();
        let holders: Vec<_> = (0..80).map(|_| budget.holder()).collect();
        let tasks: Vec<_> = holders
            .iter()
            .map(|holder| spawn_stalled(holder.clone(), BudgetClass::Large, MIB, 64 << 10))
            .collect();
        while budget.held(BudgetClass::Large) < 70 * MIB {
            io::yield_now().await;
        }
        let good = budget.holder();
        let mut taken = Vec::new();
        for _ in 0..60 {
            taken.push(
                good.acquire(BudgetClass::Large, MIB)
                    .await
                    .expect("memory, soon"),
            );
        }
        assert_eq!(budget.shortages().refused, 0);
        assert_eq!(
            budget.shortages().evicted,
            0,
            "shrinking frees enough memory"
        );
        drop((taken, tasks));
    })
    .expect("executor");
}

/// Regression: stalled requests kept half of the memory, the point at which all requests get smaller buffers.
#[test]
fn stalled_requests_shrink_before_the_buffers_of_others_get_smaller() {
    block_on(async {
        let budget = Budget::new();
        let holder = budget.holder();
        let used = BODY_BUDGET_BYTES - AMPLE_BODY_BYTES + 1;
        let _held = holder
            .try_acquire(BudgetClass::Large, used)
            .expect("memory");
        assert_eq!(poll_fn(|cx| holder.poll_demand(cx)).await, Demand::Shrink);
        assert_eq!(piece_blocks(&budget), PIECE_BLOCKS);
    })
    .expect("executor");
}

#[test]
fn background_work_defers_to_clients() {
    block_on(async {
        let budget = Budget::new();
        let client = budget.holder();
        let held = client
            .try_acquire(BudgetClass::Large, BODY_BUDGET_BYTES / 2 + 1)
            .expect("memory");
        let holder = budget.background_holder();
        let waits = spawn(async move {
            holder
                .acquire(BudgetClass::Large, MIB)
                .await
                .map(|held| held.bytes())
        });
        sleep(RECLAIM_INTERVAL).await;
        assert_eq!(budget.held(BudgetClass::Large), held.bytes());
        drop(held);
        assert_eq!(waits.await, Some(Ok(MIB)));
    })
    .expect("executor");
}

/// Regression: repair kept its read buffers while it waited for memory to write, and a client timed out behind it.
#[test]
fn background_work_times_out_before_a_client_does() {
    block_on(async {
        let budget = Budget::new();
        let client = budget.holder();
        let work = budget.background_holder();
        let read = work
            .try_acquire(BudgetClass::Large, BODY_BUDGET_BYTES / 2)
            .expect("memory");
        let writes = spawn(async move {
            let written = work
                .acquire(BudgetClass::Large, BODY_BUDGET_BYTES / 2 + MIB)
                .await
                .map(drop);
            drop(read);
            written
        });
        let held = client
            .acquire(BudgetClass::Large, BODY_BUDGET_BYTES / 2 + MIB)
            .await;
        assert!(held.is_ok());
        assert!(matches!(writes.await, Some(Err(Error::Busy(_)))));
    })
    .expect("executor");
}

#[test]
fn longest_stalled_holders_are_evicted_if_shrinking_is_not_enough() {
    block_on(async {
        let budget = Budget::new();
        let holders: Vec<_> = (0..78).map(|_| budget.holder()).collect();
        let mut tasks = Vec::new();
        for holder in &holders {
            tasks.push(spawn_stalled(holder.clone(), BudgetClass::Large, MIB, MIB));
            io::yield_now().await;
        }
        let good = budget.holder();
        let mut taken = Vec::new();
        for _ in 0..30 {
            taken.push(
                good.acquire(BudgetClass::Large, MIB)
                    .await
                    .expect("memory, soon"),
            );
        }
        assert_eq!(budget.shortages().refused, 0);
        assert_eq!(
            tasks.remove(0).await.expect("ended"),
            [Demand::Shrink, Demand::Evict]
        );
        assert!(
            holders[77].demand.get() != Some(Demand::Evict),
            "the newest holder stays"
        );
    })
    .expect("executor");
}

#[test]
fn acquire_times_out() {
    block_on(async {
        let budget = Budget::new();
        let busy = budget.holder();
        let other = budget.holder();
        let all = busy
            .try_acquire(BudgetClass::Large, BODY_BUDGET_BYTES - SMALL_RESERVE_BYTES)
            .expect("all");
        let began = now();
        assert!(matches!(
            other.acquire(BudgetClass::Large, 1).await,
            Err(Error::Busy(_))
        ));
        assert!(began.elapsed() >= BUDGET_WAIT);
        assert_eq!(budget.shortages().refused, 1);
        assert!(
            other.try_acquire(BudgetClass::Small, 1).is_some(),
            "small bodies have their reserve"
        );
        drop(all);
        assert!(other.try_acquire(BudgetClass::Large, MIB).is_some());
        assert_eq!(budget.free(), BODY_BUDGET_BYTES);
    })
    .expect("executor");
}

#[test]
fn a_waiter_that_gives_up_leaves_the_queue_and_keeps_nothing() {
    block_on(async {
        let budget = Budget::new();
        let holder = budget.holder();
        let large = BODY_BUDGET_BYTES - SMALL_RESERVE_BYTES;
        let all = holder.try_acquire(BudgetClass::Large, large).expect("all");
        let mut waits = Box::pin(holder.acquire(BudgetClass::Large, large));
        poll_fn(|cx| {
            assert!(waits.as_mut().poll(cx).is_pending());
            Poll::Ready(())
        })
        .await;
        let mut served = Box::pin(holder.acquire(BudgetClass::Large, MIB));
        poll_fn(|cx| {
            assert!(served.as_mut().poll(cx).is_pending());
            Poll::Ready(())
        })
        .await;
        drop(waits);
        drop(all);
        // This waiter was served, but is dropped before it polls the result.
        drop(served);
        assert_eq!(budget.free(), BODY_BUDGET_BYTES);
        sleep(2 * RECLAIM_INTERVAL).await;
        assert!(!budget.0.reclaiming.get(), "the reclaim task has stopped");
    })
    .expect("executor");
}

#[test]
fn the_address_that_holds_most_is_evicted_first() {
    block_on(async {
        let budget = Budget::new();
        let modest = budget.holder();
        let greedy = budget.holder();
        modest.set_account(Account {
            credential: 1,
            address: 1,
        });
        greedy.set_account(Account {
            credential: 1,
            address: 2,
        });
        let first = spawn_stalled(modest.clone(), BudgetClass::Large, 5 * MIB, 5 * MIB);
        io::yield_now().await;
        let second = spawn_stalled(greedy.clone(), BudgetClass::Large, 70 * MIB, 70 * MIB);
        assert_eq!(
            second.await.expect("ended"),
            [Demand::Shrink, Demand::Evict]
        );
        assert!(modest.waits_since.get().is_some());
        assert_ne!(modest.demand.get(), Some(Demand::Evict));
        drop(first);
    })
    .expect("executor");
}

#[test]
fn progress_clears_a_pending_demand() {
    block_on(async {
        let budget = Budget::new();
        let holder = budget.holder();
        let held = holder.try_acquire(BudgetClass::Large, MIB).expect("memory");
        let poll = |holder: &BudgetHolder| {
            let mut polled = Poll::Pending;
            let waker = std::task::Waker::noop();
            if let Poll::Ready(demand) = holder.poll_demand(&Context::from_waker(waker)) {
                polled = Poll::Ready(demand);
            }
            polled
        };
        assert!(poll(&holder).is_pending());
        holder.send_demand(Demand::Shrink);
        holder.record_transfer(PROGRESS_BYTES);
        assert!(poll(&holder).is_pending());
        holder.send_demand(Demand::Shrink);
        assert_eq!(poll(&holder), Poll::Ready(Demand::Shrink));
        drop(held);
    })
    .expect("executor");
}

/// Regression: a client that sent a few bytes every 90 ms counted as making progress, and kept its memory forever.
#[test]
fn a_client_that_trickles_bytes_counts_as_stalled() {
    block_on(async {
        let budget = Budget::new();
        let holder = budget.holder();
        let held = holder
            .try_acquire(BudgetClass::Large, 70 * MIB)
            .expect("memory");
        let dripping = spawn(async move {
            loop {
                let demand =
                    io::timeout(SHRINK_AFTER_STALL / 2, poll_fn(|cx| holder.poll_demand(cx)));
                if let Ok(Demand::Evict) = demand.await {
                    return drop(held);
                }
                holder.record_transfer(1);
            }
        });
        let good = budget.holder();
        let taken = good.acquire(BudgetClass::Large, 20 * MIB).await;
        assert!(taken.is_ok() && budget.shortages().evicted == 1);
        dripping.await.expect("ended");
    })
    .expect("executor");
}

/// Spawns a task that reserves an extent's space for a stalled client, and ends when evicted.
fn spawn_reserver(holder: Rc<BudgetHolder>, disk_share: usize) -> io::JoinHandle<()> {
    spawn(async move {
        let held = holder
            .reserve_space(EXTENT_BYTES as usize, disk_share)
            .expect("space");
        while poll_fn(|cx| holder.poll_demand(cx)).await != Demand::Evict {}
        drop(held);
    })
}

/// Regression: slow clients each sent one block and reserved a whole extent, until the disk was full and all got a 507.
#[test]
fn slow_clients_give_up_the_space_that_they_reserved() {
    block_on(async {
        let budget = Budget::new();
        let most = SPACE_BUDGET_BYTES - SMALL_SPACE_RESERVE_BYTES;
        let slots = most / EXTENT_BYTES as usize;
        let mut tasks: Vec<_> = (0..slots)
            .map(|_| spawn_reserver(budget.holder(), usize::MAX))
            .collect();
        while budget.held(BudgetClass::Space) < most {
            io::yield_now().await;
        }
        let good = budget.holder();
        let refused = good.reserve_space(EXTENT_BYTES as usize, usize::MAX);
        assert!(
            matches!(refused, Err(Error::Busy(_))),
            "a space reservation fails without waiting"
        );
        let small = good
            .reserve_space(SMALL_SPACE_BYTES, usize::MAX)
            .expect("bodies of a few MiB have a reserve");
        drop(small);
        sleep(ABORT_AFTER_STALL + 2 * RECLAIM_INTERVAL).await;
        assert_eq!(
            budget.shortages().evicted as usize,
            slots / 3,
            "until half of the budget is free"
        );
        tasks.remove(0).await.expect("the oldest has ended");
        let held = good
            .reserve_space(slots / 3 * EXTENT_BYTES as usize, usize::MAX)
            .expect("space");
        drop((held, tasks));
    })
    .expect("executor");
}

#[test]
fn a_nearly_full_disk_evicts_slow_clients_before_the_budget_is_used_up() {
    block_on(async {
        let budget = Budget::new();
        let ample: Vec<_> = (0..6)
            .map(|_| spawn_reserver(budget.holder(), usize::MAX))
            .collect();
        sleep(ABORT_AFTER_STALL + 2 * RECLAIM_INTERVAL).await;
        assert_eq!(budget.shortages().evicted, 0, "the disk has room");
        let crowded = spawn_reserver(budget.holder(), 0);
        sleep(2 * RECLAIM_INTERVAL).await;
        assert_eq!(budget.shortages().evicted, 4, "of seven, three may stay");
        drop((ample, crowded));
    })
    .expect("executor");
}
