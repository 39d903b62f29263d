//! The wire format of a link (a multiplexed connection between two nodes): a greeting, which is a [message](wire),
//! followed by frames. The greeting's body begins with the largest channel window that its sender accepts (4 bytes).
//! Earlier versions send no body, and accept [`LINK_WINDOW_BYTES`].
//!
//! | offset | bytes | field                                                                  |
//! |--------|-------|------------------------------------------------------------------------|
//! | 0      | 1     | frame type                                                             |
//! | 1      | 1     | flags: 1 opens the channel, 2 ends the sender's last message on it     |
//! | 2      | 2     | message kind                                                           |
//! | 4      | 4     | length of the body                                                     |
//! | 8      | 8     | channel id; the lowest bit is set if the frame's sender opened the     |
//! |        |       | channel, and the highest bit if it is a stream                         |
//! | 16     | 4     | length of the message's bulk; in a window update, the bytes consumed;  |
//! |        |       | in a pong, the fault of the disk with the sender's metadata            |
//! | 20     | 4     | length of the part of the bulk that this frame carries                 |
//! | 24     | 4     | CRC-32C of bytes 0..24 and of the body                                 |
//! | 28     | …     | the body, then the part of the bulk                                    |
//!
//! Integers are little-endian. The bulk is a message's data payload: blocks, which have their own checksums.

use std::io;

use crate::hash::Crc32c;
use crate::limits::{LINK_BODY_BYTES, LINK_WINDOW_BYTES, LINK_WINDOW_MAX_BYTES};
use crate::transport::wire;

/// Length of a frame header, in bytes.
pub const HEAD_BYTES: usize = 28;
/// The message kind of the greeting. A later version may extend its body; this version skips the extra bytes.
const GREETING: u16 = 64;
const GREETING_BYTES_MAX: usize = 1024;

const OPENS: u8 = 1;
const LAST: u8 = 2;

/// The type of a frame. The numbers must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameType {
    /// A message, or the beginning of a long one.
    Message = 1,
    /// Continues the bulk of the channel's incomplete message.
    Continuation = 2,
    /// The receiver has consumed messages, so the sender may send that many more bytes.
    WindowUpdate = 3,
    /// The channel's owner has dropped it, and will neither send nor receive again.
    Dropped = 4,
    /// Asks for a [`FrameType::Pong`].
    Ping = 5,
    /// Answers a [`FrameType::Ping`]. Its body is the status of the sender's drives.
    Pong = 6,
}

/// A frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Head {
    /// The frame type.
    pub frame: FrameType,
    /// Whether the frame opens its channel.
    pub opens: bool,
    /// Whether the frame ends the sender's last message on the channel.
    pub last: bool,
    /// Kind of the message.
    pub kind: u16,
    pub channel: u64,
    /// Length of the message's bulk; in a window update, the bytes that the receiver has consumed.
    pub bulk: usize,
    /// Length of the part of the bulk that follows the body.
    pub part: usize,
}

/// A violation of the link protocol by the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// A frame of an unknown type.
    #[error("the peer sent a frame of unknown type {0}")]
    Type(u8),
    /// A body above the length limit.
    #[error("the peer sent a message above the size limit")]
    TooLong,
    /// The checksum does not match.
    #[error("checksum mismatch in a received frame")]
    Checksum,
    /// A frame that is invalid in the channel's current state.
    #[error("the peer sent a frame out of sequence")]
    Order,
    /// More open channels than allowed.
    #[error("the peer opened more channels than allowed")]
    Channels,
    /// More bytes than the flow-control window of the channel or link allows.
    #[error("the peer exceeded the flow-control window")]
    Window,
    /// The peer keeps sending but does not read.
    #[error("the peer keeps sending but does not read")]
    Unread,
}

impl From<Fault> for io::Error {
    fn from(fault: Fault) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, fault)
    }
}

/// Returns the greeting, which each end sends first.
pub fn greeting() -> Vec<u8> {
    wire::encode(GREETING, |body| {
        body.extend((LINK_WINDOW_MAX_BYTES as u32).to_le_bytes())
    })
}

/// Returns the length of the greeting at the start of `bytes`, and the largest window that it allows; `None` while the
/// greeting is incomplete.
///
/// # Errors
/// Fails if the other end speaks another protocol or version.
pub fn decode_greeting(bytes: &[u8]) -> Result<Option<(usize, usize)>, wire::Fault> {
    let Some(head) = bytes.first_chunk() else {
        return Ok(None);
    };
    let head = wire::Head::decode(*head, GREETING_BYTES_MAX)?;
    if head.kind != GREETING {
        return Err(wire::Fault::Kind(head.kind));
    }

    let Some(body) = bytes[wire::HEAD_BYTES..].get(..head.length) else {
        return Ok(None);
    };
    head.check(body)?;

    let window = body
        .first_chunk()
        .map_or(0, |window| u32::from_le_bytes(*window) as usize);
    Ok(Some((
        wire::HEAD_BYTES + body.len(),
        window.clamp(LINK_WINDOW_BYTES, LINK_WINDOW_MAX_BYTES),
    )))
}

/// Reads the 32-bit field at an offset of a header.
fn word_at(head: &[u8; HEAD_BYTES], offset: usize) -> usize {
    u32::from_le_bytes([
        head[offset],
        head[offset + 1],
        head[offset + 2],
        head[offset + 3],
    ]) as usize
}

fn checksum(head: &[u8], body: &[u8]) -> [u8; 4] {
    let mut crc = Crc32c::new();
    crc.update(head);
    crc.update(body);
    crc.finish().to_le_bytes()
}

/// Appends a frame's header and body to `out`. The caller appends the part of the bulk.
pub fn encode(head: &Head, body: &[u8], out: &mut Vec<u8>) {
    let mut bytes = [0; HEAD_BYTES];
    bytes[0] = head.frame as u8;
    if head.opens {
        bytes[1] |= OPENS;
    }
    if head.last {
        bytes[1] |= LAST;
    }
    bytes[2..4].copy_from_slice(&head.kind.to_le_bytes());
    bytes[4..8].copy_from_slice(&(body.len() as u32).to_le_bytes());
    bytes[8..16].copy_from_slice(&head.channel.to_le_bytes());
    bytes[16..20].copy_from_slice(&(head.bulk as u32).to_le_bytes());
    bytes[20..24].copy_from_slice(&(head.part as u32).to_le_bytes());

    let sum = checksum(&bytes[..24], body);
    bytes[24..].copy_from_slice(&sum);
    out.extend_from_slice(&bytes);
    out.extend_from_slice(body);
}

/// Decodes the header and body of the frame at the start of `bytes`; `None` while they are incomplete.
///
/// # Errors
/// Returns the [`Fault`] that makes the frame invalid.
pub fn decode(bytes: &[u8]) -> Result<Option<(Head, &[u8])>, Fault> {
    let Some((head, rest)) = bytes.split_first_chunk::<HEAD_BYTES>() else {
        return Ok(None);
    };
    let body_len = word_at(head, 4);
    if body_len > LINK_BODY_BYTES {
        return Err(Fault::TooLong);
    }

    let Some(body) = rest.get(..body_len) else {
        return Ok(None);
    };
    if head[24..] != checksum(&head[..24], body) {
        return Err(Fault::Checksum);
    }

    let frame = match head[0] {
        1 => FrameType::Message,
        2 => FrameType::Continuation,
        3 => FrameType::WindowUpdate,
        4 => FrameType::Dropped,
        5 => FrameType::Ping,
        6 => FrameType::Pong,
        number => return Err(Fault::Type(number)),
    };
    let head = Head {
        frame,
        opens: head[1] & OPENS != 0,
        last: head[1] & LAST != 0,
        kind: u16::from_le_bytes([head[2], head[3]]),
        channel: word_at(head, 8) as u64 | ((word_at(head, 12) as u64) << 32),
        bulk: word_at(head, 16),
        part: word_at(head, 20),
    };
    Ok(Some((head, body)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_bytes_of_a_frame_never_change() {
        let head = Head {
            frame: FrameType::Message,
            opens: true,
            last: true,
            kind: 0x0102,
            channel: 3,
            bulk: 5,
            part: 4,
        };
        let mut bytes = Vec::new();
        encode(&head, b"hi", &mut bytes);
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        // The checksum was computed bit by bit from the definition of CRC-32C.
        assert_eq!(
            hex,
            "010302010200000003000000000000000500000004000000bb4e677c6869"
        );
    }

    #[test]
    fn a_greeting_of_another_version_may_have_a_longer_or_no_body() {
        let mut bytes = wire::encode(GREETING, |body| body.extend_from_slice(b"news"));
        let length = bytes.len();
        assert_eq!(decode_greeting(&bytes[..length - 1]), Ok(None));
        bytes.push(1);
        assert_eq!(
            decode_greeting(&bytes),
            Ok(Some((length, LINK_WINDOW_MAX_BYTES)))
        );
        assert_eq!(
            decode_greeting(&wire::encode(GREETING, |_| ())),
            Ok(Some((wire::HEAD_BYTES, LINK_WINDOW_BYTES)))
        );
        assert_eq!(
            decode_greeting(&wire::encode(32, |_| ())),
            Err(wire::Fault::Kind(32))
        );
        assert_eq!(
            decode_greeting(b"GET / HTTP/1.1\r\n"),
            Err(wire::Fault::Magic)
        );
    }

    fn heads() -> impl Strategy<Value = Head> {
        let types = [
            FrameType::Message,
            FrameType::Continuation,
            FrameType::WindowUpdate,
            FrameType::Dropped,
            FrameType::Ping,
            FrameType::Pong,
        ];
        (
            prop::sample::select(types.to_vec()),
            any::<(bool, bool, u16, u64, u32, u32)>(),
        )
            .prop_map(|(frame, (opens, last, kind, channel, bulk, part))| Head {
                frame,
                opens,
                last,
                kind,
                channel,
                bulk: bulk as usize,
                part: part as usize,
            })
    }

    proptest! {
        #[test]
        fn a_frame_reads_back_and_a_flipped_bit_or_a_cut_is_seen(
            head in heads(),
            body in prop::collection::vec(any::<u8>(), 0..60),
            at: prop::sample::Index,
            bit in 0u8..8,
        ) {
            let mut bytes = Vec::new();
            encode(&head, &body, &mut bytes);
            prop_assert_eq!(decode(&bytes), Ok(Some((head, &body[..]))));
            let at = at.index(bytes.len());
            prop_assert_eq!(decode(&bytes[..at]), Ok(None));
            bytes[at] ^= 1 << bit;
            prop_assert!(!matches!(decode(&bytes), Ok(Some(_))));
        }
    }
}
