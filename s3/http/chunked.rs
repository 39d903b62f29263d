//! A strict, incremental decoder for `Transfer-Encoding: chunked` (RFC 9112, 7.1).
//!
//! Content is never copied: the decoder returns ranges of its input. Lines end with CR LF, sizes
//! are 1 to 15 hex digits and nothing else, and extensions and trailers are skipped up to a limit.
//! Anything else is rejected, since two parsers that disagree on the end of a body allow request
//! smuggling.

use super::{Line, LineBuffer, Step};
use crate::error::{Code, S3Error};

/// The longest chunk header, including its extension.
const LINE_BYTES_MAX: usize = 1024;
/// The maximum total size of one body's extensions and trailers, in bytes.
const EXTRA_BYTES_MAX: usize = 16 * 1024;

/// The state of one chunked body.
#[derive(Debug, Default)]
pub struct ChunkedDecoder {
    state: Expecting,
    line: LineBuffer,
    /// Bytes of extensions and trailers so far.
    extra_bytes: usize,
}

/// The part of the body that the decoder expects next.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Expecting {
    #[default]
    Size,
    Data(u64),
    DataEnd,
    Trailers,
    Done,
}

fn malformed(what: &str) -> S3Error {
    Code::BadRequest.with(format!(
        "The chunked transfer encoding is malformed: {what}."
    ))
}

impl ChunkedDecoder {
    /// Creates a decoder for the start of a body.
    pub fn new() -> ChunkedDecoder {
        ChunkedDecoder::default()
    }

    /// Whether the body is complete.
    pub fn is_done(&self) -> bool {
        self.state == Expecting::Done
    }

    /// Decodes the next bytes; see [`Step`] for what is consumed. Never returns `ChunkEnd`.
    pub fn feed(&mut self, input: &[u8]) -> Result<Step, S3Error> {
        let mut offset = 0;
        loop {
            let rest = &input[offset..];
            match self.state {
                Expecting::Done => return Ok(Step::Done(offset)),
                _ if rest.is_empty() => return Ok(Step::NeedMore),
                Expecting::Data(bytes_left) => {
                    let len = bytes_left.min(rest.len() as u64);
                    self.state = if bytes_left == len {
                        Expecting::DataEnd
                    } else {
                        Expecting::Data(bytes_left - len)
                    };
                    return Ok(Step::Data(offset..offset + len as usize));
                }
                Expecting::Size | Expecting::DataEnd | Expecting::Trailers => {
                    match self.take_line(rest)? {
                        Some(line_bytes) => offset += line_bytes,
                        None => return Ok(Step::NeedMore),
                    }
                }
            }
        }
    }

    /// Consumes one line of framing. Returns the number of bytes consumed, or `None` if the line is incomplete.
    fn take_line(&mut self, rest: &[u8]) -> Result<Option<usize>, S3Error> {
        let max = if self.state == Expecting::Trailers {
            EXTRA_BYTES_MAX
        } else {
            LINE_BYTES_MAX
        };
        let Line { text, used, .. } = match self.line.take(rest, max) {
            Ok(None) => return Ok(None),
            Ok(Some(line)) if !line.bare_lf => line,
            Ok(Some(_)) | Err(_) => return Err(malformed("a line is too long or has no CR LF")),
        };

        // Extensions and trailers are skipped, but count towards a limit.
        let skipped_bytes = match self.state {
            Expecting::Size => {
                memchr::memchr(b';', text).map_or(0, |semicolon| text.len() - semicolon)
            }
            Expecting::Trailers => text.len(),
            _ => 0,
        };
        self.extra_bytes += skipped_bytes;
        if self.extra_bytes > EXTRA_BYTES_MAX {
            return Err(malformed("its extensions and trailers are too large"));
        }

        self.state = match self.state {
            Expecting::Size => match size(&text[..text.len() - skipped_bytes])? {
                0 => Expecting::Trailers,
                size => Expecting::Data(size),
            },
            Expecting::DataEnd if text.is_empty() => Expecting::Size,
            Expecting::DataEnd => {
                return Err(malformed("a chunk is longer than its declared size"));
            }
            _ if text.is_empty() => Expecting::Done,
            state => state,
        };

        self.line.clear();
        Ok(Some(used))
    }
}

/// Parses the size in a chunk header, without the extension.
fn size(digits: &[u8]) -> Result<u64, S3Error> {
    hex_size(digits).ok_or_else(|| malformed("a chunk's size is not a hexadecimal number"))
}

/// Parses up to 15 hexadecimal digits: no sign, no prefix, no white space, and too few to overflow.
pub(crate) fn hex_size(digits: &[u8]) -> Option<u64> {
    if digits.is_empty() || digits.len() > 15 {
        return None;
    }
    let mut size = 0;
    for &digit in digits {
        size = size * 16 + u64::from(char::from(digit).to_digit(16)?);
    }
    Some(size)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Decodes a body given in pieces; returns the content and the number of bytes left after its
    /// end.
    fn decode(pieces: &[&[u8]]) -> Result<(Vec<u8>, usize, bool), S3Error> {
        let mut decoder = ChunkedDecoder::new();
        let mut content = Vec::new();
        let mut left = 0;
        for mut piece in pieces.iter().copied() {
            while !piece.is_empty() && !decoder.is_done() {
                let step = decoder.feed(piece)?;
                if let Step::Data(range) = &step {
                    content.extend_from_slice(&piece[range.clone()]);
                }
                piece = &piece[step.consumed(piece.len())..];
            }
            left += piece.len();
        }
        Ok((content, left, decoder.is_done()))
    }

    #[test]
    fn a_body_with_extension_and_trailer_decodes() {
        let body = b"5;x=y\r\nhello\r\n6\r\n world\r\n0\r\nA: b\r\n\r\nGET";
        assert_eq!(decode(&[body]).unwrap(), (b"hello world".to_vec(), 3, true));
    }

    #[test]
    fn malformed_bodies_are_refused() {
        for body in [
            &b"5\nhello\r\n0\r\n\r\n"[..],
            b"x\r\n",
            b"\r\n",
            b"-1\r\n",
            b"+5\r\nhello\r\n",
            b" 5\r\nhello\r\n",
            b"5 \r\nhello\r\n",
            b"5\t\r\nhello\r\n",
            b"5 ;x\r\nhello\r\n",
            b"5_0\r\nhello\r\n",
            b"0x5\r\nhello\r\n",
            b"5\0\r\nhello\r\n",
            b"5\r\nhelloX\r\n",
            b"5\r\nhello\n",
            b"5\r\nhello0\r\n\r\n",
            b"ffffffffffffffff\r\n",
            b"10000000000000005\r\nhello\r\n",
            b"0000000000000005\r\nhello\r\n",
            b";x\r\n\r\n",
            b"5\rx\r\nhello\r\n",
            b"5;x\ry\r\nhello\r\n",
            b"5;x\nhello\r\n",
            b"0\r\nA: b\n\r\n",
            b"0\r\nA: b\rc\r\n\r\n",
            b"0\n\n",
        ] {
            assert_eq!(
                decode(&[body]).unwrap_err().code(),
                Code::BadRequest,
                "{:?}",
                body.escape_ascii().to_string()
            );
        }
    }

    #[test]
    fn endless_lines_and_trailers_are_refused() {
        let line = [b'1'; 2000];
        assert!(decode(&[&line]).is_err());
        let mut body = b"0\r\n".to_vec();
        for _ in 0..2000 {
            body.extend_from_slice(b"name: value\r\n");
        }
        assert!(decode(&[&body]).is_err());
    }

    #[test]
    fn extensions_that_outweigh_the_content_are_refused() {
        let chunk = [b"1;", [b'x'; 1000].as_slice(), b"\r\nX\r\n"].concat();
        assert_eq!(decode(&[&chunk.repeat(16)]).unwrap().0, [b'X'; 16]);
        assert_eq!(
            decode(&[&chunk.repeat(17)]).unwrap_err().code(),
            Code::BadRequest
        );
    }

    proptest! {
        #[test]
        fn any_split_gives_the_same_content(
            chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..40), 0..6),
            cuts in proptest::collection::vec(1usize..20, 1..60),
        ) {
            let mut body = Vec::new();
            for chunk in &chunks {
                body.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
                body.extend_from_slice(chunk);
                body.extend_from_slice(b"\r\n");
            }
            body.extend_from_slice(b"0\r\n\r\n");
            let mut pieces = Vec::new();
            let mut rest = body.as_slice();
            for cut in cuts.iter().cycle() {
                if rest.is_empty() { break; }
                let (piece, after) = rest.split_at((*cut).min(rest.len()));
                pieces.push(piece);
                rest = after;
            }
            prop_assert_eq!(decode(&pieces).unwrap(), (chunks.concat(), 0, true));
        }

        #[test]
        fn no_input_makes_it_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&[&bytes]);
        }
    }
}
