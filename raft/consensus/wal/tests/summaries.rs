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
        while wal.verify_next().await.unwrap() {}
        assert!(wal.last_damaged_index().is_some());
        wal.close().await.unwrap();

        // Otherwise a node that has stopped at the damage would meet it again after each restart.
        assert!(open(directory).await.is_err());
    });
}
