//! Authorises the connections between members before they become links.
//!
//! Before a Raft link carries a message, each end has checked three things:
//! - The peer has its [pinned key](crate::cluster).
//! - The local data directory is not stale, judging by the state in which the peer last saw this node ([`LastSeen`]).
//! - No other process of the peer's node is connected. Each process identifies itself with a random *nonce*.
//!
//! A data link is accepted only while such a Raft link exists.
//!
//! A node that was down may not know the current leader, which may have joined in the meantime. The node therefore
//! accepts an unknown peer as a *guest* in two cases:
//! - A known member *vouches* for the peer, by listing it as a member.
//! - The node has not caught up with a leader recently, and knows of no removed member. Only members and removed
//!   members have the CA key, so a member must then have signed the peer's certificate.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{Instant, Stream, now, sleep, spawn};
use raft::error::STALE_DIRECTORY;
use raft::state::generation::OLDEST_GENERATION;
use raft::state::record::{MemberState, SettingsRecord};
use raft::{LastSeen, RpcHandler};

use super::PeerPool;
use crate::cluster::known_members::{PeerId, REMOVED, Verdict};
use crate::cluster::server::with_timeout;
use crate::cluster::{
    ErrorCode, Hello, MemberList, PURPOSE_CONTROL, PURPOSE_RAFT, RpcError, RpcKind, RpcResult,
    encode,
};
use crate::error::Error;
use crate::fatal;

/// The time limit of a dial, including the handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a data link waits for the Raft link to the same process.
const RAFT_LINK_TIMEOUT: Duration = Duration::from_millis(1500);
/// How often a waiting data link checks for the Raft link.
const RAFT_LINK_INTERVAL: Duration = Duration::from_millis(5);
/// A starting process exits if a peer keeps reporting another process of the same node for this long. The links of a
/// dead process time out sooner than this.
const DUPLICATE_TIMEOUT: Duration = Duration::from_secs(6);
/// A guest that is still unknown this long after this node has caught up is disconnected.
const GUEST_TIMEOUT: Duration = Duration::from_secs(10);
const OTHER_KEY: &str = "the certificate's key is not the key that this member joined with. If the \
    member was readmitted with another data directory, run `hamster join --readmit` on it again";
const UNKNOWN: &str = "the cluster has no member with this id";
const OLD_PEER: &str = "the cluster still has the formats of Hamster 0.3, and versions after \
    0.4 cannot share a cluster with 0.3: upgrade every node to 0.4 first, and run 0.4 on each until \
    `hamster status --json` shows generation 9 there, or stop all nodes and then upgrade them together";

/// The error of a dial whose peer is connected to another process of this node.
#[derive(Debug, thiserror::Error)]
#[error("another process of this node is running")]
struct DuplicateProcess;

/// Describes why the latest dials of a member have failed.
struct DialFailure {
    /// The text of the error, kept so that the same line is not logged again.
    logged: String,
    /// The time since which every dial has failed with [`DuplicateProcess`].
    duplicate_since: Option<Instant>,
}

/// The state of the Raft core's handshakes, by member.
#[derive(Default)]
pub struct Handshakes {
    /// The nonce of the process at the other end of each Raft link.
    nonces: RefCell<BTreeMap<u16, u64>>,
    /// The guests, each with the last time at which this node was too far behind to know whether the guest is a member.
    guests: RefCell<BTreeMap<u16, (PeerId, Instant)>>,
    /// The members whose last dial failed.
    failures: RefCell<BTreeMap<u16, DialFailure>>,
    /// Whether this process has committed its incarnation, the record that this run of the node has begun.
    has_started: Cell<bool>,
    /// Whether the cluster's generation is that of version 0.3, so that a member may still run that version.
    may_have_old_peers: Cell<bool>,
}

impl Handshakes {
    /// Records the cluster's generation, which decides whether peers of earlier versions are accepted.
    pub fn follow_generation(&self, settings: &SettingsRecord) {
        let is_oldest = settings.raised_generation == OLDEST_GENERATION;
        self.may_have_old_peers.set(is_oldest);
    }

    /// Rejects a peer that may run version 0.3.
    ///
    /// The hellos of versions 0.3 and 0.4 cannot be told apart, so both are rejected until the cluster has left the
    /// generation of 0.3. From then on, version 0.3 refuses to start.
    fn check_version(&self, hello: &Hello) -> io::Result<()> {
        if hello.generation == 0 && self.may_have_old_peers.get() {
            return Err(io::Error::other(OLD_PEER));
        }
        Ok(())
    }
}

impl PeerPool {
    /// Records that this process has committed its incarnation, which makes any other process of this node stale.
    pub fn set_started(&self) {
        self.handshakes.has_started.set(true);
    }

    /// Returns the identity that a hello claims. CLI commands send no number, and use the key of the node that they
    /// call.
    pub(super) fn peer_id(&self, hello: &Hello, key: Vec<u8>) -> PeerId {
        let is_command = hello.purpose == PURPOSE_CONTROL && hello.number == 0;
        let number = if is_command {
            self.number
        } else {
            u16::try_from(hello.number).unwrap_or_default()
        };

        PeerId {
            node: NodeId(hello.node.as_slice().try_into().unwrap_or_default()),
            key,
            number,
        }
    }

    pub(super) fn verdict(&self, peer: &PeerId) -> Verdict {
        self.known_members.borrow().verdict(peer)
    }

    /// Decides whether a peer with this hello and public key is a member. Returns the fields to add to this node's
    /// hello.
    pub async fn authorize(&self, hello: &Hello, key: &[u8]) -> RpcResult<Hello> {
        let peer = self.peer_id(hello, key.to_vec());
        let verdict = self.verdict(&peer);
        let code = if verdict == Verdict::Removed {
            ErrorCode::Removed
        } else {
            ErrorCode::Denied
        };

        let reply = match (verdict, hello.purpose) {
            (Verdict::Removed, _) => Err(io::Error::other(REMOVED)),
            (Verdict::Refused(reason), _) => Err(io::Error::other(reason)),
            (Verdict::Member, PURPOSE_CONTROL) => Ok(Hello::default()),
            (Verdict::OtherKey, PURPOSE_CONTROL) => Err(io::Error::other(OTHER_KEY)),
            (_, PURPOSE_CONTROL) => return Err(ErrorCode::Denied.with(UNKNOWN)),
            (_, PURPOSE_RAFT) => self.accept_raft(&peer, hello).await,
            _ => return self.await_raft_link(&peer, hello.nonce).await,
        };

        reply.map_err(|error| {
            tracing::warn!(
                "refused a connection from node {}, and told it: \"{error}\"",
                peer.node
            );
            code.with(error.to_string())
        })
    }

    fn raft(&self) -> io::Result<&RpcHandler> {
        Ok(self.raft_handler.get().ok_or(io::ErrorKind::NotConnected)?)
    }

    /// Authorises a Raft link with the checks at the top of this module.
    async fn accept_raft(&self, peer: &PeerId, hello: &Hello) -> io::Result<Hello> {
        self.handshakes.check_version(hello)?;

        let raft = self.raft()?;
        let verdict = self.verdict(peer);
        let is_guest = verdict != Verdict::Member;
        if is_guest {
            let is_ca_trusted =
                verdict == Verdict::Unknown && !self.known_members.borrow().has_removed();
            if is_ca_trusted {
                // If this data directory is a copy from before the cluster grew, this node forms a quorum alone, and
                // knows none of the newer members. It would reject them all below, so let the peer show first that the
                // directory is stale.
                raft.check_last_seen(&hello.last_seen.unwrap_or_default(), false)
                    .await?;
            }

            let is_accepted =
                (is_ca_trusted && !raft.is_current()) || self.is_vouched_for(peer).await;
            if !is_accepted {
                return Err(io::Error::other(if verdict == Verdict::OtherKey {
                    OTHER_KEY
                } else {
                    UNKNOWN
                }));
            }

            let guest = (peer.clone(), now());
            let earlier = self
                .handshakes
                .guests
                .borrow_mut()
                .insert(peer.number, guest);
            if earlier.is_some() {
                self.raft_links.close(peer.number);
            }
        }

        let last_seen = raft.last_seen(peer.number).await?;
        let duplicate = self.is_duplicate(peer.number, hello.nonce, &last_seen);
        if !duplicate {
            raft.check_last_seen(&hello.last_seen.unwrap_or_default(), !is_guest)
                .await?;
        }

        Ok(Hello {
            nonce: self.nonce,
            last_seen: Some(last_seen),
            duplicate,
            ..Hello::default()
        })
    }

    /// Whether a connected member lists the peer as a member.
    async fn is_vouched_for(&self, peer: &PeerId) -> bool {
        let members = self.known_members.borrow().members().clone().into_iter();
        let connected = members.filter(|(number, record)| {
            *number != peer.number
                && record.state() != MemberState::Removed
                && self.raft_links.link(*number).is_some()
        });

        let mut calls = Vec::new();
        for (_, member) in connected {
            let dialler = self.dialler();
            let request = encode(RpcKind::ListMembers, &());
            calls.push(spawn(async move {
                dialler
                    .call::<MemberList>(&member, &request, RpcKind::MemberList as u16)
                    .await
            }));
        }

        for call in calls {
            let list = call.await.and_then(Result::ok).unwrap_or_default();
            if let Some(record) = list.members.get(&peer.number.into())
                && record.node_id.to_bytes() == peer.node.0
                && record.has_key(&peer.key)
            {
                return true;
            }
        }

        // This node may have applied the peer's admission while it waited for the calls.
        self.verdict(peer) == Verdict::Member
    }

    /// Whether the process with this `nonce` is a duplicate: another process of the member is connected, and `nonce`
    /// does not belong to the member's committed incarnation. A nonce of 0 comes from an earlier version, and never
    /// counts as a duplicate.
    fn is_duplicate(&self, member: u16, nonce: u64, last_seen: &LastSeen) -> bool {
        let connected = self.handshakes.nonces.borrow().get(&member).copied();
        let is_other_process = connected.is_some_and(|connected| connected != nonce);
        let is_exempt = nonce == 0 || nonce == last_seen.nonce;
        is_other_process && !is_exempt && self.raft_links.link(member).is_some()
    }

    /// Records the nonce of a member's process, and closes the Raft link to any other process of that member.
    pub(super) fn bind_process(&self, member: u16, nonce: u64) {
        self.handshakes.failures.borrow_mut().remove(&member);
        if nonce == 0 {
            return;
        }

        let previous = self.handshakes.nonces.borrow_mut().insert(member, nonce);
        if previous != Some(nonce) {
            self.raft_links.close(member);
            self.raft_links.reset_health(member);
        }
    }

    /// Authorises a data link: waits until the peer is a member, and a Raft link to the same process works. A peer
    /// that sends no nonce needs no Raft link.
    async fn await_raft_link(&self, peer: &PeerId, nonce: u64) -> RpcResult<Hello> {
        let deadline = now() + RAFT_LINK_TIMEOUT;
        while now() < deadline {
            // A measured round trip shows that the peer has answered a ping. The peer answers pings only after it has
            // checked that its own data directory is not stale.
            let is_linked = self
                .raft_links
                .link(peer.number)
                .is_some_and(|link| link.round_trip().is_some())
                && self.handshakes.nonces.borrow().get(&peer.number) == Some(&nonce);
            if (is_linked || nonce == 0) && self.verdict(peer) == Verdict::Member {
                return Ok(Hello::default());
            }
            sleep(RAFT_LINK_INTERVAL).await;
        }

        Err(ErrorCode::Unavailable.with("this node has no Raft link to the caller"))
    }

    /// Disconnects the guests that have turned out not to be members, and forgets those that have become known members.
    pub fn evict_guests(&self) {
        let is_current = self.raft().is_ok_and(RpcHandler::is_current);
        self.handshakes
            .guests
            .borrow_mut()
            .retain(|number, (peer, since)| {
                if !is_current {
                    *since = now();
                }

                match self.verdict(peer) {
                    Verdict::Unknown | Verdict::OtherKey if since.elapsed() < GUEST_TIMEOUT => true,
                    // The peer is no longer a guest, and keeps its link.
                    Verdict::Member => false,
                    _ => {
                        self.raft_links.close(*number);
                        false
                    }
                }
            });
    }

    /// Connects to a member.
    pub(super) async fn dial(
        &self,
        member: u16,
        address: &str,
        purpose: u32,
    ) -> io::Result<Stream> {
        if purpose != PURPOSE_RAFT {
            let dialled = with_timeout(
                DIAL_TIMEOUT,
                self.connect_to(member, address, purpose, None),
            )
            .await;
            // Without a Raft link the failure is expected, and has already been logged.
            if self
                .raft_links
                .link(member)
                .is_some_and(|link| link.round_trip().is_some())
                && self.data_links.link(member).is_none()
                && let Err(error) = &dialled
            {
                let name = self.name_of(member);
                tracing::warn!("cannot open a data link to member {name} at {address}: {error}");
            }
            return dialled.map(|(stream, _)| stream);
        }

        let raft = self.raft()?;
        let dialled = async {
            let last_seen = raft.last_seen(member).await?;
            let connect = self.connect_to(member, address, purpose, Some(last_seen));
            let (stream, hello) = with_timeout(DIAL_TIMEOUT, connect).await?;

            self.handshakes.check_version(&hello)?;
            if self.is_duplicate(member, hello.nonce, &last_seen) {
                return Err(io::Error::other(
                    "a duplicate process of that member listens at this address",
                ));
            }
            raft.check_last_seen(&hello.last_seen.unwrap_or_default(), true)
                .await?;
            if hello.duplicate {
                return Err(io::Error::other(DuplicateProcess));
            }

            self.bind_process(member, hello.nonce);
            self.record_address(member, &stream);
            Ok(stream)
        };
        dialled
            .await
            .inspect_err(|error| self.report_failure(member, address, error))
    }

    async fn connect_to(
        &self,
        member: u16,
        address: &str,
        purpose: u32,
        last_seen: Option<LastSeen>,
    ) -> io::Result<(Stream, Hello)> {
        let record = self
            .known_members
            .borrow()
            .members()
            .get(&member)
            .cloned()
            .ok_or(io::ErrorKind::NotFound)?;
        self.dialler
            .connect(address, &record, purpose, last_seen)
            .await
    }

    /// Logs a failed dial unless the error is unchanged. Exits if this node was removed, or if this process is a
    /// duplicate.
    fn report_failure(&self, member: u16, address: &str, error: &io::Error) {
        if RpcError::from_io(error).is_some_and(|error| error.code() == ErrorCode::Removed) {
            fatal::exit(&self.removal_error);
        }

        let previous = self.handshakes.failures.borrow_mut().remove(&member);
        let logged = error.to_string();
        if previous.as_ref().is_none_or(|last| last.logged != logged) {
            self.log_failure(member, address, error);
        }

        let mut duplicate_since = None;
        if error
            .get_ref()
            .is_some_and(|cause| cause.is::<DuplicateProcess>())
        {
            let since = previous
                .and_then(|last| last.duplicate_since)
                .unwrap_or_else(now);
            if since.elapsed() > DUPLICATE_TIMEOUT && !self.handshakes.has_started.get() {
                fatal::exit(&Error::refused(format!(
                    "{STALE_DIRECTORY}: member {member} reports that \
                     {DuplicateProcess}. To test a backup, start it where it cannot reach the \
                     cluster"
                )));
            }
            duplicate_since = Some(since);
        }

        let failure = DialFailure {
            logged,
            duplicate_since,
        };
        self.handshakes
            .failures
            .borrow_mut()
            .insert(member, failure);
    }

    fn log_failure(&self, member: u16, address: &str, error: &io::Error) {
        let record = self.known_members.borrow().members().get(&member).cloned();
        let record = record.unwrap_or_default();
        let name = self.name_of(member);

        // A node that was started with --peer presents its temporary discovery certificate until it has joined, and
        // then reopens its port.
        let is_starting = matches!(
            error.kind(),
            io::ErrorKind::ConnectionRefused
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::UnexpectedEof
                | io::ErrorKind::InvalidData
        );
        if record.state() == MemberState::Joining && is_starting {
            tracing::info!(%error, "the new member {name} does not serve at {address} yet");
        } else {
            tracing::warn!("cannot connect to member {name} at {address}: {error}");
        }
    }
}
