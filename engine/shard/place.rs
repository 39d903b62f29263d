//! A sort key that orders shards by their position on a drive, so that a hard drive can read them with few seeks. It
//! has nothing to do with placement, which chooses the drives.

use super::LocatedShard;
use crate::format::UNIT_BYTES;
use crate::ids::DataId;

/// The position at which a shard begins on its drive. Shards that the drive does not have sort first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// Segments are numbered in order of creation, which is the best guess at their order on the drive.
    segment: u32,
    store: u16,
    /// In units of [`UNIT_BYTES`].
    offset: u32,
    /// Distinguishes the shards that the drive does not have.
    data_id: DataId,
}

impl Place {
    /// The length of the stored form.
    pub const BYTES: usize = 26;

    /// The place of a shard of this blob whose location is not known.
    pub fn unknown(data_id: DataId) -> Place {
        Place {
            data_id,
            ..Place::default()
        }
    }

    /// The blob of the shard.
    pub fn data_id(&self) -> DataId {
        self.data_id
    }

    /// Returns this place for a shard of the given blob.
    pub(super) fn of_blob(self, data_id: DataId) -> Place {
        Place { data_id, ..self }
    }

    /// Returns the place of a located shard. Its data id is not filled in yet.
    pub(super) fn of(located: Option<&LocatedShard>) -> Place {
        let start = located.and_then(|located| Some((located.store, located.locations.first()?)));
        match start {
            Some((store, location)) => Place {
                segment: location.segment,
                store: store as u16,
                offset: (location.offset / UNIT_BYTES) as u32,
                data_id: DataId::default(),
            },
            None => Place::default(),
        }
    }

    /// Appends the stored form: segment (4 bytes), store (2), offset (4) and data id (16), big-endian.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.segment.to_be_bytes());
        out.extend(self.store.to_be_bytes());
        out.extend(self.offset.to_be_bytes());
        out.extend(self.data_id.0);
    }

    /// Parses the stored form; `None` if the length is wrong.
    pub fn decode(bytes: &[u8]) -> Option<Place> {
        let (segment, rest) = bytes.split_first_chunk()?;
        let (store, rest) = rest.split_first_chunk()?;
        let (offset, data_id) = rest.split_first_chunk()?;
        Some(Place {
            segment: u32::from_be_bytes(*segment),
            store: u16::from_be_bytes(*store),
            offset: u32::from_be_bytes(*offset),
            data_id: DataId(data_id.try_into().ok()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_never_changes() {
        let place = Place {
            segment: 0x0102_0304,
            store: 0x0506,
            offset: 0x0708_090a,
            data_id: DataId([11; 16]),
        };
        let mut bytes = Vec::new();
        place.encode(&mut bytes);
        assert_eq!(
            bytes,
            [&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10][..], &[11; 16]].concat()
        );
        assert_eq!(bytes.len(), Place::BYTES);
        assert_eq!(Place::decode(&bytes), Some(place));
        assert_eq!(Place::decode(&bytes[1..]), None);
    }
}
