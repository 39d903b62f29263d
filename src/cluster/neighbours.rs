//! The links of one core to the other members: those that carry the bytes of objects, and on the Raft core also those that
//! carry the group's messages.

use super::members::Members;
use super::server::in_time;
use super::tls::ClusterKeys;
use super::{
    Hello, Kind, PURPOSE_BYTES, PURPOSE_CONTROL, PURPOSE_RAFT, REPLY_BYTES_MAX, StatusCall, decode_reply,
    encode,
};
use crate::metrics::PeerStats;
use crate::node::InnerPorts;
use crate::status::{self, Status};
use crate::sweep::Doubts;
use engine::ids::NodeId;
use engine::io::{Parked, Receiver, Sender, Stream, mailboxes, spawn};
use engine::layout::{Layout, LayoutNode};
use engine::peer::link::{Channel, Message};
use engine::peer::links::{Links, Peer, Serve};
use engine::peer::{ByteStore, Fleet, serve, wire};
use futures_lite::future::BoxedLocal;
use raft::record::{Member, MemberState};
use raft::{Answers, Peers};
use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long another member may take to say how it is.
const STATUS_PATIENCE: Duration = Duration::from_secs(1);

/// How long a core may take to bind a connection that another one has accepted.
const HANDOVER_PATIENCE: Duration = Duration::from_secs(1);

/// Connections that may wait for a core to take them.
const HANDED_CONNECTIONS: usize = 64;

/// A member's connection for another core than the one that has accepted it.
pub struct Handed {
    hello: Hello,
    connection: Parked,
}

/// The way from the core that accepts connections to the others.
pub struct Handover {
    core: usize,
    inboxes: Arc<[Sender<Handed>]>,
    inbox: Receiver<Handed>,
}

impl Handover {
    /// The parts of all cores.
    pub fn over(cores: usize) -> Vec<Handover> {
        let (senders, inboxes) = mailboxes(cores, HANDED_CONNECTIONS);
        let senders: Arc<[_]> = senders.into();
        let part = |(core, inbox)| Handover { core, inboxes: senders.clone(), inbox };
        inboxes.into_iter().enumerate().map(part).collect()
    }
}

/// The links of a core.
pub struct Neighbours {
    number: u16,
    core: usize,
    inboxes: Arc<[Sender<Handed>]>,
    keys: Arc<ClusterKeys>,
    /// The ids of the members by number, which their certificates must name.
    ids: Rc<RefCell<BTreeMap<u16, NodeId>>>,
    group: Links,
    bytes: Links,
    connect: Rc<Members>,
    /// Those that are left.
    members: RefCell<Vec<Member>>,
    removed: RefCell<BTreeSet<NodeId>>,
    /// Answers the group's messages, on the Raft core.
    answers: Rc<OnceCell<Answers>>,
    /// The nodes that hold shards.
    pub fleet: Fleet,
}

impl Neighbours {
    /// Starts the links of a core with this byte store.
    pub fn start(
        ports: &InnerPorts,
        handover: Handover,
        bytes: &ByteStore,
        doubts: &Doubts,
    ) -> Rc<Neighbours> {
        let Handover { core, inboxes, inbox } = handover;
        let keys = ports.cluster_tls.clone();
        let connect = Rc::new(Members::new(keys.clone(), &ports.record, core, inboxes.len()));
        let own = (ports.record.number(), ports.record.node_id());
        let ids = Rc::new(RefCell::new(BTreeMap::from([own])));
        let links = |purpose, serve: Serve| {
            let (connect, ids) = (connect.clone(), ids.clone());
            let dial = move |number, address: String| {
                let (connect, id) = (connect.clone(), ids.borrow().get(&number).copied());
                let dialled: BoxedLocal<io::Result<Stream>> = Box::pin(async move {
                    let id = id.ok_or(io::ErrorKind::NotFound)?;
                    let address = address.parse().map_err(io::Error::other)?;
                    connect.connect(address, id, purpose).await.map(|(stream, _)| stream)
                });
                dialled
            };
            Links::new(Box::new(dial), serve)
        };
        let answers: Rc<OnceCell<Answers>> = Rc::default();
        let answerer = answers.clone();
        let to_group = move |_, channel| {
            if let Some(answers) = answerer.get() {
                spawn(answer(answers.clone(), channel));
            }
        };
        let (store, unheard) = (bytes.clone(), doubts.clone());
        let to_bytes = move |_, channel| {
            let (served, unheard) = (serve(store.clone(), channel), unheard.clone());
            spawn(async move {
                if !served.await {
                    unheard.fetch_add(1, Ordering::AcqRel);
                }
            });
        };
        let (group, byte_links) =
            (links(PURPOSE_RAFT, Box::new(to_group)), links(PURPOSE_BYTES, Box::new(to_bytes)));
        let number = ports.record.number();
        let fleet = Fleet::new(number, bytes.clone(), byte_links.clone());
        let neighbours = Rc::new(Neighbours {
            number,
            core,
            inboxes,
            keys,
            ids,
            group,
            bytes: byte_links,
            connect,
            members: RefCell::default(),
            removed: RefCell::default(),
            answers,
            fleet,
        });
        spawn(neighbours.clone().receive(inbox));
        neighbours
    }

    /// This node's number.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// The group's way to the other members.
    pub fn peers(&self) -> Rc<dyn Peers> {
        Rc::new(GroupLinks(self.group.clone()))
    }

    /// Lets `answers` answer the group's messages. Before that, members get no answer.
    pub fn answer_with(&self, answers: Answers) {
        let _ = self.answers.set(answers);
    }

    /// Takes over a connection that another member has opened, or gives it to the core that it is for. One that this core
    /// can't give away ends, and the member dials again.
    pub fn adopt(&self, hello: Hello, stream: Stream) {
        let Ok(number) = u16::try_from(hello.number) else { return };
        let core = hello.core as usize % self.inboxes.len();
        if hello.purpose == PURPOSE_RAFT {
            self.group.adopt(number, stream);
        } else if core == self.core {
            self.bytes.adopt(number, stream);
        } else if let Ok(connection) = stream.park() {
            let _ = self.inboxes[core].try_send(Handed { hello, connection });
        }
    }

    /// Takes over the connections that another core has accepted for this one.
    async fn receive(self: Rc<Self>, mut inbox: Receiver<Handed>) {
        while let Some(handed) = inbox.recv().await {
            spawn(self.clone().take_over(handed));
        }
    }

    async fn take_over(self: Rc<Self>, Handed { hello, connection }: Handed) {
        let bound = in_time(HANDOVER_PATIENCE, connection.into_stream(self.keys.server.clone()));
        let Ok(stream) = bound.await else { return };
        engine::reach!("link-handed-over");
        let node = NodeId(hello.node.as_slice().try_into().unwrap_or_default());
        // The member may have been removed meanwhile.
        if self.objection(node, hello.number).is_none() {
            self.adopt(hello, stream);
        }
    }

    /// Learns who the members are.
    pub fn learn(&self, members: &[Member]) {
        let is_left = |member: &&Member| member.record.state() != MemberState::Removed;
        for member in members.iter().filter(is_left).filter(|member| member.number != self.number) {
            let id = NodeId(member.record.node_id.to_bytes());
            self.ids.borrow_mut().insert(member.number, id);
            self.bytes.locate(member.number, &member.record.address);
        }
        for member in members.iter().filter(|member| !is_left(member)) {
            self.removed.borrow_mut().insert(NodeId(member.record.node_id.to_bytes()));
            self.ids.borrow_mut().remove(&member.number);
            self.bytes.forget(member.number);
            self.group.forget(member.number);
        }
        self.fleet.set_layout(layout(members));
        *self.members.borrow_mut() = members.iter().filter(is_left).cloned().collect();
    }

    /// What this core's links know of the other members.
    pub fn stats(&self) -> Vec<PeerStats> {
        let members = self.members.borrow();
        let name =
            |node: u16| members.iter().find(|member| member.number == node).map(|it| it.record.name.clone());
        let of = |carries: &'static str, links: &Links| {
            let describe = |peer: Peer| name(peer.node).map(|name| PeerStats { name, carries, peer });
            links.peers().into_iter().filter_map(describe).collect::<Vec<_>>()
        };
        [of("bytes", &self.bytes), of("raft", &self.group)].concat()
    }

    /// Why no connection is accepted from a node that shows the certificate of `node` and calls itself `number`; `None` if
    /// one is.
    pub fn objection(&self, node: NodeId, number: u32) -> Option<&'static str> {
        objection(&self.ids.borrow(), &self.removed.borrow(), node, number)
    }

    /// The members as this node sees them; if `ask`, with what they say of themselves.
    pub async fn survey(&self, ask: bool) -> Vec<status::Member> {
        let members = self.members.borrow().clone();
        let is_asked =
            |member: &Member| ask && member.number != self.number && self.fleet.is_reachable(member.number);
        let asked: Vec<_> = members
            .iter()
            .map(|member| is_asked(member).then(|| spawn(ask_status(self.connect.clone(), member.clone()))))
            .collect();
        let mut seen = Vec::with_capacity(members.len());
        for (Member { number, record }, asked) in members.into_iter().zip(asked) {
            let status = match asked {
                Some(answer) => answer.await.and_then(io::Result::ok).map(Box::new),
                None => None,
            };
            seen.push(status::Member {
                node_id: NodeId(record.node_id.to_bytes()).to_string(),
                state: format!("{:?}", record.state()).to_lowercase(),
                name: record.name,
                listen: record.address,
                host: record.host,
                zone: record.zone,
                capacity_bytes: record.capacity_bytes,
                role: String::new(),
                number: number.into(),
                version: record.version,
                reachable: self.fleet.is_reachable(number),
                disk_fault: self.fleet.disk_fault(number).map(|fault| fault.name().to_owned()),
                status,
            });
        }
        seen
    }
}

fn objection(
    ids: &BTreeMap<u16, NodeId>,
    removed: &BTreeSet<NodeId>,
    node: NodeId,
    number: u32,
) -> Option<&'static str> {
    if removed.contains(&node) {
        return Some("this node was removed from the cluster: join with a new data directory");
    }
    let known = u16::try_from(number).ok().and_then(|number| ids.get(&number));
    known.is_some_and(|id| *id != node).then_some("another member has that number")
}

/// Asks a member for its status.
async fn ask_status(connect: Rc<Members>, member: Member) -> io::Result<Status> {
    let ask = async {
        let address = member.record.address.parse().map_err(io::Error::other)?;
        let node = NodeId(member.record.node_id.to_bytes());
        let (mut stream, _) = connect.connect(address, node, PURPOSE_CONTROL).await?;
        stream.write_all(&encode(Kind::Status, &StatusCall { alone: true })).await?;
        let (kind, body) = wire::receive(&mut stream, REPLY_BYTES_MAX).await?;
        decode_reply(kind, &body, Kind::StatusReply)
    };
    in_time(STATUS_PATIENCE, ask).await
}

/// Where new shards go.
fn layout(members: &[Member]) -> Layout {
    // One that is out can't be reached, but counts for the profile, which does not depend on health.
    let takes_shards = |member: &&Member| {
        member.record.state() != MemberState::Removed || engine::canary!("removed-member-counted")
    };
    let node = |member: &Member| LayoutNode {
        number: member.number,
        weight: member.record.capacity_bytes.max(1),
        zone: member.record.zone.clone(),
        host: member.record.host.clone(),
        draining: member.record.state() == MemberState::Draining,
    };
    Layout::new(members.iter().filter(takes_shards).map(node).collect())
}

/// Answers a message of the group.
async fn answer(answers: Answers, mut channel: Channel) {
    let Ok(question) = channel.receive().await else { return };
    // If it can't be answered, the member learns it from the end of the channel.
    if let Ok(answer) = answers.answer(question).await {
        let _ = channel.finish(answer).await;
    }
}

struct GroupLinks(Links);

impl Peers for GroupLinks {
    fn ask(&self, member: u64, question: Message) -> BoxedLocal<io::Result<Message>> {
        let links = self.0.clone();
        Box::pin(async move {
            let number = u16::try_from(member).map_err(|_| io::ErrorKind::NotConnected)?;
            links.ask(number, question).await
        })
    }

    fn locate(&self, member: u64, address: &str) {
        if let Ok(number) = u16::try_from(member) {
            self.0.locate(number, address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_node_and_one_that_takes_another_number_are_not_listened_to() {
        let [one, two, three] = [1, 2, 3].map(|byte| NodeId([byte; 16]));
        let (ids, removed) = (BTreeMap::from([(1, one), (2, two)]), BTreeSet::from([three]));
        let objects = |node, number| objection(&ids, &removed, node, number).is_some();
        assert!(objects(three, 3) && objects(two, 1) && objects(one, 2));
        // It joined a moment ago.
        assert!(!objects(one, 1) && !objects(NodeId([4; 16]), 4));
    }
}
