//! Balances client connections across cores: assigns each new connection to the least loaded core.
//!
//! The kernel spreads connections over the listeners of one address by a hash, so four connections may all land on one
//! core. The accepting core therefore picks the core with the fewest active connections. It breaks ties by total
//! connections, and then in its own favour. It hands the connection over before the first byte is read.
//!
//! A connection is *active* as soon as it is assigned. It becomes inactive once it has waited between two requests for
//! a while (`deadline` checks every second), and its next request makes it active again. As a result:
//! - A burst of connections is spread evenly before any of them has sent a request.
//! - The short pauses of a busy client do not count.
//! - A pool of idle connections does not hide which core is working.
//! - Consecutive requests touch no shared memory.
//!
//! Core 0 also runs Raft, whose work grows with the requests of all cores. With four cores, it gets half as many
//! connections as each other core. With eight or more, it gets only the connections for which no other core has room.
//!
//! Choosing a core and counting the connection on that core happen under one lock. Otherwise, cores that accept at the
//! same time would all pick the same core.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use engine::io::{Accepted, Receiver, Sender, mailboxes};
use engine::placement::is_raft_core_reserved;
use parking_lot::Mutex;

use super::Port;
use crate::limits::{CLOSING_CONNECTIONS, HANDED_CONNECTIONS};

/// The load of a core. Aligned to a cache line to avoid false sharing between cores.
#[derive(Default)]
#[repr(align(64))]
struct Load {
    active: AtomicUsize,
    connections: AtomicUsize,
}

/// The values of a core's [`Load`] at one moment.
#[derive(Clone, Copy)]
struct ConnectionCounts {
    active: usize,
    total: usize,
}

impl Load {
    fn current(&self) -> ConnectionCounts {
        ConnectionCounts {
            active: self.active.load(Ordering::Relaxed),
            total: self.connections.load(Ordering::Relaxed),
        }
    }
}

struct Loads {
    cores: Box<[Load]>,
    connections_max: usize,
    assign_lock: Mutex<()>,
}

impl Loads {
    /// Counts a new connection on the core that `choose` picks from the current loads.
    fn acquire(
        self: &Arc<Self>,
        choose: impl FnOnce(&[ConnectionCounts]) -> Option<usize>,
    ) -> Option<ConnectionPermit> {
        let _guard = self.assign_lock.lock();
        let loads: Vec<_> = self.cores.iter().map(Load::current).collect();
        let core = choose(&loads)?;

        self.cores[core].active.fetch_add(1, Ordering::Relaxed);
        self.cores[core].connections.fetch_add(1, Ordering::Relaxed);
        Some(ConnectionPermit {
            loads: self.clone(),
            core,
            active: Cell::new(true),
        })
    }
}

/// Chooses a core for a connection that arrived at `accepting_core`; `None` if every core is full.
/// `loads` is indexed by core.
fn choose(
    loads: &[ConnectionCounts],
    accepting_core: usize,
    connections_max: usize,
) -> Option<usize> {
    let cores_with_room = (0..loads.len()).filter(|core| loads[*core].total < connections_max);
    let raft_core_weight = (loads.len() / 2).max(1);
    let is_reserved = is_raft_core_reserved(loads.len());

    cores_with_room.min_by_key(|&core| {
        let weight = if core == 0 { raft_core_weight } else { 1 };
        let ConnectionCounts { active, total } = loads[core];
        let is_last_resort = core == 0 && is_reserved;
        (
            is_last_resort,
            (active + 1) * weight,
            total,
            core != accepting_core,
        )
    })
}

/// Counts one connection towards its core's load until it is dropped.
pub(crate) struct ConnectionPermit {
    loads: Arc<Loads>,
    core: usize,
    active: Cell<bool>,
}

impl ConnectionPermit {
    /// Marks the connection as active or inactive.
    pub(crate) fn set_active(&self, active: bool) {
        let was_active = self.active.replace(active);
        if active && !was_active {
            self.load().active.fetch_add(1, Ordering::Relaxed);
        } else if was_active && !active {
            self.load().active.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn load(&self) -> &Load {
        &self.loads.cores[self.core]
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.set_active(false);
        self.load().connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A connection that has been assigned to a core, with its permit.
pub(crate) struct Assigned {
    pub(crate) connection: Accepted,
    pub(crate) port: Port,
    pub(crate) permit: ConnectionPermit,
}

/// The result of assigning a connection.
pub(crate) enum Destination {
    /// This core must serve the connection.
    Local(Assigned),
    /// The connection was handed to another core.
    OtherCore,
    /// Every core is full: the connection is closed.
    Refused,
}

/// One core's handle to the connection balancer.
pub struct Balancer {
    core: usize,
    loads: Arc<Loads>,
    inboxes: Arc<[Sender<Assigned>]>,
}

/// The connections that other cores hand to a core.
pub struct Inbox(pub(crate) Receiver<Assigned>);

impl Balancer {
    /// Creates a balancer and an inbox for each of `cores` cores. Each core holds at most
    /// `connections_max` connections.
    pub fn for_cores(cores: usize, connections_max: usize) -> Vec<(Balancer, Inbox)> {
        let loads = Loads {
            cores: (0..cores).map(|_| Load::default()).collect(),
            connections_max,
            assign_lock: Mutex::new(()),
        };
        let loads = Arc::new(loads);

        let (senders, receivers) = mailboxes(cores, HANDED_CONNECTIONS);
        let inboxes: Arc<[_]> = senders.into();
        let mut balancers = Vec::with_capacity(cores);
        for (core, receiver) in receivers.into_iter().enumerate() {
            let balancer = Balancer {
                core,
                loads: loads.clone(),
                inboxes: inboxes.clone(),
            };
            balancers.push((balancer, Inbox(receiver)));
        }
        balancers
    }

    /// The number of connections at which a core begins to evict connections.
    pub(crate) fn open_connections_max(&self) -> usize {
        let max = self.loads.connections_max;
        max - (max / 4).min(CLOSING_CONNECTIONS)
    }

    /// Counts a connection on this core, if it has room.
    pub(crate) fn acquire_own(&self) -> Option<ConnectionPermit> {
        self.loads.acquire(|loads| {
            (loads[self.core].total < self.loads.connections_max).then_some(self.core)
        })
    }

    /// Finds a core for a connection that this core accepted.
    pub(crate) fn assign(&self, connection: Accepted, port: Port) -> Destination {
        // Prefer a core that need not evict a connection to make room.
        let permit = self.loads.acquire(|loads| {
            choose(loads, self.core, self.open_connections_max())
                .or_else(|| choose(loads, self.core, self.loads.connections_max))
        });
        let Some(permit) = permit else {
            return Destination::Refused;
        };

        if permit.core == self.core {
            return Destination::Local(Assigned {
                connection,
                port,
                permit,
            });
        }

        let Err(refused) = self.inboxes[permit.core].try_send(Assigned {
            connection,
            port,
            permit,
        }) else {
            return Destination::OtherCore;
        };

        // The chosen core's inbox is full or closed: serve the connection here if this core has
        // room.
        match self.acquire_own() {
            Some(permit) => Destination::Local(Assigned {
                connection: refused.connection,
                port,
                permit,
            }),
            None => Destination::Refused,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn loads(cores: usize, connections_max: usize) -> Arc<Loads> {
        Balancer::for_cores(cores, connections_max)[0]
            .0
            .loads
            .clone()
    }

    /// Calls `choose` with each core's active and total connections.
    fn choose_from_pairs(pairs: &[(usize, usize)], core: usize, max: usize) -> Option<usize> {
        let loads: Vec<_> = pairs
            .iter()
            .map(|&(active, total)| ConnectionCounts { active, total })
            .collect();
        choose(&loads, core, max)
    }

    fn connections(loads: &Loads) -> Vec<usize> {
        loads
            .cores
            .iter()
            .map(|load| load.connections.load(Ordering::Relaxed))
            .collect()
    }

    #[test]
    fn core_0_gets_fewer_connections_on_a_large_machine() {
        for (cores, on_core_0) in [(2, 12), (4, 6), (16, 0)] {
            let mut loads = vec![(0, 0); cores];
            for _ in 0..12 * (cores - 1) + on_core_0 {
                let core = choose_from_pairs(&loads, 0, 1000).unwrap();
                loads[core] = (loads[core].0 + 1, loads[core].1 + 1);
            }
            assert_eq!((loads[0].0, loads[cores - 1].0), (on_core_0, 12));
        }
    }

    #[test]
    fn the_core_with_the_fewest_active_connections_gets_the_next_one() {
        assert_eq!(
            choose_from_pairs(&[(3, 3), (2, 900), (4, 4)], 0, 1000),
            Some(1)
        );
        assert_eq!(
            choose_from_pairs(&[(0, 900), (0, 2), (0, 3)], 0, 1000),
            Some(1),
            "ties go to the fewest connections"
        );
        assert_eq!(
            choose_from_pairs(&[(1, 1), (1, 1), (1, 1)], 2, 1000),
            Some(2),
            "then to the accepting core"
        );
    }

    #[test]
    fn a_core_at_its_cap_gets_no_connection() {
        assert_eq!(choose_from_pairs(&[(0, 10), (9, 9)], 0, 10), Some(1));
        assert_eq!(choose_from_pairs(&[(0, 10), (10, 10)], 0, 10), None);
        let mut loads = [(0, 10); 8];
        loads[0] = (9, 9);
        assert_eq!(choose_from_pairs(&loads, 1, 10), Some(0));
    }

    #[test]
    fn a_burst_on_one_listener_is_spread_evenly_before_any_of_it_has_sent_a_byte() {
        let loads = loads(4, 1000);
        let permits: Vec<_> = (0..42)
            .map(|_| loads.acquire(|now| choose(now, 1, 1000)).unwrap())
            .collect();
        assert_eq!(connections(&loads), [6, 12, 12, 12]);
        drop(permits);
        assert_eq!(connections(&loads), [0; 4]);
    }

    #[test]
    fn cores_that_accept_at_the_same_time_do_not_all_pick_the_same_one() {
        let loads = loads(4, 1000);
        let accept = |own: usize| {
            let loads = loads.clone();
            move || {
                (0..105)
                    .map(|_| loads.acquire(|now| choose(now, own, 1000)).unwrap())
                    .collect::<Vec<_>>()
            }
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..4).map(|own| scope.spawn(accept(own))).collect();
            let permits: Vec<_> = threads
                .into_iter()
                .map(|thread| thread.join().unwrap())
                .collect();
            assert_eq!(connections(&loads), [60, 120, 120, 120]);
            drop(permits);
        });
    }

    #[test]
    fn inactive_connections_do_not_keep_new_ones_away() {
        let loads = loads(2, 1000);
        let idle: Vec<_> = (0..10)
            .map(|_| loads.acquire(|_| Some(0)).unwrap())
            .collect();
        let busy: Vec<_> = (0..4)
            .map(|_| loads.acquire(|_| Some(1)).unwrap())
            .collect();
        assert_eq!(loads.acquire(|now| choose(now, 0, 1000)).unwrap().core, 1);
        idle.iter().for_each(|permit| permit.set_active(false));
        assert_eq!(loads.acquire(|now| choose(now, 1, 1000)).unwrap().core, 0);
        idle.iter().for_each(|permit| permit.set_active(true));
        assert_eq!(loads.acquire(|now| choose(now, 1, 1000)).unwrap().core, 1);
        drop((idle, busy));
        assert_eq!(loads.cores[0].active.load(Ordering::Relaxed), 0);
    }

    proptest! {
        #[test]
        fn among_equal_cores_the_choice_has_room_and_no_core_with_room_has_less_load(
            loads in prop::collection::vec((0_usize..5, 0_usize..8), 1..4),
            own in 0_usize..9,
            max in 1_usize..9,
        ) {
            let own = own % loads.len();
            let room = |core: &usize| loads[*core].1 < max;
            match choose_from_pairs(&loads, own, max) {
                None => prop_assert!(!(0..loads.len()).any(|core| room(&core))),
                Some(core) => {
                    prop_assert!(room(&core));
                    prop_assert!((0..loads.len()).filter(room).all(|other| loads[core] <= loads[other]));
                    prop_assert!(core == own || !room(&own) || loads[core] < loads[own]);
                }
            }
        }
    }
}
