//! The framing of messages between nodes: a versioned, checksummed header followed by a body.
//!
//! | offset | bytes | field                                    |
//! |--------|-------|------------------------------------------|
//! | 0      | 4     | magic `HMCP`                             |
//! | 4      | 2     | version, little-endian                   |
//! | 6      | 2     | kind                                     |
//! | 8      | 4     | length of the body                       |
//! | 12     | 4     | CRC-32C of bytes 0..12 and of the body   |
//! | 16     | …     | the body                                 |
//!
//! The header is validated before memory is allocated for the body. Higher layers define the kinds and their bodies.

use std::io;

use crate::hash::Crc32c;
use crate::io::Stream;

const MAGIC: [u8; 4] = *b"HMCP";
/// The version of messages that this program sends and accepts.
pub const VERSION: u16 = 3;
/// Length of a message header, in bytes.
pub const HEAD_BYTES: usize = 16;

/// Why a received message is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The magic is wrong: the peer speaks another protocol.
    #[error("the peer does not speak Hamster's cluster protocol")]
    Magic,
    /// The version is unknown: the peer is newer or broken.
    #[error("the peer speaks protocol version {0}, not {VERSION}")]
    Version(u16),
    /// A kind that is not known, or not expected here.
    #[error("the peer sent a message of unknown kind {0}")]
    Kind(u16),
    /// The body exceeds the length limit.
    #[error("the peer's {0}-byte message exceeds the size limit")]
    TooLong(u32),
    /// The checksum does not match.
    #[error("checksum mismatch in a received message")]
    Checksum,
    /// The body does not decode as the type for its kind.
    #[error("cannot decode the body of a received message")]
    Body,
}

impl From<Fault> for io::Error {
    fn from(fault: Fault) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, fault)
    }
}

/// A validated message header. Only the checksum is not yet verified, because that needs the body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The message kind, which determines the type of the body.
    pub kind: u16,
    /// The length of the body, within the limit.
    pub length: usize,
    bytes: [u8; HEAD_BYTES],
}

impl Head {
    /// Decodes a header; `limit` bounds the body.
    ///
    /// # Errors
    /// Returns the [`Fault`] that makes the header invalid.
    pub fn decode(bytes: [u8; HEAD_BYTES], limit: usize) -> Result<Head, Fault> {
        if bytes[0..4] != MAGIC {
            return Err(Fault::Magic);
        }
        let version = u16::from_le_bytes([bytes[4], bytes[5]]);
        if version != VERSION {
            return Err(Fault::Version(version));
        }

        let kind = u16::from_le_bytes([bytes[6], bytes[7]]);
        let length = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]);
        if length as usize > limit {
            return Err(Fault::TooLong(length));
        }
        Ok(Head {
            kind,
            length: length as usize,
            bytes,
        })
    }

    /// Checks the checksum of header and body.
    ///
    /// # Errors
    /// Returns [`Fault::Checksum`] if the checksum does not match.
    pub fn check(&self, body: &[u8]) -> Result<(), Fault> {
        let sum = u32::from_le_bytes([
            self.bytes[12],
            self.bytes[13],
            self.bytes[14],
            self.bytes[15],
        ]);
        if sum == checksum(&self.bytes[..12], body) {
            Ok(())
        } else {
            Err(Fault::Checksum)
        }
    }
}

fn checksum(head: &[u8], body: &[u8]) -> u32 {
    let mut crc = Crc32c::new();
    crc.update(head);
    crc.update(body);
    crc.finish()
}

/// Converts a kind number to a protocol's enum of kinds.
///
/// # Errors
/// Returns [`Fault::Kind`] if the number is unknown.
pub fn kind<K: TryFrom<i32>>(number: u16) -> Result<K, Fault> {
    K::try_from(number.into()).map_err(|_| Fault::Kind(number))
}

/// Encodes a whole message. `body` appends the body, of at most 4 GiB.
pub fn encode(kind: u16, body: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut message = vec![0; HEAD_BYTES];
    body(&mut message);

    let length =
        u32::try_from(message.len() - HEAD_BYTES).expect("a message body is shorter than 4 GiB");
    message[..4].copy_from_slice(&MAGIC);
    message[4..6].copy_from_slice(&VERSION.to_le_bytes());
    message[6..8].copy_from_slice(&kind.to_le_bytes());
    message[8..12].copy_from_slice(&length.to_le_bytes());

    let sum = checksum(&message[..12], &message[HEAD_BYTES..]);
    message[12..16].copy_from_slice(&sum.to_le_bytes());
    message
}

/// Reads the next message, whose body may be at most `limit` bytes long. Returns its kind and its body.
///
/// # Errors
/// Returns the errors of the connection, [`io::ErrorKind::UnexpectedEof`] if the connection was closed, and
/// [`io::ErrorKind::InvalidData`] with a [`Fault`] if the message is invalid.
pub async fn receive(stream: &mut Stream, limit: usize) -> io::Result<(u16, Vec<u8>)> {
    let mut head = [0; HEAD_BYTES];
    read_exact(stream, &mut head).await?;
    let head = Head::decode(head, limit)?;

    let mut body = vec![0; head.length];
    read_exact(stream, &mut body).await?;
    head.check(&body)?;
    Ok((head.kind, body))
}

async fn read_exact(stream: &mut Stream, mut into: &mut [u8]) -> io::Result<()> {
    while !into.is_empty() {
        let read = stream.read(into).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        into = &mut into[read..];
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_head_is_refused_before_memory_is_taken() {
        let mut message: [u8; HEAD_BYTES] = encode(3, |_| ())[..].try_into().expect("a head");
        assert!(
            Head::decode(message, 0).is_ok_and(|head| head.kind == 3 && head.check(&[]).is_ok())
        );
        message[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(
            Head::decode(message, 1 << 20),
            Err(Fault::TooLong(u32::MAX))
        );
        message[4] = 1;
        assert_eq!(Head::decode(message, 1 << 20), Err(Fault::Version(1)));
        message[0] = 0;
        assert_eq!(Head::decode(message, 1 << 20), Err(Fault::Magic));
    }

    proptest! {
        #[test]
        fn a_message_reads_back_and_a_flipped_bit_is_seen(
            kind: u16,
            body in prop::collection::vec(any::<u8>(), 0..60),
            at: prop::sample::Index,
            bit in 0u8..8,
        ) {
            let mut message = encode(kind, |out| out.extend_from_slice(&body));
            let read = |message: &[u8]| {
                let head = Head::decode(message[..HEAD_BYTES].try_into().expect("a head"), 100)?;
                let body = message.get(HEAD_BYTES..HEAD_BYTES + head.length).ok_or(Fault::Body)?;
                head.check(body).map(|()| (head.kind, body.to_vec()))
            };
            prop_assert_eq!(read(&message), Ok((kind, body)));
            let at = at.index(message.len());
            message[at] ^= 1 << bit;
            prop_assert!(read(&message).is_err());
        }
    }
}
