//! Reads a version a second time, to tell bytes that were damaged on their way from an ETag that is no digest of them.

use std::io::Read;
use std::ops::Range;

use md5::{Digest, Md5};

use super::client::{Failure, Outcome};
use super::listing::Version;
use super::{Bucket, Event, Side};

const BUFFER_BYTES: usize = 256 << 10;

impl Bucket<'_> {
    /// Returns the MD5 of a range of a version. It is read in two unequal requests, so that a fault on the way is unlikely to hit
    /// the same bytes as it does in a copy.
    pub(super) fn md5_of_range(
        &self,
        side: Side,
        version: (&str, &Version),
        range: Range<u64>,
    ) -> Outcome<[u8; 16]> {
        let split = range.start + (range.end - range.start) / 3;
        let mut md5 = Md5::new();
        for piece in [range.start..split, split..range.end] {
            if !piece.is_empty() {
                self.hash_range(side, version, piece, &mut md5)?;
            }
        }
        Ok(md5.finalize().into())
    }

    fn hash_range(
        &self,
        side: Side,
        (key, version): (&str, &Version),
        range: Range<u64>,
        md5: &mut Md5,
    ) -> Outcome<()> {
        let length = range.end - range.start;
        let get = self
            .call_version(side, "GET", (key, version), &[])
            .headers([
                ("range", format!("bytes={}-{}", range.start, range.end - 1)),
                ("if-match", format!("\"{}\"", version.etag)),
                ("accept-encoding", "identity".to_owned()),
            ]);
        let mut body = get
            .transferring(length)
            .send()?
            .into_body()
            .into_reader()
            .take(length + 1);
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut received = 0;
        loop {
            let count = body
                .read(&mut buffer)
                .map_err(|error| Failure::Transport(format!("a GET failed: {error}")))?;
            if count == 0 {
                break;
            }
            md5.update(&buffer[..count]);
            received += count as u64;
            self.importer.send(Event::Responded);
        }
        if received != length {
            return Err(Failure::Invalid(format!(
                "a GET of {length} bytes has returned another number of bytes"
            )));
        }
        Ok(())
    }
}
