//! Stores, reads and deletes shards, on any drive of this node or of another node. A blob is the bytes of one PUT or
//! one part; a shard is one drive's part of a blob.
//!
//! Each store of a drive belongs to one core, its home core ([`crate::drives`]). [`Home`] executes operations on that
//! store, and [`LocalDrive`] routes them to it. Higher layers send their own requests between cores the same way
//! ([`ShardStore::request`]).
//!
//! An operation is executed even if its caller stops waiting. Any [`ReservedSpace`] or pin in its result is then
//! released. This module does not deal with the contents of blocks ([`crate::frame`]), nor with which blobs are still
//! referenced.

mod blob;
mod client;
mod cluster_view;
mod damage;
mod deadline;
mod drive;
mod durable;
mod home;
mod in_flight;
mod lease;
mod local;
mod pin;
mod place;
mod placement;
mod protocol;
mod reader;
mod reported;
mod request;
mod server;
mod slots;
mod span;
mod stragglers;
#[cfg(test)]
pub(crate) mod test_harness;
mod writer;

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use blob::ShardName;
pub use blob::{BlobRef, ShardAddress, SmallBlob, SmallShard};
pub use client::RemoteDrive;
pub use cluster_view::ClusterView;
pub use drive::{Drive, Holder};
pub(crate) use drive::{ShardReader, ShardWriter};
pub use durable::{Claim, Durable};
pub(crate) use durable::{
    ShardWrites, UploadProgress, failure_of_shard, log_failed_shard, wait_until_durable,
};
pub use home::Home;
pub use in_flight::InFlightGuard;
pub(crate) use in_flight::InFlightWrites;
pub use lease::{Hold, LocatedShard, ReservedSpace};
pub use local::{LocalDrive, Marked};
pub use pin::Pins;
pub use place::Place;
pub use placement::Placement;
pub use request::Withheld;
use request::{MeshRequest, MeshResponse, StoreId};
pub use server::serve;
use smallvec::SmallVec;
pub use span::ExpectedShard;
pub(crate) use writer::Blocks;
#[cfg(test)]
pub(crate) use writer::LocalWriter;

use crate::budget::{Budget, CoreMemory};
use crate::drives::{BlockCache, CachedBytes, NodeDrives};
pub use crate::error::Error;
use crate::error::Result;
use crate::frame::framed_len;
use crate::hash::HashService;
use crate::ids::{DataId, Origin};
use crate::io::{Permit, Semaphore};
use crate::limits::{
    COPY_CONCURRENCY, PEER_OPERATIONS, PEER_OPERATIONS_PER_PAIR, SMALL_BLOB_BYTES,
    SMALL_COPY_CONCURRENCY, SMALL_SHARD_BYTES,
};
use crate::segment::Config;
pub use crate::transport::mesh::Lane;
use crate::transport::mesh::{self, Depths, Mesh, MeshInit, Replier};

/// Sends the response to one request of a higher layer.
pub struct Responder(Replier<MeshResponse>);

impl Responder {
    /// Sends the response.
    pub fn send(self, response: impl Any + Send) {
        self.0.send(MeshResponse::Other(Box::new(response)));
    }
}

/// One core's endpoint of the [mesh] between the cores of a node, to be passed to
/// [`ShardStore::open`].
pub struct ShardStoreInit {
    mesh: MeshInit<MeshRequest, MeshResponse>,
    /// The sizes of the core's buffers and caches.
    pub memory: CoreMemory,
}

/// Creates the endpoints of a node's mesh, one per core.
pub fn mesh_inits(cores: usize) -> Vec<ShardStoreInit> {
    let (min_capacity, max_capacity) = PEER_OPERATIONS_PER_PAIR;
    let meshes = mesh::mesh(
        cores,
        (PEER_OPERATIONS / cores.max(1)).clamp(min_capacity, max_capacity),
    );
    meshes
        .into_iter()
        .map(|mesh| ShardStoreInit {
            mesh,
            memory: CoreMemory::default(),
        })
        .collect()
}

type RequestHandler = Box<dyn Fn(Box<dyn Any + Send>, Responder)>;

/// Executes the requests that the cores of this node send to this core.
struct MeshServer {
    slots: Rc<slots::Slots>,
    in_flight: InFlightWrites,
    handler: Rc<OnceCell<RequestHandler>>,
}

impl MeshServer {
    fn serve(&self, request: MeshRequest, replier: Replier<MeshResponse>) {
        match request {
            MeshRequest::Store(StoreId { slot, store }, request) => {
                match self.slots.state(slot).home(store) {
                    Some(home) => home.serve(request, replier),
                    None => replier.send(MeshResponse::Store(Err(request::DRIVE_MISSING))),
                }
            }
            MeshRequest::Slot(slot, request) => self.slots.serve(slot, request, replier),
            MeshRequest::InFlight(blobs) => {
                replier.send(MeshResponse::InFlight(self.in_flight.filter(blobs)))
            }
            MeshRequest::Other(request) => {
                if let Some(handle) = self.handler.get() {
                    handle(request, Responder(replier));
                }
            }
        }
    }
}

/// The shards that are pinned through one core, each with the number of its pins.
#[derive(Default)]
struct PinTable(RefCell<BTreeMap<ShardName, (Rc<LocatedShard>, usize)>>);

struct ShardStoreInner {
    drives: Arc<NodeDrives>,
    slots: Rc<slots::Slots>,
    mesh: Mesh<MeshRequest, MeshResponse>,
    /// Handles the requests of the higher layer, once that has started.
    handler: Rc<OnceCell<RequestHandler>>,
    budget: Budget,
    in_flight: InFlightWrites,
    /// The shards pinned through this core.
    pins: PinTable,
    /// This node's incarnation (a count of its startups), once it is known.
    incarnation: Cell<Option<u32>>,
    /// Whether all nodes accept the small shards of erasure-coded blobs as records of log segments.
    allows_small_shards: Cell<bool>,
    copies: Semaphore,
    small_copies: Semaphore,
    hashes: HashService,
    corrupt_reads: Cell<u64>,
    reported: RefCell<reported::Reported>,
    cache: Arc<BlockCache>,
    cache_hits: Cell<u64>,
}

/// One core's access to all shards on the node, and the resources that its requests share: open files, the budget of
/// buffer memory, and the hashing service.
#[derive(Clone)]
pub struct ShardStore(Rc<ShardStoreInner>);

impl ShardStore {
    /// Like [`ShardStore::open_within`], but waits until all drives are open.
    ///
    /// # Errors
    /// Returns the errors of [`ShardStore::open_within`].
    pub async fn open(
        init: ShardStoreInit,
        drives: Arc<NodeDrives>,
        configure: impl Fn(Config) -> Config,
    ) -> Result<ShardStore> {
        ShardStore::open_within(Duration::MAX, init, drives, configure).await
    }

    /// Opens this core's stores on all drives, and starts its mesh endpoint. `configure` adjusts each store's defaults.
    /// A drive that is not open on all cores within `limit` continues to open in the background.
    ///
    /// # Errors
    /// Returns the errors of [`NodeDrives::wait_until_open`].
    pub async fn open_within(
        limit: Duration,
        init: ShardStoreInit,
        drives: Arc<NodeDrives>,
        configure: impl Fn(Config) -> Config,
    ) -> Result<ShardStore> {
        let ShardStoreInit { mesh: init, memory } = init;
        crate::buf::limit_pool(memory.buffer_pool);

        let slots = Rc::new(slots::Slots::new(drives.clone(), init.core()));
        for slot in 0..drives.initial_slot_count() {
            slots.open(slot, &configure);
        }
        drives.wait_until_open(limit).await?;

        let handler = Rc::<OnceCell<RequestHandler>>::default();
        let in_flight = InFlightWrites::default();
        let server = MeshServer {
            slots: slots.clone(),
            in_flight: in_flight.clone(),
            handler: handler.clone(),
        };
        let mesh = init.start(move |request, replier| server.serve(request, replier));

        Ok(ShardStore(Rc::new(ShardStoreInner {
            cache: drives.block_cache(memory.block_cache),
            cache_hits: Cell::new(0),
            drives,
            slots,
            mesh,
            handler,
            budget: Budget::with_memory(memory),
            in_flight,
            pins: PinTable::default(),
            incarnation: Cell::default(),
            allows_small_shards: Cell::new(false),
            copies: Semaphore::new(memory.scale(COPY_CONCURRENCY)),
            small_copies: Semaphore::new(memory.scale(SMALL_COPY_CONCURRENCY)),
            hashes: HashService::new(),
            corrupt_reads: Cell::new(0),
            reported: RefCell::default(),
        })))
    }

    /// The number of this core.
    pub fn core(&self) -> usize {
        self.0.mesh.core()
    }

    /// Number of cores of the node.
    pub fn cores(&self) -> usize {
        self.0.mesh.cores()
    }

    /// Registers the handler for requests of type `Q` from other cores. Requests that arrive before this call get no
    /// response. The handler must not own this store, because that would form a reference cycle.
    pub fn set_handler<Q: Any>(&self, handle: impl Fn(Q, Responder) + 'static) {
        let handler: RequestHandler = Box::new(move |request, responder| {
            if let Ok(request) = request.downcast() {
                handle(*request, responder);
            }
        });
        let is_first = self.0.handler.set(handler).is_ok();
        debug_assert!(is_first, "the handler is already set");
    }

    /// Sends a higher layer's request to another core. Requests wait only behind others in the same `lane`.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if the request was not sent. Returns [`Error::Closed`] if the other core has stopped or
    /// has not started, or if its response is not an `A`.
    pub async fn request<A: Any>(
        &self,
        core: usize,
        lane: Lane,
        request: impl Any + Send,
    ) -> Result<A> {
        let request = MeshRequest::Other(Box::new(request));
        match self.0.mesh.call(core, lane, request).await? {
            MeshResponse::Other(response) => response
                .downcast()
                .map(|response| *response)
                .map_err(|_| Error::Closed),
            _ => Err(Error::Closed),
        }
    }

    /// The hashing service of this core.
    pub fn hashes(&self) -> &HashService {
        &self.0.hashes
    }

    /// Returns the concatenated bytes of these ranges of blobs, if all of them are in the node's cache.
    pub fn cached(
        &self,
        ranges: impl Iterator<Item = (DataId, Range<u64>)>,
    ) -> Option<SmallVec<CachedBytes, 1>> {
        let blocks = ranges.flat_map(|(blob, range)| self.0.cache.read(blob, range));
        let blocks = blocks.collect::<Option<_>>()?;

        crate::reach!("hot-blob-served");
        self.0.cache_hits.update(|hits| hits + 1);
        Some(blocks)
    }

    /// Number of reads that this core has served from the cache.
    pub fn cache_hits(&self) -> u64 {
        self.0.cache_hits.get()
    }

    pub(crate) fn cache(&self) -> &BlockCache {
        &self.0.cache
    }

    /// Waits for a permit to copy `bytes` bytes. Hold it while writing one blob from the contents of another.
    pub async fn copy_permit(&self, bytes: u64) -> Permit {
        let small = bytes <= SMALL_BLOB_BYTES as u64;
        let permits = if small {
            &self.0.small_copies
        } else {
            &self.0.copies
        };
        crate::reach!("copy-waits-for-its-turn", permits.available() == 0);
        permits.acquire(1).await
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

    /// Sets this node's incarnation, which is part of the data id of each blob that it creates.
    pub fn set_incarnation(&self, incarnation: u32) {
        self.0.incarnation.set(Some(incarnation));
    }

    /// Lets this core store the small shards of erasure-coded blobs in log segments. Call it once no node can run
    /// version 0.3 any more.
    pub fn allow_small_shards(&self) {
        self.0.allows_small_shards.set(true);
    }

    /// Whether a blob is erasure-coded, and its new shards may be stored as [`SmallShard`]s. Only writers need to know
    /// this. A reader finds either form of a shard through the drive's index.
    pub(crate) fn has_small_shards(&self, blob: &BlobRef) -> bool {
        let longest_bytes = framed_len(blob.layout().shard_payload(0));
        self.0.allows_small_shards.get()
            && blob.profile.k > 1
            && longest_bytes <= SMALL_SHARD_BYTES as u64
    }

    /// Returns the subset of `blobs` that is in flight on any core, and that a command may therefore still commit.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if another incarnation of this node created any of the blobs. The last commands of that
    /// incarnation may still be committed until the Raft group learns of its successor. Returns [`Error::Closed`] if a
    /// core does not answer.
    pub(crate) async fn filter_in_flight(&self, blobs: Vec<DataId>) -> Result<Vec<DataId>> {
        let mut in_flight = Vec::new();
        let mut by_core = vec![Vec::new(); self.cores()];
        for blob in blobs {
            let origin = Origin::of(blob.0)
                .map(|(origin, _)| origin)
                .unwrap_or_default();
            let is_mine = self.0.incarnation.get() == Some(origin.incarnation);
            match by_core.get_mut(usize::from(origin.core)) {
                Some(core_blobs) if is_mine => core_blobs.push(blob),
                _ => {
                    return Err(Error::Busy(
                        "the blob was created before this node restarted",
                    ));
                }
            }
        }

        for (core, blobs) in by_core.into_iter().enumerate() {
            if blobs.is_empty() {
                continue;
            }
            let request = MeshRequest::InFlight(blobs);
            match self.0.mesh.call(core, Lane::Read, request).await {
                Ok(MeshResponse::InFlight(core_blobs)) => in_flight.extend(core_blobs),
                _ => return Err(Error::Closed),
            }
        }
        Ok(in_flight)
    }
}

#[cfg(test)]
mod tests;
