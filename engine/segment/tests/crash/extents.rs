//! Crash recovery tests for the rows about extent segments in `open.rs`.

use super::*;

/// S20: created, and not grown yet.
#[test]
fn an_extent_segment_of_length_0_grows_when_needed() {
    run(async |data| {
        open(data).await.shutdown().await;
        File::create(&core_dir(data, 3).join("extent-000000f0.seg"))
            .await
            .expect("creates");
        let store = open(data).await;
        put_large(&store, 1, 2, 70_000).await;
        assert_eq!(store.locate(id(1), 0).expect("placed")[0].segment, 0xf0);
        let store = reopen(store, data).await;
        assert_eq!(
            (
                store.report().damaged,
                get(&store, 1).await.map(|b| b.len())
            ),
            (0, Some(140_000))
        );
        store.shutdown().await;
    });
}

/// S21: too short for its published extents. Once its space was no longer withheld, such a file used to take new
/// extents beyond its end, and to hand out their ranges again when it grew.
#[test]
fn whole_extents_of_a_truncated_segment_are_read_and_the_others_fail() {
    run(async |data| {
        let store = open(data).await;
        put_large(&store, 1, 1, 70_000).await;
        put_large(&store, 2, 1, 70_000).await;
        let first = store.locate(id(1), 0).expect("placed")[0];
        let second = store.locate(id(2), 0).expect("placed")[0];
        assert_eq!(
            (first.segment, first.offset < second.offset),
            (second.segment, true)
        );
        store.shutdown().await;
        let file = File::open(&segment_path(data, 3, SegmentClass::Extent, first.segment))
            .await
            .expect("open");
        file.truncate(second.offset + 4096)
            .await
            .expect("truncates");
        let store = open(data).await;
        let report = store.report();
        assert_eq!((report.damaged, report.damage[0].data_id), (1, Some(id(2))));
        expect(&store, 1, 70_000).await;
        assert!(store.shared().files.read(3, &second).await.is_err());
        store.delete(&[id(2)]).await.expect("delete");
        store.end_withholding();
        put_large(&store, 3, 2, 70_000).await;
        let third = store.locate(id(3), 0).expect("placed");
        assert!(third.iter().all(|extent| extent.segment != first.segment));
        let store = reopen(store, data).await;
        assert_eq!(store.report().damaged, 0);
        expect(&store, 1, 70_000).await;
        store.shutdown().await;
    });
}

/// S22: lost, and its id was the highest. The id used to be given to a new segment, which crashed the process.
#[test]
fn the_id_of_a_lost_extent_segment_is_not_reused() {
    run(async |data| {
        let store = open(data).await;
        fill(&store, 10..11).await;
        put_large(&store, 1, 1, 70_000).await;
        let lost = store.locate(id(1), 0).expect("placed")[0].segment;
        store.shutdown().await;
        for path in io::read_dir(&core_dir(data, 3)).expect("lists") {
            if crate::segment::names::parse(&path).is_some_and(|(_, id)| id >= lost) {
                io::remove_file(&path).await.expect("removes");
            }
        }
        let store = open(data).await;
        assert_eq!(store.report().damaged, 1);
        put_large(&store, 2, 1, 70_000).await;
        assert!(store.locate(id(2), 0).expect("placed")[0].segment > lost);
        let store = reopen(store, data).await;
        expect(&store, 2, 70_000).await;
        store.shutdown().await;
    });
}

/// S24: publishing was interrupted.
#[test]
fn a_blob_without_its_last_extent_cannot_be_read_and_is_deleted_as_an_orphan() {
    run(async |data| {
        let store = open(data).await;
        let at = store.reserve(8192).await.expect("reserve");
        write_extent(&store, at, &body(1, 8000)).await;
        let first = BlobHeader {
            extent: 0,
            last: false,
            ..blob(1)
        };
        store
            .publish(&[PublishItem {
                blob: first,
                at,
                length: 8000,
            }])
            .await
            .expect("publish");
        let store = reopen(store, data).await;
        assert_eq!(
            store.locate(id(1), 0),
            Err(Error::Corrupt(Corrupt::Field("extents")))
        );
        store
            .delete_orphans(&store.unmarked().await)
            .await
            .expect("deletes");
        assert_eq!(store.reserve(8192).await, Ok(at), "its space is free again");
        store.shutdown().await;
    });
}

#[test]
fn a_lost_extent_segment_is_reported_and_its_blobs_fail_rather_than_vanish() {
    run(async |data| {
        let store = open(data).await;
        put_large(&store, 1, 2, 70_000).await;
        let segment = store.locate(id(1), 0).expect("placed")[0].segment;
        store.shutdown().await;
        io::remove_file(&segment_path(data, 3, SegmentClass::Extent, segment))
            .await
            .expect("remove");
        let store = open(data).await;
        assert_eq!(store.report().damaged, 2);
        let places = store.locate(id(1), 0).expect("still indexed");
        assert!(store.shared().files.read(3, &places[0]).await.is_err());
        put_large(&store, 2, 2, 70_000).await;
        store.delete(&[id(1)]).await.expect("delete");
        let store = reopen(store, data).await;
        assert_eq!(store.report().damaged, 0);
        assert_eq!(get(&store, 2).await.map(|bytes| bytes.len()), Some(140_000));
        store.shutdown().await;
    });
}

/// S23: overlapping publish records.
#[test]
fn a_publish_that_a_later_one_overlaps_is_dropped() {
    run(async |data| {
        let store = open(data).await;
        let at = store.reserve(8192).await.expect("reserve");
        write_extent(&store, at, &body(1, 8000)).await;
        store.parts().writer.fail.set(Some(Fail::Sync));
        assert!(
            store
                .publish(&[PublishItem {
                    blob: blob(1),
                    at,
                    length: 8000
                }])
                .await
                .is_err()
        );
        // Its record is on disk. Give its space to another blob, which never happens without a restart.
        store.shared().state_mut().extents.forget(at);
        let again = store.reserve(8192).await.expect("reserve");
        assert_eq!(again.offset, at.offset);
        write_extent(&store, again, &body(2, 8000)).await;
        store
            .publish(&[PublishItem {
                blob: blob(2),
                at: again,
                length: 8000,
            }])
            .await
            .expect("publish");
        let store = reopen(store, data).await;
        assert_eq!(get(&store, 1).await, None);
        expect(&store, 2, 8000).await;
        store.shutdown().await;
    });
}

/// S19, after damage: the space of a blob whose record can't be read used to be reused, or punched out.
#[test]
fn a_large_blob_survives_a_start_that_can_not_read_its_record() {
    run(async |data| {
        let store = open(data).await;
        put_large(&store, 1, 2, 70_000).await;
        fill(&store, 10..13).await;
        let (log, _) = record(&store, 10);
        store.shutdown().await;
        let path = segment_path(data, 3, SegmentClass::Log, log);
        let kept = std::fs::read(&path).expect("reads");
        overwrite(
            data,
            SegmentClass::Log,
            log,
            PAGE_BYTES as u64,
            &[0; PAGE_BYTES],
        )
        .await;

        let store = open(data).await;
        assert!(!store.mark(id(1)) && store.withholds_space());
        put_large(&store, 2, 2, 70_000).await;
        reclaim_all(&store).await;
        store.shutdown().await;
        std::fs::write(&path, kept).expect("writes");

        let store = open(data).await;
        assert!(store.mark(id(1)) && store.mark(id(2)) && !store.withholds_space());
        for n in 1..=2 {
            assert!(
                get(&store, n).await == Some(body(n, 70_000).repeat(2)),
                "blob {n}"
            );
        }
        store.shutdown().await;
    });
}
