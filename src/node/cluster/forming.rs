//! Lets a node that has no identity join or found a cluster without an operator, using a list of
//! peers and a shared secret.
//!
//! The node queries all peers, including itself ([`super::discovery`]), until one of these conditions holds:
//! - A peer is a member. The node then joins, with two exceptions. If a member has the node's name or address, the
//!   empty directory may be the mount point of a missing volume, so the node waits unless the operator has given that
//!   member's id. If the node's drives belong to a member, the node waits for the operator to readmit it.
//! - The node is the first in the list, and every peer reports that it holds no data and expects the same founder. The
//!   node then founds the cluster.
//!
//! No cluster is founded while any peer fails to respond. A first node that returns with an empty disk therefore cannot
//! found a second cluster.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::park_timeout;
use std::time::Duration;

use engine::io::{now, random_u128, spawn_thread};
use rustls::{ServerConnection, StreamOwned};

use super::client::{Socket, receive};
use super::discovery::{self, ClusterSecret, EXCHANGE_TIMEOUT, NodeState};
use super::join_client::{self, Replaces};
use super::{CALL_BYTES_MAX, ErrorCode, RpcKind, encode, tls};
use crate::data_dir::{DataDir, drives};
use crate::error::{Error, Result};
use crate::identity::{self, Ca, Identity, NodeRecord};
use crate::recovery::phase;

/// The pause between two rounds of queries.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a rejected join. Each attempt adds an entry to the cluster's Raft log.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(3);
/// The interval at which the listener polls for a connection.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of queries that are answered concurrently.
const ANSWERS_MAX: usize = 64;

/// One peer's answer: whether the peer is this node, and the peer's state. The error says why the peer did not answer.
type Answer = std::result::Result<(bool, NodeState), String>;

/// What to do after a round.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// Join with one of these tokens.
    Join(Vec<String>),
    /// Found a new cluster.
    Found,
    /// Keep waiting. The text describes what the node is waiting for.
    Wait(String),
}

fn decide(peers: &[String], answers: &[Answer]) -> Decision {
    let tokens: Vec<String> = answers
        .iter()
        .filter_map(|answer| answer.as_ref().ok())
        .filter_map(|(_, state)| state.token.clone())
        .collect();
    if !tokens.is_empty() {
        return Decision::Join(tokens);
    }

    // No peer is a member. Founding a cluster needs the agreement of every peer.
    let mut obstacles = Vec::new();
    for (peer, answer) in peers.iter().zip(answers) {
        match answer.as_ref().map(|(_, state)| &state.expected_founder) {
            Err(cause) => obstacles.push(format!("{peer} ({cause})")),
            Ok(None) => obstacles.push(format!(
                "{peer} (it is joining, or has the drives of an earlier cluster: see `hamster \
                 recover`)"
            )),
            Ok(Some(first)) if *first != peers[0] => {
                obstacles.push(format!("{peer} (its first --peer is {first})"));
            }
            Ok(Some(_)) => {}
        }
    }
    if !obstacles.is_empty() {
        return Decision::Wait(obstacles.join(", "));
    }

    let is_first_peer = matches!(answers.first(), Some(Ok((true, _))));
    if is_first_peer {
        Decision::Found
    } else {
        Decision::Wait(format!("{} to found the cluster", peers[0]))
    }
}

/// Answers the queries of the other nodes while this node has no identity.
struct Responder {
    secret: ClusterSecret,
    /// A throwaway identity, used only for the TLS handshake.
    identity: Identity,
    /// The first `--peer`, which this node expects to found the cluster.
    first: String,
    /// False while the node is joining, or if its drives belong to a member.
    is_empty: AtomicBool,
    is_stopped: AtomicBool,
}

impl Responder {
    fn listen(self: Arc<Self>, listener: &TcpListener) {
        while !self.is_stopped.load(Ordering::Acquire) {
            match listener.accept() {
                // Each thread that is answering holds a clone of `self`.
                Ok((tcp, _)) if Arc::strong_count(&self) < ANSWERS_MAX => {
                    let responder = self.clone();
                    let spawned = spawn_thread("discovery", move || {
                        if let Err(error) = responder.answer(tcp) {
                            tracing::debug!("cannot answer a peer: {error}");
                        }
                    });
                    if let Err(error) = spawned {
                        tracing::warn!("cannot start a thread to answer a peer: {error}");
                    }
                }
                _ => park_timeout(ACCEPT_INTERVAL),
            }
        }
    }

    fn answer(&self, tcp: TcpStream) -> io::Result<()> {
        let session = ServerConnection::new(tls::server(&self.identity).map_err(io::Error::other)?);
        let mut stream = StreamOwned::new(
            session.map_err(io::Error::other)?,
            Socket::new(tcp)?.with_time_limit(EXCHANGE_TIMEOUT),
        );
        let (kind, request) = receive(&mut stream, CALL_BYTES_MAX)?;

        let expected_founder = self
            .is_empty
            .load(Ordering::Acquire)
            .then(|| self.first.clone());
        let reply = if kind == RpcKind::Discover as u16 {
            let state = NodeState {
                token: None,
                expected_founder,
            };
            discovery::answer(&request, &self.secret, &self.identity, |_| Ok(state))
        } else {
            Err(ErrorCode::Unavailable.with("this node belongs to no cluster yet"))
        };

        stream.write_all(&reply.unwrap_or_else(|error| encode(RpcKind::Error, &error)))?;
        stream.flush()
    }

    /// Queries all peers concurrently.
    fn ask(&self, peers: &[String]) -> Result<Vec<Answer>> {
        let own_key = self.identity.public_key()?;
        let replies = std::thread::scope(|scope| {
            let calls: Vec<_> = peers
                .iter()
                .map(|peer| scope.spawn(move || discovery::ask(peer, &self.secret)))
                .collect();
            calls
                .into_iter()
                .map(|call| match call.join() {
                    Ok(reply) => reply.map_err(|error| error.to_string()),
                    Err(_) => Err("the call failed".to_owned()),
                })
                .collect()
        });

        Ok(reject_duplicate_nodes(replies, &own_key))
    }
}

/// Turns each repeated answer from the same node into an error. Wildcard DNS or a relay can route several addresses to
/// one node, and that node must not answer on behalf of the others.
fn reject_duplicate_nodes(
    replies: Vec<std::result::Result<(Vec<u8>, NodeState), String>>,
    own_key: &[u8],
) -> Vec<Answer> {
    let mut keys = BTreeSet::new();
    replies
        .into_iter()
        .map(|reply| {
            let (key, state) = reply?;
            let is_own = key == own_key;
            if !keys.insert(key) {
                return Err("it leads to the same node as an earlier --peer".to_owned());
            }
            Ok((is_own, state))
        })
        .collect()
}

/// Founds or joins the cluster of `peers`, and stores the identity. `record` holds the operator's choices. If it has no
/// advertised address, the node advertises its own entry in `peers`. Returns false if `is_cancelled` returns true
/// first. Blocks.
///
/// # Errors
/// Fails if the directory holds data without an identity, if a node's volume is mounted over the directory in the
/// meantime, or if the cluster port cannot be opened. A failed query or join is logged and retried.
pub fn form(
    data: &DataDir,
    mut record: NodeRecord,
    (peers, secret): (&[String], &ClusterSecret),
    paths: &[PathBuf],
    replaces: Replaces<'_>,
    is_cancelled: impl Fn() -> bool,
) -> Result<bool> {
    let drive_owner = drives::owner(paths)?;
    if drive_owner.is_none() {
        identity::refuse_used(data.path())?;
    }

    // The other nodes, and this node itself, query the responder until this node has an identity.
    let anonymous = NodeRecord {
        node: random_u128().to_le_bytes().to_vec(),
        ..NodeRecord::default()
    };
    let responder = Arc::new(Responder {
        secret: secret.clone(),
        identity: Ca::generate(anonymous.cluster_id())?.enrol(anonymous)?,
        first: peers[0].clone(),
        is_empty: AtomicBool::new(drive_owner.is_none()),
        is_stopped: AtomicBool::new(false),
    });
    let listener_thread = listen(&responder, record.listen_address())?;

    let mut last_logged = String::new();
    let formed = loop {
        if is_cancelled() {
            break Ok(false);
        }

        // If an identity has appeared, a volume was probably mounted over the directory. This process holds only the
        // lock of the hidden directory, so it must not continue. It exits with an error, which makes a supervisor
        // restart it.
        if identity::exists(data.path()) {
            let path = data.path().display();
            break Err(Error::failed(format!(
                "{path} now holds a node, probably because a volume was mounted there: start the \
                 node again"
            )));
        }

        let answers = responder.ask(peers)?;
        let own_index = answers
            .iter()
            .position(|answer| matches!(answer, Ok((true, _))));
        if let Some(own_index) = own_index
            && record.advertise.is_empty()
        {
            record.advertise.clone_from(&peers[own_index]);
        }

        let mut pause = ROUND_INTERVAL;
        let waits_for = match decide(peers, &answers) {
            Decision::Found => {
                tracing::info!("no peer belongs to a cluster: this node founds it");
                record.cluster_name = "hamster".to_owned();
                break phase::init(data, &record).map(|_| true);
            }
            Decision::Wait(waits_for) => waits_for,
            Decision::Join(_) if drive_owner.is_some() => readmission_advice(data, &record, paths),
            Decision::Join(tokens) => {
                responder.is_empty.store(false, Ordering::Release);
                let token = &tokens[random_u128() as usize % tokens.len()];
                let Err(error) = join_client::join(data, token, &record, replaces) else {
                    break Ok(true);
                };
                responder.is_empty.store(true, Ordering::Release);
                pause = REFUSAL_INTERVAL;
                format!("its admission: {error}")
            }
        };

        if waits_for != last_logged {
            tracing::info!("this node belongs to no cluster yet, and waits for {waits_for}");
            last_logged = waits_for;
        }

        // Park in a loop, because the threads of a round unpark this thread when they end.
        let began = now();
        while began.elapsed() < pause && !is_cancelled() {
            park_timeout(ACCEPT_INTERVAL);
        }
    };

    responder.is_stopped.store(true, Ordering::Release);
    listener_thread.join().map_err(|_| {
        Error::failed("the thread that answers the peers has panicked: start the node again")
    })?;
    formed
}

/// Returns the advice for a node that has a member's drives but no identity.
fn readmission_advice(data: &DataDir, record: &NodeRecord, paths: &[PathBuf]) -> String {
    let directory = data.path().display();
    let mut flags = format!("--data-dir {directory} --listen {}", record.listen);
    if !record.advertise.is_empty() {
        flags += &format!(" --advertise {}", record.advertise);
    }
    for path in paths {
        flags += &format!(" --drive {}", path.display());
    }

    format!(
        "its data directory, because its drives belong to a member: mount {directory} and start \
         the node again. If that directory is lost permanently, stop the node and run `hamster join \
         --readmit {flags} --token TOKEN`"
    )
}

fn listen(responder: &Arc<Responder>, address: SocketAddr) -> Result<std::thread::JoinHandle<()>> {
    let started = TcpListener::bind(address).and_then(|listener| {
        listener.set_nonblocking(true)?;
        let responder = responder.clone();
        spawn_thread("discovery", move || responder.listen(&listener))
    });
    started.map_err(|error| {
        Error::refused(format!(
            "cannot listen on {address} ({error}): give another --listen"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_peer_founds_and_only_if_all_peers_are_empty() {
        let peers = ["a", "b", "c"].map(str::to_owned);
        let state = |token: Option<&str>, expected_founder: Option<&str>| NodeState {
            token: token.map(str::to_owned),
            expected_founder: expected_founder.map(str::to_owned),
        };
        let empty = |is_own| Ok((is_own, state(None, Some("a"))));
        let at_first = |last: Answer| decide(&peers, &[empty(true), empty(false), last]);
        assert_eq!(at_first(empty(false)), Decision::Found);
        assert_eq!(
            at_first(Ok((false, state(Some("t"), None)))),
            Decision::Join(vec!["t".to_owned()])
        );
        for last in [
            Err("down".to_owned()),
            Ok((false, state(None, None))),
            Ok((false, state(None, Some("c")))),
        ] {
            assert!(matches!(at_first(last), Decision::Wait(why) if why.starts_with("c (")));
        }
        assert!(matches!(
            decide(&peers, &[empty(false), empty(true), empty(false)]),
            Decision::Wait(_)
        ));
        let aliases = reject_duplicate_nodes(vec![Ok((vec![1], state(None, Some("a")))); 3], &[1]);
        assert!(
            matches!(decide(&peers, &aliases), Decision::Wait(why) if why.contains("the same node"))
        );
    }
}
