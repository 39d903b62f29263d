//! HTTP/1.1 (RFC 9112) without I/O: parses request heads, writes response heads and decodes chunked
//! bodies. Also covers URIs, dates, encoded header values and the PROXY protocol.

pub mod chunked;
pub mod form;
pub mod head;
pub mod proxies;
pub mod proxy_header;
pub mod response;
pub mod rfc2047;
pub mod time;
pub mod uri;

use std::ops::Range;

/// The result of feeding a body decoder. Every variant says how many bytes it consumed from the
/// front of the input; the caller passes the rest again in the next call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// These bytes of the input are content; everything up to the end of the range is consumed.
    Data(Range<usize>),
    /// A signed chunk ended, and the caller must verify it (aws-chunked with signatures only).
    ChunkEnd(usize),
    /// All of the input is consumed, and more is needed.
    NeedMore,
    /// The body is complete, trailers included.
    Done(usize),
}

impl Step {
    /// How many bytes of an input of `input_bytes` bytes were consumed.
    pub fn consumed(&self, input_bytes: usize) -> usize {
        match self {
            Step::Data(range) => range.end,
            Step::ChunkEnd(used) | Step::Done(used) => *used,
            Step::NeedMore => input_bytes,
        }
    }
}

/// Appends a number in decimal.
pub fn push_u64(mut number: u64, out: &mut Vec<u8>) {
    let mut digits = [0u8; 20];
    let mut start = digits.len();
    loop {
        start -= 1;
        digits[start] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            break;
        }
    }
    out.extend_from_slice(&digits[start..]);
}

/// Collects one line that may arrive in pieces, up to a maximum length.
#[derive(Debug, Default)]
pub(crate) struct LineBuffer {
    partial: Vec<u8>,
}

impl LineBuffer {
    /// Consumes bytes up to and including the next LF, and returns the line. Returns `None` if all of `input` was
    /// consumed without finding an LF. A line that is longer than `max` bytes, or contains a CR anywhere but directly
    /// before its LF, is an error.
    pub(crate) fn take<'a>(
        &'a mut self,
        input: &'a [u8],
        max: usize,
    ) -> Result<Option<Line<'a>>, LineError> {
        let Some(line_feed) = memchr::memchr(b'\n', &input[..input.len().min(max + 1)]) else {
            if self.partial.len() + input.len() > max {
                return Err(LineError);
            }
            self.partial.extend_from_slice(input);
            return Ok(None);
        };

        let line = if self.partial.is_empty() {
            &input[..line_feed]
        } else {
            if self.partial.len() + line_feed > max {
                return Err(LineError);
            }
            self.partial.extend_from_slice(&input[..line_feed]);
            self.partial.as_slice()
        };

        let text = line.strip_suffix(b"\r").unwrap_or(line);
        match memchr::memchr(b'\r', text) {
            Some(_) => Err(LineError),
            None => Ok(Some(Line {
                text,
                bare_lf: text.len() == line.len(),
                used: line_feed + 1,
            })),
        }
    }

    /// Discards the line that [`LineBuffer::take`] returned.
    pub(crate) fn clear(&mut self) {
        self.partial.clear();
    }
}

/// One line of framing.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Line<'a> {
    /// The line's text, without its line ending.
    pub(crate) text: &'a [u8],
    /// The line ends in LF without CR, which almost every caller must reject.
    pub(crate) bare_lf: bool,
    /// Bytes of the input that were consumed, including the line ending.
    pub(crate) used: usize,
}

/// The line is too long or has a stray CR.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LineError;
