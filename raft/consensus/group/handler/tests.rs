//! Tests of the RPC handler on a real node, with its log and apply thread, including randomly generated messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine::drives::Disk;
use engine::ids::{Origin, mix64};
use engine::io::{run_executors, sleep};
use futures_lite::future::{BoxedLocal, poll_once, zip};
use parking_lot::Mutex;

use super::*;
use crate::assemble;
use crate::consensus::group::message::{PeerState, Voters};
use crate::consensus::group::{Peers, ProposalResult, Unavailable};
use crate::consensus::node::{GroupConfig, NoPeers, Node, Starting};
use crate::consensus::proposal::Proposal;
use crate::consensus::types::{Entry, Membership, Payload, log_id};
use crate::state::command::{self, Command};
use crate::state::kv::MemoryKv;

/// Runs `test` on a new node: 1 founds a group and leads it, and 2 waits for a leader. Returns the node's fatal errors.
fn on_node<F: Future<Output = ()> + 'static>(
    id: u64,
    test: impl Fn(RpcHandler) -> F + Clone + Send + 'static,
) -> Vec<String> {
    on_node_with_peers(
        id,
        || NoPeers,
        move |starting, _| test(starting.rpc_handler()),
    )
}

/// Like [`on_node`], with the peers that `peers` makes.
fn on_node_with_peers<P: Peers + 'static, F: Future<Output = ()> + 'static>(
    id: u64,
    peers: fn() -> P,
    test: impl Fn(&Starting, Rc<P>) -> F + Clone + Send + 'static,
) -> Vec<String> {
    let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("temporary directory");
    let fatal = Arc::new(Mutex::new(Vec::new()));
    let reported = fatal.clone();
    let on_fatal = Arc::new(move |why: &str| reported.lock().push(why.to_owned()));
    let mut config = GroupConfig::new(
        id,
        directory.path().join("raft"),
        Disk::new(directory.path()),
        1,
        on_fatal,
    );
    config.founds = id == 1;
    config.wal.segment_bytes = 256 << 10;
    let init = Arc::new(Mutex::new(Some(
        assemble(config, Arc::new(MemoryKv::new()))
            .expect("assembles")
            .0,
    )));
    let executors = run_executors(1, move |_| {
        let init = init.lock().take().expect("one core");
        let test = test.clone();
        async move {
            let peers = Rc::new(peers());
            let starting = init
                .open(async { Ok(()) }, peers.clone())
                .await
                .expect("opens");
            test(&starting, peers).await;
            starting
                .rpc_handler()
                .0
                .raft
                .group
                .is_initialized()
                .await
                .expect("Raft still runs");
            starting.node().stop().await.expect("stops");
        }
    });
    executors.expect("starts").join().expect("no core fails");
    // A follower rightly stops if the leader contradicts committed entries, or sends it a later generation as it
    // starts.
    let is_right = |why: &String| why.contains("diverged") || why.contains("later version");
    let fatal = fatal.lock();
    assert!(fatal.iter().all(is_right), "{fatal:?}");
    fatal.clone()
}

/// Opens the node's fence by reporting member 3 as the only voter, with this term and log.
fn open_fence(handler: &RpcHandler, term: u64, last: Option<LogId>) {
    let vote = Vote::new(term, 3).into();
    let voters = vec![Voters { members: vec![3] }];
    let state = PeerState {
        vote,
        voters,
        last: last.map(Into::into),
        confirmed: true,
        ..PeerState::default()
    };
    handler
        .0
        .raft
        .shared
        .fence
        .try_open(&BTreeMap::from([(3, state)]));
}

async fn is_granted(handler: &RpcHandler, term: u64, last: Option<LogId>) -> bool {
    let request = message(
        RpcKind::Vote,
        &RequestVote::from(VoteRequest::new(Vote::new(term, 3), last)),
        &[],
    );
    let response = handler.handle(3, request).await.expect("answers");
    VoteResponse::from(decode::<VoteReply>(&response.body).expect("reads")).vote_granted
}

fn append(
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry>,
    leader_commit: Option<LogId>,
) -> Message {
    let (head, entries) = Append::encode(&AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit,
    });
    message(RpcKind::Append, &head, &entries)
}

#[test]
fn an_unconfirmed_member_acts_as_if_it_had_the_vote_and_the_log_of_its_peers() {
    on_node(2, async |handler| {
        let short = Some(log_id(1, 3, 8));
        let long = Some(log_id(1, 3, 9));
        let follows = async |term| {
            handler
                .handle(3, append(Vote::new_committed(term, 3), None, vec![], None))
                .await
                .is_ok()
        };
        assert!(!is_granted(&handler, 6, long).await && !follows(6).await);
        open_fence(&handler, 5, long);
        assert!(
            !is_granted(&handler, 4, long).await
                && !is_granted(&handler, 6, short).await
                && !follows(4).await
        );
        assert!(is_granted(&handler, 6, long).await && follows(6).await);
    });
}

#[test]
fn a_follower_stops_when_the_leader_replaces_a_committed_entry() {
    on_node(2, async |handler| {
        open_fence(&handler, 0, None);
        let first_entry = |term| {
            let entry = Entry {
                log_id: log_id(term, 3, 0),
                payload: Payload::Blank,
            };
            append(
                Vote::new_committed(term, 3),
                None,
                vec![entry],
                Some(log_id(term, 3, 0)),
            )
        };
        handler.handle(3, first_entry(1)).await.expect("appends");
        handler
            .0
            .raft
            .group
            .wait(None)
            .applied_index(Some(0), "applied")
            .await
            .expect("applies");
        let error = handler.handle(3, first_entry(2)).await.expect_err("stops");
        assert!(error.to_string().contains("diverged"), "{error}");
    });
}

/// Regression: an append that was cancelled while it waited for the disk was not recorded. The next one could then
/// contradict it, and Raft committed an entry that its log did not hold.
#[test]
fn a_cancelled_append_still_binds_its_leader() {
    on_node(2, async |handler| {
        open_fence(&handler, 0, None);
        let leader = Vote::new_committed(2, 3);
        let entries = [log_id(1, 3, 0), log_id(1, 3, 1), log_id(2, 3, 2)];
        let entries = entries.map(|log_id| Entry {
            log_id,
            payload: Payload::Blank,
        });
        assert!(
            poll_once(handler.handle(3, append(leader, None, entries.into(), None)))
                .await
                .is_none()
        );
        let contradiction = append(leader, None, Vec::new(), Some(log_id(2, 3, 1)));
        let error = handler
            .handle(3, contradiction)
            .await
            .expect_err("is refused");
        assert!(error.to_string().contains("contradicts"), "{error}");
    });
}

/// A leader that answers only requests for a read index, with this index.
struct ReadIndexLeader(Cell<u64>);

impl Peers for ReadIndexLeader {
    fn call(&self, member: u64, request: Message) -> BoxedLocal<io::Result<Message>> {
        if request.kind != RpcKind::Read as u16 {
            return NoPeers.call(member, request);
        }
        let response = message(
            RpcKind::ReadIndex,
            &ReadIndex {
                index: Some(self.0.get()),
            },
            &[],
        );
        Box::pin(async { Ok(response) })
    }

    fn send(
        &self,
        member: u64,
        request: Message,
    ) -> BoxedLocal<io::Result<crate::PendingResponse>> {
        NoPeers.send(member, request)
    }

    fn round_trip(&self, _: u64) -> Duration {
        Duration::ZERO
    }

    fn connected(&self) -> Vec<u64> {
        Vec::new()
    }
}

/// Runs `test` on a learner that has applied entry 0, and whose leader gives the read index 100 at first.
fn on_lagging_learner<F: Future<Output = ()> + 'static>(
    test: fn(Node, Rc<Monitor>, Rc<ReadIndexLeader>) -> F,
) {
    on_node_with_peers(
        2,
        || ReadIndexLeader(Cell::new(100)),
        move |starting, leader| {
            let handler = starting.rpc_handler();
            let node = starting.node();
            async move {
                open_fence(&handler, 0, None);
                let members = Membership::new_with_defaults(vec![BTreeSet::from([3])], [2]);
                let entry = Entry {
                    log_id: log_id(1, 3, 0),
                    payload: Payload::Membership(members),
                };
                let request = append(
                    Vote::new_committed(1, 3),
                    None,
                    vec![entry],
                    Some(log_id(1, 3, 0)),
                );
                handler.handle(3, request).await.expect("appends");
                handler
                    .0
                    .raft
                    .group
                    .wait(None)
                    .applied_index(Some(0), "applied")
                    .await
                    .expect("applies");
                test(node, handler.0.monitor.clone(), leader).await;
            }
        },
    );
}

/// Regression: the index of a leader that was replaced lay beyond the log of its successor, and the node stayed behind
/// for ever.
#[test]
fn a_node_is_behind_until_it_has_applied_the_lowest_read_index() {
    on_lagging_learner(|_, monitor, leader| async move {
        assert_eq!(monitor.test_quorum().await, Some(100));
        sleep(Duration::from_secs(6)).await;
        for (index, state) in [
            (100, Some(Unavailable::Behind)),
            (50, Some(Unavailable::Behind)),
            (0, None),
        ] {
            leader.0.set(index);
            assert_eq!(monitor.test_quorum().await, Some(index));
            assert_eq!(monitor.unavailable(), state, "at the read index {index}");
        }
    });
}

/// Regression: a node that started under such a leader never began to serve.
#[test]
fn a_starting_node_renews_a_read_index_that_the_log_does_not_reach() {
    on_lagging_learner(|node, _, leader| async move {
        let mut barrier = std::pin::pin!(node.read_barrier());
        assert!(timeout(Duration::from_secs(1), &mut barrier).await.is_err());
        leader.0.set(0);
        timeout(Duration::from_secs(30), barrier)
            .await
            .expect("ends")
            .expect("passes");
    });
}

/// Generates messages that are valid more often than not.
struct Generator(u64);

impl Generator {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = mix64(self.0.wrapping_add(0x9e37_79b9_7f4a_7c15));
        self.0 % bound
    }

    /// Returns `value` most of the time, otherwise an adjacent or extreme value.
    fn near(&mut self, value: u64) -> u64 {
        let others = [
            0,
            value.saturating_add(1),
            value.saturating_sub(1),
            u64::MAX,
        ];
        others
            .get(self.below(60) as usize)
            .copied()
            .unwrap_or(value)
    }

    fn id(&mut self, like: Option<LogId>) -> Option<LogId> {
        let like = like.filter(|_| self.below(20) > 0)?;
        Some(log_id(
            self.near(like.leader_id.term),
            self.near(like.leader_id.node_id),
            self.near(like.index),
        ))
    }

    fn damage(&mut self, bytes: &mut [u8]) {
        while !bytes.is_empty() && self.below(6) == 0 {
            bytes[self.below(bytes.len() as u64) as usize] ^= 1 << self.below(8);
        }
    }

    fn commands(&mut self) -> Vec<u8> {
        let mut all = command::tests::one_of_each();
        // These would end the sender's membership, and apply would ignore its other commands.
        all.retain(|command| {
            !matches!(
                command.kind,
                Some(command::CommandKind::Join(_) | command::CommandKind::StartIncarnation(_))
            )
        });
        all.push(Command::default());
        let mut command = all.swap_remove(self.below(all.len() as u64) as usize);
        let origin = Origin {
            node: self.near(3) as u16,
            incarnation: 0,
            core: self.below(4) as u16,
        };
        command.command_id = origin.id(self.0).into();
        let mut entry = Proposal::of(self.near(1000), vec![command])
            .bytes()
            .to_vec();
        self.damage(&mut entry);
        entry
    }

    fn payload(&mut self) -> Payload {
        match self.below(4) {
            0 => Payload::Blank,
            1 => {
                let nodes: BTreeMap<_, _> = (1..=4)
                    .map(|node| (node, openraft::BasicNode::default()))
                    .collect();
                let voters: BTreeSet<u64> = (1..=4).filter(|_| self.below(3) > 0).collect();
                Payload::Membership(Membership::new(vec![voters], nodes).unwrap_or_default())
            }
            _ => Payload::Normal(Proposal::from_bytes(self.commands())),
        }
    }

    /// Generates a message from member 3 to a node in this state.
    fn message(&mut self, state: &PeerState) -> Message {
        let term = self.near(Vote::from(state.vote).leader_id.term.max(1));
        let leader = Vote::new_committed(term, self.near(3));
        let last = self.id(state.last.map(LogId::from));
        let mut message = match self.below(12) {
            0..=5 => {
                let next = last.map_or(0, |last| last.index.wrapping_add(1));
                let count = self.below(3);
                let entry = |at| Entry {
                    log_id: log_id(self.near(term), 3, self.near(next.wrapping_add(at))),
                    payload: self.payload(),
                };
                let entries = (0..count).map(entry).collect();
                append(leader, last, entries, self.id(last))
            }
            kind @ (6 | 7) => {
                let request = VoteRequest {
                    vote: Vote::new(term, 3),
                    last_log_id: last,
                    leadership_transfer_from: Some(leader),
                };
                message(
                    if kind == 6 {
                        RpcKind::Vote
                    } else {
                        RpcKind::PreVote
                    },
                    &RequestVote::from(request),
                    &[],
                )
            }
            8 => message(
                RpcKind::Transfer,
                &TransferLeader::from(TransferLeaderRequest::new(leader, self.near(1), last)),
                &[],
            ),
            9 => {
                let applied = AppliedState {
                    last,
                    membership: crate::consensus::types::StoredMembership::new(
                        last,
                        match self.payload() {
                            Payload::Membership(membership) => membership,
                            _ => Membership::default(),
                        },
                    ),
                };
                let length = self.near(8);
                let offset = self.near(0);
                let chunk = SnapshotChunk {
                    vote: leader.into(),
                    number: self.0,
                    applied: applied.to_row(),
                    length,
                    offset,
                };
                message(RpcKind::Snapshot, &chunk, b"HWSN\x01\0\0\0")
            }
            _ => Message {
                kind: 30 + self.below(20) as u16,
                ..message(RpcKind::Propose, &(), &self.commands())
            },
        };
        self.damage(&mut message.body);
        message
    }
}

/// Regression: a forwarded command of an unknown kind was committed, and stopped every node at every start.
#[test]
fn no_forwarded_command_stops_the_leader() {
    let fatal = on_node(1, async |handler| {
        handler
            .0
            .raft
            .group
            .wait(None)
            .current_leader(1, "leads")
            .await
            .expect("leads");
        let mut generator = Generator(1);
        let mut committed = 0;
        let mut refused = 0;
        for _ in 0..1500 {
            match handler
                .handle(3, message(RpcKind::Propose, &(), &generator.commands()))
                .await
            {
                Ok(response) => {
                    assert_eq!(
                        decode::<ProposeReply>(&response.body)
                            .expect("reads")
                            .result(),
                        ProposalResult::Committed
                    );
                    committed += 1;
                }
                Err(_) => refused += 1,
            }
        }
        assert!(
            committed > 500 && refused > 50,
            "{committed} committed, {refused} refused"
        );
    });
    assert!(fatal.is_empty(), "{fatal:?}");
}

#[test]
fn no_raft_message_makes_a_node_panic() {
    for seed in 0..200 {
        on_node(1 + seed % 2, move |handler| async move {
            open_fence(&handler, 0, None);
            let mut generator = Generator(seed);
            let mut answered = 0;
            for _ in 0..200 {
                let message = generator.message(&handler.0.monitor.state());
                let is_append = message.kind == RpcKind::Append as u16;
                let request = handler.handle(3, message);
                if is_append && generator.below(4) == 0 {
                    // The request is cancelled as soon as Raft has it.
                    drop(poll_once(request).await);
                    continue;
                }
                let response = timeout(Duration::from_millis(100), request).await;
                answered += u32::from(matches!(response, Ok(Ok(_))));
            }
            assert!(answered > 0, "seed {seed}");
        });
    }
}

/// Regression: after a lost acknowledgement the leader sent the whole snapshot again, for ever if each installation
/// broke the link.
#[test]
fn an_installed_snapshot_is_acknowledged_again_with_the_current_vote() {
    on_node(2, async |handler| {
        use crate::state::kv::{Batch, Kv};
        open_fence(&handler, 1, None);
        let last = Some(log_id(1, 3, 9));
        let voters = Membership::new_with_defaults(vec![BTreeSet::from([3])], [2]);
        let applied = AppliedState {
            last,
            membership: crate::consensus::types::StoredMembership::new(last, voters),
        }
        .to_row();
        let kv = MemoryKv::new();
        let mut batch = Batch::default();
        batch.put(crate::state::key::APPLIED, applied.clone());
        kv.write(batch).expect("written");
        let file = engine::io::Spool::create(&handler.0.dir)
            .await
            .expect("created");
        snapshot::export(&kv.snapshot(), Box::new(file.clone())).expect("exported");
        let rows = file.read_at(0, 1 << 20).await.expect("read");
        let [old, new] = [1, 2].map(|term| Vote::new_committed(term, 3));
        let chunk = SnapshotChunk {
            vote: old.into(),
            number: 7,
            applied,
            length: rows.len() as u64,
            offset: 0,
        };
        let vote_after = async |bytes: &[u8]| {
            let response = handler
                .handle(3, message(RpcKind::Snapshot, &chunk, bytes))
                .await
                .expect("answers");
            decode::<SnapshotAck>(&response.body)
                .expect("reads")
                .vote
                .map(Vote::from)
        };
        assert_eq!(
            [
                vote_after(&[]).await,
                vote_after(&rows).await,
                vote_after(&[]).await
            ],
            [None, Some(old), Some(old)]
        );
        handler
            .handle(3, append(new, last, Vec::new(), None))
            .await
            .expect("answers");
        assert_eq!(vote_after(&[]).await, Some(new));
    });
}

#[test]
fn a_small_append_does_not_overtake_a_large_one_that_is_being_decoded() {
    on_node(2, |handler| async move {
        open_fence(&handler, 1, None);
        let vote = Vote::new_committed(2, 3);
        let entry = |index, command_count| {
            let noop = Command::new([1; 16], command::CommandKind::Noop(command::Noop {}));
            Entry {
                log_id: log_id(2, 3, index),
                payload: Payload::Normal(Proposal::of(1, vec![noop; command_count])),
            }
        };
        let large = append(vote, None, vec![entry(0, 10_000)], None);
        let small = append(vote, Some(log_id(2, 3, 0)), vec![entry(1, 1)], None);
        let (first, second) = zip(handler.handle(3, large), handler.handle(3, small)).await;
        first.and(second).expect("answers");
        assert_eq!(handler.0.raft.wal.last(), Some(log_id(2, 3, 1)));
    });
}

/// The leader appends the bytes of a forwarded entry, so no field of the frame may mislead apply.
#[test]
fn a_forwarded_entry_is_refused_if_it_is_stamped_or_understates_its_generation() {
    let check = command::CommandKind::CheckRows(Default::default());
    let proposal = Proposal::of(1, vec![Command::new([0; 16], check)]);
    let validate = |bytes: &[u8]| validate::forwarded(2, &Proposal::from_bytes(bytes.to_vec()));
    validate(proposal.bytes()).expect("valid");
    let stamped = proposal.stamped(command::Stamp::at(1));
    assert!(validate(stamped.bytes()).is_err());
    let of_generation_8 = [proposal.bytes(), &[0x10, 8]].concat();
    assert!(validate(&of_generation_8).is_err());
}
