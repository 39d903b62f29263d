//! One core's pool of links (long-lived, multiplexed connections) to the other members.
//!
//! Every core has data links, which carry shards. The Raft core (core 0) also has Raft links.

mod addresses;
mod handshake;

use std::cell::{OnceCell, RefCell};
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use engine::io::{Parked, Receiver, Sender, Stream, mailboxes, spawn, spawn_urgent};
use engine::shard::{ClusterView, ShardStore, serve};
use engine::transport::link::{Channel, Message};
use engine::transport::link_pool::{Links, Serve};
use engine::transport::peer_health::PeerHealthTable;
use futures_lite::future::BoxedLocal;
use handshake::Handshakes;
use raft::state::cluster::topology::layout;
use raft::state::generation::{SMALL_SHARDS_GENERATION, SUMMARY_GENERATION};
use raft::state::record::SettingsRecord;
use raft::state::record::{Member, MemberRecord, MemberState};
use raft::{Peers, RpcHandler};

use super::address_book::AddressBook;
use super::dialler::Dialler;
use super::known_members::{KnownMembers, REMOVED, Verdict};
use super::tls;
use super::{Hello, LocalNode, MemberList, PURPOSE_DATA, PURPOSE_RAFT};
use crate::error::Error;
use crate::telemetry::stats::PeerStats;
use crate::{fatal, identity};

/// The maximum number of connections queued for one core.
const HANDOVER_QUEUE_MAX: usize = 64;

/// A member's connection in transit from the accepting core to the core that will use it.
pub struct ParkedConnection {
    hello: Hello,
    connection: Parked,
}

/// What one core's pool shares with the others: mailboxes for moving accepted connections, and the health and the
/// addresses of the peers.
pub struct Handover {
    core: usize,
    inboxes: Arc<[Sender<ParkedConnection>]>,
    inbox: Receiver<ParkedConnection>,
    health: PeerHealthTable,
    address_book: AddressBook,
}

impl Handover {
    /// Creates one `Handover` per core.
    pub fn for_cores(cores: usize) -> Vec<Handover> {
        let (senders, inboxes) = mailboxes(cores, HANDOVER_QUEUE_MAX);
        let senders: Arc<[_]> = senders.into();
        let health = PeerHealthTable::default();
        let address_book = AddressBook::default();
        inboxes
            .into_iter()
            .enumerate()
            .map(|(core, inbox)| Handover {
                core,
                inboxes: senders.clone(),
                inbox,
                health: health.clone(),
                address_book: address_book.clone(),
            })
            .collect()
    }
}

/// A core's links to the other members, and its view of the membership.
pub struct PeerPool {
    number: u16,
    core: usize,
    inboxes: Arc<[Sender<ParkedConnection>]>,
    /// The nonce of this process.
    nonce: u64,
    known_members: RefCell<KnownMembers>,
    handshakes: Handshakes,
    raft_links: Links,
    data_links: Links,
    dialler: Rc<Dialler>,
    address_book: AddressBook,
    /// The error with which this node exits once it learns that it was removed.
    removal_error: Error,
    /// The members that have not been removed.
    members: RefCell<Vec<Member>>,
    /// Handles Raft messages. Set only on the Raft core.
    raft_handler: Rc<OnceCell<RpcHandler>>,
    /// This core's access to the drives of all members, through which it reads and writes shards.
    pub cluster: ClusterView,
}

impl PeerPool {
    /// Starts the links of the core that owns this shard store. If the node exits because it was removed, its error
    /// tells the operator to delete `volume_claims`.
    pub fn start(
        local: &LocalNode,
        handover: Handover,
        shards: &ShardStore,
        nonce: u64,
        volume_claims: &[String],
    ) -> Rc<PeerPool> {
        let Handover {
            core,
            inboxes,
            inbox,
            health,
            address_book,
        } = handover;

        let dialler = Dialler::new(
            local.cluster_tls.clone(),
            &local.record,
            core,
            inboxes.len(),
            nonce,
        );
        let dialler = Rc::new(dialler.with_address_book(address_book.clone()));

        let raft_handler: Rc<OnceCell<RpcHandler>> = Rc::default();
        let handler_cell = raft_handler.clone();
        let serve_raft: Serve = Box::new(move |member, channel| {
            if let Some(handler) = handler_cell.get() {
                spawn_urgent(handle_raft_request(handler.clone(), member, channel));
            }
        });
        let store = shards.clone();
        let serve_data: Serve = Box::new(move |_, channel| {
            spawn(serve(store.clone(), channel));
        });

        let number = local.record.number();
        let pool = Rc::new_cyclic(|this| {
            let data_links = new_links(this.clone(), PURPOSE_DATA, serve_data, health.clone());
            PeerPool {
                number,
                core,
                inboxes,
                nonce,
                known_members: RefCell::new(initial_members(local)),
                handshakes: Handshakes::default(),
                raft_links: new_links(this.clone(), PURPOSE_RAFT, serve_raft, health.clone()),
                cluster: ClusterView::new(shards.clone(), data_links.clone()),
                data_links,
                dialler,
                address_book,
                removal_error: removal_error(volume_claims),
                members: RefCell::default(),
                raft_handler,
            }
        });

        spawn(pool.clone().receive(inbox));
        pool
    }

    /// This node's number.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// Returns the transport through which Raft calls the other members.
    pub fn peers(&self) -> Rc<dyn Peers> {
        Rc::new(RaftLinks {
            own_number: self.number,
            links: self.raft_links.clone(),
        })
    }

    /// Sets the handler of Raft messages and dials the Raft links. Until then, Raft requests get no response.
    pub fn set_raft_handler(&self, handler: RpcHandler) {
        self.raft_handler.get_or_init(|| handler);
        self.sync_links();
    }

    /// Takes over a connection that another member has opened, or hands it to its target core. If the handover fails,
    /// the connection is closed and the member dials again.
    pub fn adopt(&self, hello: Hello, stream: Stream) {
        let peer = self.peer_id(&hello, tls::peer_key(&stream));
        // The member may have been removed since the handshake.
        if let Verdict::Removed | Verdict::Refused(_) = self.verdict(&peer) {
            return;
        }

        let number = peer.number;
        let core = hello.core as usize % self.inboxes.len();
        if hello.purpose == PURPOSE_RAFT {
            self.bind_process(number, hello.nonce);
            self.record_address(number, &stream);
            self.raft_links.adopt(number, stream);
        } else if core == self.core {
            self.data_links.adopt(number, stream);
        } else if let Ok(connection) = stream.park() {
            let _ = self.inboxes[core].try_send(ParkedConnection { hello, connection });
        }
    }

    /// Takes over the connections that other cores hand to this core.
    async fn receive(self: Rc<Self>, mut inbox: Receiver<ParkedConnection>) {
        while let Some(ParkedConnection { hello, connection }) = inbox.recv().await {
            engine::reach!("link-handed-over");
            self.adopt(hello, connection.into_stream());
        }
    }

    /// Applies a new member list to the known members, the links and the placement layout. Exits if this node was
    /// removed.
    pub fn update_members(&self, members: &[Member], settings: &SettingsRecord) {
        for member in members {
            self.known_members
                .borrow_mut()
                .update(member.number, &member.record);
        }

        if members
            .iter()
            .any(|member| member.number == self.number && is_removed(member))
        {
            fatal::exit(&self.removal_error);
        }

        self.handshakes.follow_generation(settings);
        self.evict_guests();
        self.sync_links();

        self.cluster.set_layout(layout(members, settings));
        if settings.generation() >= SMALL_SHARDS_GENERATION {
            self.cluster.local().allow_small_shards();
        }
        if settings.generation() >= SUMMARY_GENERATION {
            self.cluster.local().node_drives().allow_summaries();
        }

        *self.members.borrow_mut() = members
            .iter()
            .filter(|member| !is_removed(member))
            .cloned()
            .collect();
    }

    /// Dials the members, and disconnects those that were removed.
    fn sync_links(&self) {
        let known_members = self.known_members.borrow();
        for (&number, record) in known_members.members() {
            if number == self.number {
                continue;
            }
            if self.raft_handler.get().is_some() {
                sync_link(&self.raft_links, number, record);
            }
            sync_link(&self.data_links, number, record);
        }
    }

    /// Returns a member's name for the log, or its number while the name is unknown.
    pub fn name_of(&self, member: u16) -> String {
        match self.known_members.borrow().members().get(&member) {
            Some(record) if !record.name.is_empty() => record.name.clone(),
            _ => member.to_string(),
        }
    }

    /// Returns the members that have not been removed.
    pub fn members(&self) -> Vec<Member> {
        self.members.borrow().clone()
    }

    /// Returns [`Self::members`] as a message for another node.
    pub fn member_list(&self) -> MemberList {
        MemberList {
            members: self
                .members()
                .into_iter()
                .map(|member| (member.number.into(), member.record))
                .collect(),
            ip_addresses: self.addresses_of_connected_members(),
        }
    }

    /// Returns the dialler for control calls to other members.
    pub fn dialler(&self) -> Rc<Dialler> {
        self.dialler.clone()
    }

    /// Returns the statistics of this core's links, per member.
    pub fn stats(&self) -> Vec<PeerStats> {
        let members = self.members.borrow();
        let mut stats = Vec::new();
        for (link, links) in [("data", &self.data_links), ("raft", &self.raft_links)] {
            for peer in links.peers() {
                if let Some(member) = members.iter().find(|member| member.number == peer.node) {
                    let name = member.record.name.clone();
                    stats.push(PeerStats { name, link, peer });
                }
            }
        }
        stats
    }
}

/// Creates the links for one purpose. They dial through `pool`.
fn new_links(pool: Weak<PeerPool>, purpose: u32, serve: Serve, health: PeerHealthTable) -> Links {
    let dial = move |number, address: String| -> BoxedLocal<io::Result<Stream>> {
        let pool = pool.upgrade();
        Box::pin(async move {
            let pool = pool.ok_or(io::ErrorKind::NotConnected)?;
            pool.dial(number, &address, purpose).await
        })
    };
    Links::new(Box::new(dial), serve, health)
}

/// Returns the error that tells a removed node how to rejoin as a new node. Kubernetes keeps the volume claims of a pod
/// that was scaled away, and gives them to the next pod with that name.
fn removal_error(volume_claims: &[String]) -> Error {
    if volume_claims.is_empty() {
        return Error::refused(REMOVED);
    }

    let claims: String = volume_claims
        .iter()
        .map(|claim| format!("pvc/{claim} "))
        .collect();
    let pod = identity::host_name();
    Error::refused(format!(
        "{REMOVED}. The cluster no longer uses this pod's volumes. To make the pod a new node, run \
         `kubectl delete --wait=false {claims}pod/{pod}`. If it is the pod with the highest number, you \
         can lower the number of replicas instead"
    ))
}

fn is_removed(member: &Member) -> bool {
    member.record.state() == MemberState::Removed
}

/// Dials a member, or disconnects it if it was removed.
fn sync_link(links: &Links, number: u16, record: &MemberRecord) {
    match record.state() {
        MemberState::Removed => links.forget(number),
        // Do not dial a detached member, because the handshake would reveal the cluster's timeline to it.
        _ if record.is_detached => {}
        _ => links.set_address(number, &record.address),
    }
}

/// Returns the members that a node knows before it has read its metadata: itself, and the members in its node record.
fn initial_members(local: &LocalNode) -> KnownMembers {
    let record = &local.record;
    let mut known_members = KnownMembers::default();
    for (number, member) in &record.members {
        known_members.update(u16::try_from(*number).unwrap_or_default(), member);
    }

    let own_member = MemberRecord {
        node_id: record.node_id().0.into(),
        public_key: local.public_key.clone(),
        ..MemberRecord::default()
    };
    known_members.update(record.number(), &own_member);
    known_members
}

/// Handles the Raft request on one channel.
async fn handle_raft_request(handler: RpcHandler, member: u16, mut channel: Channel) {
    let Ok(request) = channel.receive().await else {
        return;
    };

    // If the request fails, the member sees the channel close without a response.
    let kind = request.kind;
    match handler.handle(member, request).await {
        // The member retries if the response does not reach it.
        Ok(response) => {
            let _ = channel.finish(response).await;
        }
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
            ) =>
        {
            tracing::debug!(
                "cannot handle a Raft message of kind {kind} from member {member} now: {error}"
            );
        }
        Err(error) => {
            tracing::warn!("refused a Raft message of kind {kind} from member {member}: {error}")
        }
    }
}

struct RaftLinks {
    own_number: u16,
    links: Links,
}

impl Peers for RaftLinks {
    fn call(&self, member: u64, request: Message) -> BoxedLocal<io::Result<Message>> {
        let links = self.links.clone();
        Box::pin(async move {
            let number = u16::try_from(member).map_err(|_| io::ErrorKind::NotConnected)?;
            links.call(number, request).await
        })
    }

    fn send(&self, member: u64, request: Message) -> BoxedLocal<io::Result<raft::PendingResponse>> {
        let links = self.links.clone();
        Box::pin(async move {
            let number = u16::try_from(member).map_err(|_| io::ErrorKind::NotConnected)?;
            Ok(Box::pin(links.send(number, request).await?) as raft::PendingResponse)
        })
    }

    fn round_trip(&self, member: u64) -> Duration {
        let link = u16::try_from(member)
            .ok()
            .and_then(|number| self.links.link(number));
        link.map_or(Duration::ZERO, |link| link.min_round_trip())
    }

    fn connected(&self) -> Vec<u64> {
        let peers = self.links.peers().into_iter();
        peers
            .filter(|peer| peer.is_reachable && peer.node != self.own_number)
            .map(|peer| peer.node.into())
            .collect()
    }

    fn faulty_links(&self) -> Vec<u64> {
        let nodes = self.links.peers().into_iter().map(|peer| peer.node);
        nodes
            .filter(|node| self.links.fault(*node).is_some())
            .map(u64::from)
            .collect()
    }

    fn links_on_probation(&self) -> Vec<u64> {
        let nodes = self.links.peers().into_iter().map(|peer| peer.node);
        nodes
            .filter(|node| self.links.fault(*node).is_some() && !self.links.is_skipped(*node))
            .map(u64::from)
            .collect()
    }
}
