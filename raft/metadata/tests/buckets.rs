//! Tests of what the cores of a single node show of a bucket while one of them is late.

use super::*;
use crate::state::command::{ChangeBucket, Setting};
use crate::state::record::Versioning;

/// A client that has seen a bucket may use it immediately, whichever core serves it.
#[test]
fn a_bucket_that_one_core_shows_exists_on_all() {
    let directory = temporary();
    let at = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let late = |core| Duration::from_millis(if core == 1 { 1000 } else { 0 });
    on_a_node_with_late_cores(
        directory.path(),
        Arc::new(MemoryKv::new()),
        late,
        move |core, node, metadata| {
            let at = at.clone();
            async move {
                assert_eq!(metadata.bucket("b").await.expect("reads"), None);
                barrier(&at, 2).await;
                if core == 0 {
                    let metadata = metadata.clone();
                    let command = create_bucket();
                    drop(spawn(async move {
                        metadata.commit(command).await.expect("commits")
                    }));
                }
                while core == 0 && metadata.bucket("b").await.expect("reads").is_none() {
                    engine::io::sleep(Duration::from_millis(1)).await;
                }
                barrier(&at, 4).await;
                assert!(metadata.bucket("b").await.expect("reads").is_some());
                barrier(&at, 6).await;
                drop(node);
            }
        },
    );
}

/// Regression: a single node skips the read barrier, and its cores learn of a change one after
/// another. One core answered that a bucket was deleted, and a late core then still served it.
#[test]
fn a_bucket_change_that_one_core_shows_holds_on_all() {
    let directory = temporary();
    let at = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let late = |core| Duration::from_millis(if core == 1 { 500 } else { 0 });
    on_a_node_with_late_cores(
        directory.path(),
        Arc::new(MemoryKv::new()),
        late,
        move |core, node, metadata| {
            let at = at.clone();
            async move {
                if core == 0 {
                    metadata.commit(create_bucket()).await.expect("commits");
                }
                barrier(&at, 2).await;
                assert!(!has_versioning(&metadata).await);
                barrier(&at, 4).await;
                if core == 0 {
                    // The commit returns only when all cores know of the change.
                    drop(spawn(enable_versioning(metadata.clone())));
                    while !has_versioning(&metadata).await {
                        engine::io::sleep(Duration::from_millis(1)).await;
                    }
                }
                barrier(&at, 6).await;
                let is_shown = has_versioning(&metadata).await;
                barrier(&at, 8).await;
                drop(node);
                assert!(is_shown, "core {core} shows the bucket's old state");
            }
        },
    );
}

async fn enable_versioning(metadata: Metadata) {
    let change = CommandKind::ChangeBucket(ChangeBucket {
        name: "b".to_owned(),
        setting: Some(Setting::Versioning(Versioning::Enabled.into())),
    });
    // The test may stop the node before the outcome arrives.
    let _outcome = metadata.commit(change).await;
}

async fn has_versioning(metadata: &Metadata) -> bool {
    let bucket = metadata.bucket("b").await.expect("reads").expect("exists");
    bucket.versioning() == Versioning::Enabled
}
