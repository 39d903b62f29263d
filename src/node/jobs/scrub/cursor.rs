//! The stored form of a pass's position on one drive.
//!
//! | bytes | field (big-endian) |
//! |---|---|
//! | 1 | [`TAG`] |
//! | 2 | the progress, out of [`PARTITIONS`] |
//! | 2 | the drive's number, because a drive without its own cursor inherits the cursor of the slowest drive |
//! | 26 | the [`Place`] of the last shard that was read |
//!
//! Version 0.3 read partition by partition, and its cursors are keys of the placement index. Each version treats the
//! other version's cursor as the start of the drive. Neither an upgrade nor a downgrade therefore misses a shard, and
//! no generation is needed.

use engine::placement::{DriveId, PARTITIONS, Partition};
use engine::shard::Place;
use raft::state::key;

/// The first byte of a cursor. It sorts before the keys of the placement index.
const TAG: u8 = 0;

pub(super) fn cursor_at(progress: Partition, drive: DriveId, place: Place) -> Vec<u8> {
    let mut cursor = vec![TAG];
    cursor.extend(progress.to_be_bytes());
    cursor.extend(drive.number().to_be_bytes());
    place.encode(&mut cursor);
    cursor
}

/// The cursor of a drive on which the pass is complete, in both versions.
pub(super) fn final_cursor() -> Vec<u8> {
    key::index_of_partition(PARTITIONS)
}

/// Returns the progress of the pass, out of [`PARTITIONS`].
pub(crate) fn progress_of(cursor: &[u8]) -> Partition {
    match cursor {
        [TAG, high, low, ..] => Partition::from_be_bytes([*high, *low]),
        _ => key::partition_in_index(cursor),
    }
}

/// Returns the place after which the pass continues on a drive; `None` means the start of the drive.
pub(super) fn place_in(cursor: &[u8], drive: DriveId) -> Option<Place> {
    let ([TAG, _, _], rest) = cursor.split_first_chunk()? else {
        return None;
    };
    Place::decode(rest.strip_prefix(&drive.number().to_be_bytes())?)
}

#[cfg(test)]
mod tests {
    use engine::placement::group::Group;

    use super::*;

    #[test]
    fn a_cursor_has_a_place_only_for_its_own_drive() {
        let bytes = [9; Place::BYTES];
        let place = Place::decode(&bytes).unwrap();
        let cursor = cursor_at(0x0102, DriveId::new(1, 3), place);
        assert_eq!(cursor, [&[0, 1, 2, 0, 3], &bytes[..]].concat());
        assert_eq!(progress_of(&cursor), 0x0102);
        assert_eq!(place_in(&cursor, DriveId::new(1, 3)), Some(place));
        assert_eq!(place_in(&cursor, DriveId::new(1, 4)), None);
    }

    #[test]
    fn this_version_and_0_3_take_each_others_cursors_for_the_start() {
        let drive = DriveId::new(1, 0);
        let new = cursor_at(0x0102, drive, Place::default());
        assert_eq!(key::partition_in_index(&new), 0);
        assert!(new < key::index_of_partition(0));

        let mut old = key::index_of_group(&Group::first_of(0x0102));
        old.resize(new.len(), 0);
        assert_eq!(place_in(&old, drive), None);
    }
}
