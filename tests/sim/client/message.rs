//! The encoded bytes of a request, with the offsets that the client uses for sabotage: framing boundaries, and bytes
//! protected by a signature or checksum.

use std::ops::Range;

/// An S3 error code.
pub type Code = &'static str;

/// Bytes to send.
#[derive(Default)]
pub struct Message {
    pub bytes: Vec<u8>,
    /// Where one piece of framing ends and the next one begins.
    pub boundaries: Vec<usize>,
    /// Offsets of bytes that a signature or checksum covers, each with the error code that changing it must cause.
    pub protected: Vec<(usize, Code)>,
    /// The number of trailing bytes without which the request is still complete.
    pub optional_tail: usize,
}

impl Message {
    /// Creates an unframed body. `code` is the error that changing it must cause, if it has a signature or checksum.
    pub fn content(bytes: &[u8], code: Option<Code>) -> Message {
        let places = match bytes.len() {
            0 => Vec::new(),
            length => vec![0, length / 2, length - 1],
        };
        let seals = places
            .into_iter()
            .filter_map(|at| Some((at, code?)))
            .collect();
        Message {
            bytes: bytes.to_vec(),
            protected: seals,
            ..Message::default()
        }
    }

    /// Adds a piece of framing.
    pub fn add(&mut self, piece: impl AsRef<[u8]>) {
        self.bytes.extend_from_slice(piece.as_ref());
        self.boundaries.push(self.bytes.len());
    }

    /// Adds a piece whose last byte is protected: changing it must cause the error `code`.
    pub fn add_protected(&mut self, piece: impl AsRef<[u8]>, code: Code) {
        self.add(piece);
        self.protected.push((self.bytes.len() - 1, code));
    }

    /// Adds a part of another message.
    pub fn append(&mut self, other: &Message, part: Range<usize>) {
        let start = self.bytes.len();
        let moved = |at: usize| part.contains(&at).then(|| at - part.start + start);
        self.boundaries
            .extend(other.boundaries.iter().filter_map(|at| moved(*at)));
        self.protected.extend(
            other
                .protected
                .iter()
                .filter_map(|(at, code)| Some((moved(*at)?, *code))),
        );
        self.add(&other.bytes[part.clone()]);
    }

    /// Returns the message in chunks, up to the size line of the final empty chunk. `signature` may sign each chunk.
    pub fn in_chunks(
        &self,
        size: usize,
        mut signature: impl FnMut(&[u8]) -> Option<String>,
    ) -> Message {
        let mut out = Message::default();
        let mut at = 0;
        for chunk in self.bytes.chunks(size).chain([&[][..]]) {
            out.add(format!("{:x}", chunk.len()));
            if let Some(signature) = signature(chunk) {
                out.add_protected(
                    format!(";chunk-signature={signature}"),
                    "SignatureDoesNotMatch",
                );
            }
            out.add("\r\n");
            if !chunk.is_empty() {
                out.append(self, at..at + chunk.len());
                out.add("\r\n");
                at += chunk.len();
            }
        }
        out
    }
}
