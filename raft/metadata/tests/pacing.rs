//! Tests of which callers the proposer waits for when it fills a log entry.

use std::sync::atomic::{AtomicUsize, Ordering};

use engine::io::Pacer;
use futures_lite::future::{FutureExt, poll_once};

use super::*;

/// Like [`barrier`], but no other task runs on the core meanwhile.
#[expect(clippy::disallowed_methods, reason = "the whole core must pause")]
fn blocking_barrier(count: &AtomicUsize, target: usize) {
    count.fetch_add(1, Ordering::SeqCst);
    for _ in 0..60_000 {
        if count.load(Ordering::SeqCst) >= target {
            return;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    panic!("another core did not reach the barrier");
}

/// Regression: only the home core counted a writer, so an entry did not wait for commands that were between two cores.
#[test]
fn a_writer_counts_before_its_command_reaches_the_home_core() {
    let directory = temporary();
    let arrivals = Arc::new(AtomicUsize::new(0));
    let target = Arc::new(AtomicUsize::new(0));
    let seen_target = target.clone();
    let test = move |core, node: Option<Node>, metadata: Metadata| {
        let arrivals = arrivals.clone();
        let seen_target = seen_target.clone();
        async move {
            if core == 0 {
                metadata.commit(create_bucket()).await.expect("commits");
            }
            barrier(&arrivals, 2).await;
            // The thread of core 1 does nothing between the next two barriers, so it receives no command.
            blocking_barrier(&arrivals, 4);
            let mut commits = Vec::new();
            if core == 0 {
                for number in 1..=16 {
                    let command = put(&key_of(1), number);
                    let mut commit = if number <= 8 {
                        metadata.commit(command).boxed_local()
                    } else {
                        let lifetime = Lifetime::begin(CancellationToken::NEVER);
                        metadata
                            .propose_until_resolved(command, lifetime)
                            .boxed_local()
                    };
                    poll_once(&mut commit).await;
                    commits.push(commit);
                }
                let pacer = Pacer::new(metadata.0.writers.clone());
                seen_target.store(pacer.target_records(), Ordering::SeqCst);
            }
            blocking_barrier(&arrivals, 6);
            for commit in commits {
                commit.await.expect("commits");
            }
            barrier(&arrivals, 8).await;
            drop(node);
        }
    };
    on_a_node(directory.path(), Arc::new(MemoryKv::new()), test);
    assert_eq!(
        target.load(Ordering::SeqCst),
        12,
        "three quarters of sixteen"
    );
}
