//! The sync marker: a file next to the segments that records how far the log is known to have been synced.
//!
//! A torn last write and a corrupt last batch look alike, but only the corrupt batch was acknowledged. The marker
//! distinguishes the two (Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST '18). No write
//! waits for the marker, so it is a lower bound: after a crash it may be behind the log, but never ahead of it.
//!
//! The marker is written 5 ms after the first batch that it does not cover, so that the batches of a busy log share one
//! marker write. After a crash, the loss of the batches from those last 5 ms can therefore go unnoticed.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | magic `HWSM` |
//! | 4 | 2 | version, 1 |
//! | 6 | 2 | zero |
//! | 8 | 8 | the log's salt |
//! | 16 | 8 | the sequence number of the first batch that is not known to be synced |
//! | 24 | 4 | CRC-32C over bytes 0..24 |
//! | 28 | | zeros up to 4096 |

use std::io;
use std::path::Path;
use std::time::Duration;

use engine::buf::Buf;
use engine::hash::crc32c;
use engine::io::{ALIGNMENT, File, now, sleep, sync_dir, timeout};

use super::Wal;

/// The name of the marker's file.
pub const FILE_NAME: &str = "synced";
const PREFIX: [u8; 8] = *b"HWSM\x01\0\0\0";
/// The time from the sync of a batch to the write of the marker.
const WRITE_DELAY: Duration = Duration::from_millis(5);
/// The marker is synced once the log has been idle for this long. While the log is busy, each sync of the log also
/// flushes the disk's cache.
const IDLE_BEFORE_SYNC: Duration = Duration::from_millis(100);
/// While the log is busy, the marker is still synced at this interval, because without direct I/O it would stay in the
/// page cache.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The contents of the marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    /// The salt of the log that the marker describes.
    pub log_salt: u64,
    /// All batches with a lower sequence number were synced.
    pub next_sequence: u64,
}

impl Marker {
    /// Reads the marker of the log in `directory`. Returns `None` if it is missing, torn or unreadable.
    pub async fn read(directory: &Path) -> Option<Marker> {
        let path = directory.join(FILE_NAME);
        let read = async { File::open(&path).await?.read_at(0, ALIGNMENT).await };
        match read.await {
            Ok(page) => Marker::decode(&page),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(%error, "cannot read {}", path.display());
                None
            }
        }
    }

    /// Whether the marker's file can be read but is invalid, as after a power cut during its write.
    pub async fn is_torn(directory: &Path) -> bool {
        let path = directory.join(FILE_NAME);
        let read = async { File::open(&path).await?.read_at(0, ALIGNMENT).await };
        read.await.is_ok_and(|page| Marker::decode(&page).is_none())
    }

    fn decode(page: &[u8]) -> Option<Marker> {
        let (log_salt, rest) = page.strip_prefix(&PREFIX)?.split_first_chunk()?;
        let (next_sequence, rest) = rest.split_first_chunk()?;
        if u32::from_le_bytes(*rest.first_chunk()?) != crc32c(&page[..24]) {
            return None;
        }

        Some(Marker {
            log_salt: u64::from_le_bytes(*log_salt),
            next_sequence: u64::from_le_bytes(*next_sequence),
        })
    }

    fn encode(self) -> Buf {
        let mut page = Buf::with_capacity(ALIGNMENT);
        page.extend_from_slice(&PREFIX);
        page.extend_from_slice(&self.log_salt.to_le_bytes());
        page.extend_from_slice(&self.next_sequence.to_le_bytes());
        let crc = crc32c(&page);
        page.extend_from_slice(&crc.to_le_bytes());
        page.pad_to(ALIGNMENT);
        page
    }
}

impl Wal {
    /// Keeps the marker up to date until the log is closed. `marked_sequence` is the sequence number that the file
    /// currently contains.
    pub(super) async fn mark_loop(self, mut marked_sequence: u64) {
        let mut file = None;
        let mut is_failing = false;
        loop {
            // Read the flag before writing, so that one complete round runs after the log has begun to close.
            let is_last_round = self.0.is_closing.get();
            match self.mark_until_idle(&mut file, &mut marked_sequence).await {
                Ok(()) => is_failing = false,
                // Only warn, and only once: the log itself is intact, and a later write of the marker may succeed.
                Err(error) if !is_failing => {
                    tracing::warn!(
                        %error,
                        "cannot write the sync marker of the Raft log: check the disk"
                    );
                    is_failing = true;
                }
                Err(_) => {}
            }

            if is_last_round {
                return;
            }
            if !self.0.is_closing.get() {
                self.0.synced.wait().await;
            }
        }
    }

    /// Rewrites the marker as batches are synced, and syncs the marker once the log is idle.
    async fn mark_until_idle(
        &self,
        file: &mut Option<File>,
        marked_sequence: &mut u64,
    ) -> io::Result<()> {
        while self.marker().next_sequence > *marked_sequence {
            let marker_file = match file {
                Some(marker_file) => marker_file,
                None => file.insert(open_or_create(&self.0.config.directory).await?),
            };

            let started = now();
            loop {
                if !self.0.is_closing.get() {
                    sleep(WRITE_DELAY).await;
                }

                let marker = self.marker();
                marker_file.write_at(marker.encode(), 0).await?;
                *marked_sequence = marker.next_sequence;
                self.0.state.borrow_mut().stats.markers += 1;

                if self.0.is_closing.get()
                    || started.elapsed() > SYNC_INTERVAL
                    || timeout(IDLE_BEFORE_SYNC, self.wait_for_batch(*marked_sequence))
                        .await
                        .is_err()
                {
                    break;
                }
            }

            marker_file.sync_data().await?;
        }
        Ok(())
    }

    /// Waits until the batch with this sequence number is synced, or the log is closing.
    async fn wait_for_batch(&self, sequence: u64) {
        while self.marker().next_sequence <= sequence && !self.0.is_closing.get() {
            self.0.synced.wait().await;
        }
    }

    fn marker(&self) -> Marker {
        let state = self.0.state.borrow();
        Marker {
            log_salt: state.salt,
            next_sequence: state.sequence,
        }
    }
}

async fn open_or_create(directory: &Path) -> io::Result<File> {
    let path = directory.join(FILE_NAME);
    match File::open_to_overwrite(&path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => return opened,
    }

    let file = File::create(&path).await?;
    sync_dir(directory).await?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_are_frozen_and_any_damage_is_noticed() {
        let marker = Marker {
            log_salt: 0x5a17,
            next_sequence: 9,
        };
        let mut page = marker.encode();
        assert_eq!(
            hex::encode(&page[..24]),
            "4857534d01000000175a0000000000000900000000000000"
        );
        assert_eq!(Marker::decode(&page), Some(marker));
        for at in 0..28 {
            page[at] ^= 1;
            assert_eq!(Marker::decode(&page), None, "byte {at}");
            assert_eq!(Marker::decode(&page[..at]), None, "{at} bytes");
            page[at] ^= 1;
        }
    }
}
