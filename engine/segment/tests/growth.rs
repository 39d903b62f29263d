//! The files of a store grow with its use.

use super::*;

const MIB: u64 = 1 << 20;

async fn open_growing(data: &Path) -> Store {
    let mut config = config(data);
    config.sizes.log_segment_bytes = 8 * MIB;
    config.sizes.extent_segment_bytes = 64 * MIB;
    config.extent_growth_bytes = 8 * MIB;
    Store::open(config).await.expect("open")
}

/// Returns the lengths of the files whose names begin with `prefix`, in the order of their ids, in MiB.
async fn lengths(store: &Store, prefix: &str) -> Vec<u64> {
    store.parts().quiesce().await;
    let entries = std::fs::read_dir(store.directory()).expect("lists");
    let mut files: Vec<_> = entries.map(|entry| entry.expect("lists")).collect();
    files.retain(|file| file.file_name().to_string_lossy().starts_with(prefix));
    files.sort_by_key(std::fs::DirEntry::file_name);
    let length_of = |file: &std::fs::DirEntry| file.metadata().expect("exists").len() / MIB;
    files.iter().map(length_of).collect()
}

#[test]
fn log_segments_double_up_to_their_limit_and_outgrown_files_are_not_reused() {
    run(async |data| {
        let store = open_growing(data).await;
        put(&store, 0, 3).await;
        assert_eq!(lengths(&store, "").await, [1, 1]);
        for n in 1..40 {
            put(&store, n, 200_000).await;
        }
        assert_eq!(lengths(&store, "log-").await, [1, 1, 2, 4, 8]);
        store
            .delete(&(0..20).map(id).collect::<Vec<_>>())
            .await
            .expect("delete");
        reclaim_all(&store).await;
        assert_eq!(lengths(&store, "free-").await.len(), 2);
        for n in 40..45 {
            put(&store, n, 200_000).await;
        }
        assert_eq!(lengths(&store, "").await, [4, 8, 8]);
        store.shutdown().await;
        let store = open_growing(data).await;
        assert_eq!(lengths(&store, "").await, [4, 8, 8]);
        for n in 20..45 {
            expect(&store, n, 200_000).await;
        }
        store.shutdown().await;
    });
}

#[test]
fn a_batch_that_exceeds_the_prepared_segment_gets_a_longer_one() {
    run(async |data| {
        let store = open_growing(data).await;
        assert_eq!(lengths(&store, "").await, [1]);
        // The four records make a batch of exactly 1 MiB.
        let length = (256 << 10) - HEADER_BYTES;
        let bytes = body(0, length);
        let parts = [&bytes[..]];
        let mut appends: Vec<_> = (0..4)
            .map(|n| Box::pin(store.append_blob(blob(n), &parts)))
            .collect();
        for append in &mut appends {
            assert!(futures_lite::future::poll_once(append).await.is_none());
        }
        for append in appends {
            append.await.expect("append");
        }
        assert_eq!(lengths(&store, "").await, [2, 2]);
        store.shutdown().await;
        let store = open_growing(data).await;
        assert_eq!(
            (store.stats().index_entries, store.report().damaged),
            (4, 0)
        );
        store.shutdown().await;
    });
}

#[test]
fn extent_segments_grow_by_what_they_hold() {
    run(async |data| {
        let store = open_growing(data).await;
        let mut seen = Vec::new();
        for _ in 0..40 {
            store.reserve(MIB / 2).await.expect("reserve");
            seen.extend(lengths(&store, "extent-").await);
        }
        seen.dedup();
        assert_eq!(seen, [1, 2, 4, 8, 16, 24]);
        store.shutdown().await;
    });
}
