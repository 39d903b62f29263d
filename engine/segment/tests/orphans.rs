//! Tests of orphan garbage collection.

use super::*;

#[test]
fn orphan_gc_deletes_unmarked_blobs_from_before_the_start() {
    run(async |data| {
        let store = open(data).await;
        for n in 0..20 {
            put(&store, n, 100).await;
        }
        store.shutdown().await;
        let store = open(data).await;
        for n in 20..30 {
            put(&store, n, 100).await;
        }
        for n in (0..20).step_by(3) {
            assert!(store.mark(id(n)));
        }
        store
            .delete_orphans(&store.unmarked().await)
            .await
            .expect("deletes");
        for n in 0..30 {
            assert_eq!(
                get(&store, n).await.is_some(),
                n % 3 == 0 || n >= 20,
                "blob {n}"
            );
        }
        store.shutdown().await;
    });
}

/// Regression: repair stored a shard again under the id of a deleted orphan. While its record was queued, compaction
/// copied the orphan's tombstone behind it, so the next start deleted the shard.
#[test]
fn a_copied_tombstone_does_not_delete_a_blob_that_is_being_stored_again() {
    run(async |data| {
        let store = open(data).await;
        // The first segment keeps the deleted record, so the tombstone in the second one is still needed.
        for n in 0..40 {
            put(&store, n, 5000).await;
        }
        let second = put(&store, 40, 60_000).await.segment;
        store.delete(&[id(0)]).await.expect("delete");
        for n in 41..50 {
            put(&store, n, 60_000).await;
        }
        store
            .delete(&(40..50).map(id).collect::<Vec<_>>())
            .await
            .expect("delete");
        let full_queue = store
            .shared()
            .queue
            .room
            .acquire(crate::limits::MAX_QUEUED_BYTES)
            .await;
        let writer = store.clone();
        let compactor = store.clone();
        let stored = io::spawn(async move { put(&writer, 0, 5000).await });
        let compacted = io::spawn(async move { reclaim_all(&compactor).await });
        while stage(&store, second) != Some(Stage::Compacting) {
            io::sleep(std::time::Duration::from_millis(1)).await;
        }
        // Compaction reads the segment, and then waits for the queue too.
        io::sleep(std::time::Duration::from_millis(200)).await;
        drop(full_queue);
        assert!(stored.await.is_some() && compacted.await.is_some());
        let store = reopen(store, data).await;
        expect(&store, 0, 5000).await;
        store.shutdown().await;
    });
}
