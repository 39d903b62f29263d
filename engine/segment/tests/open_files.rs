//! Tests that reads need no `open`.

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
        store.shared().quiesce().await;
        assert_eq!(store.shared().config.open_files.count(), SEGMENTS as usize);
        // From here on, every `open` would fail.
        io::rename(store.directory(), &data.join("moved"))
            .await
            .expect("renames");
        for n in 0..SEGMENTS {
            expect(&store, n, BLOB_BYTES).await;
        }
        store.shutdown().await;
    });
}
