//! Tests of failed syncs of extent segments.

use super::*;

/// Regression: growing a file synced it outside the shared rounds. Such a sync can consume the error for other writers'
/// pages, and the next sync then succeeds without them.
#[test]
fn a_failed_sync_of_a_file_that_grew_seals_its_segment() {
    run(async |data| {
        let store = open(data).await;
        put_large(&store, 1, 1, 70_000).await;
        let written = store.reserve(70_000).await.expect("reserve");
        write_extent(&store, written, &body(2, 70_000)).await;
        store.fail_next_extent_sync();
        let failed = store.reserve(1 << 20).await;
        assert!(matches!(failed, Err(Error::Io { .. })), "{failed:?}");

        let published = store
            .publish(&[PublishItem {
                blob: blob(2),
                at: written,
                length: 70_000,
            }])
            .await;
        assert!(matches!(published, Err(Error::Busy(_))), "{published:?}");
        let elsewhere = store
            .reserve(1 << 20)
            .await
            .expect("reserve in a new segment");
        assert_ne!(elsewhere.segment, written.segment);
        put_large(&store, 3, 2, 70_000).await;
        let store = reopen(store, data).await;
        expect(&store, 1, 70_000).await;
        assert_eq!(get(&store, 2).await, None, "never published");
        assert_eq!(get(&store, 3).await.expect("published").len(), 140_000);
        store.shutdown().await;
    });
}

/// Regression: the growth was not recorded, so its space was never freed. On a disk with failing syncs, most of the
/// space leaked this way.
#[test]
fn a_file_whose_growth_could_not_be_synced_gives_its_space_back() {
    run(async |data| {
        let store = open(data).await;
        store.fail_next_extent_sync();
        assert!(store.reserve(1 << 20).await.is_err());
        let given_back = store
            .shared()
            .state_mut()
            .extents
            .take_for_punching(u64::MAX, false);
        assert!(given_back.iter().map(|at| at.length).sum::<u64>() >= 1 << 20);
        store.shutdown().await;
    });
}

/// The next sync would succeed without the pages that the failed one lost.
#[test]
fn a_failed_sync_also_fails_the_waiters_of_the_next_round() {
    run(async |data| {
        let store = open(data).await;
        let at = store.reserve(70_000).await.expect("reserve");
        write_extent(&store, at, &body(1, 70_000)).await;
        store.fail_next_extent_sync();
        let first = store
            .parts()
            .syncs
            .start_sync(at.segment)
            .await
            .expect("starts");
        let next = store
            .parts()
            .syncs
            .start_sync(at.segment)
            .await
            .expect("not sealed yet");
        assert!(matches!(first.get().await, Err(Error::Io { .. })));
        assert!(matches!(next.get().await, Err(Error::Busy(_))));
        store.shutdown().await;
    });
}

/// Regression: the cancelled caller had registered a round that no task ran, so later syncs waited forever.
#[test]
fn a_sync_that_is_cancelled_while_it_waits_for_a_task_does_not_block_later_syncs() {
    run(async |data| {
        let store = open(data).await;
        let at = store.reserve(70_000).await.expect("reserve");
        let syncs = store.parts().syncs.clone();

        let mut permits = Vec::new();
        for _ in 0..crate::segment::shared::MAX_TASKS {
            permits.push(store.shared().task_permit().await);
        }
        let cancelled = futures_lite::future::poll_once(syncs.start_sync(at.segment)).await;
        assert!(cancelled.is_none());
        drop(permits);

        let round = syncs.start_sync(at.segment).await.expect("starts");
        let synced = crate::io::timeout(std::time::Duration::from_secs(60), round.get()).await;
        assert!(matches!(synced, Ok(Ok(()))), "{synced:?}");
        store.shutdown().await;
    });
}
