//! Pipelined replication: the leader sends further append requests to a member before the earlier requests are
//! answered.
//!
//! Requests arrive in order ([`super::Peers::send`]), and their results are returned in order. The
//! number in flight grows with the round-trip time. On a fast link only one request is in flight,
//! so that the entries that accumulate meanwhile share a message and a sync.
//!
//! A request that only announces a commit is held back for up to [`COMMIT_DELAY`]. It is dropped if a request with new
//! entries announces the commit in the meantime. It is sent immediately if the member is waiting for that commit
//! ([`AwaitedCommits`](super::protocol::AwaitedCommits)).
//!
//! Entries for a learner are held back in the same way, because no commit waits for a learner. The number of messages
//! that the leader sends therefore grows with the number of learners that are serving a request, and not with the
//! number of nodes times the number of writes.

use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use engine::io::{now, timeout};
use engine::limits::LINK_BULK_BYTES;
use futures_lite::future::BoxedLocal;
use futures_lite::{FutureExt, Stream, StreamExt, stream};
use openraft::errors::RPCError;
use openraft::raft::AppendEntriesRequest;

use super::message::{Append, AppendReply, RpcKind, last_of};
use super::peers::{RPC_TIMEOUT, message, send, unreachable_error};
use super::protocol::ProtocolState;
use super::validate;
use crate::consensus::types::{AppendResult, Entry, LogId, Payload, TypeConfig};
use crate::consensus::wal::record::{MAX_PAYLOAD_BYTES, entry_bytes};
use crate::limits::{APPEND_ENTRIES_MAX, APPENDS_IN_FLIGHT, ROUND_TRIP_PER_APPEND};

/// The longest time for which the announcement of a commit is held back, if the member is not waiting for it.
const COMMIT_DELAY: Duration = Duration::from_millis(20);
/// A learner whose last request had this many entries is catching up, and receives the next request immediately.
const CATCH_UP_ENTRIES: usize = 128;

// A single entry must fit into one message. Further entries that do not fit follow in the next message.
const _: () = assert!(MAX_PAYLOAD_BYTES <= LINK_BULK_BYTES);

type AppendRequest = AppendEntriesRequest<TypeConfig>;
type PendingAppend = BoxedLocal<io::Result<AppendResult>>;
/// The result of one request, in the form that openraft expects.
pub(super) type RpcResult = Result<AppendResult, RPCError<TypeConfig>>;

/// Returns whether a member should be told immediately when the entry is committed.
fn is_awaited_by(entry: &Entry, member: u64) -> bool {
    match &entry.payload {
        Payload::Normal(proposal) => proposal.is_proposed_by(member),
        Payload::Blank | Payload::Membership(_) => true,
    }
}

/// Shortens a request to the entries that fit into one message, and returns a request for the remaining entries.
pub(super) fn split_append(request: &mut AppendRequest) -> Option<AppendRequest> {
    let mut bytes = 0;
    let mut fitting_entries = 0;
    for entry in request.entries.iter().take(APPEND_ENTRIES_MAX) {
        bytes += entry_bytes(entry);
        if bytes > LINK_BULK_BYTES {
            break;
        }
        fitting_entries += 1;
    }

    let entries = request.entries.split_off(fitting_entries);
    if entries.is_empty() {
        return None;
    }
    Some(AppendRequest {
        entries,
        prev_log_id: last_of(request),
        vote: request.vote,
        leader_commit: request.leader_commit,
    })
}

/// Sends a request that fits into one message. Returns a future for the validated response.
pub(super) async fn send_append(
    shared: Rc<ProtocolState>,
    member: u64,
    request: AppendRequest,
) -> io::Result<PendingAppend> {
    let (append, entries) = Append::encode(&request);
    let append = message(RpcKind::Append, &append, &entries);

    let sent = shared.steady_now();
    let reply = send::<AppendReply>(
        &*shared.peers,
        member,
        append,
        RpcKind::AppendReply,
        RPC_TIMEOUT,
    )
    .await?;

    Ok(Box::pin(async move {
        let reply = reply.await?;
        let response = reply.result_of(&request)?;
        validate::append_reply(&request, &response)?;
        shared.record_clock(member, reply.unix_ms);
        shared.record_monotonic(member, reply.monotonic, sent);
        Ok(response)
    }))
}

/// Sends the requests of `input` to a member, and returns their results. The stream ends after the
/// first request that does not succeed.
pub(super) fn pipeline(
    shared: Rc<ProtocolState>,
    member: u64,
    input: impl Stream<Item = AppendRequest> + Unpin,
) -> impl Stream<Item = RpcResult> {
    let mut pipeline = Pipeline {
        shared,
        member,
        input: Some(input),
        rest: None,
        held: None,
        learner_due: None,
        sent: None,
        in_flight: VecDeque::new(),
    };
    stream::poll_fn(move |cx| pipeline.poll_result(cx))
}

struct Pipeline<S> {
    shared: Rc<ProtocolState>,
    member: u64,
    /// The requests to send; `None` once the stream has ended or a request has failed.
    input: Option<S>,
    /// The part of the last request that did not fit into one message.
    rest: Option<AppendRequest>,
    held: Option<HeldCommit>,
    /// Completes when the next request may be sent to a learner.
    learner_due: Option<BoxedLocal<()>>,
    /// What the member will know once it has received all requests sent so far; `None` before the first request.
    sent: Option<Sent>,
    in_flight: VecDeque<Stage>,
}

/// A request that only announces a commit.
struct HeldCommit {
    request: AppendRequest,
    /// Completes when the request must be sent.
    due: BoxedLocal<()>,
}

#[derive(Clone, Copy)]
struct Sent {
    last: Option<LogId>,
    committed: Option<LogId>,
}

/// Returns whether the only new information in a request is a later commit index.
fn only_commits(request: &AppendRequest, sent: Sent) -> bool {
    request.entries.is_empty()
        && request.prev_log_id == sent.last
        && request.leader_commit > sent.committed
}

/// A request in flight.
enum Stage {
    /// The request is still being sent, so a later request could overtake it.
    Sending(BoxedLocal<io::Result<PendingAppend>>),
    Sent(PendingAppend),
}

impl<S: Stream<Item = AppendRequest> + Unpin> Pipeline<S> {
    fn poll_result(&mut self, cx: &mut Context<'_>) -> Poll<Option<RpcResult>> {
        while self.poll_send(cx).is_ready() {}

        let response = match self.in_flight.front_mut() {
            Some(Stage::Sent(response)) => ready!(response.poll(cx)),
            None if self.input.is_none() => return Poll::Ready(None),
            _ => return Poll::Pending,
        };
        self.in_flight.pop_front();

        // Log only timeouts and invalid responses. The transport already logs a missing or broken link.
        if let Err(error) = &response
            && matches!(
                error.kind(),
                io::ErrorKind::TimedOut | io::ErrorKind::InvalidData
            )
        {
            tracing::warn!(%error, "cannot replicate to member {}: see that member's log", self.member);
        }

        if !matches!(response, Ok(Ok(_))) {
            self.stop();
        }
        Poll::Ready(Some(response.map_err(|error| unreachable_error(&error))))
    }

    fn stop(&mut self) {
        self.learner_due = None;
        self.input = None;
        self.rest = None;
        self.held = None;
        self.in_flight.clear();
    }

    /// Returns the next request to send; `None` at the end of the input.
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Option<AppendRequest>> {
        if let Some(rest) = self.rest.take() {
            return Poll::Ready(Some(rest));
        }

        // The input stream reads entries from the log only when it is polled, so entries accumulate while a learner
        // waits.
        if let Some(due) = &mut self.learner_due {
            ready!(due.poll(cx));
            self.learner_due = None;
        }

        while let Some(input) = &mut self.input
            && let Poll::Ready(next) = input.poll_next(cx)
        {
            match (next, self.sent) {
                (Some(request), Some(sent)) if only_commits(&request, sent) => {
                    self.hold(request, sent)
                }
                (Some(request), _) => {
                    self.held = None;
                    return Poll::Ready(Some(request));
                }
                (None, _) => self.input = None,
            }
        }

        // A held commit is sent when it is due, or when the input has ended.
        if self.input.is_some() {
            let Some(held) = &mut self.held else {
                return Poll::Pending;
            };
            ready!(held.due.poll(cx));
        }
        Poll::Ready(self.held.take().map(|held| held.request))
    }

    fn hold(&mut self, request: AppendRequest, sent: Sent) {
        if let Some(held) = &mut self.held {
            held.request = request;
            return;
        }
        let due = self.due_after(sent);
        self.held = Some(HeldCommit { request, due });
    }

    /// Returns a future that completes once the member is waiting for a later commit than it has been sent, or after
    /// [`COMMIT_DELAY`].
    fn due_after(&self, sent: Sent) -> BoxedLocal<()> {
        let shared = self.shared.clone();
        let member = self.member;
        let sent_index = sent.committed.map_or(0, |id| id.index);
        let deadline = now() + COMMIT_DELAY;

        Box::pin(async move {
            let awaited = shared.awaited_commits.exceeds(member, sent_index);
            // A timeout is not an error: it also makes the request due.
            let _ = timeout(deadline - now(), awaited).await;
        })
    }

    /// Starts sending the next request. Returns `Ready` if a request was started.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // Finish sending the previous request first, so that the next request cannot overtake it.
        if let Some(stage) = self.in_flight.back_mut()
            && let Stage::Sending(sending) = stage
        {
            *stage = Stage::Sent(match ready!(sending.poll(cx)) {
                Ok(response) => response,
                Err(error) => {
                    self.input = None;
                    self.rest = None;
                    self.held = None;
                    Box::pin(async { Err(error) })
                }
            });
        }

        // Allow more requests in flight on a link with a longer round-trip time.
        let depth = 1 + self.shared.peers.round_trip(self.member).as_micros()
            / ROUND_TRIP_PER_APPEND.as_micros();
        if self.in_flight.len() >= APPENDS_IN_FLIGHT.min(depth as usize) {
            return Poll::Pending;
        }
        let Some(mut request) = ready!(self.poll_request(cx)) else {
            return Poll::Pending;
        };
        engine::reach!("appends-pipelined", !self.in_flight.is_empty());

        self.rest = split_append(&mut request);
        let last = last_of(&request);
        let sent = Sent {
            last,
            committed: request.leader_commit.min(last),
        };
        self.sent = Some(sent);

        let is_catching_up = self.rest.is_some() || request.entries.len() >= CATCH_UP_ENTRIES;
        if !is_catching_up && self.shared.learners.borrow().contains(&self.member) {
            engine::reach!("learner-paced");
            self.learner_due = Some(self.due_after(sent));
        }

        let mut entries = request.entries.iter();
        if let Some(entry) = entries.rfind(|entry| is_awaited_by(entry, self.member)) {
            let awaited_commits = &self.shared.awaited_commits;
            awaited_commits.raise(self.member, entry.log_id.index);
        }

        let stage = Stage::Sending(Box::pin(send_append(
            self.shared.clone(),
            self.member,
            request,
        )));
        self.in_flight.push_back(stage);
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests;
