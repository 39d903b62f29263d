//! Waits until enough shards of a blob are durable, and returns a [`Durable`]. A commit requires a `Durable`, which
//! deletes the blob if it is never committed.
//!
//! A blob is *in flight* while a command may still commit it. Its shards are then not deleted as orphans, although no
//! record refers to them. A *straggler* is a slow shard that a write does not wait for; repair adds it later.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use futures_lite::future::BoxedLocal;
use smallvec::SmallVec;

use super::stragglers::grace_period;
use super::{BlobRef, ClusterView, Drive, InFlightGuard, Placement, SmallBlob, SmallShard};
use crate::error::{Error, Result, busy};
use crate::io::{self, Instant, Permit, oneshot};
use crate::placement::ack::{Decision, ShardState, decide, survives_node_loss, write_quorum};
use crate::placement::{DriveId, DriveIds, Profile};

/// The number of other drives that are tried when a copy of a small blob cannot be written.
const SUBSTITUTES_MAX: usize = 2;

/// A blob that is durable on its drives but not yet referenced by a metadata record. Dropping this deletes the blob,
/// unless [`Durable::keep`] is called first.
pub struct Durable {
    placement: Placement,
    blob: BlobRef,
    drives: DriveIds,
    deletes_on_drop: bool,
    /// Marks the blob as [in flight](super::in_flight), so that its shards are not deleted as orphans.
    in_flight: Option<InFlightGuard>,
}

/// Keeps a blob in flight (safe from deletion as an orphan) beyond one attempt to commit it. If the command was not
/// executed, the writer can turn the claim into a [`Durable`] for the next attempt. Dropping a claim deletes nothing.
pub struct Claim {
    placement: Placement,
    blob: BlobRef,
    in_flight: Option<InFlightGuard>,
}

impl Claim {
    /// Claims a blob that is stored on these drives, or is about to be.
    pub(crate) fn new(placement: &Placement, blob: BlobRef) -> Claim {
        Claim {
            placement: placement.clone(),
            blob,
            in_flight: placement.track_in_flight(blob.data_id),
        }
    }

    /// Turns the claim into a [`Durable`] again, after a commit that was not executed. The result does not record which
    /// shards are missing; only the command has that information.
    pub fn take_back(self) -> Durable {
        Durable::new(self.placement, self.blob, self.in_flight)
    }
}

impl Durable {
    /// Takes responsibility for a blob whose shards are stored or about to be.
    pub(crate) fn new(
        placement: Placement,
        blob: BlobRef,
        in_flight: Option<InFlightGuard>,
    ) -> Durable {
        Durable {
            drives: placement.drive_ids(blob.profile),
            placement,
            blob,
            deletes_on_drop: true,
            in_flight,
        }
    }

    /// The blob's id, profile and size.
    pub fn blob(&self) -> BlobRef {
        self.blob
    }

    /// The drives that have the shards, in order, with [`DriveId::NONE`] for a missing shard.
    pub fn drives(&self) -> &[DriveId] {
        &self.drives
    }

    /// Whether dropping this value ends the blob's protection from deletion as an orphan. If so, the caller must keep
    /// the value until it knows the outcome of the commit. False in a cluster with a single drive, where the protection
    /// lasts until the node restarts.
    pub fn is_tracked(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns a claim on the blob.
    pub(crate) fn claim(&self) -> Claim {
        Claim::new(&self.placement, self.blob)
    }

    /// Records which shards are missing: bit i is shard i.
    pub(crate) fn set_missing(&mut self, missing: u64) {
        for (shard, drive) in self.drives.iter_mut().enumerate() {
            if missing & (1 << shard) != 0 {
                *drive = DriveId::NONE;
            }
        }
    }

    /// Disables deletion on drop: from now on a record may reference the blob.
    pub fn keep(&mut self) {
        self.deletes_on_drop = false;
    }

    /// Keeps the blob and leaves it in flight permanently, because the outcome of its commit will never be known.
    pub fn mark_outcome_unknown(mut self) {
        self.deletes_on_drop = false;
        if let Some(guard) = self.in_flight.take() {
            guard.keep();
        }
    }

    /// Keeps the blob, and makes the drives of this node look for orphans, because a record may or may not refer to the
    /// blob.
    pub fn note_possible_orphans(mut self) {
        self.deletes_on_drop = false;
        for drive in self.placement.used_drives(self.blob.profile) {
            if let Drive::Local(drive) = drive {
                drive.disk().note_orphans();
            }
        }
    }

    /// Deletes the blob, even if it was kept: no record references it or ever will.
    pub async fn discard(mut self) {
        self.deletes_on_drop = false;
        delete(&self.placement, self.blob).await;
    }
}

impl Drop for Durable {
    fn drop(&mut self) {
        if self.deletes_on_drop {
            crate::reach!("stored-blob-dropped");
            let placement = self.placement.clone();
            let blob = self.blob;
            let guard = self.in_flight.take();
            io::spawn(async move {
                delete(&placement, blob).await;
                drop(guard);
            });
        }
    }
}

/// Deletes an unreferenced blob from all of its drives. A shard that cannot be deleted now is deleted later as an
/// orphan.
async fn delete(placement: &Placement, blob: BlobRef) {
    for drive in placement.used_drives(blob.profile) {
        delete_from(&drive, blob).await;
    }
}

async fn delete_from(drive: &Drive, blob: BlobRef) {
    let Err(error) = drive.delete(blob.partition, vec![blob.data_id]).await else {
        return;
    };
    if error != Error::Unreachable {
        tracing::warn!(
            blob = %blob.data_id,
            drive = %drive.id(),
            %error,
            "cannot delete a shard of an abandoned write; it will be deleted later as an orphan"
        );
    }
    if let Drive::Local(drive) = drive {
        drive.disk().note_orphans();
    }
}

impl Placement {
    /// Stores the copies of a small blob concurrently, on as many drives as its profile requires. A copy whose drive
    /// fails is written to another drive. If the write as a whole fails, or the caller stops waiting, the blob is
    /// deleted again.
    ///
    /// # Errors
    /// Returns the errors of [`super::LocalDrive::store`], or [`Error::Busy`] if too few copies became durable.
    pub async fn store(self, blob: SmallBlob) -> Result<Durable> {
        // Write in a task of its own, which continues if the caller stops waiting. The `Durable` is then dropped, and
        // deletes the blob.
        let (sender, receiver) = oneshot();
        io::spawn(async move {
            let in_flight = self.track_in_flight(blob.header.data_id);
            let mut durable = Durable::new(self, blob.blob_ref(), in_flight);
            let result = durable.store_copies(blob).await;
            sender.send(result.map(|()| durable));
        });
        receiver.await.map_err(|_| Error::Closed)?
    }
}

impl Durable {
    async fn store_copies(&mut self, blob: SmallBlob) -> Result<()> {
        let profile = self.blob.profile;
        let copy = SmallShard::from(blob);
        let drives = &self.placement.drives()[..profile.shards()];
        let writes = ShardWrites::new(drives.iter().cloned().map(|drive| {
            let copy = copy.clone();
            async move { drive.store(copy).await }
        }));

        let mut results = match join_shards(&self.placement, self.blob, writes).await {
            Joined::All(results) => results,
            Joined::Early { missing } => {
                self.set_missing(missing);
                return Ok(());
            }
        };

        if results.iter().any(Result::is_err) {
            for _ in 0..SUBSTITUTES_MAX {
                // Boxed, so that the state of this rare path does not enlarge every write.
                Box::pin(self.store_elsewhere(&copy, &mut results)).await;
            }
        }

        self.set_missing(missing_shards_if_acceptable(
            profile,
            &self.drives,
            results,
        )?);
        Ok(())
    }

    /// Writes each failed copy to another drive, if one is available.
    async fn store_elsewhere(&mut self, copy: &SmallShard, results: &mut ShardResults) {
        for index in 0..results.len() {
            if results[index].is_ok() {
                continue;
            }

            let stored = self
                .drives
                .iter()
                .zip(&*results)
                .filter(|(_, result)| result.is_ok());
            let other_drives: DriveIds = stored.map(|(drive, _)| *drive).collect();
            let Some(drive) = self
                .placement
                .substitute(self.blob.partition, &other_drives)
            else {
                return;
            };

            crate::reach!("copy-written-to-another-drive");
            self.drives[index] = drive.id();
            results[index] = drive.store(copy.clone()).await;
            if let Err(error) = &results[index] {
                log_failed_shard(error);
                self.placement.note_failure(drive.id(), error);
            }
        }
    }
}

/// Converts the error of one shard into the error of the whole write. With several shards, a disk error becomes
/// retryable, because the next attempt skips a drive that is full or keeps failing.
pub(crate) fn failure_of_shard(error: Error, shards: usize) -> Error {
    match error {
        Error::Full if shards > 1 => Error::Busy("a drive is full"),
        Error::Io { .. } if shards > 1 => Error::Busy(busy::DRIVE_FAILED),
        error => error,
    }
}

/// Logs why a shard was not written, because the write may succeed without it and hide the error. A peer that goes down
/// is logged once elsewhere.
pub(crate) fn log_failed_shard(error: &Error) {
    if !matches!(error, Error::Unreachable | Error::Closed) {
        tracing::warn!(%error, "cannot write a shard; if this repeats, check `hamster status`");
    }
}

/// Runs the writes of a blob's shards, and checks that enough shards are durable. Returns the missing
/// shards: bit i is shard i.
///
/// # Errors
/// If too few shards are durable, returns the error of the first shard that failed, or else [`Error::Busy`].
pub(crate) async fn wait_until_durable(
    placement: &Placement,
    blob: BlobRef,
    writes: ShardWrites,
) -> Result<u64> {
    match join_shards(placement, blob, writes).await {
        Joined::All(results) => {
            missing_shards_if_acceptable(blob.profile, &placement.drive_ids(blob.profile), results)
        }
        Joined::Early { missing } => Ok(missing),
    }
}

fn note_failures(placement: &Placement, results: &ShardResults) {
    for (drive, result) in placement.drives().iter().zip(results) {
        if let Err(error) = result {
            placement.note_failure(drive.id(), error);
        }
    }
}

/// For each shard, whether it is durable.
type ShardResults = SmallVec<Result<()>, 4>;

/// Whether a blob on `drives` may be committed without the `missing` shards (bit i is shard i). The other shards must
/// form a write quorum, and must survive every single failure that the whole blob would survive.
fn can_do_without(
    cluster: &ClusterView,
    profile: Profile,
    drives: &[DriveId],
    missing: u64,
) -> bool {
    let stored = drives
        .iter()
        .enumerate()
        .filter(|(shard, _)| missing & (1 << shard) == 0);
    let stored: DriveIds = stored.map(|(_, drive)| *drive).collect();
    stored.len() >= write_quorum(profile)
        && survives_node_loss(profile, drives, missing)
        && cluster
            .layout()
            .survives_single_failures(profile, &stored, drives)
}

/// The progress of the upload of a large blob.
#[derive(Clone, Copy)]
pub(crate) struct UploadProgress {
    pub(crate) began: Instant,
    /// The blob's size if it is known, otherwise the number of bytes received so far.
    pub(crate) size: u64,
    /// Bit i is shard i.
    pub(crate) failed_shards: u64,
}

impl Placement {
    /// Waits for one step of a shard of an upload, unless that shard turns out to be a [straggler](super::stragglers).
    ///
    /// # Errors
    /// Returns the error of `step`, or [`Error::Busy`] if the upload should continue without the shard.
    pub(crate) async fn wait_for_shard(
        &self,
        upload: UploadProgress,
        shard: usize,
        mut step: Pin<&mut impl Future<Output = Result<()>>>,
    ) -> Result<()> {
        let profile = self.profile();
        if let Some(cluster) = self.cluster()
            && profile.shards() > write_quorum(profile)
        {
            let grace = grace_period(upload.began.elapsed(), upload.size);
            if let Ok(result) = io::timeout(grace, step.as_mut()).await {
                return result;
            }

            let missing = upload.failed_shards | (1 << shard);
            if can_do_without(cluster, profile, &self.drive_ids(profile), missing)
                && cluster.stragglers().try_spend(1, upload.size).is_some()
            {
                crate::reach!("upload-leaves-a-straggler");
                log_straggler(self.drives()[shard].id());
                return Err(Error::Busy("a drive is too slow"));
            }
        }

        step.await
    }
}

fn log_straggler(drive: DriveId) {
    tracing::warn!(%drive, "a write continued without a slow drive or node; repair will add the missing shard");
}

/// The writes of a blob's shards, in order. They are polled by the task that waits for them, so that task must not be
/// cancelled.
pub(crate) struct ShardWrites(SmallVec<ShardWrite, 4>);

enum ShardWrite {
    Running(BoxedLocal<Result<()>>),
    Ended(Result<()>),
}

/// How the wait for a blob's shards has ended.
enum Joined {
    /// All writes have ended.
    All(ShardResults),
    /// Enough shards are durable, and the others are left to repair: bit i is shard i.
    Early { missing: u64 },
}

impl ShardWrites {
    pub(crate) fn new<F>(writes: impl Iterator<Item = F>) -> ShardWrites
    where
        F: Future<Output = Result<()>> + 'static,
    {
        ShardWrites(
            writes
                .map(|write| ShardWrite::Running(Box::pin(write)))
                .collect(),
        )
    }

    fn is_pending(&self) -> bool {
        self.0
            .iter()
            .any(|write| matches!(write, ShardWrite::Running(_)))
    }

    /// Waits until at least one more write has ended.
    async fn wait_for_next(&mut self) {
        poll_fn(|cx| {
            let mut progress = Poll::Pending;
            for write in &mut self.0 {
                if let ShardWrite::Running(running) = write
                    && let Poll::Ready(result) = running.as_mut().poll(cx)
                {
                    *write = ShardWrite::Ended(result.inspect_err(log_failed_shard));
                    progress = Poll::Ready(());
                }
            }
            progress
        })
        .await;
    }

    async fn wait_for_all(&mut self) {
        while self.is_pending() {
            self.wait_for_next().await;
        }
    }

    /// Returns the shards that are not known to be durable: bit i is shard i.
    fn missing(&self) -> u64 {
        let mut missing = 0;
        for (shard, write) in self.0.iter().enumerate() {
            if !matches!(write, ShardWrite::Ended(Ok(()))) {
                missing |= 1 << shard;
            }
        }
        missing
    }

    /// Whether the blob may be committed with the shards that are durable now. Returns false if a write has failed,
    /// because the caller must handle the failure first.
    fn are_sufficient(&self, cluster: &ClusterView, profile: Profile, drives: &[DriveId]) -> bool {
        let has_failure = self
            .0
            .iter()
            .any(|write| matches!(write, ShardWrite::Ended(Err(_))));
        !has_failure && can_do_without(cluster, profile, drives, self.missing())
    }

    /// Waits until enough shards are durable, and then gives the other writes a [grace period](super::stragglers).
    /// Returns a permit if some are still running and may be left behind; `None` if the caller must wait for all of
    /// them.
    async fn wait_for_quorum(&mut self, placement: &Placement, blob: BlobRef) -> Option<Permit> {
        let cluster = placement.cluster()?;
        cluster.stragglers().count_write();
        let drives = placement.drive_ids(blob.profile);

        let began = io::now();
        while self.is_pending() && !self.are_sufficient(cluster, blob.profile, &drives) {
            self.wait_for_next().await;
        }
        if !self.is_pending() {
            return None;
        }

        let grace = grace_period(began.elapsed(), blob.size);
        let have_all_ended = io::timeout(grace, self.wait_for_all()).await.is_ok();
        if have_all_ended || !self.are_sufficient(cluster, blob.profile, &drives) {
            return None;
        }

        let stragglers = self.missing().count_ones() as usize;
        cluster.stragglers().try_spend(stragglers, blob.size)
    }

    /// Deletes the shards that were left behind, once their writes have finished. No record will ever refer to them,
    /// because repair stores its shards under new ids.
    async fn discard_stragglers(mut self, placement: Placement, blob: BlobRef, _permit: Permit) {
        let stragglers = self.missing();
        self.wait_for_all().await;
        note_failures(&placement, &self.into_results());

        for (shard, drive) in placement.drives().iter().enumerate() {
            if stragglers & (1 << shard) != 0 {
                log_straggler(drive.id());
                delete_from(drive, blob).await;
            }
        }
    }

    /// Returns the results, once all writes have ended.
    fn into_results(self) -> ShardResults {
        let result_of = |write| match write {
            ShardWrite::Ended(result) => result,
            ShardWrite::Running(_) => unreachable!("all writes have ended"),
        };
        self.0.into_iter().map(result_of).collect()
    }
}

/// Waits for the writes of a blob's shards, except for [stragglers](super::stragglers).
async fn join_shards(placement: &Placement, blob: BlobRef, mut writes: ShardWrites) -> Joined {
    if let Some(permit) = writes.wait_for_quorum(placement, blob).await {
        crate::reach!("committed-without-a-straggler");
        let missing = writes.missing();
        io::spawn(writes.discard_stragglers(placement.clone(), blob, permit));
        return Joined::Early { missing };
    }

    writes.wait_for_all().await;
    let results = writes.into_results();
    note_failures(placement, &results);
    Joined::All(results)
}

/// Returns the missing shards (bit i is shard i) if a write with these results may be acknowledged, and otherwise the
/// write's error.
fn missing_shards_if_acceptable(
    profile: Profile,
    drives: &[DriveId],
    results: ShardResults,
) -> Result<u64> {
    let mut states: SmallVec<ShardState, 8> = SmallVec::new();
    let mut first_error = None;
    for error in results.into_iter().map(Result::err) {
        let durable = error.is_none();
        states.push(if durable {
            ShardState::Durable
        } else {
            ShardState::Failed
        });
        first_error = first_error.or(error);
    }

    match decide(profile, &states) {
        Decision::Acknowledge { missing }
            if missing == 0 || survives_node_loss(profile, drives, missing) =>
        {
            Ok(missing)
        }
        _ => match first_error {
            Some(error) => Err(failure_of_shard(error, states.len())),
            None => Err(Error::Busy("too few shards are durable")),
        },
    }
}
