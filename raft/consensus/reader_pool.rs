//! Thread pools that run blocking reads of the metadata store on behalf of the cores.
//!
//! Each core has a queue and a thread for its point reads, which share a snapshot if they wait together. Client scans and
//! background scans each have one queue for the node, so no class waits behind another.
//! A long scan runs in chunks of one [`crate::state::kv::ScanBudget`] each, and goes to the back of its queue
//! after each chunk. A read or a chunk fails with [`Error::Unavailable`] after [`DISK_TIMEOUT`].

use std::ops::ControlFlow;
use std::sync::Arc;

use engine::io::{preemption_point, spawn_worker, timeout};
use engine::limits::DISK_TIMEOUT;
use tokio::sync::oneshot;

use crate::consensus::applied_state::AppliedState;
use crate::consensus::feed::Progress;
use crate::limits::READ_QUEUE;
use crate::state::kv::{Kv, Reader, Slice, Snapshot, Visit, WriteBehind};
use crate::{Error, Result};

/// A consistent view of a store of any kind.
pub struct View<'a>(&'a dyn Reader);

impl Reader for View<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        self.0.get(key)
    }

    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        self.0.scan_with_tombstones(start, end, visit)
    }
}

/// The most point reads that share a snapshot. It keeps replaced rows in memory for as long as they take.
const READS_PER_SNAPSHOT: usize = 32;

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

/// Starts the threads over a store, and returns a handle for each of the `cores`.
///
/// # Errors
/// No thread can be started.
pub(crate) fn start<K: Kv>(
    kv: Arc<WriteBehind<K>>,
    cores: usize,
    progress: &Arc<Progress>,
) -> Result<Vec<Readers>> {
    let scans = Pool::start(&kv, progress, "scan", (cores / 2).clamp(2, 16))?;
    let background = Pool::start(&kv, progress, "job-scan", 1)?;
    let mut handles = Vec::with_capacity(cores);
    for core in 0..cores {
        let (point, queue) = flume::bounded(READ_QUEUE);
        let kv = kv.clone();
        let progress = progress.clone();
        let name = format!("read-{core}");
        spawn_worker(&name, move || serve_point_reads(kv, queue, progress))
            .map_err(|error| Error::thread(name, error))?;
        handles.push(Readers {
            point,
            scans: scans.clone(),
            background: background.clone(),
        });
    }
    Ok(handles)
}

async fn serve_point_reads<K: Kv>(
    kv: Arc<WriteBehind<K>>,
    queue: flume::Receiver<PointJob>,
    progress: Arc<Progress>,
) {
    let mut jobs = Vec::new();
    while let Ok(first) = queue.recv_async().await {
        preemption_point().await;
        jobs.push(first);
        jobs.extend(queue.try_iter().take(READS_PER_SNAPSHOT - 1));
        let snapshot = kv.snapshot();
        let view = View(&snapshot);
        let index = AppliedState::read_index(&view);
        for job in jobs.drain(..) {
            job(&view, index.clone(), &progress);
        }
    }
}

impl Readers {
    /// Runs a point read on a view taken after this call. Also returns the view's last applied log index.
    ///
    /// # Errors
    /// `read` fails, or the threads have stopped.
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
    ///
    /// # Errors
    /// `chunk` fails, or the threads have stopped.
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
    ///
    /// # Errors
    /// `chunk` fails, or the thread has stopped.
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
    ///
    /// # Errors
    /// `chunk` fails, or the thread has stopped.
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

/// Sends the result of a read to its caller, and asks for a check of the store if a row is corrupt.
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
    use std::time::Duration;

    use engine::io::{block_on, spawn};

    use super::*;
    use crate::state::kv::{Batch, MemoryKv};

    #[test]
    fn a_point_read_does_not_wait_for_scans_and_a_scan_keeps_its_view() {
        let kv = Arc::new(WriteBehind::new(Arc::new(MemoryKv::new())));
        let readers = start(kv.clone(), 1, &Arc::new(Progress::new(1)))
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
