//! Tests of when a single node reclaims the blobs that commands have released.

use super::*;

#[test]
fn released_blobs_are_reclaimed_and_dequeued() {
    let directory = temporary();
    let at = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    on_a_node(
        directory.path(),
        Arc::new(MemoryKv::new()),
        move |core, node, metadata| {
            let at = at.clone();
            async move {
                let deleted = Rc::new(RefCell::new(Vec::new()));
                let seen = deleted.clone();
                metadata.start_reclaim(Box::new(move |records| {
                    let ids: Vec<Bytes16> = records.iter().map(|record| record.data_id).collect();
                    seen.borrow_mut().extend(ids.clone());
                    Box::pin(async move { ids })
                }));
                if core == 0 {
                    metadata.commit(create_bucket()).await.expect("commits");
                    metadata.commit(put("k", 10)).await.expect("commits");
                    metadata.commit(put("k", 11)).await.expect("commits");
                    let entries = metadata
                        .next_entries(&mut IndexCursor::new(1))
                        .await
                        .expect("reads")
                        .expect("some");
                    assert_eq!(
                        entries
                            .iter()
                            .map(|entry| entry.data_id)
                            .collect::<Vec<_>>(),
                        [id(11)]
                    );
                } else {
                    // Partition 7 belongs to core 1.
                    while deleted.borrow().is_empty() {
                        engine::io::sleep(Duration::from_millis(1)).await;
                    }
                    assert_eq!(*deleted.borrow(), [id(10)]);
                    loop {
                        let left = metadata
                            .0
                            .readers
                            .read(|view| Ok(read::reclaim_queue(view, None, usize::MAX)?.0))
                            .await;
                        if left.expect("reads").1.is_empty() {
                            break;
                        }
                        engine::io::sleep(Duration::from_millis(1)).await;
                    }
                }
                barrier(&at, 2).await;
                drop(node);
            }
        },
    );
}

/// The blobs overflow the in-memory queue, and the scan of the store's queue has already passed their rows.
#[test]
fn blobs_released_during_a_backlog_scan_are_reclaimed_too() {
    const MORE: u64 = 30;
    let directory = temporary();
    let at = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    on_a_node(
        directory.path(),
        Arc::new(MemoryKv::new()),
        move |core, node, metadata| {
            let at = at.clone();
            async move {
                if core == 0 {
                    metadata.commit(create_bucket()).await.expect("commits");
                    metadata.commit(put("k", 100)).await.expect("commits");
                    metadata.commit(put("k", 101)).await.expect("commits");
                }
                barrier(&at, 2).await;
                // Partition 7 belongs to core 1.
                if core == 1 {
                    let calls = Cell::new(0);
                    let writer = metadata.clone();
                    metadata.start_reclaim(Box::new(move |records| {
                        let first = calls.replace(calls.get() + 1) == 0;
                        let writer = writer.clone();
                        Box::pin(async move {
                            for number in (0..=MORE).filter(|_| first) {
                                writer.commit(put("l", 10 + number)).await.expect("commits");
                            }
                            records.iter().map(|record| record.data_id).collect()
                        })
                    }));
                    let left = async || {
                        let queue = metadata
                            .0
                            .readers
                            .read(|view| Ok(read::reclaim_queue(view, None, usize::MAX)?.0))
                            .await;
                        queue.expect("reads").1.len()
                    };
                    let all = async {
                        while metadata
                            .resolve("b", "l", current())
                            .await
                            .expect("reads")
                            .is_none()
                            || left().await > 0
                        {
                            engine::io::sleep(Duration::from_millis(1)).await;
                        }
                    };
                    engine::io::timeout(Duration::from_secs(20), all)
                        .await
                        .expect("all are reclaimed");
                }
                barrier(&at, 4).await;
                drop(node);
            }
        },
    );
}

/// Regression: the blob's home core deleted a released blob while the key's home core, which lagged behind the change
/// feed, still resolved the version. A GET returned 500.
#[test]
fn a_blob_is_reclaimed_once_every_core_knows() {
    let directory = temporary();
    let at = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    // Longer than `BATCH_DELAY`.
    let late = |core| Duration::from_millis(if core == 0 { 1200 } else { 0 });
    on_a_node_with_late_cores(
        directory.path(),
        Arc::new(MemoryKv::new()),
        late,
        move |core, node, metadata| {
            let at = at.clone();
            async move {
                let reclaimed = Rc::new(Cell::new(0));
                let responder = metadata.clone();
                let count = reclaimed.clone();
                metadata.start_reclaim(Box::new(move |records| {
                    let count = count.clone();
                    let metadata = responder.clone();
                    Box::pin(async move {
                        let ids: Vec<Bytes16> =
                            records.iter().map(|record| record.data_id).collect();
                        let shown = metadata
                            .resolve("b", &key_of(0), current())
                            .await
                            .expect("reads");
                        let shown = shown.map(|version| version.version_id);
                        assert!(
                            shown.is_none_or(|id| !ids.contains(&id)),
                            "reclaimed a blob of a version that is still visible"
                        );
                        count.set(count.get() + ids.len());
                        ids
                    })
                }));
                if core == 0 {
                    metadata.commit(create_bucket()).await.expect("commits");
                    for number in 10..13 {
                        metadata
                            .commit(put(&key_of(0), number))
                            .await
                            .expect("commits");
                    }
                } else {
                    // Partition 7 belongs to core 1.
                    while reclaimed.get() < 2 {
                        engine::io::sleep(Duration::from_millis(1)).await;
                    }
                }
                barrier(&at, 2).await;
                drop(node);
            }
        },
    );
}
