//! Executes shard operations (store, reserve, publish, locate, delete) on a store that this core owns.

use std::cell::Cell;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use crossbeam::queue::SegQueue;

use super::lease::{Returned, Returns};
use super::request::{DRIVE_MISSING, MeshResponse, StoreReply, StoreRequest, WrittenExtent};
use super::{Hold, LocatedShard, ReservedSpace, SmallBlob, SmallShard, deadline};
use crate::error::{Error, Result};
use crate::ids::DataId;
use crate::io;
use crate::segment::{Config, Location, PublishItem, SegmentClass, Store};
use crate::transport::mesh::Replier;

/// How often an idle core releases the [leases](super::lease) that were dropped.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// A peer may not overwrite a shard.
pub(super) const ALREADY_STORED: Error =
    Error::Invalid("a shard with this data id is stored already");

/// A store of one drive, on the core that owns it (its home core). Cheap to clone.
#[derive(Clone)]
pub struct Home(Rc<HomeInner>);

struct HomeInner {
    /// The store's number on its drive.
    number: usize,
    store: Store,
    returns: Returns,
    /// The number of requests that tasks are executing.
    executing: Cell<usize>,
    is_released: Cell<bool>,
}

impl HomeInner {
    fn release_leases(&self) {
        while let Some(returned) = self.returns.pop() {
            match returned {
                Returned::Space(reservation) => {
                    crate::reach!("reservation-returned");
                    self.store.release(reservation);
                }
                Returned::Pin(location) => self.store.unpin(&[location]),
            }
        }
    }
}

async fn release_periodically(inner: Weak<HomeInner>) {
    while let Some(inner) = inner.upgrade() {
        inner.release_leases();
        drop(inner);
        io::sleep(RELEASE_INTERVAL).await;
    }
}

impl Home {
    /// Wraps the open store with this number on its drive.
    pub fn new(number: usize, store: Store) -> Home {
        let inner = Rc::new(HomeInner {
            number,
            store,
            returns: Returns::new(SegQueue::new()),
            executing: Cell::new(0),
            is_released: Cell::new(false),
        });
        io::spawn(release_periodically(Rc::downgrade(&inner)));
        Home(inner)
    }

    /// Opens a store.
    ///
    /// # Errors
    /// Returns the errors of [`Store::open`].
    pub async fn open(config: Config) -> Result<Home> {
        Ok(Home::new(config.core, Store::open(config).await?))
    }

    /// Closes the segments. Durable data is kept, and further operations are refused.
    pub async fn close(&self) {
        self.0.store.close().await;
    }

    /// Rejects new requests, waits for those in progress, and then closes the segments and frees the index.
    pub(super) async fn release(&self) {
        self.0.is_released.set(true);
        while self.0.executing.get() > 0 {
            io::sleep(RELEASE_INTERVAL / 10).await;
        }
        self.0.store.release_files().await;
    }

    /// Whether no reader pins a shard.
    pub(super) fn is_unpinned(&self) -> bool {
        self.release_leases();
        self.0.store.is_unpinned()
    }

    /// The underlying segment store.
    pub fn segments(&self) -> &Store {
        &self.0.store
    }

    /// Releases the space and pins of dropped leases. This also happens automatically.
    pub fn release_leases(&self) {
        self.0.release_leases();
    }

    /// Executes a request. The reply is sent immediately, or from a spawned task if the request takes time.
    pub(super) fn serve(&self, request: StoreRequest, replier: Replier<MeshResponse>) {
        if self.0.is_released.get() {
            return replier.send(MeshResponse::Store(Err(DRIVE_MISSING)));
        }

        self.release_leases();
        if let StoreRequest::Locate {
            data_id,
            shard,
            hold,
        } = request
        {
            let reply = self.locate(data_id, shard, hold).map(StoreReply::Located);
            return replier.send(MeshResponse::Store(reply));
        }

        let home = self.clone();
        let disk = self.0.store.disk().clone();
        if disk.is_hung() {
            return replier.send(MeshResponse::Store(Err(Error::DiskStalled)));
        }

        self.0.executing.update(|count| count + 1);
        io::spawn(async move {
            let mut operation = pin!(home.execute(request));
            // Reply as soon as the wait times out. The reply frees one of the caller's [mesh](crate::transport::mesh)
            // permits, which its requests for other drives need too.
            match deadline::wait_for_write(&disk, operation.as_mut()).await {
                Ok(reply) => replier.send(MeshResponse::Store(reply)),
                Err(error) => {
                    replier.send(MeshResponse::Store(Err(error)));
                    if let Err(error) = operation.await {
                        tracing::warn!(%error, "an operation on a hung drive failed after its \
                             timeout; check the drive");
                    }

                    // The caller was told of a failure, but the operation may have stored a shard after all.
                    disk.note_orphans();
                }
            }
            home.0.executing.update(|count| count - 1);
        });
    }

    async fn execute(&self, request: StoreRequest) -> Result<StoreReply> {
        let store = &self.0.store;
        match request {
            StoreRequest::StoreNew(SmallShard { header, .. })
                if store.locate(header.data_id, header.shard).is_ok() =>
            {
                Err(ALREADY_STORED)
            }
            StoreRequest::Store(shard) | StoreRequest::StoreNew(shard) => {
                let _writer = self.writer();
                let location = store.append_blob(shard.header, &[&shard.framed]).await?;
                Ok(StoreReply::Stored(location))
            }
            StoreRequest::Reserve { bytes } => self.reserve(bytes).await.map(StoreReply::Reserved),
            StoreRequest::Publish(extents) => {
                self.publish(extents).await.map(|()| StoreReply::Done)
            }
            StoreRequest::Delete(data_ids) => {
                self.delete(&data_ids).await.map(|()| StoreReply::Done)
            }
            StoreRequest::Locate {
                data_id,
                shard,
                hold,
            } => self.locate(data_id, shard, hold).map(StoreReply::Located),
            StoreRequest::LocateAll(shards, hold) => {
                let locate = |(data_id, shard)| self.locate(data_id, shard, hold);
                Ok(StoreReply::AllLocated(
                    shards.into_iter().map(locate).collect(),
                ))
            }
            StoreRequest::DeleteOrphans(data_ids) => store
                .delete_orphans(&data_ids)
                .await
                .map(|()| StoreReply::Done),
            StoreRequest::Unmark => {
                store.unmark().await;
                Ok(StoreReply::Done)
            }
            StoreRequest::Mark(mut data_ids) => {
                data_ids.retain(|data_id| !store.mark(*data_id));
                Ok(StoreReply::Blobs(data_ids))
            }
            StoreRequest::MarkStrays(mut data_ids) => {
                data_ids.retain(|data_id| store.mark(*data_id) || store.is_marked(*data_id));
                Ok(StoreReply::Blobs(data_ids))
            }
            StoreRequest::Marked(mut data_ids) => {
                data_ids.retain(|data_id| store.is_marked(*data_id));
                Ok(StoreReply::Blobs(data_ids))
            }
            StoreRequest::CheckFiles => store.check_files().await.map(|()| StoreReply::Done),
            StoreRequest::TryWrite => store.try_write().await.map(|()| StoreReply::Done),
            StoreRequest::Unmarked => Ok(StoreReply::Blobs(store.unmarked().await)),
            StoreRequest::CountUnmarked => Ok(StoreReply::Count(store.count_unmarked().await)),
            StoreRequest::EndWithholding(withheld) => {
                if !withheld.extents {
                    store.end_withholding();
                }
                if !withheld.logs {
                    store.release_damaged_logs();
                }
                Ok(StoreReply::Withholds(store.withholds_space()))
            }
        }
    }

    /// Counts the caller as a writer that the store's group commit may wait for, until the result is dropped.
    pub fn writer(&self) -> io::Writer {
        self.0.store.writer()
    }

    /// Stores a small blob. It is durable on return.
    pub async fn store(&self, blob: &SmallBlob) -> Result<Location> {
        self.0.store.append_blob(blob.header, &[&blob.framed]).await
    }

    /// Reserves space for an extent of `bytes` framed bytes.
    pub async fn reserve(&self, bytes: u64) -> Result<ReservedSpace> {
        self.release_leases();
        let reservation = self.0.store.reserve(bytes).await?;
        Ok(ReservedSpace::new(
            self.0.number,
            reservation,
            &self.0.returns,
        ))
    }

    /// Publishes the extents of one shard: syncs them, and adds them to the index. They are durable on return.
    pub async fn publish(&self, extents: Vec<WrittenExtent>) -> Result<()> {
        if extents
            .iter()
            .any(|extent| extent.space.store != self.0.number)
        {
            return Err(Error::Invalid("cannot publish an extent of another store"));
        }

        let _writer = self.writer();
        let items: Vec<PublishItem> = extents
            .iter()
            .map(|extent| PublishItem {
                blob: extent.header,
                at: extent.space.at,
                length: extent.length,
            })
            .collect();

        let published = self.0.store.publish(&items).await;
        if published.is_ok() {
            for extent in extents {
                extent.space.keep();
            }
        }
        published
    }

    /// Locates a shard. The parts selected by `hold` stay pinned until the result is dropped.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if no part of the shard is stored.
    pub fn locate(&self, data_id: DataId, shard: u8, hold: Hold) -> Result<LocatedShard> {
        let locations = self.0.store.locate(data_id, shard)?;

        let should_pin = hold == Hold::All
            || locations
                .iter()
                .any(|location| location.class == SegmentClass::Extent);
        if should_pin && !self.0.store.pin(&locations) {
            return Err(Error::NotFound);
        }

        Ok(LocatedShard::new(
            self.0.number,
            locations,
            should_pin.then_some(&self.0.returns),
        ))
    }

    /// Deletes blobs. The delete is durable on return.
    pub async fn delete(&self, data_ids: &[DataId]) -> Result<()> {
        self.release_leases();
        self.0.store.delete(data_ids).await
    }
}
