//! Tests of the summaries of sealed segments.

use super::*;

#[test]
fn a_startup_skips_summarised_segments_and_their_damage_is_found_later() {
    in_directory(async |directory| {
        three_segments(directory).await;
        let wal = reopen(directory).await;
        let last = wal.last().unwrap();
        wal.save_vote(vote(3)).await.unwrap();
        let expected = wal.read(0, u64::MAX).await.unwrap();
        while wal.summarise_next().await.unwrap() {}

        let wal = restart(wal, directory).await;
        assert_eq!((wal.last(), wal.vote()), (Some(last), Some(vote(3))));
        assert_eq!(wal.read(0, u64::MAX).await.unwrap(), expected);
        assert!(!wal.summarise_next().await.unwrap());
        wal.close().await.unwrap();

        overwrite(&first_segment(directory).await, 8192, &[0x55; 100]).await;
        let wal = reopen(directory).await;
        assert_eq!(wal.last_damaged_index(), None);
        while wal.verify_next_skipped().await.unwrap() {}
        assert!(wal.last_damaged_index().is_some());
        wal.close().await.unwrap();

        // Otherwise a node that has stopped at the damage would meet it again after each restart.
        assert!(open(directory).await.is_err());
    });
}

/// Regression: the active segment cannot be purged, so each checkpoint that was to replace it asked for another.
#[test]
fn the_log_leaves_an_active_segment_that_cannot_be_read_back() {
    in_directory(async |directory| {
        let wal = reopen(directory).await;
        append(&wal, [entry(0, 100), entry(1, 100)]).await;
        while wal.0.preparing.get() {
            engine::io::sleep(std::time::Duration::from_millis(1)).await;
        }

        wal.note_damage(1, &io::ErrorKind::InvalidData.into()).await;
        append(&wal, [entry(2, 100)]).await;
        assert_eq!(wal.last_damaged_index(), Some(1));

        wal.purge(log_id(1, 1, 1)).await.unwrap();
        assert_eq!(wal.last_damaged_index(), None);
    });
}
