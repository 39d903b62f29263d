//! Records the incarnations (runs of the node) that used a data directory, to detect a directory that was emptied or
//! copied.
//!
//! Each incarnation generates a random nonce, records it in the incarnation log file, and then commits it through Raft.
//! If a directory does not have a committed nonce, it was emptied or is an older copy. Its Raft log may then be missing
//! entries that this node acknowledged, and votes that this node cast.
//!
//! The file stores its own file system identity, which a copy of the file does not share. Every write creates a new
//! file. A copy that is written back over the directory is therefore detected too, provided that the file was rewritten
//! after the copy was made.
//!
//! The file is one page: the magic (8 bytes), the CRC-32C of the rest (4), the length of the message (4), an
//! [`IncarnationLog`] as a protobuf message, and zeros. Version 1 had a count and that many nonces instead of the
//! length and the message. Numbers are little-endian.

use std::io;
use std::path::Path;

use engine::buf::Buf;
use engine::hash::crc32c;
use engine::io::{ALIGNMENT, File, file_exists, file_identity, read_small_file, rename, sync_dir};
use prost::Message;

use crate::state::record::Bytes16;

/// The name of the file in the log's directory.
pub const FILE_NAME: &str = "processes";
/// The first bytes of the file; the last digit is the version of the format.
const MAGIC: &[u8; 8] = b"HAMPROC2";
const MAGIC_1: &[u8; 8] = b"HAMPROC1";
/// The length of the page after its magic (8 bytes) and its checksum (4 bytes).
const CHECKSUMMED_BYTES: usize = ALIGNMENT - 12;
/// Maximum number of recorded incarnations.
const MAX_STARTS: usize = 128;

/// One incarnation of this node. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Start {
    #[prost(fixed64, tag = "1")]
    nonce: u64,
    /// The incarnation number; 0 until this node has seen the incarnation committed.
    #[prost(uint32, tag = "2")]
    incarnation: u32,
}

/// The contents of the file. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct IncarnationLog {
    /// The recorded incarnations, oldest first.
    #[prost(message, repeated, tag = "1")]
    starts: Vec<Start>,
    /// The [`file_identity`] of the file when it was written.
    #[prost(message, optional, tag = "2")]
    file: Option<Bytes16>,
    /// Whether the directory is new or a copy, and has not caught up with the cluster since.
    #[prost(bool, tag = "3")]
    pub unconfirmed: bool,
    /// Why the directory is stale; empty if it is not known to be stale.
    #[prost(string, tag = "4")]
    pub stale: String,
}

impl IncarnationLog {
    /// Reads the incarnation log file in `dir`; returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or is damaged.
    pub fn read(dir: &Path) -> io::Result<Option<IncarnationLog>> {
        let path = dir.join(FILE_NAME);
        if !file_exists(&path) {
            return Ok(None);
        }
        let Some(mut incarnations) = parse(&read_small_file(&path, ALIGNMENT as u64)?) else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{} is damaged", path.display()),
            ));
        };

        // If the file's identity differs from the stored one, the file is a copy.
        let identity = Bytes16::from(file_identity(&path)?.to_be_bytes());
        incarnations.unconfirmed |= incarnations.file.is_some_and(|file| file != identity);
        Ok(Some(incarnations))
    }

    /// Replaces the incarnation log file atomically and durably.
    pub async fn write(mut self, dir: &Path) -> io::Result<()> {
        // Store the identity of the temporary file, which the rename preserves.
        let temp = dir.join(FILE_NAME).with_extension("tmp");
        let path = dir.join(FILE_NAME);
        let file = File::create(&temp).await?;
        self.file = Some(file_identity(&temp)?.to_be_bytes().into());

        let message = self.encode_to_vec();
        let mut bytes = Buf::with_capacity(ALIGNMENT);
        bytes.extend_from_slice(&encode_page(MAGIC, message.len(), &message));
        file.write_at(bytes, 0).await?;
        file.sync_data().await?;
        file.close().await?;

        rename(&temp, &path).await?;
        sync_dir(dir).await
    }

    /// Returns the nonce of the latest incarnation that was committed.
    pub fn last_committed_nonce(&self) -> Option<u64> {
        let committed = self.starts.iter().rfind(|start| start.incarnation > 0);
        committed.map(|start| start.nonce)
    }

    /// Returns the nonces of all recorded incarnations.
    pub fn nonces(&self) -> Vec<u64> {
        self.starts.iter().map(|start| start.nonce).collect()
    }

    /// Whether any of the recorded incarnations was committed.
    pub fn has_served(&self) -> bool {
        self.starts.iter().any(|start| start.incarnation > 0)
    }

    /// Records an incarnation. Its number, `incarnation`, is 0 until it is committed.
    pub fn record(&mut self, nonce: u64, incarnation: u32) {
        self.starts.retain(|start| start.nonce != nonce);
        self.starts.push(Start { nonce, incarnation });
        while self.starts.len() > MAX_STARTS {
            // Always keep the latest committed incarnation, no matter how many startups fail after it.
            let committed = self.starts.iter().rposition(|start| start.incarnation > 0);
            let evicted = if committed == Some(0) { 1 } else { 0 };
            self.starts.remove(evicted);
        }
    }

    /// Returns whether a committed incarnation is missing from this log, which means that it ran on another directory.
    /// Returns false if the incarnation is older than all recorded incarnations.
    pub fn lacks(&self, nonce: u64, incarnation: u32) -> bool {
        let committed = self
            .starts
            .iter()
            .map(|start| start.incarnation)
            .filter(|number| *number > 0);
        let oldest = match committed.min() {
            Some(oldest) => oldest,
            None if self.starts.is_empty() => 1,
            // Version 1 recorded no incarnation numbers.
            None => return false,
        };

        incarnation >= oldest && self.starts.iter().all(|start| start.nonce != nonce)
    }
}

fn encode_page(magic: &[u8; 8], length: usize, body: &[u8]) -> Vec<u8> {
    let mut rest = [&(length as u32).to_le_bytes(), body].concat();
    assert!(
        rest.len() <= CHECKSUMMED_BYTES,
        "the incarnation log must fit in one page"
    );
    rest.resize(CHECKSUMMED_BYTES, 0);
    [&magic[..], &crc32c(&rest).to_le_bytes(), &rest].concat()
}

fn parse(page: &[u8]) -> Option<IncarnationLog> {
    let (magic, rest) = page.split_first_chunk()?;
    let (crc, rest) = rest.split_first_chunk()?;
    if u32::from_le_bytes(*crc) != crc32c(rest) {
        return None;
    }

    let (length, body) = rest.split_first_chunk()?;
    let length = u32::from_le_bytes(*length) as usize;
    match magic {
        MAGIC => IncarnationLog::decode(body.get(..length)?).ok(),
        MAGIC_1 => {
            let (nonces, _) = body.as_chunks::<8>();
            let starts = nonces.get(..length)?.iter().map(|nonce| Start {
                nonce: u64::from_le_bytes(*nonce),
                incarnation: 0,
            });
            Some(IncarnationLog {
                starts: starts.collect(),
                ..IncarnationLog::default()
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn incarnations(starts: u32) -> IncarnationLog {
        let mut incarnations = IncarnationLog::default();
        (1..=starts).for_each(|number| incarnations.record(u64::from(number) + 1000, number));
        incarnations
    }

    #[test]
    fn a_page_round_trips_and_corruption_is_detected() {
        for count in [0, 1, 500] {
            let message = incarnations(count).encode_to_vec();
            let mut page = encode_page(MAGIC, message.len(), &message);
            assert_eq!(
                (page.len(), parse(&page)),
                (ALIGNMENT, Some(incarnations(count)))
            );
            page[20] ^= 1;
            assert_eq!(parse(&page), None);
        }
        assert_eq!(
            hex::encode(incarnations(1).encode_to_vec()),
            "0a0b09e9030000000000001001"
        );
        assert_eq!(
            parse(&encode_page(MAGIC_1, 1, &7u64.to_le_bytes()))
                .unwrap()
                .nonces(),
            [7]
        );
    }

    #[test]
    fn a_start_on_another_directory_is_detected() {
        assert!(incarnations(0).lacks(1001, 1), "emptied");
        assert!(incarnations(2).lacks(1003, 3), "an older copy");
        assert!(
            incarnations(5).lacks(7, 3),
            "an older copy that was restarted alone"
        );
        assert!(
            !incarnations(5).lacks(1003, 3) && !incarnations(500).lacks(1003, 3),
            "the peer lags"
        );
        assert!(!incarnations(0).lacks(0, 0), "the first start");
        let mut failing = incarnations(3);
        (0..500).for_each(|nonce| failing.record(nonce, 0));
        assert!(failing.nonces().contains(&1003));
    }
}
