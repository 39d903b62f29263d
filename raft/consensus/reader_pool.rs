//! Thread pools that run blocking reads of the metadata store on behalf of the cores.
//!
//! Each core has a queue and a thread for its point reads. Reads that are queued together share a snapshot. If a read
//! has to wait for the disk, the thread hands the reads behind it to the *cold pool*, so that the disk receives many
//! reads at a time.
//!
//! Client scans and background scans each have one queue for the whole node, so that no class of reads waits behind
//! another. A long scan runs in chunks of one [`crate::state::kv::ScanBudget`] each, and goes to the back of its queue
//! after each chunk.
//!
//! A read or a chunk fails with [`Error::Unavailable`] after [`DISK_TIMEOUT`].

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use engine::io::{busy_share, now, preemption_point, spawn_worker, timeout};
use engine::limits::DISK_TIMEOUT;
use tokio::sync::oneshot;

use crate::consensus::applied_state::AppliedState;
use crate::consensus::feed::Progress;
use crate::limits::{COLD_READ_TIME, READ_QUEUE};
use crate::state::kv::{Kv, Reader, Slice, Snapshot, Visit, WriteBehind};
use crate::{Error, Result};

/// The rows of a store of any kind, at one point in time. It is not a view of a bucket's history.
pub struct View<'a>(&'a dyn Reader);

impl Reader for View<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        self.0.get(key)
    }

    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        self.0.scan_with_tombstones(start, end, visit)
    }
}

/// The maximum number of point reads that share a snapshot. The snapshot keeps replaced rows in memory until all its
/// reads have finished.
const READS_PER_SNAPSHOT: usize = 32;
/// The limits on the number of threads in the cold pool. An NVMe drive needs about a hundred concurrent reads to reach
/// its full speed.
const COLD_THREADS_PER_CORE: usize = 16;
pub(crate) const COLD_THREADS_MAX: usize = 128;

/// A point read. It is given a view that was taken after it was queued, and the view's last applied log index.
type PointJob = Box<dyn FnOnce(&View<'_>, Result<u64>, &Progress) + Send>;
/// A chunk of a scan, which is given a snapshot taken when it leaves the queue.
type ScanJob = Box<dyn FnOnce(Snapshot, &Progress) + Send>;

/// A core's handle to the reader threads.
#[derive(Clone)]
pub struct Readers {
    point: flume::Sender<PointJob>,
    scans: Pool,
    background: Pool,
}

/// Starts the reader threads for a store, and returns one handle for each of the `cores`. The cold pool adds at most
/// `cold_readers` threads.
pub(crate) fn start<K: Kv>(
    kv: Arc<WriteBehind<K>>,
    cores: usize,
    cold_readers: usize,
    progress: &Arc<Progress>,
) -> Result<Vec<Readers>> {
    let scans = Pool::start(&kv, progress, "scan", (cores / 2).clamp(2, 16))?;
    let background = Pool::start(&kv, progress, "job-scan", 1)?;
    let cold_threads = (cores * COLD_THREADS_PER_CORE).min(COLD_THREADS_MAX);
    let cold = ColdPool::new(&kv, progress, cold_threads.min(cold_readers));

    let mut handles = Vec::with_capacity(cores);
    for core in 0..cores {
        let (point, queue) = flume::bounded(READ_QUEUE);
        let cold = cold.clone();
        let name = format!("read-{core}");
        spawn_worker(&name, move || serve_point_reads(queue, cold))
            .map_err(|error| Error::thread(name, error))?;
        handles.push(Readers {
            point,
            scans: scans.clone(),
            background: background.clone(),
        });
    }
    Ok(handles)
}

async fn serve_point_reads<K: Kv>(queue: flume::Receiver<PointJob>, cold: Arc<ColdPool<K>>) {
    let mut jobs = VecDeque::new();
    let mut disk_waits = DiskWaits::default();
    loop {
        if jobs.is_empty() {
            let Ok(first) = queue.recv_async().await else {
                return;
            };
            jobs.push_back(first);
        }
        preemption_point().await;
        jobs.extend(
            queue
                .try_iter()
                .take(READS_PER_SNAPSHOT.saturating_sub(jobs.len())),
        );

        let snapshot = cold.kv.snapshot();
        let view = View(&snapshot);
        let index = AppliedState::read_index(&view);

        let mut began = now();
        while let Some(job) = jobs.pop_front() {
            job(&view, index.clone(), &cold.progress);

            let ended = now();
            if disk_waits.has_waited(ended - began) {
                jobs.extend(queue.try_iter().take(READ_QUEUE.saturating_sub(jobs.len())));
                cold.take_over(&mut jobs);

                // Take a new snapshot. The jobs that the pool did not take may have been queued after this view was
                // taken.
                break;
            }
            began = ended;
        }
    }
}

/// Distinguishes a read that waited for the disk from a read that was slow because it decoded a large row. For large
/// rows, more threads would only use more memory.
#[derive(Default)]
struct DiskWaits {
    /// The thread's CPU time at the end of the previous read, if that read was slow. Reading this clock costs a system
    /// call.
    cpu_time: Option<Duration>,
}

impl DiskWaits {
    /// Returns whether a read that took `duration` spent at least half of that time waiting. Call this after each read.
    /// The first of several consecutive slow reads never counts.
    fn has_waited(&mut self, duration: Duration) -> bool {
        let before = self.cpu_time.take();
        if duration < COLD_READ_TIME {
            return false;
        }

        let (after, _) = busy_share();
        self.cpu_time = Some(after);
        before.is_some_and(|before| duration >= 2 * after.saturating_sub(before))
    }
}

/// The threads for point reads that are queued behind a slow read. Each thread starts when it is first needed.
struct ColdPool<K> {
    kv: Arc<WriteBehind<K>>,
    progress: Arc<Progress>,
    jobs: flume::Sender<PointJob>,
    queue: flume::Receiver<PointJob>,
    /// The number of jobs that are queued or running.
    unfinished: Arc<AtomicUsize>,
    threads: AtomicUsize,
    threads_max: usize,
}

impl<K: Kv> ColdPool<K> {
    fn new(
        kv: &Arc<WriteBehind<K>>,
        progress: &Arc<Progress>,
        threads_max: usize,
    ) -> Arc<ColdPool<K>> {
        let (jobs, queue) = flume::bounded(READ_QUEUE);
        Arc::new(ColdPool {
            kv: kv.clone(),
            progress: progress.clone(),
            jobs,
            queue,
            unfinished: Arc::default(),
            threads: AtomicUsize::new(0),
            threads_max,
        })
    }

    /// Moves jobs from the front of `jobs` to the pool, for as long as the pool has room.
    fn take_over(&self, jobs: &mut VecDeque<PointJob>) {
        while !jobs.is_empty() && self.has_thread_for_another_job() {
            let Some(job) = jobs.pop_front() else { return };
            self.unfinished.fetch_add(1, Ordering::Relaxed);

            if let Err(refused) = self.jobs.try_send(job) {
                self.unfinished.fetch_sub(1, Ordering::Relaxed);
                jobs.push_front(refused.into_inner());
                return;
            }
            engine::reach!("cold-read-handed-over");
        }
    }

    /// Starts another thread if all threads are busy and the limit allows it. Returns false if the pool has no thread.
    fn has_thread_for_another_job(&self) -> bool {
        let threads = self.threads.load(Ordering::Relaxed);
        if threads > self.unfinished.load(Ordering::Relaxed) || threads >= self.threads_max {
            return true;
        }

        let kv = self.kv.clone();
        let queue = self.queue.clone();
        let progress = self.progress.clone();
        let unfinished = self.unfinished.clone();
        let started = spawn_worker("cold-read", async move || {
            while let Ok(job) = queue.recv_async().await {
                preemption_point().await;
                let snapshot = kv.snapshot();
                let view = View(&snapshot);
                job(&view, AppliedState::read_index(&view), &progress);
                unfinished.fetch_sub(1, Ordering::Relaxed);
            }
        });

        if let Err(error) = started {
            tracing::warn!(%error, "cannot start another thread to read the metadata: raise the limit on threads");
            return threads > 0;
        }
        self.threads.fetch_add(1, Ordering::Relaxed);
        true
    }
}

impl Readers {
    /// Runs a point read on a view taken after this call. Also returns the view's last applied log index.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&View<'_>) -> Result<T> + Send + 'static,
    ) -> Result<(u64, T)> {
        let (reply, response) = oneshot::channel();
        let job: PointJob = Box::new(move |view, index, progress| {
            let result = index.and_then(|index| Ok((index, read(view)?)));
            respond(result, reply, progress);
        });
        submit(&self.point, job, response).await
    }

    /// Runs a client's scan by calling `chunk` until it returns a value. All calls see the same view, taken after this
    /// call.
    pub async fn scan<T: Send + 'static>(
        &self,
        mut chunk: impl FnMut(&View<'_>) -> Result<Option<T>> + Send + 'static,
    ) -> Result<T> {
        let mut held_snapshot: Option<Snapshot> = None;
        loop {
            let run_chunk = move |fresh_snapshot| {
                let snapshot = held_snapshot.unwrap_or(fresh_snapshot);
                Ok(match chunk(&View(&*snapshot))? {
                    Some(output) => ControlFlow::Break(output),
                    None => ControlFlow::Continue((chunk, Some(snapshot))),
                })
            };
            (chunk, held_snapshot) = match self.scans.run(run_chunk).await? {
                ControlFlow::Break(output) => return Ok(output),
                ControlFlow::Continue(paused) => paused,
            };
        }
    }

    /// Runs one chunk of a background job's scan on a view taken after this call.
    pub async fn background<T: Send + 'static>(
        &self,
        chunk: impl FnOnce(&View<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.background
            .run(move |snapshot| chunk(&View(&*snapshot)))
            .await
    }

    /// Like [`Readers::background`], but reads from `held_snapshot` if it is given. Also returns
    /// the snapshot that was read.
    pub async fn background_in<T: Send + 'static>(
        &self,
        held_snapshot: Option<Snapshot>,
        chunk: impl FnOnce(&View<'_>) -> Result<T> + Send + 'static,
    ) -> Result<(Snapshot, T)> {
        self.background
            .run(move |fresh_snapshot| {
                let snapshot = held_snapshot.unwrap_or(fresh_snapshot);
                let output = chunk(&View(&*snapshot))?;
                Ok((snapshot, output))
            })
            .await
    }
}

/// A queue of scans, and the threads that serve it.
#[derive(Clone)]
struct Pool(flume::Sender<ScanJob>);

impl Pool {
    fn start<K: Kv>(
        kv: &Arc<WriteBehind<K>>,
        progress: &Arc<Progress>,
        name: &str,
        threads: usize,
    ) -> Result<Pool> {
        let (jobs, queue) = flume::bounded::<ScanJob>(READ_QUEUE);
        for number in 0..threads {
            let kv = kv.clone();
            let queue = queue.clone();
            let progress = progress.clone();
            let started = spawn_worker(&format!("{name}-{number}"), async move || {
                while let Ok(job) = queue.recv_async().await {
                    preemption_point().await;
                    job(Box::new(kv.snapshot()), &progress);
                }
            });
            started.map_err(|error| Error::thread(format!("{name}-{number}"), error))?;
        }
        Ok(Pool(jobs))
    }

    async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce(Snapshot) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (reply, response) = oneshot::channel();
        let job: ScanJob =
            Box::new(move |snapshot, progress| respond(read(snapshot), reply, progress));
        submit(&self.0, job, response).await
    }
}

/// Sends the result of a read to its caller, and requests a check of the store if a row is corrupt.
fn respond<T>(result: Result<T>, reply: oneshot::Sender<Result<T>>, progress: &Progress) {
    if let Err(Error::Corrupt { .. }) = result {
        progress.durability.lock().wants_check = true;
    }
    if let Err(Err(error)) = reply.send(result) {
        tracing::warn!(%error, "a metadata read failed after its request was cancelled");
    }
}

/// Queues a job, and waits for its response.
async fn submit<J, T>(
    queue: &flume::Sender<J>,
    job: J,
    response: oneshot::Receiver<Result<T>>,
) -> Result<T> {
    const STOPPING: Error = Error::Unavailable(crate::error::STOPPING);
    let completed = async {
        queue.send_async(job).await.map_err(|_| STOPPING)?;
        response.await.map_err(|_| STOPPING)?
    };

    timeout(DISK_TIMEOUT, completed).await.unwrap_or_else(|_| {
        tracing::error!(
            "a read of the metadata store took over {} s: check the disk",
            DISK_TIMEOUT.as_secs_f64()
        );
        Err(Error::Unavailable("the metadata store does not respond"))
    })
}

#[cfg(test)]
mod tests {
    use engine::io::{block_on, spawn};

    use super::*;
    use crate::state::kv::{Batch, MemoryKv};

    /// Regression: each core read one cold row at a time.
    #[test]
    fn the_reads_behind_a_slow_one_wait_for_the_disk_together() {
        let kv = Arc::new(WriteBehind::new(Arc::new(MemoryKv::new())));
        let readers = start(kv, 1, COLD_THREADS_MAX, &Arc::new(Progress::new(1)))
            .unwrap()
            .remove(0);
        let running = Arc::new(AtomicUsize::new(0));

        let start_read = |_| {
            let readers = readers.clone();
            let running = running.clone();
            let wait_for_disk = move |_: &View<'_>| {
                let count = running.fetch_add(1, Ordering::SeqCst) + 1;
                std::thread::park_timeout(Duration::from_millis(100));
                running.fetch_sub(1, Ordering::SeqCst);
                Ok(count)
            };
            spawn(async move { readers.read(wait_for_disk).await.unwrap().1 })
        };
        let test = async {
            let mut most = 0;
            for read in Vec::from_iter((0..64).map(start_read)) {
                most = most.max(read.await.unwrap());
            }
            most
        };

        let most = block_on(test).unwrap();
        assert!((8..=COLD_THREADS_PER_CORE + 1).contains(&most), "{most}");
    }

    /// Regression: a read that the full pool had refused ran on a view from before it was queued.
    #[test]
    fn a_read_sees_every_earlier_write_although_the_pool_takes_no_more() {
        let kv = Arc::new(WriteBehind::new(Arc::new(MemoryKv::new())));
        let mut cold = ColdPool::new(&kv, &Arc::new(Progress::new(1)), 1);
        let (full, _never_read) = flume::bounded(0);
        Arc::get_mut(&mut cold).unwrap().jobs = full;

        let (jobs, queue) = flume::unbounded::<PointJob>();
        let (found, results) = flume::unbounded();
        let wait_for_disk = || std::thread::park_timeout(Duration::from_millis(20));
        let later_jobs = jobs.clone();
        let write_and_read: PointJob = Box::new(move |_, _, _| {
            wait_for_disk();
            let mut batch = Batch::default();
            batch.put(*b"k", *b"1");
            kv.stage(batch);
            let read: PointJob = Box::new(move |view, _, _| found.send(view.get(b"k")).unwrap());
            later_jobs.send(read).unwrap();
        });

        jobs.send(Box::new(move |_, _, _| wait_for_disk())).unwrap();
        jobs.send(write_and_read).unwrap();
        drop(jobs);
        futures_lite::future::block_on(serve_point_reads(queue, cold));
        assert_eq!(results.recv().unwrap(), Ok(Some(b"1".into())));
    }

    #[test]
    fn a_point_read_does_not_wait_for_scans_and_a_scan_keeps_its_view() {
        let kv = Arc::new(WriteBehind::new(Arc::new(MemoryKv::new())));
        let readers = start(kv.clone(), 1, COLD_THREADS_MAX, &Arc::new(Progress::new(1)))
            .unwrap()
            .remove(0);
        let test = async {
            let (began, running) = flume::unbounded();
            let (release, blocked) = flume::unbounded::<()>();
            let scans = [(); 2].map(|()| {
                let readers = readers.clone();
                let mut gate = Some((began.clone(), blocked.clone()));
                let turn = move |view: &View<'_>| {
                    let Some((began, blocked)) = gate.take() else {
                        return view.get(b"k").map(Some);
                    };
                    began.send(()).unwrap();
                    blocked.recv().unwrap_err();
                    Ok(None)
                };
                spawn(async move { readers.scan(turn).await })
            });
            for _ in &scans {
                running.recv_async().await.unwrap();
            }
            let mut batch = Batch::default();
            batch.put(*b"k", *b"1");
            kv.stage(batch);
            assert!(
                readers
                    .read(|view| view.get(b"k"))
                    .await
                    .unwrap()
                    .1
                    .is_some()
            );
            assert!(
                readers
                    .background(|view| view.get(b"k"))
                    .await
                    .unwrap()
                    .is_some()
            );
            drop(release);
            for scan in scans {
                assert_eq!(scan.await, Some(Ok(None)));
            }
        };
        block_on(timeout(Duration::from_secs(60), test))
            .unwrap()
            .unwrap();
    }
}
