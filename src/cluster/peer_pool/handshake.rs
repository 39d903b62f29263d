//! Decides which connections become links.
//!
//! Before a Raft link carries a message, each end has checked the other's pinned key, has compared the other's witness with its
//! own data directory, and has no link to another process of the same node. A link for shards needs such a Raft link.
//!
//! A node that was down may not know the current leader. It accepts an unknown peer as a *guest* if a known member vouches for the
//! peer; or if it has no quorum and knows of no removal, so that only members can have signed the peer's certificate.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{Instant, Stream, now, sleep, spawn};
use raft::state::record::{MemberRecord, MemberState};
use raft::{Answers, Witness};

use super::Neighbours;
use crate::cluster::roster::{PeerId, REMOVED, Verdict};
use crate::cluster::server::in_time;
use crate::cluster::{ErrorCode, Hello, Kind, MemberList, PURPOSE_CONTROL, PURPOSE_RAFT, RpcResult, encode};
use crate::error::Error;
use crate::fatal;

/// The deadline of a dial, with its handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a link for shards waits for the Raft link to the same process, and how often it checks.
const RAFT_LINK_WAIT: (Duration, Duration) = (Duration::from_millis(1500), Duration::from_millis(5));
/// A starting process gives up when a peer reports another process of its node for this long. A dead process's links end sooner.
const DUPLICATE_TIMEOUT: Duration = Duration::from_secs(6);
/// A guest that is still unknown this long after this node has caught up is disconnected.
const GUEST_TIMEOUT: Duration = Duration::from_secs(10);
const DUPLICATE: &str = "another process of this node is running";
const UNKNOWN: &str = "the cluster has no member with this id";

/// The state of the Raft core's handshakes, by member.
#[derive(Default)]
pub struct Handshakes {
    /// The nonce of the process at the other end of the Raft link.
    processes: RefCell<BTreeMap<u16, u64>>,
    /// The guests, and the last moment at which this node could not be expected to know them.
    guests: RefCell<BTreeMap<u16, (PeerId, Instant)>>,
    /// The error of the last dial, and since when it has been the same.
    failures: RefCell<BTreeMap<u16, (String, Instant)>>,
    /// This process has committed its start.
    has_started: Cell<bool>,
}

impl Neighbours {
    /// Notes that this process has committed its start: any other process of this node is the stale one.
    pub fn set_started(&self) {
        self.handshakes.has_started.set(true);
    }

    /// The identity in a hello. Commands send no number, and use the key of the node that they call.
    pub(super) fn peer_id(&self, hello: &Hello, key: Vec<u8>) -> PeerId {
        let is_command = hello.purpose == PURPOSE_CONTROL && hello.number == 0;
        let number = if is_command { self.number } else { u16::try_from(hello.number).unwrap_or_default() };
        PeerId { node: NodeId(hello.node.as_slice().try_into().unwrap_or_default()), key, number }
    }

    pub(super) fn verdict(&self, peer: &PeerId) -> Verdict {
        self.roster.borrow().verdict(peer)
    }

    /// Decides whether a peer with this hello and public key is a member. Returns the fields to add to this node's hello.
    pub async fn authorize(&self, hello: &Hello, key: &[u8]) -> RpcResult<Hello> {
        let peer = self.peer_id(hello, key.to_vec());
        let reply = match (self.verdict(&peer), hello.purpose) {
            (Verdict::Refused(reason), _) => Err(io::Error::other(reason)),
            (Verdict::Member, PURPOSE_CONTROL) => Ok(Hello::default()),
            (_, PURPOSE_CONTROL) => return Err(ErrorCode::Denied.with(UNKNOWN)),
            (_, PURPOSE_RAFT) => self.accept_raft(&peer, hello).await,
            _ => return self.await_raft_link(&peer, hello.process).await,
        };
        reply.map_err(|error| {
            tracing::warn!("refused a connection from node {}: \"{error}\"", peer.node);
            ErrorCode::Denied.with(error.to_string())
        })
    }

    fn raft(&self) -> io::Result<&Answers> {
        Ok(self.answers.get().ok_or(io::ErrorKind::NotConnected)?)
    }

    async fn accept_raft(&self, peer: &PeerId, hello: &Hello) -> io::Result<Hello> {
        let raft = self.raft()?;
        let is_guest = self.verdict(peer) == Verdict::Unknown;
        if is_guest {
            let is_ca_trusted = !self.roster.borrow().has_removed();
            if is_ca_trusted {
                // A copy from before the cluster grew has a quorum of its own, and knows none of the members.
                raft.check_witness(&hello.witness.unwrap_or_default(), false).await?;
            }
            let is_accepted = is_ca_trusted && !raft.is_current() || self.is_vouched_for(peer).await;
            if !is_accepted {
                return Err(io::Error::other(UNKNOWN));
            }
            if self.handshakes.guests.borrow_mut().insert(peer.number, (peer.clone(), now())).is_some() {
                self.group.close(peer.number);
            }
        }
        let witness = raft.witness(peer.number).await?;
        let duplicate = self.is_duplicate(peer.number, hello.process, &witness);
        if !duplicate {
            raft.check_witness(&hello.witness.unwrap_or_default(), !is_guest).await?;
        }
        Ok(Hello { process: self.process, witness: Some(witness), duplicate, ..Hello::default() })
    }

    /// Whether a connected member lists the peer as a member.
    async fn is_vouched_for(&self, peer: &PeerId) -> bool {
        let members = self.roster.borrow().members().clone().into_iter();
        let connected = members.filter(|(number, record)| {
            record.state() != MemberState::Removed && self.group.link(*number).is_some()
        });
        let list_members = |(_, member): (u16, MemberRecord)| {
            let (dialler, request) = (self.dialler(), encode(Kind::ListMembers, &()));
            spawn(async move { dialler.call::<MemberList>(&member, &request, Kind::MemberList as u16).await })
        };
        let calls: Vec<_> = connected.map(list_members).collect();
        let is_peer =
            |record: &MemberRecord| record.node_id.to_bytes() == peer.node.0 && record.has_key(&peer.key);
        for call in calls {
            let list = call.await.and_then(Result::ok).unwrap_or_default();
            if list.members.get(&peer.number.into()).is_some_and(is_peer) {
                return true;
            }
        }
        self.verdict(peer) == Verdict::Member
    }

    /// Whether another process of a member is connected, and `process` is not the member's committed incarnation.
    fn is_duplicate(&self, member: u16, process: u64, witness: &Witness) -> bool {
        let connected = self.handshakes.processes.borrow().get(&member).copied();
        let is_another = connected.is_some_and(|connected| ![0, connected, witness.nonce].contains(&process));
        is_another && self.group.link(member).is_some()
    }

    /// Makes `process` the only process of a member to which this node has a Raft link.
    pub(super) fn bind_process(&self, member: u16, process: u64) {
        self.handshakes.failures.borrow_mut().remove(&member);
        if process != 0 && self.handshakes.processes.borrow_mut().insert(member, process) != Some(process) {
            self.group.close(member);
        }
    }

    async fn await_raft_link(&self, peer: &PeerId, process: u64) -> RpcResult<Hello> {
        let (limit, interval) = RAFT_LINK_WAIT;
        let deadline = now() + limit;
        while now() < deadline {
            // The peer answers pings only after it has checked this node's witness.
            let is_linked = self.group.link(peer.number).is_some_and(|link| link.round_trip().is_some())
                && self.handshakes.processes.borrow().get(&peer.number) == Some(&process);
            if (is_linked || process == 0) && self.verdict(peer) == Verdict::Member {
                return Ok(Hello::default());
            }
            sleep(interval).await;
        }
        Err(ErrorCode::Unavailable.with("this node has no Raft link to the caller"))
    }

    /// Disconnects the guests that have turned out not to be members.
    pub fn review_guests(&self) {
        let is_current = self.raft().is_ok_and(Answers::is_current);
        self.handshakes.guests.borrow_mut().retain(|number, (peer, since)| {
            if !is_current {
                *since = now();
            }
            match self.verdict(peer) {
                Verdict::Unknown if since.elapsed() < GUEST_TIMEOUT => return true,
                Verdict::Member => {}
                _ => self.group.close(*number),
            }
            false
        });
    }

    /// Connects to a member.
    pub(super) async fn dial(&self, member: u16, address: &str, purpose: u32) -> io::Result<Stream> {
        if purpose != PURPOSE_RAFT {
            let dialled = in_time(DIAL_TIMEOUT, self.connect_to(member, address, purpose, None)).await;
            // Without a Raft link the failure is expected, and logged already.
            if self.group.link(member).is_some_and(|link| link.round_trip().is_some())
                && self.bytes.link(member).is_none()
                && let Err(error) = &dialled
            {
                tracing::warn!("cannot open a link for shards to member {member} at {address}: {error}");
            }
            return Ok(dialled?.0);
        }
        let raft = self.raft()?;
        let dialled = async {
            let witness = raft.witness(member).await?;
            let connect = self.connect_to(member, address, purpose, Some(witness));
            let (stream, hello) = in_time(DIAL_TIMEOUT, connect).await?;
            if self.is_duplicate(member, hello.process, &witness) {
                return Err(io::Error::other("a second process of that member listens there"));
            }
            raft.check_witness(&hello.witness.unwrap_or_default(), true).await?;
            if hello.duplicate {
                return Err(io::Error::other(DUPLICATE));
            }
            self.bind_process(member, hello.process);
            Ok(stream)
        };
        dialled.await.inspect_err(|error| self.report_failure(member, address, error))
    }

    async fn connect_to(
        &self,
        member: u16,
        address: &str,
        purpose: u32,
        witness: Option<Witness>,
    ) -> io::Result<(Stream, Hello)> {
        let record = self.roster.borrow().members().get(&member).cloned().ok_or(io::ErrorKind::NotFound)?;
        self.connect.connect(address, &record, purpose, witness).await
    }

    /// Logs each new reason for which a member cannot be dialled. Ends the process if it has no place in the cluster.
    fn report_failure(&self, member: u16, address: &str, error: &io::Error) {
        let reason = error.to_string();
        if reason == REMOVED {
            fatal::exit(&Error::refused(REMOVED));
        }
        let mut failures = self.handshakes.failures.borrow_mut();
        let Some((_, since)) = failures.get(&member).filter(|(last, _)| *last == reason) else {
            tracing::warn!("cannot connect to member {member} at {address}: {reason}");
            failures.insert(member, (reason, now()));
            return;
        };
        if reason == DUPLICATE && since.elapsed() > DUPLICATE_TIMEOUT && !self.handshakes.has_started.get() {
            drop(failures);
            fatal::exit(&Error::refused(format!(
                "this data directory is a stale copy: member {member} reports that {DUPLICATE}. To test a backup, start it where \
                 it cannot reach the cluster"
            )));
        }
    }
}
