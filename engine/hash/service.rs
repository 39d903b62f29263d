//! Batches the MD5 and SHA-256 work of all request bodies on a core, for multi-buffer SIMD hashing.
//!
//! The service takes ownership of a queued buffer, so that no borrow is needed, and returns the buffer once it is
//! hashed. The first buffer of a scheduler round spawns a task, which runs after all tasks that are ready. This task
//! waits briefly if other requests may add buffers. It then hashes the whole batch, which takes about as long as
//! hashing one buffer. A request that is the only one in flight on its core does not wait.
//!
//! The last buffer of a large body is hashed while the disk syncs it. Such buffers are *deferred*: they stay queued
//! until the first of them has been synced ([`FlushHandle`]), and are then hashed together.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem::take;
use std::ops::Range;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use kernels::stitch;
use kernels::stream::{HashFunction, MAX_STREAMS, Stream};
use smallvec::SmallVec;

use super::{ChecksumAlgorithm, ChecksumState, Digests, Md5, Plan, Sha256, update_many};
use crate::buf::StripedBuf;
use crate::io;

/// Pieces shorter than this are hashed immediately, because queueing them would cost more than it saves.
const QUEUE_MIN_BYTES: usize = 2048;
/// Pieces shorter than this do not justify a timer. They are hashed with the buffers that are already queued.
const GATHER_MIN_BYTES: usize = 16 << 10;
/// Maximum number of batches that skip the wait for more buffers, after earlier waits brought none.
const MAX_BACKOFF: u32 = 15;
/// Buffers are deferred only with at least this many requests in flight: with fewer, there is little to batch.
const DEFER_MIN_REQUESTS: usize = 4;
/// A batch of this many buffers fills the SIMD lanes, and is hashed even if its buffers are deferred.
const FULL_BATCH: usize = MAX_STREAMS / 2;
/// The signed chunks of this many buffers fill the SIMD lanes. Hashing more buffers in one pass would only block the
/// core for longer.
const CHUNKED_JOBS_MAX: usize = 8;

/// The parts of a buffer that hold payload, in order.
pub type Ranges = SmallVec<Range<usize>, 6>;

/// How long a buffer may wait for a fuller batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// Only briefly, because the request waits for the result.
    Prompt,
    /// Until [`FlushHandle::flush`] is called, or another batch is hashed.
    Deferred,
}

/// The hash service of one core.
#[derive(Clone, Default)]
pub struct HashService(Rc<Queue>);

#[derive(Default)]
struct Queue {
    waiting: RefCell<VecDeque<SharedLane>>,
    draining: Cell<bool>,
    /// Notified when a buffer is queued, removed or flushed.
    changed: io::Event,
    /// `backoff` is the number of batches that skip the wait because recent waits brought no buffer. `skipped` counts
    /// the batches that have skipped it so far.
    backoff: Cell<u32>,
    skipped: Cell<u32>,
}

/// One body's MD5 and SHA-256 state, and its pending buffer. While a batch is hashed, each of its digests occupies one
/// SIMD lane.
#[derive(Default)]
struct Lane {
    md5: Option<Md5>,
    sha256: Option<Sha256>,
    chunks: Option<Chunks>,
    job: Option<Job>,
    /// The lane is in the queue.
    queued: bool,
    /// The lane's buffer must no longer be deferred.
    flush_requested: bool,
    waker: Option<Waker>,
}

impl Lane {
    fn is_deferred(&self) -> bool {
        !self.flush_requested && self.job.as_ref().is_some_and(|job| job.deferred)
    }

    /// Whether the lane can be hashed by the `stitch` kernel, which computes MD5 and SHA-256 together. The lane must
    /// need MD5 and exactly one SHA-256, and its job must not have been started.
    fn can_stitch(&self) -> bool {
        let has_one_sha256 = self.sha256.is_some() != self.chunks.is_some();
        let is_unstarted = self
            .job
            .as_ref()
            .is_some_and(|job| job.hashed == 0 && job.chunked == self.chunks.is_none());
        self.md5.is_some() && has_one_sha256 && is_unstarted
    }
}

type SharedLane = Rc<RefCell<Lane>>;

struct Job {
    buf: StripedBuf,
    ranges: Ranges,
    deferred: bool,
    /// How many of the ranges are hashed.
    hashed: usize,
    /// All ranges have been added to the signed chunks' digests, or the body has no signed chunks.
    chunked: bool,
}

impl Job {
    fn bytes(&self) -> usize {
        self.ranges.iter().map(Range::len).sum()
    }

    fn is_done(&self) -> bool {
        self.hashed == self.ranges.len() && self.chunked
    }
}

/// The SHA-256 of each signed chunk of a body. With the `aws-chunked` encoding, the client signs each chunk separately.
struct Chunks {
    /// The states of the chunks that end within the bytes being added, and of the chunk that follows them.
    open: SmallVec<Sha256, 2>,
    /// The offsets at which chunks end, counted from the first byte that is not yet hashed.
    ends: SmallVec<usize, 2>,
    digests: VecDeque<[u8; 32]>,
}

/// The digests of one body being computed.
pub struct BodyHash {
    service: HashService,
    lane: Option<SharedLane>,
    checksum: Option<ChecksumState>,
    /// The requested checksum is the SHA-256 that is computed anyway.
    checksum_is_sha256: bool,
}

impl HashService {
    /// Creates an idle service.
    pub fn new() -> HashService {
        HashService::default()
    }

    /// Starts the digests of a body.
    pub fn open(&self, plan: Plan) -> BodyHash {
        let checksum_is_sha256 = plan.checksum == Some(ChecksumAlgorithm::Sha256);
        let sha256 = plan.sha256 || checksum_is_sha256;
        let needs_lane = plan.md5 || sha256 || plan.chunks;

        let lane = needs_lane.then(|| {
            Rc::new(RefCell::new(Lane {
                md5: plan.md5.then(Md5::new),
                sha256: sha256.then(Sha256::new),
                chunks: plan.chunks.then(Chunks::new),
                ..Lane::default()
            }))
        });

        let checksum = if checksum_is_sha256 {
            None
        } else {
            plan.checksum.map(ChecksumState::new)
        };
        BodyHash {
            service: self.clone(),
            lane,
            checksum,
            checksum_is_sha256,
        }
    }

    /// Returns the number of queued buffers.
    pub fn depth(&self) -> usize {
        self.0.waiting.borrow().len()
    }

    fn enqueue(&self, lane: &SharedLane) {
        // The lane may still be in the queue although its previous buffer is done. This happens if that buffer arrived
        // while a batch with this lane was being hashed, and was hashed as part of that batch.
        if !std::mem::replace(&mut lane.borrow_mut().queued, true) {
            self.0.waiting.borrow_mut().push_back(lane.clone());
        }
        self.0.changed.notify();

        if !self.0.draining.replace(true) {
            let queue = self.0.clone();
            io::spawn(async move { queue.drain().await });
        }
    }
}

impl Queue {
    async fn drain(&self) {
        loop {
            self.gather().await;
            let batch: SmallVec<SharedLane, MAX_STREAMS> = {
                let mut waiting = self.waiting.borrow_mut();
                let count = waiting.len().min(MAX_STREAMS);
                waiting.drain(..count).collect()
            };
            if batch.is_empty() {
                self.draining.set(false);
                return;
            }

            for lane in &batch {
                lane.borrow_mut().queued = false;
            }
            while advance(&batch) {
                io::yield_if_needed().await;
            }

            for lane in &batch {
                let waker = lane.borrow_mut().waker.take();
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
        }
    }

    /// Waits for other requests to add their buffers. The wait is limited to the time that hashing the longest buffer
    /// alone would take, so it costs at most as much as it could save. Deferred buffers wait longer, which costs
    /// nothing.
    async fn gather(&self) {
        // Yield, so that the requests that are ready to run can add their buffers first.
        io::yield_now().await;
        while self.all_deferred() {
            self.changed.wait().await;
        }

        let queued_before = self.waiting.borrow().len();
        let longest = self.longest_job_bytes();
        if self.is_flush_requested() || longest < GATHER_MIN_BYTES || self.is_complete() {
            return;
        }

        if self.skipped.get() < self.backoff.get() {
            self.skipped.set(self.skipped.get() + 1);
            return;
        }

        // Wait one nanosecond per byte. MD5 takes somewhat longer than that.
        let _ = io::timeout(Duration::from_nanos(longest as u64), self.completed()).await;

        // If the wait brought no buffer, skip the next waits, with exponential backoff.
        let has_grown = self.waiting.borrow().len() > queued_before;
        self.skipped.set(0);
        self.backoff.set(if has_grown {
            0
        } else {
            (2 * self.backoff.get() + 1).min(MAX_BACKOFF)
        });
    }

    fn longest_job_bytes(&self) -> usize {
        let waiting = self.waiting.borrow();
        let lengths = waiting
            .iter()
            .filter_map(|lane| lane.borrow().job.as_ref().map(Job::bytes));
        lengths.max().unwrap_or(0)
    }

    fn is_flush_requested(&self) -> bool {
        let waiting = self.waiting.borrow();
        waiting.iter().any(|lane| lane.borrow().flush_requested)
    }

    /// Whether every request in flight has a buffer in the queue, or the batch is full.
    fn is_complete(&self) -> bool {
        self.waiting.borrow().len() >= io::requests_in_flight().min(FULL_BATCH)
    }

    /// Waits until the batch is complete.
    async fn completed(&self) {
        while !self.is_complete() {
            self.changed.wait().await;
        }
    }

    /// Whether all queued buffers are deferred and the batch is not full.
    fn all_deferred(&self) -> bool {
        let waiting = self.waiting.borrow();
        (1..FULL_BATCH).contains(&waiting.len())
            && waiting.iter().all(|lane| lane.borrow().is_deferred())
    }
}

/// Streams that advance together, and the input of each.
struct Streams<'a, F: HashFunction> {
    streams: SmallVec<&'a mut Stream<F>, MAX_STREAMS>,
    inputs: SmallVec<&'a [u8], MAX_STREAMS>,
}

impl<F: HashFunction> Default for Streams<'_, F> {
    fn default() -> Self {
        Streams {
            streams: SmallVec::new(),
            inputs: SmallVec::new(),
        }
    }
}

impl<'a, F: HashFunction> Streams<'a, F> {
    fn push(&mut self, stream: &'a mut Stream<F>, input: &'a [u8]) {
        self.streams.push(stream);
        self.inputs.push(input);
    }

    fn advance(&mut self) {
        update_many(&mut self.streams, &self.inputs);
    }
}

/// Adds the next range of each lane's job to the lane's digests. Returns whether any job has work left.
fn advance(lanes: &[SharedLane]) -> bool {
    let mut borrowed_lanes: SmallVec<_, MAX_STREAMS> =
        lanes.iter().map(|lane| lane.borrow_mut()).collect();
    if add_stitched(&mut borrowed_lanes) {
        return false;
    }

    if borrowed_lanes.iter().any(|lane| lane.chunks.is_some()) {
        add_chunks(&mut borrowed_lanes);
    }

    let mut md5s = Streams::default();
    let mut sha256s = Streams::default();
    let mut has_more = false;
    for lane in &mut borrowed_lanes {
        let Lane {
            md5,
            sha256,
            job: Some(job),
            ..
        } = &mut **lane
        else {
            continue;
        };

        if let Some(range) = job.ranges.get(job.hashed) {
            let bytes = &job.buf[range.clone()];
            job.hashed += 1;
            if let Some(md5) = md5 {
                md5s.push(md5, bytes);
            }
            if let Some(sha256) = sha256 {
                sha256s.push(sha256, bytes);
            }
        }
        has_more |= !job.is_done();
    }

    md5s.advance();
    sha256s.advance();
    has_more
}

/// The fast path for at most [`stitch::BODIES_MAX`] jobs that each need MD5 and one SHA-256: completes them in one
/// pass, and returns true. For any other batch, returns false without hashing anything.
fn add_stitched(lanes: &mut [RefMut<'_, Lane>]) -> bool {
    if lanes.len() > stitch::BODIES_MAX
        || !stitch::is_available()
        || !lanes.iter().all(|lane| lane.can_stitch())
    {
        return false;
    }

    let mut bodies: SmallVec<_, { stitch::BODIES_MAX }> = SmallVec::new();
    for lane in lanes.iter_mut() {
        let Lane {
            md5: Some(md5),
            sha256,
            chunks,
            job: Some(job),
            ..
        } = &mut **lane
        else {
            continue;
        };

        job.hashed = job.ranges.len();
        job.chunked = true;
        let parts = job.ranges.iter().map(|range| &job.buf[range.clone()]);
        bodies.push(match chunks {
            Some(chunks) => {
                let split = chunks.split(parts).into_iter().enumerate().rev();
                let pieces = split.flat_map(|(index, pieces)| {
                    pieces.into_iter().rev().map(move |piece| (index, piece))
                });
                stitch::Body {
                    md5,
                    pieces: pieces.collect(),
                    sha256s: &mut chunks.open,
                }
            }
            None => stitch::Body {
                md5,
                sha256s: sha256.as_mut_slice(),
                pieces: parts.rev().map(|part| (0, part)).collect(),
            },
        });
    }

    stitch::update(&mut bodies);
    drop(bodies);

    for lane in lanes {
        if let Some(chunks) = &mut lane.chunks {
            chunks.close();
        }
    }
    true
}

/// Hashes the signed chunks of up to [`CHUNKED_JOBS_MAX`] whole jobs. Each chunk is an independent stream.
fn add_chunks(lanes: &mut [RefMut<'_, Lane>]) {
    let mut split: SmallVec<(&mut Chunks, Split<'_>), 4> = SmallVec::new();
    for lane in lanes {
        if let Lane {
            chunks: Some(chunks),
            job: Some(job),
            ..
        } = &mut **lane
            && !job.chunked
            && split.len() < CHUNKED_JOBS_MAX
        {
            job.chunked = true;
            let pieces = chunks.split(job.ranges.iter().map(|range| &job.buf[range.clone()]));
            split.push((chunks, pieces));
        }
    }

    // A chunk may have several pieces. Round n hashes the nth piece of every chunk.
    let rounds = split
        .iter()
        .flat_map(|(_, chunks)| chunks)
        .map(|pieces| pieces.len())
        .max();
    for round in 0..rounds.unwrap_or(0) {
        let mut sha256s = Streams::default();
        for (chunks, pieces) in &mut split {
            for (chunk, pieces) in chunks.open.iter_mut().zip(pieces) {
                if let Some(piece) = pieces.get(round) {
                    sha256s.push(chunk, piece);
                }
            }
        }
        sha256s.advance();
    }

    for (chunks, _) in split {
        chunks.close();
    }
}

/// The parts of a buffer that belong to one chunk, in order.
type Pieces<'a> = SmallVec<&'a [u8], 2>;
/// The pieces of each chunk in a buffer.
type Split<'a> = SmallVec<Pieces<'a>, 6>;

impl Chunks {
    fn new() -> Chunks {
        Chunks {
            open: SmallVec::from([Sha256::new()]),
            ends: SmallVec::new(),
            digests: VecDeque::new(),
        }
    }

    /// Opens the chunks that begin in the consecutive `parts`, and returns the pieces of each open chunk.
    fn split<'a>(&mut self, parts: impl Iterator<Item = &'a [u8]>) -> Split<'a> {
        let mut split = SmallVec::new();
        let mut chunk = Pieces::new();
        let mut ends = self.ends.iter().copied().peekable();
        let mut offset = 0;

        for mut part in parts {
            while let Some(end) = ends.next_if(|end| *end <= offset + part.len()) {
                let (last, rest) = part.split_at(end - offset);
                chunk.push(last);
                split.push(take(&mut chunk));
                part = rest;
                offset = end;
            }
            chunk.push(part);
            offset += part.len();
        }

        // Forget the ends that were reached, and make the others relative to the next byte.
        self.ends.drain(..split.len());
        for end in &mut self.ends {
            *end -= offset;
        }

        split.push(chunk);
        self.open.resize(split.len(), Sha256::new());
        split
    }

    /// Returns the chunk digests that the caller has not yet taken.
    fn finish(mut self) -> Vec<[u8; 32]> {
        // An empty part completes the chunks that end after the last byte.
        self.split([&[][..]].into_iter());
        self.close();
        self.digests.into()
    }

    /// Completes all open chunks except the last, which continues.
    fn close(&mut self) {
        let last = self.open.len() - 1;
        self.digests
            .extend(self.open.drain(..last).map(Sha256::finish));
    }
}

/// Stops the deferral of one body's buffer, whether the buffer is already queued or has yet to arrive.
pub struct FlushHandle {
    service: HashService,
    lane: Option<SharedLane>,
}

impl FlushHandle {
    /// Hashes this body's buffer without waiting for a fuller batch. Other queued buffers are hashed with it.
    pub fn flush(&self) {
        if let Some(lane) = &self.lane {
            lane.borrow_mut().flush_requested = true;
            self.service.0.changed.notify();
        }
    }
}

/// Completes a lane's job immediately.
fn complete(lane: &SharedLane) {
    while advance(std::slice::from_ref(lane)) {}
}

impl BodyHash {
    /// Adds the bytes in `ranges` of `buf` to the digests, and returns the buffer. If other requests are in flight,
    /// waits for their buffers in order to hash them together.
    ///
    /// A caller that stops waiting loses the buffer, but the bytes are still added.
    ///
    /// # Panics
    /// If a range lies outside the buffer.
    pub async fn update(
        &mut self,
        buf: StripedBuf,
        ranges: Ranges,
        urgency: Urgency,
    ) -> StripedBuf {
        for range in &ranges {
            self.update_checksum(&buf[range.clone()]);
        }

        let Some(lane) = &self.lane else { return buf };
        self.finish_pending();

        let requests = io::requests_in_flight();
        let deferred = urgency == Urgency::Deferred && requests >= DEFER_MIN_REQUESTS;
        let chunked = lane.borrow().chunks.is_none();
        let job = Job {
            buf,
            ranges,
            deferred,
            hashed: 0,
            chunked,
        };

        let immediately = requests < 2 || job.bytes() < QUEUE_MIN_BYTES;
        lane.borrow_mut().job = Some(job);
        if immediately {
            complete(lane);
        } else {
            self.service.enqueue(lane);
        }

        poll_fn(|cx| {
            let mut lane = lane.borrow_mut();
            match lane.job.take_if(|job| job.is_done()) {
                Some(job) => Poll::Ready(job.buf),
                None => {
                    lane.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// Returns a handle that stops the deferral of this body's buffer.
    pub fn flush_handle(&self) -> FlushHandle {
        FlushHandle {
            service: self.service.clone(),
            lane: self.lane.clone(),
        }
    }

    /// Adds bytes immediately, without batching.
    pub fn update_now(&mut self, bytes: &[u8]) {
        self.update_checksum(bytes);
        self.finish_pending();

        let Some(lane) = &self.lane else { return };
        let lane = &mut *lane.borrow_mut();
        if let Some(md5) = &mut lane.md5 {
            md5.update(bytes);
        }
        if let Some(sha256) = &mut lane.sha256 {
            sha256.update(bytes);
        }
    }

    /// Records that a signed chunk ends `ahead` bytes after the last byte added so far. The caller must add those
    /// `ahead` bytes next, and may add further bytes with them.
    pub fn end_chunk(&mut self, ahead: usize) {
        self.finish_pending();
        if let Some(lane) = &self.lane
            && let Some(chunks) = &mut lane.borrow_mut().chunks
        {
            chunks.ends.push(ahead);
        }
    }

    /// Returns the SHA-256 of the next completed chunk, if it has been computed.
    pub fn next_chunk(&mut self) -> Option<[u8; 32]> {
        let mut lane = self.lane.as_ref()?.borrow_mut();
        lane.chunks.as_mut()?.digests.pop_front()
    }

    /// Returns the digests of all added bytes.
    pub fn finish(mut self) -> Digests {
        self.finish_pending();
        let lane = match &self.lane {
            Some(lane) => lane.take(),
            None => Lane::default(),
        };

        let sha256 = lane.sha256.map(Sha256::finish);
        Digests {
            md5: lane.md5.map(Md5::finish),
            sha256,
            chunks: lane.chunks.map(Chunks::finish).unwrap_or_default(),
            checksum: match sha256 {
                Some(bytes) if self.checksum_is_sha256 => {
                    super::Checksum::new(ChecksumAlgorithm::Sha256, &bytes)
                }
                _ => self.checksum.take().map(ChecksumState::finish),
            },
        }
    }

    fn update_checksum(&mut self, bytes: &[u8]) {
        if let Some(state) = &mut self.checksum {
            state.update(bytes);
        }
    }

    /// Returns the lane if it has a job.
    fn busy_lane(&self) -> Option<&SharedLane> {
        self.lane
            .as_ref()
            .filter(|lane| lane.borrow().job.is_some())
    }

    /// Completes a job whose caller has stopped waiting, so that the bytes are still hashed in order.
    fn finish_pending(&self) {
        let Some(lane) = self.busy_lane() else {
            return;
        };

        self.leave_queue(lane);
        complete(lane);
        lane.borrow_mut().job = None;
    }

    fn leave_queue(&self, lane: &SharedLane) {
        self.service
            .0
            .waiting
            .borrow_mut()
            .retain(|queued| !Rc::ptr_eq(queued, lane));
        lane.borrow_mut().queued = false;
        self.service.0.changed.notify();
    }
}

impl Drop for BodyHash {
    fn drop(&mut self) {
        if let Some(lane) = self.busy_lane() {
            // The queued buffer of an abandoned body need not be hashed.
            self.leave_queue(lane);
            lane.borrow_mut().job = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_lite::future::poll_once;

    use super::*;

    /// Regression: the lane was queued twice, and borrowing it twice in one batch crashed the process.
    #[test]
    fn a_body_whose_buffer_was_hashed_with_an_earlier_batch_is_queued_once() {
        let waiting = io::block_on(async {
            let _requests = (io::begin_request(), io::begin_request());
            let service = HashService::new();
            let mut body = service.open(Plan {
                md5: true,
                ..Plan::default()
            });
            for _ in 0..2 {
                let buf = StripedBuf::new(1, QUEUE_MIN_BYTES);
                let ranges = std::iter::once(0..QUEUE_MIN_BYTES).collect();
                let mut update = pin!(body.update(buf, ranges, Urgency::Prompt));
                assert!(poll_once(update.as_mut()).await.is_none());
                let lane = service.0.waiting.borrow()[0].clone();
                complete(&lane);
                assert!(poll_once(update).await.is_some());
            }
            service.depth()
        });
        assert_eq!(waiting.expect("executor"), 1);
    }
}
