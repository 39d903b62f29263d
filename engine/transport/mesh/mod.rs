//! The mesh: request/reply messaging between the cores of a node, over bounded mailboxes.
//!
//! Each core has two mailboxes: one for the requests sent to it, and one for the replies to its own requests. A core
//! has `capacity` permits for each target core and [`Lane`]. A request takes one permit, and keeps it until the reply
//! has arrived, even if the caller has stopped waiting. Each mailbox has room for as many messages as the permits
//! allow.
//!
//! Guarantees:
//! - A message in flight never waits for mailbox space, so two cores that flood each other cannot deadlock.
//! - Every request gets a reply or [`Error::Closed`].
//! - Requests from one core to another arrive in the order in which they obtained their permits.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use crate::error::{Error, Result};
use crate::io::{self, OneshotSender, Permit, Receiver, Semaphore, Sender, mailboxes, oneshot};
use crate::limits::QUEUE_TIMEOUT;

/// A kind of request with its own permits, so that requests in one lane do not wait for those in the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Requests that complete quickly.
    Read,
    /// Requests that wait for the disk or for a commit.
    Write,
}

const LANES: usize = 2;

struct Call<Q> {
    from: usize,
    /// Slot in the caller's table of open requests.
    slot: u32,
    request: Q,
}

struct Reply<R> {
    slot: u32,
    reply: Option<R>,
}

/// One core's endpoint of a mesh before it starts. It is created before the executors and then moved to its core.
pub struct MeshInit<Q, R> {
    core: usize,
    capacity: usize,
    to_cores: Vec<Sender<Call<Q>>>,
    replies_to: Vec<Sender<Reply<R>>>,
    calls: Receiver<Call<Q>>,
    replies: Receiver<Reply<R>>,
}

/// Creates the endpoints of a mesh of `cores` cores. A core has at most `capacity` requests per lane in flight to each
/// other core.
///
/// # Panics
/// Panics if `cores` or `capacity` is 0.
pub fn mesh<Q: Send + 'static, R: Send + 'static>(
    cores: usize,
    capacity: usize,
) -> Vec<MeshInit<Q, R>> {
    assert!(cores > 0 && capacity > 0);

    let room = LANES * capacity * cores.saturating_sub(1).max(1);
    let (to_cores, calls) = mailboxes(cores, room);
    let (replies_to, replies) = mailboxes(cores, room);

    calls
        .into_iter()
        .zip(replies)
        .enumerate()
        .map(|(core, (calls, replies))| MeshInit {
            core,
            capacity,
            to_cores: to_cores.clone(),
            replies_to: replies_to.clone(),
            calls,
            replies,
        })
        .collect()
}

/// A request that waits for its reply.
struct OpenRequest<R> {
    caller: OneshotSender<Option<R>>,
    _permit: Permit,
}

/// The open requests of a core by slot.
struct OpenTable<R> {
    slots: Vec<Option<OpenRequest<R>>>,
    free: Vec<u32>,
}

impl<R> OpenTable<R> {
    fn insert(&mut self, open: OpenRequest<R>) -> u32 {
        if let Some(slot) = self.free.pop() {
            self.slots[slot as usize] = Some(open);
            return slot;
        }
        self.slots.push(Some(open));
        self.slots.len() as u32 - 1
    }

    fn remove(&mut self, slot: u32) -> OpenRequest<R> {
        self.free.push(slot);
        self.slots[slot as usize]
            .take()
            .expect("one reply for each request")
    }
}

/// Not `FnMut`, because a request to the same core calls the handler directly, in addition to the task that serves the
/// other cores.
type Handler<Q, R> = Rc<dyn Fn(Q, Replier<R>)>;

struct MeshInner<Q, R> {
    core: usize,
    capacity: usize,
    to_cores: Vec<Sender<Call<Q>>>,
    permits: Vec<[Semaphore; LANES]>,
    open: Rc<RefCell<OpenTable<R>>>,
    calls_waiting: Rc<Cell<usize>>,
    handler: Handler<Q, R>,
}

/// A running core's end of a mesh.
pub struct Mesh<Q, R>(Rc<MeshInner<Q, R>>);

impl<Q, R> Clone for Mesh<Q, R> {
    fn clone(&self) -> Self {
        Mesh(self.0.clone())
    }
}

/// The queue depths of one core.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Depths {
    /// Requests from other cores that were queued when this core last received one.
    pub requests: usize,
    /// This core's requests without a reply yet, by target core.
    pub open: Vec<usize>,
}

impl<Q: Send + 'static, R: Send + 'static> MeshInit<Q, R> {
    /// The core that this end is for.
    pub fn core(&self) -> usize {
        self.core
    }

    /// Starts this core's endpoint. Call it on that core. `handler` replies through the [`Replier`], either immediately
    /// or from a task, and must not block.
    pub fn start(self, handler: impl Fn(Q, Replier<R>) + 'static) -> Mesh<Q, R> {
        let handler: Handler<Q, R> = Rc::new(handler);
        let open = Rc::new(RefCell::new(OpenTable {
            slots: Vec::new(),
            free: Vec::new(),
        }));
        let calls_waiting = Rc::new(Cell::new(0));
        let waiting = calls_waiting.clone();

        io::spawn(serve_calls(
            self.calls,
            self.replies_to,
            handler.clone(),
            waiting,
        ));
        io::spawn(take_replies(self.replies, open.clone()));

        Mesh(Rc::new(MeshInner {
            core: self.core,
            capacity: self.capacity,
            permits: self
                .to_cores
                .iter()
                .map(|_| std::array::from_fn(|_| Semaphore::new(self.capacity)))
                .collect(),
            to_cores: self.to_cores,
            open,
            calls_waiting,
            handler,
        }))
    }
}

async fn serve_calls<Q: Send, R: Send>(
    mut calls: Receiver<Call<Q>>,
    replies_to: Vec<Sender<Reply<R>>>,
    handler: Handler<Q, R>,
    waiting: Rc<Cell<usize>>,
) {
    while let Some(Call {
        from,
        slot,
        request,
    }) = calls.recv().await
    {
        waiting.set(calls.depth());
        let target = ReplyTarget::Core {
            replies: replies_to[from].clone(),
            slot,
        };
        handler(request, Replier(Some(target)));
        io::yield_if_needed().await;
    }
}

async fn take_replies<R: Send>(mut replies: Receiver<Reply<R>>, open: Rc<RefCell<OpenTable<R>>>) {
    while let Some(Reply { slot, reply }) = replies.recv().await {
        let request = open.borrow_mut().remove(slot);
        request.caller.send(reply);
        io::yield_if_needed().await;
    }
}

enum ReplyTarget<R> {
    Caller(OneshotSender<Option<R>>),
    Core {
        replies: Sender<Reply<R>>,
        slot: u32,
    },
}

/// Sends the reply to one request. If it is dropped without replying, the caller gets [`Error::Closed`].
pub struct Replier<R>(Option<ReplyTarget<R>>);

impl<R> Replier<R> {
    /// Replies. A caller that has stopped waiting is not an error.
    pub fn send(mut self, reply: R) {
        self.deliver(Some(reply));
    }

    fn deliver(&mut self, reply: Option<R>) {
        match self.0.take() {
            Some(ReplyTarget::Caller(caller)) => caller.send(reply),
            Some(ReplyTarget::Core { replies, slot }) => {
                // There is room for the reply to every open request, so this fails only if the calling core has
                // stopped.
                let _ = replies.try_send(Reply { slot, reply });
            }
            None => {}
        }
    }
}

impl<R> Drop for Replier<R> {
    fn drop(&mut self) {
        self.deliver(None);
    }
}

impl<Q: Send + 'static, R: Send + 'static> Mesh<Q, R> {
    /// The number of this core.
    pub fn core(&self) -> usize {
        self.0.core
    }

    /// Number of cores.
    pub fn cores(&self) -> usize {
        self.0.to_cores.len()
    }

    /// Sends a request to `core` and waits for its reply. A request to this core calls the handler directly.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if the request could not be sent within [`QUEUE_TIMEOUT`], and [`Error::Closed`] if no
    /// reply will arrive.
    ///
    /// # Panics
    /// Panics if there is no such core.
    pub async fn call(&self, core: usize, lane: Lane, request: Q) -> Result<R> {
        let (caller, reply) = oneshot();
        self.send(core, lane, request, caller).await?;
        reply.await.ok().flatten().ok_or(Error::Closed)
    }

    async fn send(
        &self,
        core: usize,
        lane: Lane,
        request: Q,
        caller: OneshotSender<Option<R>>,
    ) -> Result<()> {
        let shared = &self.0;
        if core == shared.core {
            (shared.handler)(request, Replier(Some(ReplyTarget::Caller(caller))));
            return Ok(());
        }

        let permit = shared.permits[core][lane as usize]
            .acquire_within(1, QUEUE_TIMEOUT)
            .await;
        let permit = permit.ok_or(Error::Busy("another core has too many requests"))?;
        let slot = shared.open.borrow_mut().insert(OpenRequest {
            caller,
            _permit: permit,
        });
        let call = Call {
            from: shared.core,
            slot,
            request,
        };

        if shared.to_cores[core].try_send(call).is_err() {
            // The permit guarantees room in the mailbox, so the receiver must have stopped.
            shared.open.borrow_mut().remove(slot);
            return Err(Error::Closed);
        }
        Ok(())
    }

    /// Returns the current queue depths.
    pub fn depths(&self) -> Depths {
        let shared = &self.0;
        let open = shared
            .permits
            .iter()
            .map(|lanes| {
                let available: usize = lanes.iter().map(Semaphore::available).sum();
                LANES * shared.capacity - available
            })
            .collect();
        Depths {
            requests: shared.calls_waiting.get(),
            open,
        }
    }
}

#[cfg(test)]
mod tests;
