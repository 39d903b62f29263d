//! Stores, reads and deletes shards, on any core of this node or on another node. A blob is the bytes of one PUT or one
//! part; a shard is one node's part of a blob.
//!
//! Each partition belongs to one core of a node, its home core. [`Home`] executes operations on that core's segments,
//! and [`ByteStore`] routes them to it. Requests and replies are plain data, so that they could also be sent to another
//! node. Higher layers send their own requests between cores the same way ([`ByteStore::request`]).
//!
//! Guarantees: an operation is executed even if its caller stops waiting, and any lease in its result is then released.
//! Not handled here: the contents of blocks ([`crate::frame`]), and which blobs are still referenced.

pub(crate) mod cache;
mod client;
mod cluster_view;
mod damage;
mod deadline;
mod durable;
#[cfg(test)]
pub(crate) mod harness;
mod home;
mod in_flight;
mod lease;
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
pub use cluster_view::ClusterView;
pub use durable::Durable;
pub(crate) use durable::{all_durable, failure_of_shard, log_failed_shard};
pub use home::Home;
pub use in_flight::InFlightGuard;
pub(crate) use in_flight::InFlightWrites;
pub use lease::{Hold, LocatedShard, ReservedSpace};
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
use crate::frame::{BlockId, block_len};
use crate::hash::HashService;
use crate::ids::{DataId, Origin};
use crate::io::{Permit, Semaphore, spawn};
use crate::limits::{
    BLOCK_BYTES, COPY_CONCURRENCY, PEER_OPERATIONS, PEER_OPERATIONS_PER_PAIR, SMALL_BLOB_BYTES,
    SMALL_COPY_CONCURRENCY,
};
use crate::placement::layout::Nodes;
use crate::placement::{Partition, Profile, home_core};
use crate::segment::{Files, Location};
pub use crate::transport::mesh::Lane;
use crate::transport::mesh::{self, Depths, Mesh, MeshInit, Replier};

/// The id and layout of a blob; stored with the object's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobRef {
    /// The blob.
    pub data_id: DataId,
    /// Its partition, which determines the home core.
    pub partition: Partition,
    /// Its numbers of data and parity shards.
    pub profile: Profile,
    /// Erasure codec; 0 if there is none.
    pub codec: u8,
    /// Payload size, bytes.
    pub size: u64,
}

impl BlobRef {
    /// Returns the shard stored by the node at `index` in the blob's node list: always 0 for the copies of a small
    /// blob.
    pub(crate) fn shard_at(&self, index: u8) -> u8 {
        if self.size <= SMALL_BLOB_BYTES as u64 { 0 } else { index }
    }

    /// Returns the framed length of a shard's blocks in these stripes, in bytes.
    pub(crate) fn framed(&self, shard: u8, stripes: &Range<u64>) -> usize {
        let layout = Layout { profile: self.profile, size: self.size };
        let last = layout.payload(Position { shard, stripe: stripes.end - 1 });
        (stripes.end - stripes.start - 1) as usize * BLOCK_BYTES + block_len(last)
    }

    /// Returns the position of payload block `block`, as covered by its checksum.
    pub(crate) fn place(&self, block: u64) -> BlockId {
        let Position { shard, stripe: row } = Position::of_block(self.profile, block);
        BlockId { data_id: self.data_id, shard, block: row as u32 }
    }
}

/// The nodes that get the shards of a new blob.
#[derive(Clone)]
pub struct Placement {
    profile: Profile,
    /// One for each shard, in order.
    nodes: SmallVec<[Node; 1]>,
    /// Their numbers. Empty if this node is the only one.
    numbers: Nodes,
    /// Tracks the blob while it is written.
    in_flight: Option<InFlightWrites>,
}

impl Placement {
    /// Places a single shard on this node.
    pub fn local(bytes: &ByteStore) -> Placement {
        Placement {
            profile: Profile { k: 1, m: 0 },
            nodes: SmallVec::from_iter([Node::Local(bytes.clone())]),
            numbers: Nodes::new(),
            in_flight: Some(bytes.0.in_flight.clone()),
        }
    }

    /// Places one shard on each of these nodes.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the profile needs a different number of nodes.
    pub fn over(profile: Profile, nodes: &[impl Clone + Into<Node>]) -> Result<Placement> {
        if profile.k == 0 || profile.shards() != nodes.len() {
            return Err(Error::Invalid("the profile does not match the number of nodes"));
        }
        let nodes = nodes.iter().cloned().map(Into::into).collect();
        Ok(Placement { profile, nodes, numbers: Nodes::new(), in_flight: None })
    }

    /// Like [`Placement::over`], but also records the nodes' `numbers` and tracks the write on this core.
    ///
    /// # Errors
    /// Those of [`Placement::over`].
    pub fn numbered(
        local: &ByteStore,
        profile: Profile,
        nodes: &[Node],
        numbers: &Nodes,
    ) -> Result<Placement> {
        let in_flight = Some(local.0.in_flight.clone());
        Ok(Placement { numbers: numbers.clone(), in_flight, ..Placement::over(profile, nodes)? })
    }

    /// Marks the blob as in flight until the guard is dropped. A single node only raises a watermark, which is cheaper.
    pub(crate) fn track_in_flight(&self, blob: DataId) -> Option<InFlightGuard> {
        let writes = self.in_flight.as_ref()?;
        if self.numbers.is_empty() {
            writes.raise_watermark(blob);
            return None;
        }
        Some(writes.track(blob))
    }

    /// The numbers of the nodes, in the order of the shards; empty if this node is the only one.
    pub fn numbers(&self) -> &[u16] {
        &self.numbers
    }

    /// The blob's numbers of data and parity shards.
    pub fn profile(&self) -> Profile {
        self.profile
    }

    /// The nodes, in the order of the shards.
    pub(crate) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Whether this node gets all of the blob.
    pub fn is_local(&self, bytes: &ByteStore) -> bool {
        matches!(&self.nodes[..], [only] if only.is_local(bytes))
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
    /// The blob's id and layout.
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
    pub space: ReservedSpace,
    /// The header of its record.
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
    /// Syncs the written extents of one shard and adds them to the index.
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
    /// The blobs are deleted.
    Deleted,
}

/// A request from one core to another.
pub enum MeshRequest {
    /// An operation on bytes.
    Bytes(Request),
    /// Asks which of these blobs are in flight on the target core.
    InFlight(Vec<DataId>),
    /// An opaque request of a higher layer.
    Other(Box<dyn Any + Send>),
}

/// The response to the [`MeshRequest`] of the same kind.
pub enum MeshResponse {
    /// The result of the operation.
    Bytes(Result<Reply>),
    /// The blobs that are in flight.
    InFlight(Vec<DataId>),
    /// An opaque response of a higher layer.
    Other(Box<dyn Any + Send>),
}

/// Sends the response to one request of a higher layer.
pub struct Responder(Replier<MeshResponse>);

impl Responder {
    /// Sends the response.
    pub fn send(self, response: impl Any + Send) {
        self.0.send(MeshResponse::Other(Box::new(response)));
    }
}

/// One core's endpoint of the mesh between the cores of a node, to be passed to [`ByteStore::start`].
pub type ByteStoreInit = MeshInit<MeshRequest, MeshResponse>;

/// Creates the endpoints of a node's mesh, one per core.
pub fn mesh_inits(cores: usize) -> Vec<ByteStoreInit> {
    let (least, most) = PEER_OPERATIONS_PER_PAIR;
    mesh::mesh(cores, (PEER_OPERATIONS / cores.max(1)).clamp(least, most))
}

type RequestHandler = Box<dyn Fn(Box<dyn Any + Send>, Responder)>;

struct Inner {
    home: Home,
    mesh: Mesh<MeshRequest, MeshResponse>,
    /// Handles the requests of the higher layer, once that has started.
    handler: Rc<OnceCell<RequestHandler>>,
    files: Rc<Files>,
    budget: Budget,
    in_flight: InFlightWrites,
    /// The shards pinned through this core.
    pins: PinTable,
    /// This node's incarnation (the number of its current start), once it is known.
    incarnation: Cell<Option<u32>>,
    copies: Semaphore,
    small_copies: Semaphore,
    hashes: HashService,
    corrupt_reads: Cell<u64>,
    /// Whether a disk read has timed out.
    read_timed_out: Cell<bool>,
    /// Blobs that reads found damaged and could restore.
    damaged: RefCell<BTreeSet<DataId>>,
    hot: HotBlobs,
}

/// One core's access to all shards on the node, and the resources that its requests share: open files, the budget of
/// buffer memory, and the hashing service.
#[derive(Clone)]
pub struct ByteStore(Rc<Inner>);

impl ByteStore {
    /// Starts this core's mesh endpoint. `home` serves the requests of other cores.
    pub fn start(init: ByteStoreInit, home: Home, files: Rc<Files>) -> ByteStore {
        let (server, handler) = (home.clone(), Rc::<OnceCell<RequestHandler>>::default());
        let (shared_handler, in_flight) = (handler.clone(), InFlightWrites::default());
        let held = in_flight.clone();
        let mesh = init.start(move |request, replier| match request {
            MeshRequest::Bytes(request) => server.serve(request, replier),
            MeshRequest::InFlight(blobs) => replier.send(MeshResponse::InFlight(held.filter(blobs))),
            MeshRequest::Other(request) => {
                if let Some(handle) = shared_handler.get() {
                    handle(request, Responder(replier));
                }
            }
        });
        spawn(Files::keep_closing_idle(Rc::downgrade(&files)));
        ByteStore(Rc::new(Inner {
            home,
            mesh,
            handler,
            files,
            budget: Budget::new(),
            in_flight,
            pins: PinTable::default(),
            incarnation: Cell::default(),
            copies: Semaphore::new(COPY_CONCURRENCY),
            small_copies: Semaphore::new(SMALL_COPY_CONCURRENCY),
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

    /// Registers the handler for requests of type `Q` from other cores. Earlier requests get no response. The handler
    /// must not own this store, which would form a reference cycle.
    pub fn set_handler<Q: Any>(&self, response: impl Fn(Q, Responder) + 'static) {
        let handler: RequestHandler = Box::new(move |request, responder| {
            if let Ok(request) = request.downcast() {
                response(*request, responder);
            }
        });
        let first = self.0.handler.set(handler).is_ok();
        debug_assert!(first, "the handler is already set");
    }

    /// Sends a higher layer's request to another core. Requests wait only behind others in the same `lane`.
    ///
    /// # Errors
    /// [`Error::Busy`] if the request was not sent; [`Error::Closed`] if that core has stopped or not started, or its
    /// response is not an `A`.
    pub async fn request<A: Any>(&self, core: usize, lane: Lane, request: impl Any + Send) -> Result<A> {
        match self.0.mesh.call(core, lane, MeshRequest::Other(Box::new(request))).await? {
            MeshResponse::Other(response) => {
                response.downcast().map(|response| *response).map_err(|_| Error::Closed)
            }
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

    /// Returns the payload of a blob if it is in the cache of small blobs.
    pub fn cached(&self, blob: DataId) -> Option<Rc<[u8]>> {
        self.0.hot.get(blob)
    }

    /// Number of reads served from the cache of small blobs.
    pub fn cache_hits(&self) -> u64 {
        self.0.hot.hits()
    }

    pub(crate) fn note_read(&self, blob: DataId, payload: &[u8]) {
        self.0.hot.note_read(blob, payload);
    }

    /// Waits for a permit to copy `bytes` bytes. Hold it while writing one blob from the contents of another.
    pub async fn copy_permit(&self, bytes: u64) -> Permit {
        let small = bytes <= SMALL_BLOB_BYTES as u64;
        let permits = if small { &self.0.small_copies } else { &self.0.copies };
        crate::reach!("copy-waits-for-its-turn", permits.available() == 0);
        permits.acquire(1).await
    }

    /// Returns this core's share of half the free disk space, in bytes. Reserving more counts as disk pressure.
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

    /// Returns the queue depths of this core's mesh endpoint.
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
            Reply::Reserved(space) => Ok(space),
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

    /// Marks a blob as in flight until the guard is dropped: a shard is being stored here that no record references
    /// yet.
    pub(crate) fn track_in_flight(&self, blob: DataId) -> InFlightGuard {
        self.0.in_flight.track(blob)
    }

    /// Returns the blobs that are individually tracked as in flight on this core.
    pub fn all_in_flight(&self) -> Vec<DataId> {
        self.0.in_flight.all()
    }

    /// Sets this node's incarnation, which is part of the data id of each blob that it creates.
    pub fn set_incarnation(&self, incarnation: u32) {
        self.0.incarnation.set(Some(incarnation));
    }

    /// Returns the subset of `blobs` that is in flight on any core, and that a command may therefore still commit.
    ///
    /// # Errors
    /// [`Error::Busy`] if another incarnation of this node created any of them. Its last commands may still be
    /// committed until the Raft group learns of its successor.
    pub(crate) async fn filter_in_flight(&self, blobs: Vec<DataId>) -> Result<Vec<DataId>> {
        let (mut held, mut by_core) = (Vec::new(), vec![Vec::new(); self.cores()]);
        for blob in blobs {
            let origin = Origin::of(blob.0).map(|(origin, _)| origin).unwrap_or_default();
            let is_mine = self.0.incarnation.get() == Some(origin.incarnation);
            let of_core = by_core.get_mut(usize::from(origin.core)).filter(|_| is_mine);
            of_core.ok_or(Error::Busy("another incarnation created the blob"))?.push(blob);
        }
        for (core, blobs) in by_core.into_iter().enumerate().filter(|(_, blobs)| !blobs.is_empty()) {
            match self.0.mesh.call(core, Lane::Read, MeshRequest::InFlight(blobs)).await {
                Ok(MeshResponse::InFlight(found)) => held.extend(found),
                _ => return Err(Error::Closed),
            }
        }
        Ok(held)
    }

    async fn call(&self, partition: Partition, request: Request) -> Result<Reply> {
        let core = self.core_of(partition);
        let lane = if matches!(request, Request::Locate { .. }) { Lane::Read } else { Lane::Write };
        match self.0.mesh.call(core, lane, MeshRequest::Bytes(request)).await? {
            MeshResponse::Bytes(reply) => reply,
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
    Err(Error::Invalid("another core sent an unexpected kind of response"))
}

#[cfg(test)]
mod tests;
