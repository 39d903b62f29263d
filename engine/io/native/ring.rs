//! One io_uring and the operations in flight on it.
//!
//! Memory that the kernel reads or writes stays alive and in place until the kernel is done with it, even if the task
//! stops waiting. A completion wakes the task that waits for it.
//!
//! Each socket is watched by a multishot poll (one submission for the life of a connection). The kernel's workers
//! read and write files. Kernel task work runs only inside `enter` (DEFER_TASKRUN), so events do not interrupt
//! the thread and many events cost one wake-up.

use std::io;
use std::os::fd::RawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use io_uring::{EnterFlags, IoUring, cqueue, opcode, squeue, types};
use slab::Slab;

use super::readiness::{Readiness, keep_waker};
use crate::backoff::Backoff;
use crate::buf::Buf;
use crate::io::Permit;
use crate::io::host::descriptor::Descriptor;

/// The number of entries in the submission queue. The completion queue has four times as many, and the kernel keeps any
/// completions that overflow it.
const ENTRIES: u32 = 512;
/// The limit on the ring's kernel workers, which start on demand. It is very high, because one hung drive could use up
/// any limit that all drives share. The operations of each drive are limited instead.
const KERNEL_WORKERS_MAX: u32 = 1 << 14;
/// Tags a completion that has no waiter.
const IGNORED: u64 = u64::MAX;
/// Tags the poll of the doorbell: the eventfd with which other threads wake this thread.
const DOORBELL: u64 = u64::MAX - 1;
/// The number of times that [`retry_set_up`] tries again.
const SETUP_RETRIES: u32 = 6;
const SETUP_BACKOFF: Backoff = Backoff::new(Duration::from_millis(40), Duration::from_secs(2));

/// Poll events, as in poll(2).
const READABLE: u32 = (libc::POLLIN | libc::POLLRDHUP) as u32;
const WRITABLE: u32 = libc::POLLOUT as u32;
const HUNG_UP: u32 = (libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR) as u32;

/// The descriptor and buffer that a file operation keeps alive until it completes.
pub struct Resources {
    #[expect(dead_code, reason = "it keeps the file open")]
    pub file: Arc<Descriptor>,
    pub buf: Buf,
    #[expect(
        dead_code,
        reason = "it counts the operation against its drive's share"
    )]
    pub slot: Permit,
}

enum InFlight {
    Operation(Resources, OperationState),
    /// A poll of a socket for bytes to read.
    Reads(Rc<Readiness>),
    /// A poll of a socket for room to write.
    Writes(Rc<Readiness>),
}

enum OperationState {
    /// Submitted. The waker is that of the waiting task, and is set once the task has polled.
    Waiting(Option<Waker>),
    /// Submitted, but the task has stopped waiting.
    Abandoned,
    /// Completed with the kernel's result, which has not been fetched yet.
    Done(i32),
}

/// A ring that belongs to the thread that created it.
pub struct Ring {
    ring: IoUring,
    entries: Slab<InFlight>,
    /// Number of operations in flight that hold memory.
    in_flight: usize,
    /// Whether the kernel can wait for a batch of completions with a timeout of its own.
    min_wait: bool,
    doorbell: RawFd,
    doorbell_polled: bool,
    /// Tasks whose events were fetched during a submission. The next [`Ring::poll_events`] returns their wakers.
    fetched: Vec<Waker>,
    /// Makes the ring behave as in kernels 5.15 to 5.18, which reject submissions while completions wait to be fetched.
    #[cfg(test)]
    refuses_while_unfetched: bool,
}

/// Whether an error of [`Ring::new`] means that the kernel does not support io_uring, or that a sandbox forbids it.
pub fn is_unavailable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported
    )
}

/// Retries the set-up of a ring while it fails with ENOMEM. When a process exits, the kernel frees its locked memory
/// only after a delay.
pub fn retry_set_up<T>(set_up: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for retry in 1..=SETUP_RETRIES {
        match set_up() {
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                std::thread::sleep(SETUP_BACKOFF.pause(retry));
            }
            result => return result,
        }
    }
    set_up()
}

impl Ring {
    /// Sets up a ring. `doorbell` is an eventfd that outlives it.
    ///
    /// # Errors
    /// Fails if the kernel forbids io_uring, is too old, or lets the user lock too little memory.
    pub fn new(doorbell: RawFd) -> io::Result<Ring> {
        let mut modern = IoUring::builder();
        modern
            .setup_single_issuer()
            .setup_taskrun_flag()
            .setup_defer_taskrun();
        let ring = match build(&mut modern) {
            // Kernels before Linux 6.1 do not support these flags.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                build(&mut IoUring::builder())?
            }
            ring => ring?,
        };

        let params = ring.params();
        if !params.is_feature_ext_arg() || !params.is_feature_nodrop() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let min_wait = params.is_feature_min_timeout();

        if let Err(error) = ring
            .submitter()
            .register_iowq_max_workers(&mut [KERNEL_WORKERS_MAX, 0])
        {
            // Kernels before Linux 5.15 do not support this call.
            tracing::warn!(
                %error,
                "cannot raise the number of io_uring's workers, so a hung drive can hold up the \
                 reads of others; use --io epoll"
            );
        }

        Ok(Ring {
            ring,
            entries: Slab::new(),
            in_flight: 0,
            min_wait,
            doorbell,
            doorbell_polled: false,
            fetched: Vec::new(),
            #[cfg(test)]
            refuses_while_unfetched: false,
        })
    }

    fn submit(&mut self) -> io::Result<usize> {
        #[cfg(test)]
        if self.refuses_while_unfetched && !self.ring.completion().is_empty() {
            return Err(io::Error::from_raw_os_error(libc::EBUSY));
        }
        self.ring.submit()
    }

    fn push(&mut self, entry: &squeue::Entry) {
        loop {
            // SAFETY: `self` keeps any memory that `entry` points to alive until the entry completes.
            if unsafe { self.ring.submission().push(entry) }.is_ok() {
                return;
            }

            // The submission queue is full, so submit it. The kernel returns EBUSY while the completion queue
            // overflows. In that case, fetch the completions. Their tasks are woken after this round.
            let submitted = self.submit();
            if submitted.is_err() {
                if let Err(error) = ignore_transient(submitted) {
                    // Without its ring, a core can do nothing, not even shut down.
                    panic!("io_uring_enter failed: {error}");
                }

                let mut fetched = std::mem::take(&mut self.fetched);
                self.reap(&mut fetched);
                self.fetched = fetched;
            }
        }
    }

    /// Queues an operation that uses `resources`, and returns its key.
    pub fn begin(&mut self, entry: squeue::Entry, resources: Resources) -> usize {
        let key = self.entries.insert(InFlight::Operation(
            resources,
            OperationState::Waiting(None),
        ));
        self.in_flight += 1;
        self.push(&entry.user_data(key as u64));
        key
    }

    /// Polls for the result of an operation.
    pub fn poll_operation(&mut self, key: usize, cx: &Context<'_>) -> Poll<(i32, Resources)> {
        if let InFlight::Operation(_, OperationState::Waiting(waker)) = &mut self.entries[key] {
            *waker = Some(cx.waker().clone());
            return Poll::Pending;
        }

        match self.entries.remove(key) {
            InFlight::Operation(resources, OperationState::Done(result)) => {
                Poll::Ready((result, resources))
            }
            _ => unreachable!("entry {key} is not an awaited operation"),
        }
    }

    /// Stops waiting for an operation. The operation itself continues.
    pub fn abandon(&mut self, key: usize) {
        match &mut self.entries[key] {
            InFlight::Operation(_, OperationState::Done(_)) => {
                self.entries.remove(key);
            }
            InFlight::Operation(_, state) => *state = OperationState::Abandoned,
            _ => unreachable!("entry {key} is not an awaited operation"),
        }
    }

    /// Registers the task to be woken when the socket is readable.
    pub fn watch_reads(&mut self, fd: RawFd, readiness: &Rc<Readiness>, cx: &Context<'_>) {
        keep_waker(&readiness.reader, cx);
        if readiness.reads.get().is_none() {
            let key = self.entries.insert(InFlight::Reads(readiness.clone()));
            readiness.reads.set(Some(key));
            let poll = opcode::PollAdd::new(types::Fd(fd), READABLE)
                .multi(true)
                .build();
            self.push(&poll.user_data(key as u64));
        }
    }

    /// Registers the task to be woken when the socket is writable or its connect completes.
    pub fn watch_writes(&mut self, fd: RawFd, readiness: &Rc<Readiness>, cx: &Context<'_>) {
        keep_waker(&readiness.writer, cx);
        if readiness.writes.get().is_none() {
            let key = self.entries.insert(InFlight::Writes(readiness.clone()));
            readiness.writes.set(Some(key));
            let poll = opcode::PollAdd::new(types::Fd(fd), WRITABLE).build();
            self.push(&poll.user_data(key as u64));
        }
    }

    /// Cancels the polls of a socket that is about to be closed, because they would keep the socket open. Removing the
    /// polls instead does not work: the kernel refuses to remove a poll that has an unreported event.
    pub fn deregister(&mut self, readiness: &Readiness) {
        let keys = [readiness.reads.get(), readiness.writes.get()];
        for key in keys.into_iter().flatten() {
            let cancel = opcode::AsyncCancel::new(key as u64).build();
            self.push(&cancel.user_data(IGNORED));
        }
    }

    /// Submits new entries and fetches completions, without waiting.
    pub fn poll_events(&mut self, wakers: &mut Vec<Waker>) -> io::Result<()> {
        wakers.append(&mut self.fetched);
        let submission = self.ring.submission();
        let needed = !submission.is_empty() || submission.taskrun() || submission.cq_overflow();
        drop(submission);
        if needed {
            ignore_transient(self.submit())?;
        }

        self.reap(wakers);
        Ok(())
    }

    /// Submits new entries and waits until something completes, for at most `timeout`.
    ///
    /// If `batch` is `(count, duration)`, first waits up to `duration` for `count` completions, and then for only one.
    pub fn wait(
        &mut self,
        timeout: Option<Duration>,
        batch: Option<(usize, Duration)>,
        wakers: &mut Vec<Waker>,
    ) -> io::Result<()> {
        self.watch_doorbell();
        if !self.fetched.is_empty() {
            return self.poll_events(wakers);
        }

        let mut args = types::SubmitArgs::new();
        let spec = types::Timespec::from(timeout.unwrap_or_default());
        if timeout.is_some() {
            args = args.timespec(&spec);
        }

        let mut want = 1;
        if self.min_wait
            && let Some((count, duration)) = batch
        {
            want = count;
            args = args.min_wait_usec(u32::try_from(duration.as_micros()).unwrap_or(u32::MAX));
        }

        let mut flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        // Without this flag (available since Linux 6.15), the kernel reports an idle core as waiting for the disk,
        // because the core's polls are in flight.
        if self.in_flight == 0 && self.ring.params().is_feature_no_iowait() {
            flags |= EnterFlags::NO_IOWAIT;
        }

        let queued = self.ring.submission().len() as u32;
        let submitter = self.ring.submitter();
        // SAFETY: `args` is what `EXT_ARG` expects, and `push` keeps the memory of the queued entries alive.
        let entered = unsafe { submitter.enter(queued, want as u32, flags.bits(), Some(&args)) };
        ignore_transient(entered)?;
        self.reap(wakers);
        Ok(())
    }

    fn watch_doorbell(&mut self) {
        if !self.doorbell_polled {
            self.doorbell_polled = true;
            let poll = opcode::PollAdd::new(types::Fd(self.doorbell), READABLE)
                .multi(true)
                .build();
            self.push(&poll.user_data(DOORBELL));
        }
    }

    fn reap(&mut self, wakers: &mut Vec<Waker>) {
        let Ring {
            ring,
            entries,
            in_flight,
            doorbell_polled,
            ..
        } = self;
        for completion in ring.completion() {
            let more = cqueue::more(completion.flags());
            match completion.user_data() {
                IGNORED => {}
                DOORBELL => *doorbell_polled = more,
                key => {
                    let key = usize::try_from(key).unwrap_or(usize::MAX);
                    complete(entries, in_flight, key, completion.result(), more, wakers);
                }
            }
        }
    }
}

fn complete(
    entries: &mut Slab<InFlight>,
    in_flight: &mut usize,
    key: usize,
    result: i32,
    more: bool,
    wakers: &mut Vec<Waker>,
) {
    let Some(entry) = entries.get_mut(key) else {
        return;
    };

    match entry {
        InFlight::Operation(_, state) => {
            *in_flight -= 1;
            match std::mem::replace(state, OperationState::Done(result)) {
                OperationState::Waiting(Some(waker)) => wakers.push(waker),
                OperationState::Waiting(None) => {}
                OperationState::Abandoned => {
                    entries.remove(key);
                }
                OperationState::Done(_) => unreachable!("operation {key} completed twice"),
            }
        }
        InFlight::Reads(readiness) => {
            readiness.readable.set(true);
            if result > 0 && result.cast_unsigned() & HUNG_UP != 0 {
                readiness.hung_up.set(true);
            }
            readiness.take_reader(wakers);
            if !more {
                readiness.reads.set(None);
                entries.remove(key);
            }
        }
        InFlight::Writes(readiness) => {
            if result > 0 && result.cast_unsigned() & HUNG_UP != 0 {
                readiness.hung_up.set(true);
            }
            readiness.take_writer(wakers);
            readiness.writes.set(None);
            entries.remove(key);
        }
    }
}

/// Ignores transient errors: the timeout expired, a signal arrived, or completions must be fetched first.
fn ignore_transient(result: io::Result<usize>) -> io::Result<()> {
    match result {
        Ok(_) => Ok(()),
        Err(error) => match error.raw_os_error() {
            Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN) => Ok(()),
            _ => Err(error),
        },
    }
}

fn build(builder: &mut io_uring::Builder) -> io::Result<IoUring> {
    builder
        .setup_submit_all()
        .setup_cqsize(4 * ENTRIES)
        .dontfork()
        .build(ENTRIES)
}

impl Drop for Ring {
    /// Waits for the operations that still hold memory.
    fn drop(&mut self) {
        let mut wakers = Vec::new();
        while self.in_flight > 0 && self.wait(None, None, &mut wakers).is_ok() {}
        if self.in_flight > 0 {
            // Leak the entries, because the kernel may still write to their memory.
            std::mem::forget(std::mem::take(&mut self.entries));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Wake;

    use rustix::event::{EventfdFlags, eventfd};

    use super::*;
    use crate::io::host::isolation::workers_of;
    use crate::io::{Semaphore, WritePath};

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    /// Regression: kernels 5.15 to 5.18 reject submissions with EBUSY while completions overflow. Pushing to a full
    /// submission queue then spun forever, because it did not drain the completion queue.
    #[test]
    fn a_full_ring_fetches_completions_and_wakes_the_tasks_that_wait_for_them() {
        let doorbell = eventfd(0, EventfdFlags::NONBLOCK).expect("an eventfd");
        let mut ring = match Ring::new(doorbell.as_raw_fd()) {
            // Such a machine uses epoll, and never runs this code.
            Err(error) if is_unavailable(&error) => return,
            ring => ring.expect("a ring"),
        };
        let nop = || opcode::Nop::new().build();
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        let cx = &mut Context::from_waker(&waker);
        let resources = || Resources {
            file: Arc::new(Descriptor::new(
                doorbell.try_clone().expect("clone"),
                workers_of("".as_ref()),
                WritePath::Ring,
            )),
            buf: Buf::empty(),
            slot: Semaphore::new(1).try_acquire(1).expect("free"),
        };
        let key = ring.begin(nop(), resources());
        assert!(ring.poll_operation(key, cx).is_pending());
        ring.submit().expect("submitted");
        ring.refuses_while_unfetched = true;
        for _ in 0..=ENTRIES {
            ring.push(&nop().user_data(IGNORED));
        }
        assert!(
            !woken.0.load(Ordering::Relaxed),
            "tasks must not be woken during a submission"
        );
        let mut wakers = Vec::new();
        ring.wait(None, None, &mut wakers)
            .expect("the ring does not sleep");
        wakers.drain(..).for_each(Waker::wake);
        assert!(woken.0.load(Ordering::Relaxed));
        assert!(matches!(ring.poll_operation(key, cx), Poll::Ready((0, _))));
    }
}
