use proptest::prelude::*;

use super::*;
use crate::ids::DataId;

const PAGE: u64 = 4096;

fn key(n: u8) -> Key {
    Key {
        data_id: DataId([n; 16]),
        shard: 0,
        extent: 0,
    }
}

fn grown(pages: u64) -> Extents {
    let mut extents = Extents::default();
    extents.add_segment(1, 0);
    extents.grow(1, pages * PAGE);
    extents
}

fn finish_recovery(extents: &mut Extents) {
    for id in Vec::from_iter(extents.ids()) {
        extents.finish_recovery(id, false);
    }
}

#[test]
fn without_holes_free_space_stays_backed_and_only_whole_steps_are_cut_off() {
    let mut extents = Extents::default();
    extents.add_segment(1, 16 * PAGE);
    extents.avoid_holes();
    extents.replay(1, 5 * PAGE, PAGE, key(1), 9);
    finish_recovery(&mut extents);
    assert!(extents.take_for_punching(0, true).is_empty());
    assert!(extents.take_tails(12 * PAGE, 4 * PAGE).is_empty());
    let tails = extents.take_tails(0, 4 * PAGE);
    assert_eq!((tails[0].offset, tails[0].length), (8 * PAGE, 8 * PAGE));
    extents.shrink(tails[0]);
    assert!(extents.take_tails(0, 4 * PAGE).is_empty());
    assert_eq!(extents.backed_bytes(), 7 * PAGE);
}

#[test]
fn free_ranges_join() {
    let mut extents = grown(10);
    let places: Vec<_> = (0..5)
        .map(|_| extents.reserve(2 * PAGE).expect("room"))
        .collect();
    assert_eq!(extents.reserve(1), None);
    for index in [1, 3, 2] {
        assert!(extents.release(places[index]));
    }
    let whole = extents.reserve(6 * PAGE).expect("joined");
    assert_eq!(whole.offset, 2 * PAGE);
}

#[test]
fn a_range_is_free_only_when_its_delete_is_durable_and_its_last_reader_has_finished() {
    let mut extents = grown(2);
    let at = extents.reserve(2 * PAGE).expect("room");
    extents.publishing(at);
    extents.published(1, at.offset, 2 * PAGE, key(1), 7);
    assert!(!extents.release(at), "published");
    assert!(extents.pin(1, 0) && extents.pin(1, 0));
    assert_eq!(extents.begin_delete(1, 0), Some(7));
    assert_eq!(extents.begin_delete(1, 0), None, "only once");
    extents.unpin(1, 0);
    assert_eq!(extents.reserve(1), None);
    extents.end_delete(1, 0);
    assert_eq!(extents.reserve(1), None);
    extents.unpin(1, 0);
    assert!(extents.reserve(2 * PAGE).is_some());
}

/// Regression: a blob that spanned two files was deleted because the sync of one file failed. Its writer then released
/// the range in the other file, which a second writer held by then, so a third writer got the same range.
#[test]
fn a_reservation_that_was_published_does_not_release_its_successor() {
    let mut extents = grown(1);
    let first = extents.reserve(PAGE).expect("room");
    extents.publishing(first);
    extents.published(1, first.offset, PAGE, key(1), 7);
    extents.begin_delete(1, first.offset);
    extents.end_delete(1, first.offset);
    let second = extents.reserve(PAGE).expect("room");
    assert_eq!(second.offset, first.offset);
    assert!(!extents.release(first) && !extents.is_reserved(first));
    assert_eq!(extents.reserve(PAGE), None);
    assert!(extents.release(second));
}

#[test]
fn after_recovery_every_unclaimed_range_is_free_and_sparse() {
    let mut extents = Extents::default();
    extents.add_segment(1, 10 * PAGE);
    assert!(extents.replay(1, 2 * PAGE, 3000, key(1), 5).is_empty());
    assert!(extents.replay(1, 4 * PAGE, 3 * PAGE, key(2), 5).is_empty());
    assert_eq!(
        extents.replay(1, 5 * PAGE, PAGE, key(3), 6),
        [(key(2), 5)],
        "overlapped by a later extent"
    );
    assert_eq!(extents.replay_delete(1, 2 * PAGE), Some(5));
    finish_recovery(&mut extents);
    assert_eq!(extents.totals().segments, 1);
    assert_eq!(extents.totals().taken_bytes, PAGE);
    assert_eq!(extents.totals().free_bytes, 9 * PAGE);
    assert_eq!(extents.reserve(PAGE), None, "nothing is known to be backed");
    let at = extents.take_sparse(PAGE, 3 * PAGE).expect("sparse");
    assert_eq!((at.offset, at.length), (6 * PAGE, 3 * PAGE));
    assert_eq!(
        extents.take_sparse(6 * PAGE, 9 * PAGE),
        None,
        "no sparse range is that long"
    );
    extents.add_backed(at);
    assert_eq!(
        extents.reserve(3 * PAGE).map(|at| at.offset),
        Some(6 * PAGE)
    );
    assert_eq!(extents.totals().segments, 1);
    assert_eq!(extents.totals().taken_bytes, 4 * PAGE);
    assert_eq!(extents.totals().free_bytes, 6 * PAGE);
    assert_eq!(extents.take_for_punching(0, true).len(), 2);
    assert!(extents.take_for_punching(0, true).is_empty(), "only once");
}

#[test]
fn a_sealed_segment_takes_no_reservations_and_its_free_space_is_punched_out() {
    let mut extents = grown(10);
    let [kept, released] = [0, 1].map(|_| extents.reserve(2 * PAGE).expect("room"));
    extents.publishing(kept);
    extents.published(1, kept.offset, 2 * PAGE, key(1), 7);
    extents.seal(1);
    assert!(extents.release(released));
    assert_eq!(
        (extents.reserve(PAGE), extents.growable(PAGE, 1 << 30)),
        (None, None)
    );
    assert_eq!(extents.backed_bytes(), 0);
    let punched: u64 = extents
        .take_for_punching(u64::MAX, false)
        .iter()
        .map(|at| at.length)
        .sum();
    assert_eq!(punched, 8 * PAGE);
    assert!(
        extents.pin(1, kept.offset),
        "a published extent stays readable"
    );
}

#[test]
fn a_missing_file_offers_no_space() {
    let mut extents = Extents::default();
    extents.replay(9, 2 * PAGE, PAGE, key(1), 5);
    finish_recovery(&mut extents);
    assert_eq!(extents.reserve(PAGE), None);
    assert_eq!(extents.take_sparse(PAGE, PAGE), None);
    assert_eq!(extents.growable(PAGE, 1 << 30), None);
    assert!(!extents.in_file(9, PAGE));
}

proptest! {
    /// No two ranges ever overlap, and every page is either taken or free.
    #[test]
    fn ranges_never_overlap(
        steps in proptest::collection::vec((0..7u8, 1..5u64, any::<prop::sample::Index>()), 1..200),
    ) {
        let mut extents = grown(32);
        let mut reserved: Vec<Reservation> = Vec::new();
        let mut published: Vec<Reservation> = Vec::new();
        let mut punching: Vec<Reservation> = Vec::new();
        let mut gone: Vec<Reservation> = Vec::new();
        for (step, pages, which) in steps {
            match step {
                0 | 1 => reserved.extend(extents.reserve(pages * PAGE)),
                6 => extents.take_sparse(PAGE, pages * PAGE).into_iter().for_each(|at| extents.add_backed(at)),
                2 if !reserved.is_empty() => {
                    prop_assert!(extents.release(reserved.swap_remove(which.index(reserved.len()))));
                }
                3 if !reserved.is_empty() => {
                    let at = reserved.swap_remove(which.index(reserved.len()));
                    let length = at.length.min(pages * PAGE);
                    extents.publishing(at);
                    extents.published(1, at.offset, length, key(1), 1);
                    published.push(Reservation { length, ..at });
                }
                4 if !published.is_empty() => {
                    let at = published.swap_remove(which.index(published.len()));
                    prop_assert_eq!(extents.begin_delete(1, at.offset), Some(1));
                    extents.end_delete(1, at.offset);
                    gone.push(at);
                }
                5 => {
                    punching.extend(extents.take_for_punching(pages * PAGE, false));
                    punching.drain(..).for_each(|at| extents.add_sparse(at));
                }
                _ => {}
            }
            prop_assert!(!gone.iter().any(|at| extents.release(*at)));
            let mut held: Vec<_> = reserved.iter().chain(&published).map(|at| (at.offset, at.length)).collect();
            held.sort_unstable();
            prop_assert!(held.windows(2).all(|pair| pair[0].0 + pair[0].1 <= pair[1].0));
            let taken: u64 = held.iter().map(|(_, length)| length).sum();
            prop_assert_eq!(extents.totals().segments, 1);
            prop_assert_eq!(extents.totals().taken_bytes, taken);
            prop_assert_eq!(extents.totals().free_bytes, 32 * PAGE - taken);
        }
    }
}
