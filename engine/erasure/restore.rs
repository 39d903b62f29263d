//! Reconstructs a lost block, with its authentication tag and trailer, from k other blocks of its stripe.

use smallvec::SmallVec;

use super::{Position, StripeLayout, rebuild};
use crate::crypto::Tag;
use crate::error::{Error, Result};
use crate::frame::{BlockId, Content, close_block};
use crate::ids::DataId;
use crate::placement::Profile;

/// Stripes with up to this many data blocks, as in all default profiles, need no allocation.
const INLINE_K: usize = 4;

/// Reconstructs the block at `lost` from k other blocks of its stripe, each given with its shard index. Writes the
/// block and its trailer to the start of `area`, which must be large enough for any block, and returns the length
/// written. If a data shard has no block in this stripe, it can be passed as a source with an empty payload.
///
/// # Errors
/// Returns [`Error::NotFound`] if there are fewer than k sources, and otherwise the errors of [`rebuild`].
pub fn restore_block(
    layout: StripeLayout,
    data_id: DataId,
    lost: Position,
    sources: &[(u8, Content<'_>)],
    area: &mut [u8],
) -> Result<usize> {
    let profile = layout.profile;
    let sources = sources.get(..profile.k.into()).ok_or(Error::NotFound)?;

    let payload = layout.payload(lost);
    match sources {
        [(_, copy)] => area[..payload].copy_from_slice(copy.payload),
        _ => {
            let payloads: SmallVec<_, INLINE_K> = sources
                .iter()
                .map(|(shard, content)| (*shard, content.payload))
                .collect();
            // The codec works on blocks of equal length, the length of the stripe's parity.
            let coded_len = layout.payload(Position {
                shard: profile.k,
                ..lost
            });
            rebuild(profile, &payloads, lost.shard, &mut area[..coded_len])?;
        }
    }

    let tags: SmallVec<_, INLINE_K> = sources
        .iter()
        .map(|(shard, content)| (*shard, content.tag))
        .collect();
    let tag = restore_tag(profile, &tags, lost.shard)?;

    let id = BlockId {
        data_id,
        shard: lost.shard,
        block: lost.stripe as u32,
    };
    Ok(close_block(area, payload, tag, id))
}

/// Reconstructs a block's authentication tag from k other tags of its stripe. Tags are erasure-coded like payloads.
/// Returns `None` if the blob is not encrypted.
///
/// # Errors
/// Fails if [`rebuild`] fails.
pub fn restore_tag(
    profile: Profile,
    sources: &[(u8, Option<Tag>)],
    lost_shard: u8,
) -> Result<Option<Tag>> {
    if sources.iter().all(|(_, tag)| tag.is_none()) {
        return Ok(None);
    }
    if let [(_, copy)] = sources {
        return Ok(*copy);
    }

    let bytes = sources
        .iter()
        .map(|(shard, tag)| (*shard, tag.as_ref().map_or(&[][..], |tag| &tag[..])));
    let sources: SmallVec<_, INLINE_K> = bytes.collect();
    let mut tag = Tag::default();
    rebuild(profile, &sources, lost_shard, &mut tag)?;
    Ok(Some(tag))
}
