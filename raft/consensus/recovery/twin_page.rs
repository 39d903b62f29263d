//! A small record that is stored twice in one file, and overwritten in place.
//!
//! The file has two pages, which are overwritten one after the other. An update therefore needs no free space, and
//! survives a torn write. Each page holds the magic (8 bytes), the CRC-32C (4) and the length (4) of a protobuf
//! message, then that message, and zeros.

use std::io;
use std::path::Path;

use engine::buf::Buf;
use engine::hash::crc32c;
use engine::io::{ALIGNMENT, File, sync_dir};
use prost::Message;

const PAGE_OFFSETS: [u64; 2] = [0, ALIGNMENT as u64];
const HEADER_BYTES: usize = 16;

/// A message that is stored in such a file.
pub trait TwinPageRecord: Message + Default {
    /// The first bytes of each page. The last digit is the version of the format.
    const MAGIC: &'static [u8; 8];
}

/// Reads the record from the first intact page. The first page is always written first, so it is never older than the
/// second page. Returns `None` if the file is missing or has no intact page.
pub async fn read<R: TwinPageRecord>(path: &Path) -> Option<R> {
    for offset in PAGE_OFFSETS {
        let page = async { File::open(path).await?.read_at(offset, ALIGNMENT).await };
        match page.await.map(|page| decode(&page)) {
            Ok(Some(record)) => return Some(record),
            Ok(None) => tracing::warn!(offset, "a page of {} is damaged", path.display()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => tracing::warn!(%error, offset, "cannot read {}", path.display()),
        }
    }
    None
}

/// Durably writes the file `name` in an existing directory.
pub async fn write(directory: &Path, name: &str, record: &impl TwinPageRecord) -> io::Result<()> {
    let path = directory.join(name);
    let file = match File::open_to_overwrite(&path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => File::create(&path).await?,
        opened => opened?,
    };

    // Write the new contents to both pages, so that a bad sector in the first page cannot expose an old record in the
    // second.
    for offset in PAGE_OFFSETS {
        file.write_synced(encode(record), offset).await?;
    }
    file.close().await?;

    // Sync the directory even if the file already existed: an earlier process may have created the file, and been
    // killed before this step.
    sync_dir(directory).await
}

pub(super) fn encode<R: TwinPageRecord>(record: &R) -> Buf {
    let message = record.encode_to_vec();
    assert!(
        message.len() <= ALIGNMENT - HEADER_BYTES,
        "the record must fit in one page"
    );

    let mut page = Buf::with_capacity(ALIGNMENT);
    page.extend_from_slice(R::MAGIC);
    page.extend_from_slice(&crc32c(&message).to_le_bytes());
    page.extend_from_slice(&(message.len() as u32).to_le_bytes());
    page.extend_from_slice(&message);
    page.pad_to(ALIGNMENT);
    page
}

pub(super) fn decode<R: TwinPageRecord>(page: &[u8]) -> Option<R> {
    let (crc, rest) = page.strip_prefix(R::MAGIC)?.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let message = rest.get(..u32::from_le_bytes(*length) as usize)?;

    if crc32c(message) != u32::from_le_bytes(*crc) {
        return None;
    }
    R::decode(message).ok()
}
