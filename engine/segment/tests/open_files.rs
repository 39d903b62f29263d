//! Tests that reads need no `open`, and that open files hide no loss.

use super::*;

#[test]
fn a_restarted_store_reads_1000_segments_without_opening_a_file() {
    const SEGMENTS: u64 = 1000;
    const BLOB_BYTES: usize = 3000;
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let raised = rustix::process::Rlimit {
        current: limit.maximum,
        ..limit
    };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, raised)
        .expect("raises the limit");
    run(async |data| {
        let open_small = async || {
            let mut config = config(data);
            // The header, one batch, the footer and its trailer take a page each.
            config.sizes.log_segment_bytes = 16 << 10;
            config.open_files.set_limit(2 * SEGMENTS as usize);
            Store::open(config).await.expect("open")
        };
        let store = open_small().await;
        for n in 0..SEGMENTS {
            put(&store, n, BLOB_BYTES).await;
        }
        store.release_files().await;

        let store = open_small().await;
        store.parts().quiesce().await;
        assert_eq!(store.shared().config.open_files.count(), SEGMENTS as usize);
        // From here on, every `open` would fail.
        io::rename(store.directory(), &data.join("moved"))
            .await
            .expect("renames");
        for n in 0..SEGMENTS {
            expect(&store, n, BLOB_BYTES).await;
        }
        io::rename(&data.join("moved"), store.directory())
            .await
            .expect("renames");
        store.shutdown().await;
    });
}

const SMALL_BYTES: usize = 3000;
const LARGE_BYTES: usize = 200_000;

/// Returns the path of the file that holds the bytes of a blob.
fn path_of(store: &Store, n: u64) -> PathBuf {
    let location = store.locate(id(n), 0).expect("is stored")[0];
    let config = &store.shared().config;
    segment_path(
        &config.drive_dir,
        config.core,
        location.class,
        location.segment,
    )
}

/// Opens a store whose active log holds the small blob 1 and the publish record of the large blob 2.
async fn open_with_blobs(data: &Path) -> Store {
    let store = open(data).await;
    put(&store, 1, SMALL_BYTES).await;
    put_large(&store, 2, 1, LARGE_BYTES).await;
    store
}

async fn seal_active_log(store: &Store) {
    for n in 100..110 {
        put(store, n, 30_000).await;
    }
    store.parts().quiesce().await;
}

fn replace_with_copy(path: &Path) {
    let copy = path.with_extension("copy");
    std::fs::copy(path, &copy).expect("copies");
    std::fs::rename(&copy, path).expect("renames");
}

/// Regression: writes went to the removed file, and a clean shutdown closed it.
#[test]
fn a_shutdown_saves_an_active_log_that_was_removed() {
    run(async |data| {
        let store = open_with_blobs(data).await;
        store.shared().config.open_files.clear();
        io::remove_file(&path_of(&store, 1)).await.expect("removes");
        put(&store, 3, SMALL_BYTES).await;
        let store = reopen(store, data).await;
        expect(&store, 1, SMALL_BYTES).await;
        expect(&store, 2, LARGE_BYTES).await;
        expect(&store, 3, SMALL_BYTES).await;
        store.shutdown().await;
    });
}

/// Regression: the large shard passed every check, and was gone after the next start.
#[test]
fn a_removed_log_that_was_not_open_loses_only_its_small_shards() {
    run(async |data| {
        let store = open_with_blobs(data).await;
        seal_active_log(&store).await;
        store.shared().config.open_files.clear();
        io::remove_file(&path_of(&store, 1)).await.expect("removes");
        store.check_files().await.expect("checks");
        store.reclaim().await.expect("rescues");
        assert_eq!(store.disk().lost_files(), 1);
        assert!(!store.mark(id(1)));
        let store = reopen(store, data).await;
        expect(&store, 2, LARGE_BYTES).await;
        store.shutdown().await;
    });
}

#[test]
fn a_rescue_that_fails_keeps_the_file_open_and_is_repeated() {
    run(async |data| {
        let store = open_with_blobs(data).await;
        seal_active_log(&store).await;
        io::remove_file(&path_of(&store, 1)).await.expect("removes");
        store.check_files().await.expect("checks");
        store.parts().writer.fail.set(Some(Fail::Write));
        assert!(store.reclaim().await.is_err());
        assert!(store.disk().is_rescuing());
        store.shared().config.open_files.clear();
        store.reclaim().await.expect("rescues");
        assert!(!store.disk().is_rescuing());
        let store = reopen(store, data).await;
        expect(&store, 1, SMALL_BYTES).await;
        store.shutdown().await;
    });
}

#[test]
fn a_file_that_has_replaced_a_log_is_not_reused() {
    run(async |data| {
        let store = open_with_blobs(data).await;
        seal_active_log(&store).await;
        let path = path_of(&store, 1);
        replace_with_copy(&path);
        store.check_files().await.expect("checks");
        store.reclaim().await.expect("rescues");
        assert!(!io::file_exists(&path));
        assert_eq!(store.stats().free_log_segments, 0);
        expect(&store, 1, SMALL_BYTES).await;
        store.shutdown().await;
    });
}

/// Regression: the file became a log whose header claimed the full length, and the next start found that log damaged.
#[test]
fn a_free_file_that_was_truncated_is_not_reused() {
    run(async |data| {
        let store = open_with_blobs(data).await;
        store.parts().quiesce().await;
        let free = store.directory().join("free-00000100.seg");
        std::fs::write(&free, []).expect("writes");
        store.parts().preallocator.take_ready();
        let length = store.shared().config.sizes.log_segment_bytes;
        store
            .parts()
            .preallocator
            .add_free_file(prepare::FreeFile { length, id: 0x100 });
        seal_active_log(&store).await;
        put(&store, 3, SMALL_BYTES).await;
        assert!(!io::file_exists(&free));
        let store = reopen(store, data).await;
        expect(&store, 3, SMALL_BYTES).await;
        store.shutdown().await;
    });
}

/// Regression: shards were acknowledged into a log without a valid header, and the next start loaded none of them.
#[test]
fn a_prepared_log_that_was_truncated_or_overwritten_loses_no_shard() {
    for is_truncated in [true, false] {
        run(async |data| {
            let store = open_with_blobs(data).await;
            let preallocator = &store.parts().preallocator;
            preallocator.prepare_ahead().await.expect("prepares");
            let prepared = preallocator.take_prepared(0).await.expect("is ready");
            let newest = prepared.id;
            assert!(preallocator.offer_ready(prepared));
            let path = segment_path(data, store.shared().config.core, SegmentClass::Log, newest);
            assert_ne!(path, path_of(&store, 1));
            if is_truncated {
                let file = File::open(&path).await.expect("opens");
                file.truncate(8192).await.expect("truncates");
            } else {
                let noise = vec![7; store.shared().config.sizes.log_segment_bytes as usize];
                overwrite(data, SegmentClass::Log, newest, 0, &noise).await;
            }
            seal_active_log(&store).await;
            put(&store, 3, SMALL_BYTES).await;
            let store = reopen(store, data).await;
            expect(&store, 3, SMALL_BYTES).await;
            assert_eq!(io::file_exists(&path), !is_truncated);
            store.shutdown().await;
        });
    }
}

/// Regression: a file was reported only once, although its replacement could be lost too.
#[test]
fn each_loss_of_an_extent_file_is_counted_once() {
    run(async |data| {
        let store = open_with_blobs(data).await;
        let path = path_of(&store, 2);
        let losses = async || {
            store.check_files().await.expect("checks");
            store.disk().lost_files()
        };
        assert_eq!(losses().await, 0);
        replace_with_copy(&path);
        assert_eq!(losses().await, 1);
        assert!(!store.mark(id(2)), "the copy may be outdated");
        expect(&store, 2, LARGE_BYTES).await;
        assert_eq!(losses().await, 1);
        put_large(&store, 3, 1, LARGE_BYTES).await;
        assert_ne!(path_of(&store, 3), path);
        io::remove_file(&path).await.expect("removes");
        assert_eq!(losses().await, 2);
        assert_eq!(losses().await, 2);
        store.shutdown().await;
    });
}

#[test]
fn nothing_is_rescued_into_a_drive_that_was_swapped() {
    run(async |data| {
        let store = open_with_blobs(data).await;
        store.disk().expect_marker("drive", b"this drive".to_vec());
        std::fs::write(data.join("drive"), b"another drive").expect("writes");
        replace_with_copy(&path_of(&store, 1));
        store.shutdown().await;
        assert!(store.disk().missing_cause().is_some());
        assert_eq!(store.stats().compactions, 0);
    });
}

/// Regression: the check compared a file that a read had just opened with itself, or skipped it.
#[test]
fn a_read_between_two_checks_hides_no_change() {
    run(async |data| {
        let store = open_with_blobs(data).await;
        let path = path_of(&store, 2);
        store.check_files().await.expect("checks");
        store.shared().config.open_files.clear();
        replace_with_copy(&path);
        expect(&store, 2, LARGE_BYTES).await;
        store.check_files().await.expect("checks");
        assert_eq!(store.disk().lost_files(), 1);

        let elsewhere = data.join("elsewhere");
        io::rename(&path, &elsewhere).await.expect("moves");
        store.check_files().await.expect("checks");
        io::rename(&elsewhere, &path).await.expect("moves back");
        expect(&store, 2, LARGE_BYTES).await;
        io::remove_file(&path).await.expect("removes");
        store.check_files().await.expect("checks");
        assert_eq!(store.disk().lost_files(), 3);
        store.shutdown().await;
    });
}

/// Regression: the scrub found the large shard intact, and the next start found no record of it.
#[test]
fn a_log_that_is_overwritten_with_an_older_copy_loses_no_large_shard() {
    for is_sealed in [false, true] {
        run(async |data| {
            let store = open_with_blobs(data).await;
            let path = path_of(&store, 1);
            std::fs::copy(&path, data.join("older")).expect("copies");
            put_large(&store, 3, 1, LARGE_BYTES).await;
            if is_sealed {
                seal_active_log(&store).await;
            }
            store.check_files().await.expect("checks");
            std::fs::copy(data.join("older"), &path).expect("overwrites");
            put(&store, 4, SMALL_BYTES).await;
            let store = reopen(store, data).await;
            expect(&store, 3, LARGE_BYTES).await;
            expect(&store, 4, SMALL_BYTES).await;
            store.shutdown().await;
        });
    }
}

/// Regression: the batches before and after the gap were intact, and the check read no others.
#[test]
fn a_log_that_is_copied_and_overwritten_between_two_checks_loses_no_large_shard() {
    run(async |data| {
        let store = open_with_blobs(data).await;
        let path = path_of(&store, 1);
        store.check_files().await.expect("checks");
        std::fs::copy(&path, data.join("older")).expect("copies");
        put_large(&store, 3, 1, LARGE_BYTES).await;
        std::fs::copy(data.join("older"), &path).expect("overwrites");
        put_large(&store, 4, 1, LARGE_BYTES).await;
        let store = reopen(store, data).await;
        for n in 2..=4 {
            expect(&store, n, LARGE_BYTES).await;
        }
        store.shutdown().await;
    });
}
