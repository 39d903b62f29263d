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
        store.delete_orphans(&store.unmarked().await).await.expect("deletes");
        for n in 0..30 {
            assert_eq!(get(&store, n).await.is_some(), n % 3 == 0 || n >= 20, "blob {n}");
        }
        store.shutdown().await;
    });
}
