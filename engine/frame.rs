//! The on-disk block format. A shard's *payload* is cut into blocks that are checksummed, encrypted and read
//! individually. *Framed* bytes are the blocks as they are stored, including their padding and trailers.
//!
//! A shard is a run of blocks. Each block but the last holds [`BLOCK_PAYLOAD_BYTES`] of payload and a trailer of
//! [`BLOCK_TRAILER_BYTES`], together 64 KiB. The last block holds the rest of the payload, padded with zeros to a
//! multiple of 8, followed directly by its trailer. An empty payload has no block.
//!
//! ```text
//! payload | zeros to 8 | crc32c u32 | payload length u32 | tag 16 B | version u8 | flags u8 | zeros 6 B
//! ```
//!
//! Integers are little-endian. The CRC-32C covers the whole block except itself, then the data id, shard index and
//! block index. So a block can't be mistaken for another, and can move to another file unchanged. A flag indicates that
//! the payload is encrypted and the tag authenticates it ([`crate::crypto`]); without the flag, the tag is zero.
//!
//! A block is *closed* by writing its padding and trailer. [`verify_block`] accepts only a block that [`close_block`]
//! produced for the same [`BlockId`]. The caller decides where in a file a shard starts.

use std::ops::Range;

use crate::crypto::Tag;
use crate::error::{Corrupt, Error, Result};
use crate::hash::Crc32c;
use crate::ids::DataId;
use crate::limits::{BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, BLOCK_TRAILER_BYTES};

/// Version of the block's layout.
const BLOCK_VERSION: u8 = 1;
/// Flag: the payload is encrypted and the tag authenticates it.
const FLAG_ENCRYPTED: u8 = 1;
/// The last block's payload is padded to a multiple of this, bytes.
const PAYLOAD_ALIGN: usize = 8;

const CRC: Range<usize> = 0..4;
const LENGTH: Range<usize> = 4..8;
const TAG: Range<usize> = 8..24;
const VERSION: usize = 24;
const FLAGS: usize = 25;

/// The identity of a block; part of its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockId {
    /// The blob's id.
    pub data_id: DataId,
    /// The shard index.
    pub shard: u8,
    /// The index of the block in the shard, counted from 0.
    pub block: u32,
}

/// The payload and authentication tag of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content<'a> {
    /// The payload, encrypted if there is a tag.
    pub payload: &'a [u8],
    /// The tag of an encrypted payload. A parity block's tag is the parity of the tags in its stripe.
    pub tag: Option<Tag>,
}

/// Length of a payload with the zeros that follow it in its block.
pub const fn padded(payload: usize) -> usize {
    payload.next_multiple_of(PAYLOAD_ALIGN)
}

/// Length of a block with `payload` bytes, including padding and trailer; 0 for an empty payload.
pub const fn block_len(payload: usize) -> usize {
    if payload == 0 {
        0
    } else {
        padded(payload) + BLOCK_TRAILER_BYTES
    }
}

/// Number of blocks in a shard of `payload` bytes.
pub const fn block_count(payload: u64) -> u64 {
    payload.div_ceil(BLOCK_PAYLOAD_BYTES as u64)
}

/// Length of a shard of `payload` bytes, including all padding and trailers.
pub const fn framed_len(payload: u64) -> u64 {
    let full_blocks = payload / BLOCK_PAYLOAD_BYTES as u64;
    full_blocks * BLOCK_BYTES as u64
        + block_len((payload % BLOCK_PAYLOAD_BYTES as u64) as usize) as u64
}

/// Payload bytes in block `block` of a shard of `payload` bytes; 0 past its end.
pub fn payload_of_block(payload: u64, block: u64) -> usize {
    let start = block.saturating_mul(BLOCK_PAYLOAD_BYTES as u64);
    payload
        .saturating_sub(start)
        .min(BLOCK_PAYLOAD_BYTES as u64) as usize
}

/// Returns the block that holds the payload byte at `offset`, and the offset of that byte in the block.
pub const fn block_of(offset: u64) -> (u64, usize) {
    (
        offset / BLOCK_PAYLOAD_BYTES as u64,
        (offset % BLOCK_PAYLOAD_BYTES as u64) as usize,
    )
}

/// Returns the offset of block `block` in the framed shard.
pub const fn framed_offset(block: u64) -> u64 {
    block * BLOCK_BYTES as u64
}

/// Returns the blocks that a range of the payload touches.
pub fn blocks_of(range: Range<u64>) -> Range<u64> {
    if range.is_empty() {
        return 0..0;
    }
    let (first_block, _) = block_of(range.start);
    let (last_block, _) = block_of(range.end - 1);
    first_block..last_block + 1
}

/// Computes the checksum of a block from its padded payload, the part of its trailer that follows the checksum, and its
/// identity.
fn checksum([body, trailer]: [&[u8]; 2], id: BlockId) -> u32 {
    const COVERED_BYTES: usize = BLOCK_TRAILER_BYTES - CRC.end;

    // An update of the CRC has a fixed cost that exceeds the cost of these few bytes, so join them into one update. The
    // identity takes 21 bytes: 16 for the data id, 1 for the shard, and 4 for the block.
    let mut rest = [0; COVERED_BYTES + 21];
    let (covered, salt) = rest.split_at_mut(COVERED_BYTES);
    covered.copy_from_slice(trailer);
    salt[..16].copy_from_slice(&id.data_id.0);
    salt[16] = id.shard;
    salt[17..].copy_from_slice(&id.block.to_le_bytes());

    let mut crc = Crc32c::after(body);
    crc.update(&rest);
    crc.finish()
}

/// Writes padding and trailer after the payload in the first `payload` bytes of `area`, which is encrypted if there is
/// a tag. Returns the block's length: [`block_len`] of `payload`.
///
/// # Panics
/// If the payload is empty or too long, or `area` is too short.
pub fn close_block(area: &mut [u8], payload: usize, tag: Option<Tag>, id: BlockId) -> usize {
    assert!(
        (1..=BLOCK_PAYLOAD_BYTES).contains(&payload),
        "a block cannot hold a payload of {payload} bytes"
    );

    let len = block_len(payload);
    let (body, trailer) = area[..len].split_at_mut(len - BLOCK_TRAILER_BYTES);
    body[payload..].fill(0);
    trailer.fill(0);
    trailer[LENGTH].copy_from_slice(&(payload as u32).to_le_bytes());
    trailer[VERSION] = BLOCK_VERSION;
    if let Some(tag) = tag {
        trailer[TAG].copy_from_slice(&tag);
        trailer[FLAGS] = FLAG_ENCRYPTED;
    }

    let crc = checksum([body, &trailer[LENGTH.start..]], id);
    trailer[CRC].copy_from_slice(&crc.to_le_bytes());
    len
}

/// Returns the tag of a closed block, if its payload is encrypted. The block is not checked.
pub fn tag_of(block: &[u8]) -> Option<Tag> {
    let trailer = &block[block.len() - BLOCK_TRAILER_BYTES..];
    (trailer[FLAGS] & FLAG_ENCRYPTED != 0).then(|| trailer[TAG].try_into().unwrap_or_default())
}

/// Verifies the checksum and trailer of `block` and returns its content.
///
/// # Errors
/// Returns [`Error::Corrupt`] if the block is corrupt or has another identity, and [`Error::Unsupported`] if a later
/// version wrote it.
pub fn verify_block(block: &[u8], id: BlockId) -> Result<Content<'_>> {
    let (body, trailer) = block.split_at(block.len().saturating_sub(BLOCK_TRAILER_BYTES));
    if trailer.len() < BLOCK_TRAILER_BYTES
        || word(trailer, CRC) != checksum([body, &trailer[LENGTH.start..]], id)
    {
        return Err(Error::Corrupt(Corrupt::Block(id.block)));
    }
    content_of(block, id.block)
}

/// Parses a block without verifying its checksum. Use it only if the block was already verified, or if its
/// authentication tag is verified afterwards.
///
/// # Errors
/// Fails like [`verify_block`] if the length or the trailer is invalid.
pub fn content_of(block: &[u8], number: u32) -> Result<Content<'_>> {
    let corrupt = Error::Corrupt(Corrupt::Block(number));
    if block.len() <= BLOCK_TRAILER_BYTES || block.len() > BLOCK_BYTES {
        return Err(corrupt);
    }

    let (body, trailer) = block.split_at(block.len() - BLOCK_TRAILER_BYTES);
    if trailer[VERSION] != BLOCK_VERSION {
        return Err(Error::Unsupported("a later block version"));
    }
    if trailer[FLAGS] & !FLAG_ENCRYPTED != 0 {
        return Err(Error::Unsupported("an unknown block flag"));
    }

    let payload = word(trailer, LENGTH) as usize;
    if block_len(payload) != block.len() {
        return Err(corrupt);
    }
    Ok(Content {
        payload: &body[..payload],
        tag: tag_of(block),
    })
}

fn word(trailer: &[u8], range: Range<usize>) -> u32 {
    trailer[range]
        .iter()
        .rev()
        .fold(0, |word, byte| word << 8 | u32::from(*byte))
}

/// Frames a whole payload without encrypting it. This is meant for benchmarks and tests.
pub fn frame(payload: &[u8], data_id: DataId, shard: u8) -> Vec<u8> {
    let mut framed = vec![0; framed_len(payload.len() as u64) as usize];
    let mut offset = 0;
    for (index, chunk) in payload.chunks(BLOCK_PAYLOAD_BYTES).enumerate() {
        framed[offset..offset + chunk.len()].copy_from_slice(chunk);
        let id = BlockId {
            data_id,
            shard,
            block: index as u32,
        };
        offset += close_block(&mut framed[offset..], chunk.len(), None, id);
    }
    framed
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ID: DataId = DataId([7; 16]);
    const BLOCK_ID: BlockId = BlockId {
        data_id: ID,
        shard: 2,
        block: 5,
    };

    fn closed(payload: &[u8], id: BlockId) -> Vec<u8> {
        closed_with(payload, None, id)
    }

    fn closed_with(payload: &[u8], tag: Option<Tag>, id: BlockId) -> Vec<u8> {
        let mut area = vec![0xaa; block_len(payload.len())];
        area[..payload.len()].copy_from_slice(payload);
        close_block(&mut area, payload.len(), tag, id);
        area
    }

    #[test]
    fn the_bytes_of_a_block_never_change() {
        let block = closed(b"hello", BLOCK_ID);
        let golden = concat!(
            "68656c6c6f000000",
            // Computed bit by bit from the definition of CRC-32C.
            "843479e0",
            "05000000",
            "00000000000000000000000000000000",
            "0100000000000000"
        );
        let hex = |block: &[u8]| {
            block
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<String>()
        };
        assert_eq!(hex(&block), golden);
        let encrypted = closed_with(b"hello", Some([9; 16]), BLOCK_ID);
        assert_eq!(
            hex(&encrypted[12..]),
            ["05000000", &"09".repeat(16), "0101000000000000"].concat()
        );
        assert_eq!(
            verify_block(&encrypted, BLOCK_ID),
            Ok(Content {
                payload: b"hello",
                tag: Some([9; 16])
            })
        );
    }

    #[test]
    fn every_flipped_bit_is_found() {
        let block = closed(b"some payload that is not a multiple", BLOCK_ID);
        for bit in 0..block.len() * 8 {
            let mut corrupt = block.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                verify_block(&corrupt, BLOCK_ID),
                Err(Error::Corrupt(Corrupt::Block(5))),
                "bit {bit}"
            );
        }
        assert!(verify_block(&block, BLOCK_ID).is_ok());
    }

    #[test]
    fn a_block_with_another_id_is_refused() {
        let block = closed(b"payload", BLOCK_ID);
        for id in [
            BlockId {
                block: 6,
                ..BLOCK_ID
            },
            BlockId {
                shard: 1,
                ..BLOCK_ID
            },
            BlockId {
                data_id: DataId([8; 16]),
                ..BLOCK_ID
            },
        ] {
            assert!(verify_block(&block, id).is_err());
        }
        for len in 0..block.len() {
            assert!(verify_block(&block[..len], BLOCK_ID).is_err());
        }
    }

    #[test]
    fn unknown_flags_and_later_versions_are_refused_as_such() {
        for (at, value) in [(FLAGS, 0x80), (VERSION, 2)] {
            let mut block = closed(b"payload.", BLOCK_ID);
            let trailer = block.len() - BLOCK_TRAILER_BYTES;
            block[trailer + at] = value;
            let (body, rest) = block.split_at(trailer);
            let crc = checksum([body, &rest[LENGTH.start..]], BLOCK_ID);
            block[trailer..trailer + 4].copy_from_slice(&crc.to_le_bytes());
            assert!(matches!(
                verify_block(&block, BLOCK_ID),
                Err(Error::Unsupported(_))
            ));
        }
    }

    #[test]
    fn a_full_block_is_64_kib() {
        assert_eq!(block_len(BLOCK_PAYLOAD_BYTES), 65_536);
        assert_eq!(framed_len(0), 0);
        assert_eq!(framed_len(1), 40);
        assert_eq!(framed_len(65_504), 65_536);
        assert_eq!(framed_len(65_505), 65_536 + 40);
        assert_eq!(blocks_of(65_503..65_505), 0..2);
        assert_eq!(blocks_of(7..7), 0..0);
    }

    proptest! {
        #[test]
        fn a_framed_payload_reads_back_block_by_block(len in 0usize..300_000, seed: u8) {
            let payload: Vec<u8> = (0..len).map(|at| (at as u8).wrapping_mul(31) ^ seed).collect();
            let framed = frame(&payload, ID, 1);
            prop_assert_eq!(framed.len() as u64, framed_len(len as u64));
            let mut back = Vec::new();
            for block in 0..block_count(len as u64) {
                let start = framed_offset(block) as usize;
                let expected = payload_of_block(len as u64, block);
                let place = BlockId { data_id: ID, shard: 1, block: block as u32 };
                let bytes = verify_block(&framed[start..start + block_len(expected)], place).expect("verifies");
                prop_assert_eq!((bytes.payload.len(), bytes.tag), (expected, None));
                back.extend_from_slice(bytes.payload);
            }
            prop_assert_eq!(back, payload);
        }
    }
}
