//! Restoring a block from others of its row.

use smallvec::SmallVec;

use super::{Layout, Position, rebuild};
use crate::crypto::Tag;
use crate::error::{Error, Result};
use crate::frame::{BlockPlace, Content, close_block};
use crate::ids::DataId;
use crate::placement::Profile;

/// Maximum number of data blocks in a row of any profile.
const ROW: usize = 4;

/// Restores the block at a position from k others of its row, each with its shard, and closes it at the beginning of `area`,
/// which has room for any block. Returns its length. A data shard without a block in this row counts as known and empty.
///
/// # Errors
/// [`Error::NotFound`] if fewer than k others are known; those of [`rebuild`].
pub fn restore_block(
    Layout { profile, size }: Layout,
    data_id: DataId,
    lost: Position,
    known: &[(u8, Content<'_>)],
    area: &mut [u8],
) -> Result<usize> {
    let known = known.get(..profile.k.into()).ok_or(Error::NotFound)?;
    let payload_at = |shard| Layout { profile, size }.payload(Position { shard, row: lost.row });
    let payload = payload_at(lost.shard);
    match known {
        [(_, copy)] => area[..payload].copy_from_slice(copy.payload),
        _ => {
            let payloads: SmallVec<[_; ROW]> =
                known.iter().map(|(shard, content)| (*shard, content.payload)).collect();
            rebuild(profile, &payloads, lost.shard, &mut area[..payload_at(profile.k)])?;
        }
    }
    let tags: SmallVec<[_; ROW]> = known.iter().map(|(shard, content)| (*shard, content.tag)).collect();
    let tag = restore_tag(profile, &tags, lost.shard)?;
    Ok(close_block(area, payload, tag, BlockPlace { data_id, shard: lost.shard, block: lost.row as u32 }))
}

/// The tag of a block, from those of k others of its row; `None` if the blob is not encrypted. Tags are coded like payloads.
///
/// # Errors
/// Those of [`rebuild`].
pub fn restore_tag(profile: Profile, known: &[(u8, Option<Tag>)], wanted: u8) -> Result<Option<Tag>> {
    if known.iter().all(|(_, tag)| tag.is_none()) {
        return Ok(None);
    }
    if let [(_, copy)] = known {
        return Ok(*copy);
    }
    let bytes = known.iter().map(|(shard, tag)| (*shard, tag.as_ref().map_or(&[][..], |tag| &tag[..])));
    let known: SmallVec<[_; ROW]> = bytes.collect();
    let mut tag = Tag::default();
    rebuild(profile, &known, wanted, &mut tag)?;
    Ok(Some(tag))
}
