//! Exports all rows of the store as a snapshot stream, and verifies and installs such streams.
//!
//! A stream is used to initialise a follower from scratch. A checkpoint or a backup is such a stream with one
//! additional row, which describes the checkpoint or backup.
//!
//! | bytes | content |
//! |---|---|
//! | 4 | magic `HWSN` |
//! | 4 | version, 1, little-endian like all numbers here |
//! | per row: 4, 4 | length of the key, length of the value |
//! | | key, value; keys ascend |
//! | 4, 4 | `u32::MAX` twice: no more rows |
//! | 8 | number of rows |
//! | 4 | CRC-32C of all preceding bytes |
//!
//! From [`COMPRESSED_SNAPSHOT_GENERATION`] on, a stream has the magic and version 2, followed by one zstd frame that
//! contains all of the above.
//!
//! The applied state is one of the rows. The whole stream is verified before any of its rows is used.

use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::ops::{ControlFlow, Range};

use engine::hash::Crc32c;

use crate::consensus::applied_state::AppliedState;
use crate::state::apply::Overlay;
use crate::state::cluster::recount::Recount;
use crate::state::generation::{self, COMPRESSED_SNAPSHOT_GENERATION, GENERATION};
use crate::state::kv::{Batch, Kv, MemoryKv, Reader, Yielder};
use crate::state::record::{BackupRecord, Record};
use crate::state::{key, read};
use crate::{Error, Result};

/// The destination of a snapshot stream.
pub type Target = Box<dyn Write + Send>;
/// The source of a snapshot stream. It is read twice: to verify it, then to install it.
pub type Source = Box<dyn Stream>;

/// A stream that can be read again from its start.
pub trait Stream: Read + Seek + Send {}
impl<T: Read + Seek + Send> Stream for T {}

const MAGIC: &[u8; 8] = b"HWSN\x01\0\0\0";
const COMPRESSED_MAGIC: &[u8; 8] = b"HWSN\x02\0\0\0";
/// This level compresses to a third of the size, at several hundred MB per second. Higher levels gain little, because
/// the rows contain random ids.
const COMPRESSION_LEVEL: i32 = 1;
/// The base-2 logarithm of the largest window size, in bytes, that a frame may request. [`COMPRESSION_LEVEL`] uses 19.
const WINDOW_LOG_MAX: u32 = 23;
/// The maximum length of a key or a value, in bytes. An object version with 10,000 parts takes less.
const MAX_FIELD_BYTES: usize = 8 << 20;
/// All keys lie in the range `FIRST_KEY..END_OF_KEYS`.
const FIRST_KEY: &[u8] = &[0];
const END_OF_KEYS: &[u8] = &[0xff];
const BUFFER_BYTES: usize = 128 << 10;
const NAME: &str = "snapshot";

fn corrupt(why: &'static str) -> Error {
    Error::Corrupt { what: NAME, why }
}

fn io_error(error: &io::Error) -> Error {
    Error::Store(format!("cannot read or write a snapshot: {error}"))
}

/// A writer that adds all bytes to a checksum. It is placed behind a buffer, so that it processes the bytes in large
/// pieces.
struct Summed<W> {
    target: W,
    crc: Crc32c,
}

impl<W: Write> Write for Summed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.crc.update(bytes);
        self.target.write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes all rows that `reader` sees, and returns their applied state.
pub fn export(reader: &impl Reader, target: Target) -> Result<AppliedState> {
    write_rows(reader, target, |_, _| ())
}

fn write_rows(
    reader: &impl Reader,
    mut target: Target,
    inspect: impl FnMut(&[u8], &[u8]),
) -> Result<AppliedState> {
    let failed = |error| io_error(&error);

    // Export the rows even if their settings are damaged, so that the check can report the damage.
    let generation = read::settings(reader).map_or(0, |settings| settings.generation());
    if generation >= COMPRESSED_SNAPSHOT_GENERATION {
        target.write_all(COMPRESSED_MAGIC).map_err(failed)?;
        let mut encoder = zstd::Encoder::new(target, COMPRESSION_LEVEL).map_err(failed)?;
        write_plain(reader, &mut encoder, inspect)?;
        target = encoder.finish().map_err(failed)?;
    } else {
        write_plain(reader, &mut target, inspect)?;
    }

    target.flush().map_err(failed)?;
    AppliedState::read(reader)
}

/// Writes a stream of version 1.
fn write_plain(
    reader: &impl Reader,
    target: &mut dyn Write,
    mut inspect: impl FnMut(&[u8], &[u8]),
) -> Result<()> {
    let failed = |error| io_error(&error);
    let summed = Summed {
        target,
        crc: Crc32c::new(),
    };
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, summed);
    out.write_all(MAGIC).map_err(failed)?;

    let mut rows = 0_u64;
    let mut yielder = Yielder::default();
    reader.scan(FIRST_KEY, END_OF_KEYS, &mut |key, value| {
        if key.len().max(value.len()) > MAX_FIELD_BYTES {
            return Err(corrupt("a row is too long"));
        }

        let key_len = (key.len() as u32).to_le_bytes();
        let value_len = (value.len() as u32).to_le_bytes();
        for bytes in [&key_len, &value_len, key, value] {
            out.write_all(bytes).map_err(failed)?;
        }

        inspect(key, value);
        rows += 1;
        yielder.count_row();
        Ok(ControlFlow::Continue(()))
    })?;

    out.write_all(&[0xff; 8]).map_err(failed)?;
    out.write_all(&rows.to_le_bytes()).map_err(failed)?;
    out.flush().map_err(failed)?;
    let Summed { target, crc } = out.get_mut();
    target
        .write_all(&crc.finish().to_le_bytes())
        .map_err(failed)
}

/// The result of [`export_and_recount`].
pub(crate) struct Exported {
    pub applied: AppliedState,
    /// See [`Recount::finish`].
    pub hash: Result<u64>,
}

/// Like [`export`], but also recounts the rows in the same pass. `backup` is the additional row that makes the stream a
/// backup.
pub(crate) fn export_and_recount(
    reader: &impl Reader,
    backup: Option<&BackupRecord>,
    target: Target,
) -> Result<Exported> {
    let mut rows = Overlay::new(reader);
    if let Some(backup) = backup {
        rows.put(key::BACKUP.to_vec(), backup.to_row());
    }

    let mut recount = Recount::default();
    let mut counted = Ok(());
    let applied = write_rows(&rows, target, |key, value| {
        if counted.is_ok() {
            counted = recount.add(key, value);
        }
    })?;

    let hash = counted.and_then(|()| recount.finish(reader));
    Ok(Exported { applied, hash })
}

/// Replaces all rows of a store with the rows of a stream, and returns their applied state.
/// `accept` is called with that state before anything changes, and may reject it.
///
/// # Errors
/// Fails without changing the store if the stream is damaged or is not accepted. Also fails if the store fails.
pub fn install<K: Kv>(
    kv: &K,
    mut source: Source,
    accept: impl FnOnce(&AppliedState) -> Result<()>,
) -> Result<AppliedState> {
    let applied = verify(&mut source)?;
    accept(&applied)?;
    restore(kv, &mut source)?;
    Ok(applied)
}

/// Like [`install`], for a stream that has already been verified.
pub(crate) fn restore<K: Kv>(kv: &K, source: &mut Source) -> Result<()> {
    let rows = Rows::start(source)?;
    kv.replace(&mut rows.filter(|row| !row.as_ref().is_ok_and(|(key, _)| key == key::BACKUP)))
}

/// Verifies a whole stream, and returns its applied state. Blocks.
///
/// # Errors
/// Fails like [`summary`].
pub fn verify(source: &mut Source) -> Result<AppliedState> {
    AppliedState::read(&summary(source)?.snapshot())
}

/// Verifies a whole stream, and returns a store with only its cluster state and census rows.
/// Blocks.
///
/// # Errors
/// Fails if the stream is damaged, or belongs to a later generation.
pub fn summary(source: &mut Source) -> Result<MemoryKv> {
    summary_and_size(source).map(|(summary, _)| summary)
}

/// Like [`summary`], but also returns the uncompressed size of all rows, in bytes.
pub(crate) fn summary_and_size(source: &mut Source) -> Result<(MemoryKv, u64)> {
    let mut size_bytes = 0;
    let mut batch = Batch::default();
    let kv = MemoryKv::new();

    let mut rows = Rows::start(source)?;
    while let Some((key, value)) = rows.next_row()? {
        size_bytes += (2 * size_of::<u32>() + key.len() + value.len()) as u64;
        if matches!(key[0], key::TAG_CLUSTER | key::TAG_CENSUS) {
            batch.put(key, value);
        }
    }

    kv.write(batch)?;
    generation::require(read::settings(&kv.snapshot())?.generation(), GENERATION)?;
    Ok((kv, size_bytes))
}

/// An iterator over a stream's rows, which validates their order and the trailer.
struct Rows<'a> {
    /// The uncompressed stream, which has version 1.
    plain: Box<dyn Read + 'a>,
    /// The bytes before `position` have been consumed, but are not yet included in `crc`.
    buffer: Vec<u8>,
    position: usize,
    crc: Crc32c,
    count: u64,
    last_key: Vec<u8>,
    ended: bool,
    yielder: Yielder,
}

impl<'a> Rows<'a> {
    fn start(source: &'a mut Source) -> Result<Rows<'a>> {
        let failed = |error| io_error(&error);
        source.rewind().map_err(failed)?;
        let mut magic = Vec::new();
        source
            .take(MAGIC.len() as u64)
            .read_to_end(&mut magic)
            .map_err(failed)?;

        let plain: Box<dyn Read> = if magic == COMPRESSED_MAGIC {
            let buffered = BufReader::with_capacity(BUFFER_BYTES, Marked(source));
            let mut decoder = zstd::Decoder::with_buffer(buffered).map_err(failed)?;
            decoder.window_log_max(WINDOW_LOG_MAX).map_err(failed)?;
            Box::new(decoder.single_frame())
        } else {
            Box::new(io::Cursor::new(magic).chain(Marked(source)))
        };

        let mut rows = Rows {
            plain,
            buffer: Vec::new(),
            position: 0,
            crc: Crc32c::new(),
            count: 0,
            last_key: Vec::new(),
            ended: false,
            yielder: Yielder::default(),
        };
        if rows.bytes::<8>()? != *MAGIC {
            return Err(corrupt("wrong magic number or unsupported version"));
        }
        Ok(rows)
    }

    /// Adds the consumed bytes to the checksum, and removes them from the buffer.
    fn discard_used(&mut self) {
        self.crc.update(&self.buffer[..self.position]);
        self.buffer.drain(..self.position);
        self.position = 0;
    }

    /// Consumes the next `len` bytes, and returns their range in the buffer.
    fn advance(&mut self, len: usize) -> Result<Range<usize>> {
        if self.position + len > self.buffer.len() {
            self.discard_used();
            let mut more = (&mut self.plain).take(len.max(BUFFER_BYTES) as u64);
            if let Err(error) = more.read_to_end(&mut self.buffer) {
                return Err(match error.downcast::<SourceError>() {
                    Ok(SourceError(error)) => io_error(&error),
                    Err(_) => corrupt("its compressed data is damaged or truncated"),
                });
            }
            if self.buffer.len() < len {
                return Err(corrupt("the stream is truncated"));
            }
        }

        self.position += len;
        Ok(self.position - len..self.position)
    }

    fn bytes<const N: usize>(&mut self) -> Result<[u8; N]> {
        let place = self.advance(N)?;
        let mut bytes = [0; N];
        bytes.copy_from_slice(&self.buffer[place]);
        Ok(bytes)
    }

    /// Returns the next key and its value; `None` after the trailer.
    fn next_row(&mut self) -> Result<Option<(&[u8], &[u8])>> {
        let key_len = u32::from_le_bytes(self.bytes()?);
        let value_len = u32::from_le_bytes(self.bytes()?);
        if key_len == u32::MAX && value_len == u32::MAX {
            let count = u64::from_le_bytes(self.bytes()?);
            self.discard_used();
            let crc = self.crc.finish();
            if u32::from_le_bytes(self.bytes()?) != crc || count != self.count {
                return Err(corrupt("checksum or row count mismatch"));
            }
            return Ok(None);
        }

        // Check the lengths before reading, because they determine how much is allocated.
        if key_len.max(value_len) as usize > MAX_FIELD_BYTES {
            return Err(corrupt("a row is too long"));
        }
        self.count += 1;
        self.yielder.count_row();
        let place = self.advance(key_len as usize + value_len as usize)?;
        let (key, value) = self.buffer[place].split_at(key_len as usize);

        // Export writes only ascending keys in this range. Any other row would be invisible, or would overwrite an
        // earlier row.
        if !(FIRST_KEY..END_OF_KEYS).contains(&key) || *key <= *self.last_key {
            return Err(corrupt("keys are out of order or range"));
        }
        if value.is_empty() {
            return Err(corrupt("a row has no value"));
        }
        key.clone_into(&mut self.last_key);
        Ok(Some((key, value)))
    }
}

impl Iterator for Rows<'_> {
    type Item = Result<(Vec<u8>, Vec<u8>)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }

        let row = self.next_row().transpose();
        let row = row.map(|row| row.map(|(key, value)| (key.to_vec(), value.to_vec())));
        self.ended = !matches!(row, Some(Ok(_)));
        row
    }
}

/// An error from reading the source, as opposed to an error from decompressing its bytes.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct SourceError(io::Error);

/// A source whose errors are [`SourceError`]s.
struct Marked<'a>(&'a mut Source);

impl Read for Marked<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(buf);
        read.map_err(|error| io::Error::new(error.kind(), SourceError(error)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;
    use crate::state::key::APPLIED;
    use crate::state::record::SettingsRecord;

    #[derive(Clone, Default)]
    struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for SharedBuffer {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().write(bytes)
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    fn store(rows: &[(&[u8], &[u8])]) -> MemoryKv {
        let kv = MemoryKv::new();
        let mut batch = Batch::default();
        for (key, value) in rows {
            batch.put(*key, *value);
        }
        kv.write(batch).expect("writes");
        kv
    }

    fn exported(kv: &MemoryKv) -> Vec<u8> {
        let shared = SharedBuffer::default();
        export(&kv.snapshot(), Box::new(shared.clone())).expect("exports");
        std::mem::take(&mut *shared.0.lock())
    }

    fn rows(kv: &MemoryKv) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut all = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            all.push((key.to_vec(), value.to_vec()));
            Ok(ControlFlow::Continue(()))
        };
        kv.snapshot()
            .scan(&[0], &[0xff], &mut visit)
            .expect("scans");
        all
    }

    #[test]
    fn a_stream_carries_rows_unchanged_and_replaces_the_old_ones() {
        let mark = AppliedState {
            last: Some(crate::consensus::types::log_id(1, 1, 9)),
            membership: Default::default(),
        };
        let from = store(&[
            (b"cb\0k\0", b"1"),
            (b"vb\0k\0", b"2"),
            (crate::state::key::APPLIED, &mark.to_row()),
        ]);
        let to = store(&[(b"bold\0", b"x"), (b"cb\0k\0", b"old")]);
        let bytes = exported(&from);
        let accept = |found: &AppliedState| {
            assert_eq!(*found, mark);
            assert_eq!(rows(&to).len(), 2, "nothing has changed yet");
            Ok(())
        };
        let installed =
            install(&to, Box::new(std::io::Cursor::new(bytes)), accept).expect("installs");
        assert_eq!(installed, mark);
        assert_eq!(rows(&to), rows(&from));
        assert_eq!(AppliedState::read(&to.snapshot()).expect("reads"), mark);
    }

    #[test]
    fn a_damaged_stream_is_refused_and_changes_nothing() {
        let bytes = exported(&store(&[(b"cb\0k\0", b"1")]));
        let to = store(&[(b"bold\0", b"x")]);
        let before = rows(&to);
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(
                install(&to, Box::new(std::io::Cursor::new(changed)), |_| Ok(())).is_err(),
                "byte {at}"
            );
            assert!(
                install(
                    &to,
                    Box::new(std::io::Cursor::new(bytes[..at].to_vec())),
                    |_| Ok(())
                )
                .is_err(),
                "cut at {at}"
            );
        }
        assert_eq!(rows(&to), before);
    }

    /// Regression: a stream with a correct checksum was installed with keys out of order, repeated, or outside the
    /// exported range. It left rows that no later stream would hold, and fewer rows than it announced. Found by the
    /// fuzz target `snapshot`.
    #[test]
    fn a_stream_whose_keys_do_not_ascend_is_refused_and_changes_nothing() {
        let stream = |keys: &[&[u8]]| {
            let mut bytes = MAGIC.to_vec();
            for key in keys {
                bytes.extend_from_slice(&(key.len() as u32).to_le_bytes());
                bytes.extend_from_slice(&1_u32.to_le_bytes());
                bytes.extend_from_slice(&[key, &b"v"[..]].concat());
            }
            bytes.extend_from_slice(&[0xff; 8]);
            bytes.extend_from_slice(&(keys.len() as u64).to_le_bytes());
            let mut sum = Crc32c::new();
            sum.update(&bytes);
            bytes.extend_from_slice(&sum.finish().to_le_bytes());
            bytes
        };
        let to = store(&[(b"bold\0", b"x")]);
        let before = rows(&to);
        let install = |keys: &[&[u8]]| {
            install(
                &to,
                Box::new(std::io::Cursor::new(stream(keys))),
                |_| Ok(()),
            )
        };
        for keys in [&[&b"b"[..], b"a"][..], &[b"a", b"a"], &[b""], &[b"\xff"]] {
            assert_eq!(
                install(keys),
                Err(corrupt("keys are out of order or range")),
                "{keys:?}"
            );
            assert_eq!(rows(&to), before);
        }
        assert!(
            install(&[APPLIED]).is_err(),
            "its applied state does not parse"
        );
        assert_eq!(rows(&to), before);
        assert_eq!(install(&[b"a", b"ab", b"b"]), Ok(AppliedState::default()));
    }

    #[test]
    fn a_stream_is_compressed_once_all_members_can_read_that_and_its_damage_is_still_found() {
        let stream_of = |raised_generation| {
            let settings = SettingsRecord {
                raised_generation,
                ..SettingsRecord::default()
            };
            let kv = store(&[
                (b"vb\0k\0", &[7; 300_000]),
                (key::SETTINGS, &settings.to_row()),
            ]);
            (exported(&kv), rows(&kv))
        };
        assert!(
            stream_of(COMPRESSED_SNAPSHOT_GENERATION - 1)
                .0
                .starts_with(MAGIC)
        );

        let (bytes, expected) = stream_of(COMPRESSED_SNAPSHOT_GENERATION);
        assert!(bytes.starts_with(COMPRESSED_MAGIC) && bytes.len() < 300);
        let installed = |bytes: &[u8]| {
            let to = MemoryKv::new();
            let source = Box::new(io::Cursor::new(bytes.to_vec()));
            install(&to, source, |_| Ok(())).map(|_| rows(&to))
        };
        assert!(installed(&[&bytes[..], &[0; 100]].concat()) == Ok(expected.clone()));

        // Some bits of a frame do not affect its contents.
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            match installed(&changed) {
                Ok(found) => assert!(found == expected, "byte {at}"),
                Err(error) => assert!(matches!(error, Error::Corrupt { .. }), "{error}"),
            }
            assert!(installed(&bytes[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn the_bytes_of_a_stream_are_frozen() {
        let bytes = exported(&store(&[(b"ka", b"v")]));
        assert_eq!(
            hex::encode(bytes),
            "4857534e0100000002000000010000006b6176ffffffffffffffff010000000000000091c707cb"
        );
    }
}
