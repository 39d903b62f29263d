//! Slows down the guessing of secrets, without locking out their owners. The admin port and the S3 port each have a
//! [`Throttle`].
//!
//! A long secret cannot be guessed, so a request with the right long secret is always accepted. If an address fails too
//! often, each of its further failures is answered with a delayed `SlowDown` instead of the real error. That makes a
//! flood cheap for the server.
//!
//! A short secret can be guessed, so a right attempt must not be answered sooner than a wrong attempt. Otherwise an
//! attacker could abandon every attempt that is not answered immediately, and escape the delay. Once an address has
//! failed too often on a short secret, all its attempts on that secret therefore wait in a queue. Until an attempt's
//! turn has come, nothing that an attacker can observe may depend on its result.
//!
//! The owner of the secret may share the attacker's address, and is protected in three ways:
//!
//! - An attempt is rejected only if the queue is long. An attacker who waits for each answer can therefore only delay
//!   other clients.
//! - A client that already has an attempt in the queue may add more only while the queue is short. A flood under one
//!   fingerprint therefore leaves room for other clients.
//! - Each [`Standing`] has its own queue, so a stranger's flood does not affect clients that have proved the secret
//!   before.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use engine::FixedState;
use engine::io::{self, Instant};
use parking_lot::{Mutex, MutexGuard};

use super::{Port, Slot, network};
use crate::auth::sigv4::{AuthType, Signature};
use crate::error::{Code, S3Error, S3Result};
use crate::iam::principal::Principal;
use crate::limits::{S3_THROTTLE, THROTTLED_DELAY, ThrottleLimits};

/// The maximum number of entries of each table of failures.
const ENTRIES_MAX: usize = 16_384;
/// The maximum number of known clients for each access key and kind of proof.
const KNOWN_MAX: usize = 4096;

/// The sender of a request that has not been authenticated yet.
#[derive(Clone, Copy)]
pub struct Client<'a> {
    /// The port to which the client has connected.
    pub port: Port,
    /// The nearest address that is not a trusted proxy; see [`Peer::client`](super::Peer::client).
    pub address: Option<SocketAddr>,
    /// Distinguishes the clients that share an address; see [`fingerprint`](super::fingerprint).
    pub fingerprint: u64,
    /// The slot of the client's connection.
    pub slot: &'a Slot,
}

/// What a client proves with a right attempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Proof {
    /// The client has a presigned URL, a form or temporary credentials, which an owner may give to strangers.
    Delegated,
    /// The client has the secret itself.
    Secret,
}

impl Proof {
    /// Returns the proof that a request with valid credentials gives.
    pub(crate) fn of(principal: &Principal, signature: Option<Signature>) -> Proof {
        let is_presigned =
            signature.is_some_and(|signature| signature.auth_type != AuthType::Header);
        if is_presigned || principal.session().is_some() {
            Proof::Delegated
        } else {
            Proof::Secret
        }
    }
}

/// How far a client has already proved that it knows a short secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Stranger,
    /// A client with this address and fingerprint has given this proof.
    Known(Proof),
    /// The client has proved the secret on this connection.
    Connected,
    /// The client has signed in on another port, which forwards its request.
    SignedIn,
}

/// The network that attempts come from, and the credentials that they try: the hash of an access key id if its secret
/// is short, and `None` for all other credentials.
type Scope = (u64, Option<u64>);
/// A scope, and the fingerprint of one of its clients.
type ClientId = (Scope, u64);

/// A map from at most `MAX` keys to times. When it is full, the half with the earliest times is forgotten.
struct Times<K, const MAX: usize = ENTRIES_MAX>(BTreeMap<K, Instant>);

impl<K: Ord, const MAX: usize> Times<K, MAX> {
    fn insert(&mut self, key: K, time: Instant) {
        if self.0.len() >= MAX {
            let mut times: Vec<Instant> = self.0.values().copied().collect();
            let (_, &mut median, _) = times.select_nth_unstable(MAX / 2);
            self.0.retain(|_, time| *time > median);
        }
        self.0.insert(key, time);
    }

    /// Returns the duration until a key's time; zero if that time has passed, or if the key is not in the map.
    fn remaining(&self, key: &K, now: Instant) -> Duration {
        self.0.get(key).map_or(Duration::ZERO, |time| *time - now)
    }
}

struct Tables {
    /// The time at which each queue's failures will all be forgotten. The duration until then is the queue's *debt*, to
    /// which each failure adds one `interval`.
    debts: Times<(Scope, Standing)>,
    /// The time at which each client's latest queued attempt has its turn.
    turns: Times<(ClientId, Standing)>,
    /// When each client last gave a proof. There is one table for each access key and kind of proof, so a client can
    /// only displace clients that have given the same proof.
    known: BTreeMap<(Option<u64>, Proof), Times<ClientId, KNOWN_MAX>>,
}

/// The recent failures on one port of a node.
pub struct Throttle {
    port: Port,
    limits: ThrottleLimits,
    tables: Mutex<Tables>,
    /// The time after which no attempt has to wait, in nanoseconds. After that time, a right attempt need not take the
    /// lock if its connection has already given a proof.
    waits_until: AtomicU64,
}

impl Default for Throttle {
    /// Creates the throttle of the S3 port.
    fn default() -> Throttle {
        Throttle::new(Port::S3, S3_THROTTLE)
    }
}

/// An attempt's place in a queue.
struct Turn {
    standing: Standing,
    wait: Duration,
}

/// Whether a client has presented the right credentials.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    Right,
    Wrong,
}

impl Throttle {
    /// Creates the throttle of a port.
    pub fn new(port: Port, limits: ThrottleLimits) -> Throttle {
        let tables = Tables {
            debts: Times(BTreeMap::new()),
            turns: Times(BTreeMap::new()),
            known: BTreeMap::new(),
        };
        Throttle {
            port,
            limits,
            tables: Mutex::new(tables),
            waits_until: AtomicU64::new(0),
        }
    }

    /// Counts a failed attempt on credentials that cannot be guessed. `began` is the time at which their verification
    /// began.
    ///
    /// # Errors
    /// Returns `SlowDown` if the client's address has failed too often. That error must be sent [`THROTTLED_DELAY`]
    /// after `began`.
    pub fn count_failure(&self, client: Client<'_>, began: Instant) -> S3Result<()> {
        let id = ((network(client.address), None), client.fingerprint);
        match self.enqueue(id, None, Attempt::Wrong, io::now()) {
            Some(_) => Ok(()),
            None => Err(self.refuse(client, began)),
        }
    }

    /// Waits until a client may learn the result of its attempt on the short secret of `credential`. `proof` is `None`
    /// if the attempt was wrong.
    ///
    /// # Errors
    /// Returns a delayed `SlowDown`, like [`Throttle::count_failure`], if the queue is too long.
    pub(crate) async fn await_turn(
        &self,
        client: Client<'_>,
        credential: u64,
        proof: Option<Proof>,
        began: Instant,
    ) -> S3Result<()> {
        let id = (
            (network(client.address), Some(credential)),
            client.fingerprint,
        );

        // A connection's slot holds a hash of the last proof that was given on it. The hash covers the client and the
        // credential, so that another client on a proxy's connection does not inherit the proof.
        let mark = |proof: Proof| FixedState.hash_one((id, proof));
        let marked = client.slot.proof.load(Ordering::Relaxed);
        let standing = if client.port == self.port {
            (marked == mark(Proof::Secret)).then_some(Standing::Connected)
        } else {
            Some(Standing::SignedIn)
        };

        // Skip the lock if the attempt is right, its proof is already recorded, and no attempt is waiting.
        let is_recorded = proof.is_some_and(|proof| standing.is_some() || marked == mark(proof));
        if is_recorded && began.as_nanos() >= self.waits_until.load(Ordering::Relaxed) {
            return Ok(());
        }

        let attempt = match proof {
            Some(_) => Attempt::Right,
            None => Attempt::Wrong,
        };
        let turn = self
            .enqueue(id, standing, attempt, io::now())
            .ok_or_else(|| self.refuse(client, began))?;
        if !turn.wait.is_zero() {
            self.warn(client);
            Box::pin(io::sleep(turn.wait)).await;
        }

        // Record a success only after the wait, so that other attempts cannot observe it early.
        if let Some(proof) = proof {
            self.succeed(id, proof, &turn, io::now());
            if standing.is_none() {
                client.slot.proof.store(mark(proof), Ordering::Relaxed);
            }
        }
        Ok(())
    }

    fn tables(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock()
    }

    /// Gives an attempt the next turn in its queue. Returns `None` if the wait would be too long. `standing` is the
    /// standing of the attempt's connection, if it has one.
    ///
    /// An attempt that has to wait counts as a failure until its turn, even if it is right. Otherwise the waits of
    /// later attempts would reveal its result.
    fn enqueue(
        &self,
        id: ClientId,
        standing: Option<Standing>,
        attempt: Attempt,
        now: Instant,
    ) -> Option<Turn> {
        let limits = self.limits;
        let (scope, _) = id;
        let (_, credential) = scope;
        let mut tables = self.tables();

        let known = [Proof::Secret, Proof::Delegated].into_iter().find(|proof| {
            let clients = tables.known.get(&(credential, *proof));
            clients.is_some_and(|clients| clients.0.contains_key(&id))
        });
        let standing = standing
            .or(known.map(Standing::Known))
            .unwrap_or(Standing::Stranger);

        // Choose the longest wait that is accepted. Attempts on long secrets never queue. A client that already has an
        // attempt in the queue gets the shorter limit.
        let wait_max = match scope {
            (_, None) => Duration::ZERO,
            _ if tables.turns.remaining(&(id, standing), now).is_zero() => limits.wait_max,
            _ => limits.further_wait_max,
        };

        // The first `burst` failures are free. Only the debt beyond them makes an attempt wait.
        let allowance = limits.interval * (limits.burst - 1);
        let debt = tables.debts.remaining(&(scope, standing), now);
        let wait = debt.saturating_sub(allowance);
        if wait > wait_max {
            return None;
        }

        if attempt == Attempt::Wrong || !wait.is_zero() {
            let debt = debt + limits.interval;
            tables.debts.insert((scope, standing), now + debt);
            let next_turn = now + debt.saturating_sub(allowance);
            self.waits_until
                .fetch_max(next_turn.as_nanos(), Ordering::Relaxed);
        }
        if !wait.is_zero() {
            tables.turns.insert((id, standing), now + wait);
        }

        Some(Turn { standing, wait })
    }

    /// Remembers a client whose attempt was right. If the attempt had to wait, it was counted as a failure, which is
    /// now undone.
    fn succeed(&self, id: ClientId, proof: Proof, turn: &Turn, now: Instant) {
        let (scope, _) = id;
        let (_, credential) = scope;
        let mut tables = self.tables();
        tables
            .known
            .entry((credential, proof))
            .or_insert_with(|| Times(BTreeMap::new()))
            .insert(id, now);

        if !turn.wait.is_zero()
            && let Some(expiry) = tables.debts.0.get_mut(&(scope, turn.standing))
        {
            *expiry -= self.limits.interval;
        }
    }

    fn warn(&self, client: Client<'_>) {
        tracing::warn!(
            port = ?self.port,
            address = client.address.map(|address| address.ip().to_canonical().to_string()),
            "throttling an address because it sends wrong credentials too often; add it to \
             --trust-proxy only if you know that it is your own proxy"
        );
    }

    fn refuse(&self, client: Client<'_>, began: Instant) -> S3Error {
        self.warn(client);
        let error = Code::SlowDown.with(
            "Too many requests from this address had wrong credentials. Check them, and try \
             again later.",
        );
        error.delayed_until(began + THROTTLED_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCOPE: Scope = (1, Some(7));
    const START: Instant = Instant(1);

    /// Sends wrong guesses at once, and returns how many get a turn.
    fn flood(throttle: &Throttle, fingerprint: impl Fn(u64) -> u64, now: Instant) -> usize {
        (0..1000)
            .filter_map(|number| {
                throttle.enqueue((SCOPE, fingerprint(number)), None, Attempt::Wrong, now)
            })
            .count()
    }

    fn wait_of(throttle: &Throttle, id: ClientId) -> Option<Duration> {
        let turn = throttle.enqueue(id, None, Attempt::Right, START)?;
        throttle.succeed(id, Proof::Secret, &turn, START);
        Some(turn.wait)
    }

    #[test]
    fn a_flood_under_one_fingerprint_only_delays_a_new_client_once() {
        let throttle = Throttle::default();
        flood(&throttle, |_| 1, START);
        assert_eq!(wait_of(&throttle, (SCOPE, 1)), None);
        let first_wait = S3_THROTTLE.further_wait_max + S3_THROTTLE.interval;
        assert_eq!(wait_of(&throttle, (SCOPE, 2)), Some(first_wait));
        assert_eq!(wait_of(&throttle, (SCOPE, 2)), Some(Duration::ZERO));
    }

    #[test]
    fn no_flood_of_strangers_reaches_a_known_client_another_key_or_another_address() {
        let throttle = Throttle::default();
        let known = (SCOPE, u64::MAX);
        wait_of(&throttle, known);
        flood(&throttle, |number| number, START);
        for other in 2..3 * ENTRIES_MAX as u64 {
            throttle.enqueue(((other, None), 0), None, Attempt::Wrong, START);
        }
        assert!(throttle.tables().debts.0.len() <= ENTRIES_MAX);
        assert_eq!(wait_of(&throttle, (SCOPE, 5000)), None);
        for id in [known, ((1, Some(8)), 0), ((2, Some(7)), 0)] {
            assert_eq!(wait_of(&throttle, id), Some(Duration::ZERO));
        }
        flood(&throttle, |_| u64::MAX, START);
        let connected = throttle.enqueue(known, Some(Standing::Connected), Attempt::Right, START);
        assert!(connected.is_some_and(|turn| turn.wait.is_zero()));
    }

    #[test]
    fn the_holder_of_a_presigned_url_does_not_share_a_queue_with_the_owner() {
        let throttle = Throttle::default();
        wait_of(&throttle, (SCOPE, u64::MAX));
        for number in 0..1000 {
            let turn = throttle
                .enqueue((SCOPE, number), None, Attempt::Right, START)
                .unwrap();
            throttle.succeed((SCOPE, number), Proof::Delegated, &turn, START);
        }
        flood(&throttle, |number| number, START);
        assert_eq!(wait_of(&throttle, (SCOPE, u64::MAX)), Some(Duration::ZERO));
    }

    /// Regression: all keys and proofs shared one table.
    #[test]
    fn neither_presigned_urls_nor_other_keys_displace_a_known_client() {
        let throttle = Throttle::default();
        let known = (SCOPE, u64::MAX);
        wait_of(&throttle, known);
        let turn = Turn {
            standing: Standing::Stranger,
            wait: Duration::ZERO,
        };
        for number in 0..2 * ENTRIES_MAX as u64 {
            let now = START + Duration::from_nanos(number);
            throttle.succeed((SCOPE, number), Proof::Delegated, &turn, now);
            throttle.succeed(((1, Some(8)), number), Proof::Secret, &turn, now);
        }
        for clients in throttle.tables().known.values() {
            assert!(clients.0.len() <= KNOWN_MAX);
        }
        flood(&throttle, |number| number, START);
        assert_eq!(wait_of(&throttle, known), Some(Duration::ZERO));
    }

    #[test]
    fn changing_the_fingerprint_buys_no_further_guesses() {
        let throttle = Throttle::default();
        flood(&throttle, |number| number, START);
        for second in 1..10 {
            let now = START + Duration::from_secs(second);
            assert_eq!(flood(&throttle, |number| second * 1000 + number, now), 5);
        }
    }
}
