//! The bytes of a link: a greeting, which is a [message](wire) without a body, then frames.
//!
//! | offset | bytes | what                                                                  |
//! |--------|-------|-----------------------------------------------------------------------|
//! | 0      | 1     | type of the frame                                                     |
//! | 1      | 1     | flags: 1 opens its channel, 2 ends the sender's last message in it    |
//! | 2      | 2     | kind of the message                                                   |
//! | 4      | 4     | length of the body                                                    |
//! | 8      | 8     | channel; its lowest bit is set if the sender of the frame opened it   |
//! |        |       | and its highest bit if it is a stream                                 |
//! | 16     | 4     | length of the message's bulk; bytes of those that are finished; or in |
//! |        |       | a pong the sender's disk: 1 if it is full, plus twice its fault       |
//! | 20     | 4     | length of the part of the bulk that this frame carries                |
//! | 24     | 4     | CRC-32C of bytes 0..24 and of the body                                |
//! | 28     | …     | the body, then the part of the bulk                                   |
//!
//! Integers are little-endian. The bulk consists of blocks that have checksums of their own.

use std::{fmt, io};

use crate::hash::Crc32c;
use crate::limits::LINK_BODY_BYTES;
use crate::transport::wire;

/// Bytes of a frame's head.
pub const HEAD_BYTES: usize = 28;
/// The kind of the greeting. A later version may add a body, which this one skips.
const GREETING: u16 = 64;
const GREETING_BYTES_MAX: usize = 1024;

const OPENS: u8 = 1;
const LAST: u8 = 2;

/// What a frame is. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameType {
    /// A message, or the beginning of a long one.
    Message = 1,
    /// More of the bulk of the channel's unfinished message.
    More = 2,
    /// The receiver has finished with messages, so there is room for as many bytes again.
    Taken = 3,
    /// The channel's owner has dropped it, and will neither send nor take anything more.
    Dropped = 4,
    /// Asks for a [`FrameType::Pong`].
    Ping = 5,
    /// Answers a [`FrameType::Ping`].
    Pong = 6,
}

/// A frame but for its body and its part of the bulk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// What it is.
    pub frame: FrameType,
    /// Whether it opens its channel.
    pub opens: bool,
    /// Whether the sender's last message in the channel ends with it.
    pub last: bool,
    /// Kind of the message.
    pub kind: u16,
    /// The channel.
    pub channel: u64,
    /// Length of the message's bulk, or the bytes that the receiver has finished with.
    pub bulk: usize,
    /// Length of the part of the bulk that follows the body.
    pub part: usize,
}

/// How the other node broke the rules of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A frame of an unknown type.
    Type(u8),
    /// A body that is longer than it may be.
    TooLong,
    /// The checksum does not match.
    Checksum,
    /// A frame that does not follow from the ones before.
    Order,
    /// More open channels than allowed.
    Channels,
    /// More bytes than the channel or the link has room for.
    Window,
    /// It sends, but does not read what it is sent.
    Unread,
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Fault::Type(number) => return write!(out, "it sent a frame of the unknown type {number}"),
            Fault::TooLong => "it sent a longer message than allowed",
            Fault::Checksum => "a frame was damaged on its way",
            Fault::Order => "it sent a frame that does not follow from the ones before",
            Fault::Channels => "it opened more channels than allowed",
            Fault::Window => "it sent more than there is room for",
            Fault::Unread => "it does not read what it is sent",
        })
    }
}

impl std::error::Error for Fault {}

impl From<Fault> for io::Error {
    fn from(fault: Fault) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, fault)
    }
}

/// What each end sends first.
pub fn greeting() -> Vec<u8> {
    wire::encode(GREETING, |_| ())
}

/// The length of the greeting that `bytes` begin with; `None` while some of it is missing.
///
/// # Errors
/// The other end speaks another protocol or version.
pub fn greeting_length(bytes: &[u8]) -> Result<Option<usize>, wire::Fault> {
    let Some(head) = bytes.first_chunk() else { return Ok(None) };
    let head = wire::Head::decode(*head, GREETING_BYTES_MAX)?;
    if head.kind != GREETING {
        return Err(wire::Fault::Kind(head.kind));
    }
    let Some(body) = bytes[wire::HEAD_BYTES..].get(..head.length) else { return Ok(None) };
    head.check(body)?;
    Ok(Some(wire::HEAD_BYTES + body.len()))
}

fn checksum(head: &[u8], body: &[u8]) -> [u8; 4] {
    let mut crc = Crc32c::new();
    crc.update(head);
    crc.update(body);
    crc.finish().to_le_bytes()
}

/// Appends a frame to `out`, but for its part of the bulk.
pub fn encode(head: &Head, body: &[u8], out: &mut Vec<u8>) {
    let mut bytes = [0; HEAD_BYTES];
    bytes[0] = head.frame as u8;
    bytes[1] = if head.opens { OPENS } else { 0 } | if head.last { LAST } else { 0 };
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

/// The frame that `bytes` begin with, and its body; `None` while some of them is missing.
///
/// # Errors
/// Why this is not a frame.
pub fn decode(bytes: &[u8]) -> Result<Option<(Head, &[u8])>, Fault> {
    let Some((head, rest)) = bytes.split_first_chunk::<HEAD_BYTES>() else { return Ok(None) };
    let word = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]) as usize;
    if word(4) > LINK_BODY_BYTES {
        return Err(Fault::TooLong);
    }
    let Some(body) = rest.get(..word(4)) else { return Ok(None) };
    if head[24..] != checksum(&head[..24], body) {
        return Err(Fault::Checksum);
    }
    let frame = match head[0] {
        1 => FrameType::Message,
        2 => FrameType::More,
        3 => FrameType::Taken,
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
        channel: word(8) as u64 | (word(12) as u64) << 32,
        bulk: word(16),
        part: word(20),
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
        assert_eq!(hex, "010302010200000003000000000000000500000004000000bb4e677c6869");
    }

    #[test]
    fn a_greeting_of_a_later_version_may_have_a_body() {
        let mut bytes = wire::encode(GREETING, |body| body.extend_from_slice(b"news"));
        let length = bytes.len();
        assert_eq!(greeting_length(&bytes[..length - 1]), Ok(None));
        bytes.push(1);
        assert_eq!(greeting_length(&bytes), Ok(Some(length)));
        assert_eq!(greeting_length(&wire::encode(32, |_| ())), Err(wire::Fault::Kind(32)));
        assert_eq!(greeting_length(b"GET / HTTP/1.1\r\n"), Err(wire::Fault::Magic));
    }

    fn heads() -> impl Strategy<Value = Head> {
        let types = [
            FrameType::Message,
            FrameType::More,
            FrameType::Taken,
            FrameType::Dropped,
            FrameType::Ping,
            FrameType::Pong,
        ];
        (prop::sample::select(types.to_vec()), any::<(bool, bool, u16, u64, u32, u32)>()).prop_map(
            |(frame, (opens, last, kind, channel, bulk, part))| Head {
                frame,
                opens,
                last,
                kind,
                channel,
                bulk: bulk as usize,
                part: part as usize,
            },
        )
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
