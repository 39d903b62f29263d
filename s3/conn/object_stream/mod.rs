//! Streams a byte range of an object, for downloads and copies. An object consists of blobs (one
//! per PUT or part), which are read in order, in verified slices.
//!
//! The stream holds memory only for the current slice and its read-ahead, and can release that
//! while the client is stalled ([`ObjectStream::release`]).
//!
//! Ahead of the read, the stream *locates* blobs (finds their shards on this node's drives) and *pins* them (keeps
//! their shards from being deleted). It does so for a sliding *window* of at most [`LOCATED_PARTS`] blobs. An object
//! that fits the window is therefore read to its end even if it is replaced meanwhile. If a longer object is replaced,
//! a part's shards may be *reclaimed* (deleted) before the window reaches the part; the read then fails.
//!
//! A shard may also be moved or re-encoded during a read. The stream then looks up the version's record again, and
//! continues at the same offset.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use engine::blob::read::{BlobReader, locate};
use engine::budget::{BudgetClass, BudgetHolder, BudgetPermit};
use engine::ids::DataId;
use engine::io::spawn;
use engine::limits::{LOCATED_PARTS, SMALL_BLOB_BYTES};
use engine::shard::{self, ClusterView, Hold, LocalDrive, LocatedShard, Pins, ShardStore};
use raft::Metadata;
use raft::state::command::Selector;
use raft::state::record::{BlobRecord, VersionRecord};

use crate::error::{Code, S3Error, S3Result};
use crate::limits::LOCATE_CONCURRENCY;
use crate::request::encryption::{CustomerKey, KeyResolver};
use crate::service::Service;

/// The window size in blobs: [`LOCATED_PARTS`], but smaller in unit tests.
const WINDOW: usize = if cfg!(test) { 40 } else { LOCATED_PARTS };

/// A stream over a byte range of an object version.
pub(crate) struct ObjectStream {
    shard_store: ShardStore,
    cluster: ClusterView,
    holder: Rc<BudgetHolder>,
    key_resolver: KeyResolver,
    version: Arc<VersionRecord>,
    /// The next blob to open.
    next_blob: usize,
    /// The offset at which the range continues in that blob.
    offset: u64,
    /// The number of bytes of the range in blobs that have not been opened yet.
    unopened_bytes: u64,
    /// The locations of the next blobs; `None` for a blob that is not stored entirely on this node.
    located: VecDeque<Option<LocatedShard>>,
    /// Pins on the shards of the window's remaining blobs, in batches. Each batch has the index one past its last blob.
    pins: VecDeque<(usize, Pins)>,
    /// The blobs of the range that are still to be located. A single-blob object is located by its
    /// reader.
    unlocated: Range<usize>,
    /// The memory charged for the window, if the range has many blobs.
    held: Option<BudgetPermit>,
    /// The current blob, and the number of its bytes still to send.
    reader: Option<(BlobReader, u64)>,
    /// The end offset of the range within the current blob.
    reader_end: u64,
    /// Where to resolve the version again; see [`ObjectStream::follow_moves`].
    source: Option<Box<Origin>>,
}

/// The key of a streamed version, and the metadata in which to resolve it.
struct Origin {
    metadata: Metadata,
    bucket: String,
    key: String,
    view_s: Option<u64>,
}

/// The result of the previous attempt to open a version, if that version may have been reclaimed.
#[derive(Default)]
pub(crate) struct PreviousAttempt {
    version: Option<Arc<VersionRecord>>,
    /// The error of that attempt. It is `None` if all drives answered that they do not have the blob.
    error: Option<S3Error>,
}

/// What a stream needs in order to read and decrypt blobs.
pub(crate) struct BlobAccess<'a> {
    pub(crate) shard_store: &'a ShardStore,
    pub(crate) cluster: &'a ClusterView,
    pub(crate) key_resolver: KeyResolver,
}

impl<'a> BlobAccess<'a> {
    /// Uses the stores and keys of a core's service, and the request's SSE-C key if it has one.
    pub(crate) fn new(service: &'a Service, customer_key: Option<&CustomerKey>) -> BlobAccess<'a> {
        BlobAccess {
            shard_store: &service.shard_store,
            cluster: &service.cluster,
            key_resolver: KeyResolver::new(&service.keys, customer_key),
        }
    }
}

impl ObjectStream {
    /// Opens a range, which must lie within the version, and loads its first slice. `located` is the location of a
    /// single-blob object, if known.
    ///
    /// Returns `None` if the version may have been reclaimed or moved since it was resolved. The caller must then
    /// resolve the key again, and may serve the new result.
    ///
    /// The blobs of the window stay pinned until they have been read, even if the version is replaced.
    ///
    /// # Errors
    /// Fails if the bytes cannot be decrypted, or if the previous attempt (`previous_attempt`) could not read the
    /// shards of this same record.
    pub(crate) async fn open(
        access: BlobAccess<'_>,
        holder: &Rc<BudgetHolder>,
        previous_attempt: &mut PreviousAttempt,
        version: Arc<VersionRecord>,
        located: Option<LocatedShard>,
        range: Range<u64>,
    ) -> S3Result<Option<Box<ObjectStream>>> {
        // If the record has not changed since the previous attempt, that attempt's error is real. Trying again would
        // only wait for the same timeouts.
        if let Some(error) = previous_attempt.error.take()
            && previous_attempt.version.as_ref() == Some(&version)
        {
            return Err(error);
        }

        let mut offset = range.start;
        let mut next_blob = 0;
        // Skip the blobs before the range.
        while let Some(blob) = version.blobs.get(next_blob)
            && blob.size <= offset
        {
            offset -= blob.size;
            next_blob += 1;
        }

        // Boxed from the start, because it is too large to be moved cheaply.
        let mut stream = Box::new(ObjectStream {
            shard_store: access.shard_store.clone(),
            cluster: access.cluster.clone(),
            holder: holder.clone(),
            key_resolver: access.key_resolver,
            version,
            next_blob,
            offset,
            unopened_bytes: range.end - range.start,
            located: located.into_iter().map(Some).collect(),
            pins: VecDeque::new(),
            unlocated: 0..0,
            held: None,
            reader: None,
            reader_end: 0,
            source: None,
        });

        match stream.begin().await {
            Ok(()) => Ok(Some(stream)),
            Err(Unreadable::NotStored) => {
                let previous = previous_attempt.version.replace(stream.version.clone());
                // If the record has not changed since the last attempt, its bytes are really
                // missing.
                if previous.is_some_and(|previous| previous == stream.version) {
                    return Err(Unreadable::NotStored.into());
                }
                engine::reach!("reclaimed-version-resolved-again");
                Ok(None)
            }
            Err(Unreadable::ShardsFailed(error)) => {
                previous_attempt.version = Some(stream.version.clone());
                previous_attempt.error = Some(error);
                Ok(None)
            }
            Err(Unreadable::Failed(error)) => Err(error),
        }
    }

    /// Lets the stream resolve its version again if a shard is moved during the rest of the read. If the version was
    /// found in a point-in-time view of the bucket, `view_s` is the time of that view.
    pub(crate) fn follow_moves(
        &mut self,
        metadata: &Metadata,
        bucket: &str,
        key: &str,
        view_s: Option<u64>,
    ) {
        // A small object does not need this: it is read in one piece, and stays pinned even if its buffer is released.
        if self.version.size > SMALL_BLOB_BYTES as u64 || self.version.blobs.len() > 1 {
            self.source = Some(Box::new(Origin {
                metadata: metadata.clone(),
                bucket: bucket.to_owned(),
                key: key.to_owned(),
                view_s,
            }));
        }
    }

    /// Resolves the version again after a failed read, and rewinds to the first byte that was not
    /// consumed. Returns false if the version is gone or its record is unchanged.
    async fn resolve_again(&mut self) -> S3Result<bool> {
        let Some(Origin {
            metadata,
            bucket,
            key,
            view_s,
        }) = self.source.as_deref()
        else {
            return Ok(false);
        };

        let id = self.version.version_id;
        let selector = if self.version.null_version {
            Selector::Null(true)
        } else {
            Selector::Id(self.version.known_id())
        };
        let current_record = match *view_s {
            Some(second) => metadata.resolve_in_view(bucket, key, second).await?,
            None => metadata.resolve(bucket, key, selector).await?,
        };
        let Some(version) = current_record.filter(|current_record| {
            current_record.version_id == id && current_record.blobs != self.version.blobs
        }) else {
            return Ok(false);
        };

        engine::reach!("download-follows-a-move");
        if let Some((_, unsent_bytes @ 1..)) = self.reader.take() {
            self.next_blob -= 1;
            self.offset = self.reader_end - unsent_bytes;
            self.unopened_bytes += unsent_bytes;
        }

        // The locations and pins belong to the old record, so locate the remaining blobs again.
        self.version = version;
        self.located.clear();
        self.pins.clear();
        self.unlocated.start = self.next_blob.min(self.unlocated.end);
        Ok(true)
    }

    /// Locates the first window and loads the first slice.
    async fn begin(&mut self) -> Result<(), Unreadable> {
        if self.version.blobs.len() > 1 {
            self.prepare_window().await?;
        }
        self.load().await
    }

    /// Finds out which blobs the range needs, and accounts for the memory of the window.
    async fn prepare_window(&mut self) -> S3Result<()> {
        let end = self.offset + self.unopened_bytes;
        let mut covered_bytes = 0;
        let mut count = 0;
        for blob in self.version.blobs.iter().skip(self.next_blob) {
            if covered_bytes >= end {
                break;
            }
            covered_bytes += blob.size;
            count += 1;
        }
        self.unlocated = self.next_blob..self.next_blob + count;

        let window = count.min(WINDOW);
        if count > LOCATE_CONCURRENCY {
            let bytes = self.version.blobs.len() * size_of::<BlobRecord>()
                + window * size_of::<LocatedShard>();
            self.held = Some(self.holder.acquire(BudgetClass::Large, bytes).await?);
        }
        self.located.reserve_exact(window);
        Ok(())
    }

    /// Locates and pins the next blobs, a few at a time, until the window is full.
    async fn fill_window(&mut self) -> Result<(), Unreadable> {
        let start = self.unlocated.start;
        let added_blobs = start..self.unlocated.end.min(start + WINDOW - self.located.len());

        // Pin the blobs that are not stored entirely on this node. If the range has only one blob, its reader pins it
        // instead.
        if self.unlocated.len() + self.located.len() > 1 {
            let remote_blobs = self.version.blobs[added_blobs.clone()]
                .iter()
                .filter(|blob| self.sole_local_shard(blob).is_none());
            let remote_blobs = remote_blobs
                .map(|blob| Ok((blob_ref(blob)?, self.cluster.holders(blob.shards()))))
                .collect::<S3Result<Vec<_>>>()?;
            if !remote_blobs.is_empty() {
                let pins = Box::pin(Pins::new(&remote_blobs)).await;
                self.pins.push_back((added_blobs.end, pins));
            }
        }

        while self.located.len() < WINDOW && !self.unlocated.is_empty() {
            let room = WINDOW - self.located.len();
            let batch = self.unlocated.clone().take(LOCATE_CONCURRENCY.min(room));
            let mut tasks = Vec::with_capacity(batch.len());
            for record in batch.map(|index| &self.version.blobs[index]) {
                let local_shard = self.sole_local_shard(record);
                let blob = blob_ref(record)?;
                tasks.push(spawn(async move {
                    let Some((drive, stored_as)) = local_shard else {
                        return Ok(None);
                    };
                    locate(&drive, &blob, stored_as, Hold::All).await.map(Some)
                }));
            }

            for task in tasks {
                let located = task.await.unwrap_or(Err(engine::Error::Closed));
                self.located.push_back(located?);
                self.unlocated.start += 1;
            }
        }
        Ok(())
    }

    /// Returns the drive and the stored id of a blob whose only shard is on this node.
    fn sole_local_shard(&self, blob: &BlobRecord) -> Option<(LocalDrive, DataId)> {
        if blob.drives.len() > 1 {
            return None;
        }
        let only_shard = blob.shards().next()?;
        Some((
            self.shard_store.drive(only_shard.drive)?,
            only_shard.stored_as,
        ))
    }

    /// Bytes still to send.
    pub(crate) fn left(&self) -> u64 {
        self.unopened_bytes + self.reader.as_ref().map_or(0, |(_, left)| *left)
    }

    /// The next slice; empty at the end. It returns the same bytes until they are
    /// [consumed](ObjectStream::consume).
    pub(crate) async fn fill(&mut self) -> S3Result<&[u8]> {
        while let Err(unreadable) = self.load().await {
            // Boxed, so that the state of this rare path does not enlarge every download.
            if !Box::pin(self.resolve_again()).await? {
                return Err(unreadable.into());
            }
        }

        if self.left() == 0 {
            return Ok(&[]);
        }
        let Some((reader, _)) = &mut self.reader else {
            return Ok(&[]);
        };

        let slice = reader.fill().await?;
        if slice.is_empty() {
            Err(record_mismatch())
        } else {
            Ok(slice)
        }
    }

    /// The slice that [`ObjectStream::fill`] returned, and the verified slices after it.
    pub(crate) fn slices(&self) -> impl Iterator<Item = &[u8]> {
        self.reader.iter().flat_map(|(reader, _)| reader.slices())
    }

    /// Loads the next slice, if there is one.
    async fn load(&mut self) -> Result<(), Unreadable> {
        let has_bytes_left = self
            .reader
            .as_ref()
            .is_some_and(|(_, unsent_bytes)| *unsent_bytes > 0);
        if !has_bytes_left && !self.open_next().await? {
            return Ok(());
        }
        if let Some((reader, _)) = &mut self.reader {
            reader.fill().await?;
        }
        Ok(())
    }

    /// Whether memory is held for the next slice.
    pub(crate) fn holds_next(&self) -> bool {
        self.reader
            .as_ref()
            .is_some_and(|(reader, _)| reader.holds_next())
    }

    /// Marks the first `count` bytes of the slices as consumed.
    pub(crate) fn consume(&mut self, count: usize) {
        if let Some((reader, unsent_bytes)) = &mut self.reader {
            reader.consume(count);
            *unsent_bytes -= count as u64;
        }
    }

    /// Releases all buffers; bytes that were not consumed will be read again.
    pub(crate) async fn release(&mut self) {
        if let Some((reader, _)) = &mut self.reader {
            reader.release().await;
        }
    }

    /// Frees the last buffer and returns its memory reservation.
    pub(crate) fn into_held(self: Box<Self>) -> Option<BudgetPermit> {
        let (reader, _) = self.reader?;
        reader.into_held()
    }

    /// Opens the next blob of the range; returns false at the end.
    async fn open_next(&mut self) -> Result<bool, Unreadable> {
        if self.unopened_bytes == 0 {
            return Ok(false);
        }

        // Release the previous blob first, so that the pinned blobs, including the current one, never exceed the
        // window.
        self.reader = None;
        self.pins.retain(|(end, _)| *end > self.next_blob);
        if self.located.len() <= WINDOW / 2 {
            self.fill_window().await?;
        }

        let blob = self
            .version
            .blobs
            .get(self.next_blob)
            .ok_or_else(record_mismatch)?;
        let length = (blob.size - self.offset).min(self.unopened_bytes);
        let range = self.offset..self.offset + length;
        let mut reader = BlobReader::new(
            &self.shard_store,
            &self.cluster.holders(blob.shards()),
            &self.holder,
            blob_ref(blob)?,
            self.located.pop_front().flatten(),
            range,
        );
        if let Some(key) = self.key_resolver.data_key(blob)? {
            reader = reader.decrypt(key);
        }

        self.reader = Some((reader.through_cache(), length));
        self.reader_end = self.offset + length;
        self.unopened_bytes -= length;
        self.offset = 0;
        self.next_blob += 1;
        Ok(true)
    }
}

/// Why an object cannot be read.
enum Unreadable {
    /// A blob is not stored: it may have been reclaimed since the version was resolved.
    NotStored,
    /// Too few shards could be read. The blob may have been reclaimed in this case too: if one of its drives is down
    /// and the others have deleted their shards, the read reports the drive that is down.
    ShardsFailed(S3Error),
    Failed(S3Error),
}

impl From<engine::Error> for Unreadable {
    fn from(error: engine::Error) -> Unreadable {
        match error {
            engine::Error::NotFound => Unreadable::NotStored,
            error => Unreadable::ShardsFailed(error.into()),
        }
    }
}

impl From<S3Error> for Unreadable {
    fn from(error: S3Error) -> Unreadable {
        Unreadable::Failed(error)
    }
}

impl From<Unreadable> for S3Error {
    fn from(unreadable: Unreadable) -> S3Error {
        match unreadable {
            Unreadable::NotStored => {
                Code::InternalError.with("The object's data cannot be found in storage.")
            }
            Unreadable::ShardsFailed(error) | Unreadable::Failed(error) => error,
        }
    }
}

fn record_mismatch() -> S3Error {
    Code::InternalError.with("The object's stored data does not match its metadata.")
}

/// Converts a blob record to the shard store's reference type.
fn blob_ref(blob: &BlobRecord) -> S3Result<shard::BlobRef> {
    blob.to_ref().ok_or_else(record_mismatch)
}

#[cfg(test)]
mod tests;
