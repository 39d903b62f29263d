//! Tests of the pipeline against a member that answers when the test says so.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use engine::io::{OneshotSender, block_on, oneshot};
use engine::transport::link::Message;
use futures_lite::future::poll_once;

use super::*;
use crate::consensus::group::{Peers, PendingResponse};
use crate::consensus::proposal::Proposal;
use crate::consensus::recovery::fence::Fence;
use crate::consensus::types::{Vote, log_id};
use crate::state::command::Stamp;

/// A reply names no entry: the leader takes the entry from its request.
const SUCCESS: AppendResult = Ok(None);

fn conflict() -> AppendResult {
    Err(openraft::raft::AppendError::Conflict {
        log_id: log_id(1, 1, 2),
        hint: None,
    })
}

struct Member {
    round_trip: Duration,
    unanswered: RefCell<Vec<OneshotSender<Message>>>,
}

impl Member {
    fn answer(&self, at: usize, response: AppendResult) {
        self.unanswered.borrow_mut().remove(at).send(message(
            RpcKind::AppendReply,
            &AppendReply::from(response),
            &[],
        ));
    }

    fn count(&self) -> usize {
        self.unanswered.borrow().len()
    }
}

impl Peers for Member {
    fn call(&self, _: u64, _: Message) -> PendingResponse {
        unreachable!("appends are sent in order")
    }

    fn send(&self, _: u64, _: Message) -> BoxedLocal<io::Result<PendingResponse>> {
        let (sender, response) = oneshot();
        self.unanswered.borrow_mut().push(sender);
        Box::pin(async {
            Ok(
                Box::pin(async { response.await.map_err(|_| io::ErrorKind::BrokenPipe.into()) })
                    as PendingResponse,
            )
        })
    }

    fn round_trip(&self, _: u64) -> Duration {
        self.round_trip
    }

    fn connected(&self) -> Vec<u64> {
        vec![2]
    }
}

type Results = stream::BoxedLocal<RpcResult>;

/// Runs a test with a function that queues the request after an index.
fn with_member(round_trip: Duration, test: impl AsyncFnOnce(&Member, &dyn Fn(u64), &mut Results)) {
    with_pipeline(round_trip, async |member, _, queue, results| {
        let request = |index| queue.send(request_after(index)).expect("queued");
        test(member, &request, results).await;
    });
}

fn request_after(index: u64) -> AppendRequest {
    AppendRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: Some(log_id(1, 1, index)),
        entries: Vec::new(),
        leader_commit: None,
    }
}

fn with_pipeline(
    round_trip: Duration,
    test: impl AsyncFnOnce(&Member, &ProtocolState, flume::Sender<AppendRequest>, &mut Results),
) {
    let directory = tempfile::tempdir().expect("temporary directory");
    block_on(async {
        let member = Rc::new(Member {
            round_trip,
            unanswered: RefCell::default(),
        });
        let fence = Fence::open(
            directory.path().to_owned(),
            false,
            Arc::new(|why| panic!("{why}")),
        )
        .expect("opens");
        let progress = Arc::new(crate::consensus::feed::Progress::new(1));
        let shared = ProtocolState::new(member.clone(), Arc::default(), progress, fence, 1);
        let shared = Rc::new(shared);
        let (queue, requests) = flume::unbounded();
        let mut results = pipeline(shared.clone(), 2, requests.into_stream()).boxed_local();
        test(&member, &shared, queue, &mut results).await;
    })
    .expect("executor");
}

#[test]
fn results_keep_their_order_and_end_at_the_first_conflict() {
    with_member(
        2 * ROUND_TRIP_PER_APPEND,
        async |member, request, results| {
            (1..=3).for_each(request);
            assert!(poll_once(results.next()).await.is_none());
            assert_eq!(member.count(), 3);
            member.answer(2, SUCCESS);
            member.answer(1, conflict());
            assert!(poll_once(results.next()).await.is_none());
            member.answer(0, SUCCESS);
            assert!(matches!(results.next().await, Some(Ok(Ok(Some(id)))) if id.index == 1));
            assert!(matches!(results.next().await, Some(Ok(Err(_)))));
            assert!(results.next().await.is_none());
        },
    );
}

#[test]
fn without_delay_one_request_is_in_flight() {
    with_member(Duration::ZERO, async |member, request, results| {
        request(1);
        request(1);
        assert!(poll_once(results.next()).await.is_none());
        assert_eq!(member.count(), 1);
        member.answer(0, SUCCESS);
        assert!(matches!(results.next().await, Some(Ok(Ok(_)))));
        assert!(poll_once(results.next()).await.is_none());
        assert_eq!(member.count(), 1, "the second request follows");
    });
}

/// Returns the request with the entry at `index`, which `proposer` has proposed.
fn entry_of(proposer: u32, index: u64) -> AppendRequest {
    let stamp = Stamp {
        proposer,
        ..Stamp::at(1)
    };
    let entry = Entry {
        log_id: log_id(1, 1, index),
        payload: Payload::Normal(Proposal::of(1, Vec::new()).stamped(stamp)),
    };
    AppendRequest {
        entries: vec![entry],
        leader_commit: Some(log_id(1, 1, index - 1)),
        ..request_after(index - 1)
    }
}

fn commit_of(index: u64) -> AppendRequest {
    AppendRequest {
        leader_commit: Some(log_id(1, 1, index)),
        ..request_after(index)
    }
}

#[test]
fn a_commit_goes_with_the_next_entry_unless_the_member_waits_for_it() {
    let round_trip = 16 * ROUND_TRIP_PER_APPEND;
    with_pipeline(round_trip, async |member, shared, queue, results| {
        let mut messages_after = async |requests: Vec<AppendRequest>| {
            for request in requests {
                queue.send(request).expect("queued");
            }
            assert!(poll_once(results.next()).await.is_none());
            member.count()
        };
        assert_eq!(messages_after(vec![entry_of(3, 1), commit_of(1)]).await, 1);
        assert_eq!(messages_after(vec![entry_of(3, 2), commit_of(2)]).await, 2);
        shared.awaited_commits.raise(2, 2);
        assert_eq!(messages_after(Vec::new()).await, 3, "a read waits");
        assert_eq!(messages_after(vec![entry_of(2, 3), commit_of(3)]).await, 5);
        assert_eq!(messages_after(vec![entry_of(3, 4), commit_of(4)]).await, 6);
        engine::io::sleep(2 * COMMIT_DELAY).await;
        assert_eq!(messages_after(Vec::new()).await, 7, "no entry has followed");
    });
}

#[test]
fn a_learner_gets_entries_only_when_it_waits_for_them_or_after_a_delay() {
    let round_trip = 16 * ROUND_TRIP_PER_APPEND;
    with_pipeline(round_trip, async |member, shared, queue, results| {
        shared.learners.borrow_mut().insert(2);
        let mut messages_after = async |requests: Vec<AppendRequest>| {
            for request in requests {
                queue.send(request).expect("queued");
            }
            assert!(poll_once(results.next()).await.is_none());
            member.count()
        };

        assert_eq!(
            messages_after(vec![entry_of(3, 1), entry_of(3, 2)]).await,
            1
        );
        shared.awaited_commits.raise(2, 1);
        assert_eq!(
            messages_after(vec![entry_of(3, 3)]).await,
            2,
            "a read waits"
        );
        engine::io::sleep(2 * COMMIT_DELAY).await;
        assert_eq!(messages_after(Vec::new()).await, 3);
    });
}
