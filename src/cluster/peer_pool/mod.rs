//! The links of one core to the other members: those that carry the bytes of objects, and on the Raft core also those that
//! carry the group's messages.

mod handshake;

use std::cell::{OnceCell, RefCell};
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use engine::io::{Parked, Receiver, Sender, Stream, mailboxes, spawn};
use engine::placement::layout::{Layout, LayoutNode};
use engine::shard::{ByteStore, Fleet, serve};
use engine::transport::link::{Channel, Message};
use engine::transport::links::{Links, Peer, Serve};
use futures_lite::future::BoxedLocal;
use handshake::Handshakes;
use raft::state::record::{Member, MemberRecord, MemberState};
use raft::{Answers, Peers};

use super::members::Members;
use super::roster::{REMOVED, Roster, Verdict};
use super::server::in_time;
use super::tls::{self, ClusterKeys};
use super::{Hello, LocalNode, MemberList, PURPOSE_BYTES, PURPOSE_RAFT};
use crate::error::Error;
use crate::fatal;
use crate::telemetry::metrics::PeerStats;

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
    /// The nonce of this process.
    process: u64,
    roster: RefCell<Roster>,
    handshakes: Handshakes,
    group: Links,
    bytes: Links,
    connect: Rc<Members>,
    /// Those that are left.
    members: RefCell<Vec<Member>>,
    /// Answers the group's messages, on the Raft core.
    answers: Rc<OnceCell<Answers>>,
    /// The nodes that hold shards.
    pub fleet: Fleet,
}

impl Neighbours {
    /// Starts the links of a core with this byte store. `gc_trigger` counts the responses that did not reach a peer, each
    /// of which may leave an orphaned shard here.
    pub fn start(
        ports: &LocalNode,
        handover: Handover,
        bytes: &ByteStore,
        gc_trigger: &Arc<AtomicU64>,
        process: u64,
    ) -> Rc<Neighbours> {
        let Handover { core, inboxes, inbox } = handover;
        let keys = ports.cluster_tls.clone();
        let connect = Rc::new(Members::new(keys.clone(), &ports.record, core, inboxes.len(), process));
        let links = |this: &Weak<Neighbours>, purpose, serve: Serve| {
            let this = this.clone();
            let dial = move |number, address: String| -> BoxedLocal<io::Result<Stream>> {
                let this = this.upgrade();
                Box::pin(async move {
                    this.ok_or(io::ErrorKind::NotConnected)?.dial(number, &address, purpose).await
                })
            };
            Links::new(Box::new(dial), serve)
        };
        let answers: Rc<OnceCell<Answers>> = Rc::default();
        let answerer = answers.clone();
        let to_group = move |member, channel| {
            if let Some(answers) = answerer.get() {
                spawn(answer(answers.clone(), member, channel));
            }
        };
        let (store, unheard) = (bytes.clone(), gc_trigger.clone());
        let to_bytes = move |_, channel| {
            let (served, unheard) = (serve(store.clone(), channel), unheard.clone());
            spawn(async move {
                if !served.await {
                    unheard.fetch_add(1, Ordering::AcqRel);
                }
            });
        };
        let number = ports.record.number();
        let neighbours = Rc::new_cyclic(|this| {
            let byte_links = links(this, PURPOSE_BYTES, Box::new(to_bytes));
            Neighbours {
                number,
                core,
                inboxes,
                keys,
                process,
                roster: RefCell::new(first_roster(ports)),
                handshakes: Handshakes::default(),
                group: links(this, PURPOSE_RAFT, Box::new(to_group)),
                fleet: Fleet::new(number, bytes.clone(), byte_links.clone()),
                bytes: byte_links,
                connect,
                members: RefCell::default(),
                answers,
            }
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
        Rc::new(GroupLinks { own: self.number, links: self.group.clone() })
    }

    /// Lets `answers` answer the group's messages. Before that, members get no answer.
    pub fn answer_with(&self, answers: Answers) {
        self.answers.get_or_init(|| answers);
        self.follow_roster();
    }

    /// Takes over a connection that another member has opened, or gives it to the core that it is for. One that this core
    /// can't give away ends, and the member dials again.
    pub fn adopt(&self, hello: Hello, stream: Stream) {
        let peer = self.peer_id(&hello, tls::peer_key(&stream));
        // The member may have been removed since the handshake.
        if let Verdict::Refused(_) = self.verdict(&peer) {
            return;
        }
        let number = peer.number;
        let core = hello.core as usize % self.inboxes.len();
        if hello.purpose == PURPOSE_RAFT {
            self.bind_process(number, hello.process);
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
        self.adopt(hello, stream);
    }

    /// Learns who the members are.
    pub fn learn(&self, members: &[Member]) {
        let is_left = |member: &&Member| member.record.state() != MemberState::Removed;
        members.iter().for_each(|member| self.roster.borrow_mut().update(member.number, &member.record));
        if members.iter().any(|member| member.number == self.number && !is_left(&member)) {
            fatal::exit(&Error::refused(REMOVED));
        }
        self.review_guests();
        self.follow_roster();
        self.fleet.set_layout(layout(members));
        *self.members.borrow_mut() = members.iter().filter(is_left).cloned().collect();
    }

    /// Dials the members, and disconnects those that were removed.
    fn follow_roster(&self) {
        let roster = self.roster.borrow();
        for (number, record) in roster.members().iter().filter(|(number, _)| **number != self.number) {
            for links in self.answers.get().map(|_| &self.group).into_iter().chain([&self.bytes]) {
                match record.state() {
                    MemberState::Removed => links.forget(*number),
                    _ => links.locate(*number, &record.address),
                }
            }
        }
    }

    /// Returns the members that have not been removed.
    pub fn members(&self) -> Vec<Member> {
        self.members.borrow().clone()
    }

    /// Returns the same members for another node.
    pub fn member_list(&self) -> MemberList {
        MemberList {
            members: self.members().into_iter().map(|member| (member.number.into(), member.record)).collect(),
        }
    }

    /// Returns the dialler for control calls to other members.
    pub fn dialler(&self) -> Rc<Members> {
        self.connect.clone()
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
        [of("data", &self.bytes), of("raft", &self.group)].concat()
    }
}

/// The members that a node knows before it has read its metadata: itself, and those that the cluster named when it joined.
fn first_roster(LocalNode { record, public_key, .. }: &LocalNode) -> Roster {
    let mut roster = Roster::default();
    for (number, member) in &record.members {
        roster.update(u16::try_from(*number).unwrap_or_default(), member);
    }
    let (node_id, public_key) = (record.node_id().0.into(), public_key.clone());
    roster.update(record.number(), &MemberRecord { node_id, public_key, ..MemberRecord::default() });
    roster
}

/// Where new shards go.
fn layout(members: &[Member]) -> Layout {
    // One that is out can't be reached, but counts for the profile, which does not depend on health.
    let takes_shards = |member: &&Member| {
        if engine::canary!("removed-member-counted") {
            return member.record.state() != MemberState::Joining;
        }
        member.record.is_counted()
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
async fn answer(answers: Answers, member: u16, mut channel: Channel) {
    let Ok(question) = channel.receive().await else { return };
    // If it can't be answered, the member learns it from the end of the channel.
    let kind = question.kind;
    match answers.answer(member, question).await {
        // The member retries if the response does not reach it.
        Ok(answer) => drop(channel.finish(answer).await),
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
            tracing::debug!("cannot answer a Raft message of kind {kind} from member {member} now: {error}");
        }
        Err(error) => tracing::warn!("refused a Raft message of kind {kind} from member {member}: {error}"),
    }
}

struct GroupLinks {
    own: u16,
    links: Links,
}

impl Peers for GroupLinks {
    fn ask(&self, member: u64, question: Message) -> BoxedLocal<io::Result<Message>> {
        let links = self.links.clone();
        Box::pin(async move {
            let number = u16::try_from(member).map_err(|_| io::ErrorKind::NotConnected)?;
            links.ask(number, question).await
        })
    }

    fn connected(&self) -> Vec<u64> {
        let peers = self.links.peers().into_iter();
        peers.filter(|peer| peer.is_reachable && peer.node != self.own).map(|peer| peer.node.into()).collect()
    }
}
