//! Operations on bytes at the home core of their partition, wherever it is.
//!
//! [`Home`] executes them on its core's segments; [`ByteStore`] routes them to the right core of this node. Requests
//! and replies are plain data, so that they could also be sent to another node. The questions of the layers above travel
//! the same way ([`ByteStore::ask`]).
//!
//! Promises: an operation whose caller left is still executed, and what the caller would have received is returned to
//! its home. Left to others: what the blocks hold ([`crate::frame`]) and which blobs are still wanted.

pub(crate) mod cache;
mod client;
mod cluster_view;
mod damage;
mod deadline;
mod durable;
#[cfg(test)]
pub(crate) mod harness;
mod in_flight;
mod lease;
mod local;
mod node;
mod pin;
mod reader;
mod server;
mod writer;

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use cache::HotBlobs;
pub use client::RemoteNode;
pub use cluster_view::Fleet;
pub use durable::Durable;
pub(crate) use durable::{all_durable, failure_of_shard, log_failed_shard};
pub(crate) use in_flight::Hands;
pub use in_flight::InHand;
pub use lease::{Hold, LocatedShard, ReservedSpace};
pub use local::Home;
pub use node::Node;
pub(crate) use node::{ShardReader, ShardWriter};
use pin::PinTable;
pub use pin::Pins;
pub use server::serve;
use smallvec::SmallVec;
pub(crate) use writer::{Blocks, LocalWriter};

use crate::budget::Budget;
use crate::buf::Buf;
use crate::erasure::{Layout, Position};
pub use crate::error::Error;
use crate::error::Result;
use crate::format::BlobHeader;
use crate::frame::{BlockPlace, block_len};
use crate::hash::HashService;
use crate::ids::{DataId, Origin};
use crate::io::{Permit, Semaphore, spawn};
use crate::limits::{
    BLOCK_BYTES, COPIES, PEER_OPERATIONS, PEER_OPERATIONS_PER_PAIR, SMALL_BLOB_BYTES, SMALL_COPIES,
};
use crate::placement::layout::Nodes;
use crate::placement::{Partition, Profile, home_core};
use crate::segment::{Files, Location};
pub use crate::transport::mesh::Lane;
use crate::transport::mesh::{self, Depths, Mesh, MeshSeed, Replier};

/// The name and layout of a blob's bytes; stored with the object's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobRef {
    /// The blob.
    pub data_id: DataId,
    /// Its partition, which determines the home core.
    pub partition: Partition,
    /// How it is coded.
    pub profile: Profile,
    /// Erasure codec; 0 if there is none.
    pub codec: u8,
    /// Payload size, bytes.
    pub size: u64,
}

impl BlobRef {
    /// The number of the shard that node number `place` of its nodes has. Each has a small blob whole.
    pub(crate) fn shard_at(&self, place: u8) -> u8 {
        if self.size <= SMALL_BLOB_BYTES as u64 { 0 } else { place }
    }

    /// Framed bytes of a run of blocks of a shard.
    pub(crate) fn framed(&self, shard: u8, rows: &Range<u64>) -> usize {
        let layout = Layout { profile: self.profile, size: self.size };
        let last = layout.payload(Position { shard, row: rows.end - 1 });
        (rows.end - rows.start - 1) as usize * BLOCK_BYTES + block_len(last)
    }

    /// The place of block `block` of the payload, as its checksum has it.
    pub(crate) fn place(&self, block: u64) -> BlockPlace {
        let Position { shard, row } = Position::of_block(self.profile, block);
        BlockPlace { data_id: self.data_id, shard, block: row as u32 }
    }
}

/// The nodes that get the shards of a new blob.
#[derive(Clone)]
pub struct Placement {
    profile: Profile,
    /// One for each shard, in order.
    nodes: SmallVec<[Node; 1]>,
    /// Their numbers. None if this node is the only one.
    numbers: Nodes,
    /// Where the blob is noted while it is written.
    hands: Option<Hands>,
}

impl Placement {
    /// A single shard on this node.
    pub fn here(bytes: &ByteStore) -> Placement {
        Placement {
            profile: Profile { k: 1, m: 0 },
            nodes: SmallVec::from_iter([Node::Here(bytes.clone())]),
            numbers: Nodes::new(),
            hands: Some(bytes.0.hands.clone()),
        }
    }

    /// A shard on each of these nodes.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the profile needs another number of them.
    pub fn over(profile: Profile, nodes: &[impl Clone + Into<Node>]) -> Result<Placement> {
        if profile.k == 0 || profile.shards() != nodes.len() {
            return Err(Error::Invalid("a profile for another number of nodes"));
        }
        let nodes = nodes.iter().cloned().map(Into::into).collect();
        Ok(Placement { profile, nodes, numbers: Nodes::new(), hands: None })
    }

    /// A shard on each of these nodes, whose numbers are `numbers`, of a blob that a writer on this core brings.
    ///
    /// # Errors
    /// Those of [`Placement::over`].
    pub fn numbered(
        here: &ByteStore,
        profile: Profile,
        nodes: &[Node],
        numbers: &Nodes,
    ) -> Result<Placement> {
        let hands = Some(here.0.hands.clone());
        Ok(Placement { numbers: numbers.clone(), hands, ..Placement::over(profile, nodes)? })
    }

    /// Notes that the blob is being written, until the result is dropped. A node that is alone saves itself the trouble.
    pub(crate) fn take_in_hand(&self, blob: DataId) -> Option<InHand> {
        let hands = self.hands.as_ref()?;
        if self.numbers.is_empty() {
            hands.never_let_go(blob);
            return None;
        }
        Some(hands.take(blob))
    }

    /// The numbers of the nodes, in the order of the shards; none if this node is the only one.
    pub fn numbers(&self) -> &[u16] {
        &self.numbers
    }

    /// How the blob is coded.
    pub fn profile(&self) -> Profile {
        self.profile
    }

    /// The nodes, in the order of the shards.
    pub(crate) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Whether this node gets all of the blob.
    pub fn is_here(&self, bytes: &ByteStore) -> bool {
        matches!(&self.nodes[..], [only] if only.is_here(bytes))
    }
}

/// A small blob that is framed but not yet stored: it travels with the command that commits it.
#[derive(Clone, Debug)]
pub struct SmallBlob {
    /// The header of its record.
    pub header: BlobHeader,
    /// Its framed blocks.
    pub framed: Buf,
}

impl SmallBlob {
    /// The blob's name and layout.
    pub fn blob_ref(&self) -> BlobRef {
        let header = &self.header;
        BlobRef {
            data_id: header.data_id,
            partition: header.partition,
            profile: Profile { k: header.k, m: header.m },
            codec: header.codec,
            size: header.payload_bytes,
        }
    }
}

/// An extent that is written, ready to be synced and published.
#[derive(Debug)]
pub struct WrittenExtent {
    /// The space that it was written to.
    pub place: ReservedSpace,
    /// What it holds.
    pub header: BlobHeader,
    /// Framed bytes.
    pub length: u32,
}

/// An operation at a home core.
#[derive(Debug)]
pub enum Request {
    /// Stores a small blob, durably.
    Store(SmallBlob),
    /// The same, but refused if the blob is stored already.
    StoreNew(SmallBlob),
    /// Reserves space for an extent of this many framed bytes.
    Reserve {
        /// Framed bytes.
        bytes: u64,
    },
    /// Makes written extents of one shard durable and findable.
    Publish(Vec<WrittenExtent>),
    /// Locates a shard and pins it.
    Locate {
        /// The blob.
        data_id: DataId,
        /// The shard.
        shard: u8,
        /// What to pin.
        hold: Hold,
    },
    /// Deletes blobs, durably. Blobs that are not stored are not an error.
    Delete(Vec<DataId>),
}

/// The reply to the [`Request`] of the same kind.
#[derive(Debug)]
pub enum Reply {
    /// The location of the small blob.
    Stored(Location),
    /// The reserved space.
    Reserved(ReservedSpace),
    /// The extents are published.
    Published,
    /// The location of the shard.
    Located(LocatedShard),
    /// The blobs are gone.
    Deleted,
}

/// What one core asks another.
pub enum Question {
    /// An operation on bytes.
    Bytes(Request),
    /// Which of these blobs its writers have in their hands.
    InHand(Vec<DataId>),
    /// Something that only the layer above knows.
    Other(Box<dyn Any + Send>),
}

/// The answer to the [`Question`] of the same kind.
pub enum Answer {
    /// The result of the operation.
    Bytes(Result<Reply>),
    /// Those that they have.
    InHand(Vec<DataId>),
    /// What the layer above says.
    Other(Box<dyn Any + Send>),
}

/// Takes the answer to one question of the layer above.
pub struct Asker(Replier<Answer>);

impl Asker {
    /// Answers.
    pub fn send(self, answer: impl Any + Send) {
        self.0.send(Answer::Other(Box::new(answer)));
    }
}

/// One core's end of the mesh between the cores of a node, before its start.
pub type Seed = MeshSeed<Question, Answer>;

/// The ends of a node's mesh, one per core.
pub fn seeds(cores: usize) -> Vec<Seed> {
    let (least, most) = PEER_OPERATIONS_PER_PAIR;
    mesh::mesh(cores, (PEER_OPERATIONS / cores.max(1)).clamp(least, most))
}

type Answerer = Box<dyn Fn(Box<dyn Any + Send>, Asker)>;

struct Inner {
    home: Home,
    mesh: Mesh<Question, Answer>,
    /// Answers the questions of the layer above, once it has started.
    others: Rc<OnceCell<Answerer>>,
    files: Rc<Files>,
    budget: Budget,
    hands: Hands,
    /// What other nodes hold here.
    pins: PinTable,
    /// The number of this process among those of the node, once it is known.
    incarnation: Cell<Option<u32>>,
    copies: Semaphore,
    small_copies: Semaphore,
    hashes: HashService,
    corrupt_reads: Cell<u64>,
    /// Whether the disk has left a read unanswered.
    read_timed_out: Cell<bool>,
    /// Blobs that reads found damaged and could restore.
    damaged: RefCell<BTreeSet<DataId>>,
    hot: HotBlobs,
}

/// One core's access to all bytes of the node, and what its requests share: open files, the budget of buffer memory,
/// the hashing service.
#[derive(Clone)]
pub struct ByteStore(Rc<Inner>);

impl ByteStore {
    /// Starts this core's end. `home` serves the requests of other cores.
    pub fn start(seed: Seed, home: Home, files: Rc<Files>) -> ByteStore {
        let (server, others) = (home.clone(), Rc::<OnceCell<Answerer>>::default());
        let (answerer, hands) = (others.clone(), Hands::default());
        let held = hands.clone();
        let mesh = seed.start(move |question, replier| match question {
            Question::Bytes(request) => server.serve(request, replier),
            Question::InHand(blobs) => replier.send(Answer::InHand(held.among(blobs))),
            Question::Other(question) => {
                if let Some(answer) = answerer.get() {
                    answer(question, Asker(replier));
                }
            }
        });
        spawn(Files::keep_closing_idle(Rc::downgrade(&files)));
        ByteStore(Rc::new(Inner {
            home,
            mesh,
            others,
            files,
            budget: Budget::new(),
            hands,
            pins: PinTable::default(),
            incarnation: Cell::default(),
            copies: Semaphore::new(COPIES),
            small_copies: Semaphore::new(SMALL_COPIES),
            hashes: HashService::new(),
            corrupt_reads: Cell::new(0),
            read_timed_out: Cell::new(false),
            damaged: RefCell::default(),
            hot: HotBlobs::new(),
        }))
    }

    /// This core's own segments.
    pub fn home(&self) -> &Home {
        &self.0.home
    }

    /// The number of this core.
    pub fn core(&self) -> usize {
        self.0.mesh.core()
    }

    /// Number of cores of the node.
    pub fn cores(&self) -> usize {
        self.0.mesh.cores()
    }

    /// Lets `answer` answer the questions of type `Q` that other cores ask this one. Before that, they get none. It must
    /// not own this store, which keeps it.
    pub fn answer<Q: Any>(&self, answer: impl Fn(Q, Asker) + 'static) {
        let answerer: Answerer = Box::new(move |question, asker| {
            if let Ok(question) = question.downcast() {
                answer(*question, asker);
            }
        });
        let first = self.0.others.set(answerer).is_ok();
        debug_assert!(first, "one layer answers");
    }

    /// Asks another core a question of the layer above; `lane` says what may hold it up.
    ///
    /// # Errors
    /// [`Error::Busy`] if the question was not sent; [`Error::Closed`] if that core has ended or not started, or its answer is
    /// no `A`.
    pub async fn ask<A: Any>(&self, core: usize, lane: Lane, question: impl Any + Send) -> Result<A> {
        match self.0.mesh.call(core, lane, Question::Other(Box::new(question))).await? {
            Answer::Other(answer) => answer.downcast().map(|answer| *answer).map_err(|_| Error::Closed),
            _ => Err(Error::Closed),
        }
    }

    /// The core that owns a partition.
    pub fn core_of(&self, partition: Partition) -> usize {
        home_core(partition, self.cores())
    }

    /// The hashing service of this core.
    pub fn hashes(&self) -> &HashService {
        &self.0.hashes
    }

    /// The payload of a blob, if it is small and read so often that it is in memory.
    pub fn in_memory(&self, blob: DataId) -> Option<Rc<[u8]>> {
        self.0.hot.get(blob)
    }

    /// Number of blobs that were read from memory.
    pub fn memory_reads(&self) -> u64 {
        self.0.hot.hits()
    }

    pub(crate) fn note_read(&self, blob: DataId, payload: &[u8]) {
        self.0.hot.note_read(blob, payload);
    }

    /// Waits for the turn of a copy of `bytes` bytes. Hold the permit while writing a blob from what is read of another
    /// one.
    pub async fn copy_turn(&self, bytes: u64) -> Permit {
        let small = bytes <= SMALL_BLOB_BYTES as u64;
        let turns = if small { &self.0.small_copies } else { &self.0.copies };
        crate::reach!("copy-waits-for-its-turn", turns.available() == 0);
        turns.acquire(1).await
    }

    /// This core's share of half of the disk's free space: what may be reserved before the disk is crowded, bytes.
    pub(crate) fn disk_share(&self) -> usize {
        let share = self.0.home.segments().disk_free_bytes() / (2 * self.cores() as u64);
        usize::try_from(share).unwrap_or(usize::MAX)
    }

    /// Whether the disk had no room for new bytes a moment ago.
    pub(crate) fn is_full(&self) -> bool {
        self.0.home.segments().is_full()
    }

    /// Bytes of the buffer budget that are free.
    pub fn budget_free(&self) -> usize {
        self.0.budget.free()
    }

    /// The memory that this core's requests share.
    pub fn budget(&self) -> &Budget {
        &self.0.budget
    }

    /// Operations that wait here or at other cores.
    pub fn depths(&self) -> Depths {
        self.0.mesh.depths()
    }

    /// Stores a small blob at its home core. It is durable on return.
    pub async fn store(&self, blob: SmallBlob) -> Result<Location> {
        match self.call(blob.header.partition, Request::Store(blob)).await? {
            Reply::Stored(location) => Ok(location),
            other => unexpected(&other),
        }
    }

    /// Reserves space for an extent of `bytes` framed bytes.
    pub async fn reserve(&self, partition: Partition, bytes: u64) -> Result<ReservedSpace> {
        match self.call(partition, Request::Reserve { bytes }).await? {
            Reply::Reserved(place) => Ok(place),
            other => unexpected(&other),
        }
    }

    /// Syncs and publishes the extents of one shard. They are durable on return.
    pub async fn publish(&self, partition: Partition, extents: Vec<WrittenExtent>) -> Result<()> {
        match self.call(partition, Request::Publish(extents)).await? {
            Reply::Published => Ok(()),
            other => unexpected(&other),
        }
    }

    /// Locates a shard.
    ///
    /// # Errors
    /// [`Error::NotFound`] if none of it is stored.
    pub async fn locate(
        &self,
        partition: Partition,
        data_id: DataId,
        shard: u8,
        hold: Hold,
    ) -> Result<LocatedShard> {
        if self.core_of(partition) == self.core() {
            return self.0.home.locate(data_id, shard, hold);
        }
        match self.call(partition, Request::Locate { data_id, shard, hold }).await? {
            Reply::Located(located) => Ok(located),
            other => unexpected(&other),
        }
    }

    /// Deletes blobs of one partition. The delete is durable on return.
    pub async fn delete(&self, partition: Partition, data_ids: Vec<DataId>) -> Result<()> {
        match self.call(partition, Request::Delete(data_ids)).await? {
            Reply::Deleted => Ok(()),
            other => unexpected(&other),
        }
    }

    /// Notes that a blob is being brought to this core which its records do not name yet, until the result is dropped.
    pub(crate) fn take_in_hand(&self, blob: DataId) -> InHand {
        self.0.hands.take(blob)
    }

    /// The blobs that this core has in hand.
    pub fn all_in_hand(&self) -> Vec<DataId> {
        self.0.hands.all()
    }

    /// Notes the number of this process among those of the node, which the ids of its blobs name.
    pub fn set_incarnation(&self, incarnation: u32) {
        self.0.incarnation.set(Some(incarnation));
    }

    /// Those of some blobs, which this process made, that a command may yet name: its writers have them in their hands.
    ///
    /// # Errors
    /// [`Error::Busy`] if another process of this node made some of them. Its last commands may still be on their way, until
    /// the group knows of its successor.
    pub(crate) async fn in_hand(&self, blobs: Vec<DataId>) -> Result<Vec<DataId>> {
        let (mut held, mut by_core) = (Vec::new(), vec![Vec::new(); self.cores()]);
        for blob in blobs {
            let origin = Origin::of(blob.0).map(|(origin, _)| origin).unwrap_or_default();
            let is_mine = self.0.incarnation.get() == Some(origin.incarnation)
                || crate::canary!("successor-speaks-for-its-predecessor");
            let of_core = by_core.get_mut(usize::from(origin.core)).filter(|_| is_mine);
            of_core.ok_or(Error::Busy("another process made the blob"))?.push(blob);
        }
        for (core, blobs) in by_core.into_iter().enumerate().filter(|(_, blobs)| !blobs.is_empty()) {
            match self.0.mesh.call(core, Lane::Read, Question::InHand(blobs)).await {
                Ok(Answer::InHand(found)) => held.extend(found),
                _ => return Err(Error::Closed),
            }
        }
        Ok(held)
    }

    async fn call(&self, partition: Partition, request: Request) -> Result<Reply> {
        let core = self.core_of(partition);
        let lane = if matches!(request, Request::Locate { .. }) { Lane::Read } else { Lane::Write };
        match self.0.mesh.call(core, lane, Question::Bytes(request)).await? {
            Answer::Bytes(reply) => reply,
            _ => Err(Error::Closed),
        }
    }

    pub(crate) fn files(&self) -> Rc<Files> {
        self.0.files.clone()
    }
}

/// A reply of a different kind than the request: only another node of a later version could send it.
fn unexpected<T>(reply: &Reply) -> Result<T> {
    debug_assert!(false, "unexpected {reply:?}");
    Err(Error::Unsupported("a reply of another kind"))
}

#[cfg(test)]
mod tests;
