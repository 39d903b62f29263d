//! Exports all rows of the store as a snapshot stream, and verifies and installs such streams.
//!
//! A stream is written to initialise a follower from scratch. A checkpoint or a backup is such a stream with one more
//! row, which describes it.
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
//! The applied state is one of the rows. The whole stream is verified before any of its rows is used.

use std::io::{Read, Seek, SeekFrom, Write};
use std::ops::ControlFlow;

use engine::hash::Crc32c;

use crate::consensus::applied_state::AppliedState;
use crate::state::apply::Overlay;
use crate::state::cluster::recount::Recount;
use crate::state::generation::{self, GENERATION};
use crate::state::key;
use crate::state::kv::{Batch, Kv, MemoryKv, Reader};
use crate::state::record::{BackupRecord, Record};
use crate::{Error, Result};

/// The destination of a snapshot stream.
pub type Target = Box<dyn Write + Send>;
/// The source of a snapshot stream. It is read twice: to verify it, then to install it.
pub type Source = Box<dyn Stream>;

/// A stream that can be read again from its start.
pub trait Stream: Read + Seek + Send {}
impl<T: Read + Seek + Send> Stream for T {}

const MAGIC: &[u8; 8] = b"HWSN\x01\0\0\0";
/// Maximum length of a key or a value, bytes: a version of 10,000 parts takes less.
const MAX_FIELD_BYTES: usize = 8 << 20;
/// All keys lie in the range `FIRST_KEY..END_OF_KEYS`.
const FIRST_KEY: &[u8] = &[0];
const END_OF_KEYS: &[u8] = &[0xff];
const BUFFER_BYTES: usize = 256 << 10;
const NAME: &str = "snapshot";

fn corrupt(why: &'static str) -> Error {
    Error::Corrupt { what: NAME, why }
}

fn io_error(error: &std::io::Error) -> Error {
    Error::Store(format!("cannot read or write a snapshot: {error}"))
}

struct Writer {
    target: std::io::BufWriter<Target>,
    crc: Crc32c,
}

impl Writer {
    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        self.crc.update(bytes);
        self.target
            .write_all(bytes)
            .map_err(|error| io_error(&error))
    }

    fn put_len(&mut self, len: usize) -> Result<()> {
        if len > MAX_FIELD_BYTES {
            return Err(corrupt("a row is too long"));
        }
        self.put(&(len as u32).to_le_bytes())
    }
}

/// Writes all rows that `reader` sees, and returns their applied state.
///
/// # Errors
/// The store can't be read, or the target can't be written.
pub fn export(reader: &impl Reader, target: Target) -> Result<AppliedState> {
    write_rows(reader, target, |_, _| ())
}

fn write_rows(
    reader: &impl Reader,
    target: Target,
    mut inspect: impl FnMut(&[u8], &[u8]),
) -> Result<AppliedState> {
    let mut writer = Writer {
        target: std::io::BufWriter::with_capacity(BUFFER_BYTES, target),
        crc: Crc32c::new(),
    };
    writer.put(MAGIC)?;
    let mut rows = 0_u64;
    reader.scan(FIRST_KEY, END_OF_KEYS, &mut |key, value| {
        writer.put_len(key.len())?;
        writer.put_len(value.len())?;
        writer.put(key)?;
        writer.put(value)?;
        inspect(key, value);
        rows += 1;
        Ok(ControlFlow::Continue(()))
    })?;
    writer.put(&[0xff; 8])?;
    writer.put(&rows.to_le_bytes())?;
    let crc = writer.crc.finish();
    writer.put(&crc.to_le_bytes())?;
    writer.target.flush().map_err(|error| io_error(&error))?;
    AppliedState::read(reader)
}

/// The result of [`export_and_recount`].
pub(crate) struct Exported {
    pub applied: AppliedState,
    /// See [`Recount::finish`].
    pub hash: Result<u64>,
}

/// Like [`export`], and recounts the rows in the same pass. `backup` is the row that makes the stream a backup.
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
/// The stream is damaged or not accepted (then nothing was changed), or the store fails.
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

/// Like [`install`], for a stream that was verified already.
pub(crate) fn restore<K: Kv>(kv: &K, source: &mut Source) -> Result<()> {
    let rows = Rows::start(source)?;
    kv.replace(&mut rows.filter(|row| !row.as_ref().is_ok_and(|(key, _)| key == key::BACKUP)))
}

/// Verifies a whole stream, and returns its applied state. Blocks.
///
/// # Errors
/// As for [`summary`].
pub fn verify(source: &mut Source) -> Result<AppliedState> {
    AppliedState::read(&summary(source)?.snapshot())
}

/// Verifies a whole stream, and returns a store with only its cluster state and census rows.
/// Blocks.
///
/// # Errors
/// The stream is damaged, or of a later generation.
pub fn summary(source: &mut Source) -> Result<MemoryKv> {
    let mut batch = Batch::default();
    let kv = MemoryKv::new();
    for row in Rows::start(source)? {
        let (key, value) = row?;
        if matches!(key[0], key::TAG_CLUSTER | key::TAG_CENSUS) {
            batch.put(key, value);
        }
    }
    kv.write(batch)?;
    generation::require(
        crate::state::read::settings(&kv.snapshot())?.generation(),
        GENERATION,
    )?;
    Ok(kv)
}

/// An iterator over a stream's rows, which validates their order and the trailer.
struct Rows<'a> {
    source: std::io::BufReader<&'a mut Source>,
    crc: Crc32c,
    count: u64,
    last_key: Vec<u8>,
    ended: bool,
}

impl<'a> Rows<'a> {
    fn start(source: &'a mut Source) -> Result<Rows<'a>> {
        source
            .seek(SeekFrom::Start(0))
            .map_err(|error| io_error(&error))?;
        let mut rows = Rows {
            source: std::io::BufReader::with_capacity(BUFFER_BYTES, source),
            crc: Crc32c::new(),
            count: 0,
            last_key: Vec::new(),
            ended: false,
        };
        if rows.bytes::<8>()? != *MAGIC {
            return Err(corrupt("wrong magic number or unsupported version"));
        }
        Ok(rows)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<()> {
        self.source
            .read_exact(bytes)
            .map_err(|error| match error.kind() {
                std::io::ErrorKind::UnexpectedEof => corrupt("the stream is truncated"),
                _ => io_error(&error),
            })?;
        self.crc.update(bytes);
        Ok(())
    }

    fn bytes<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn field(&mut self, len: u32) -> Result<Vec<u8>> {
        let len = len as usize;
        if len > MAX_FIELD_BYTES {
            return Err(corrupt("a row is too long"));
        }
        let mut bytes = vec![0; len];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn row(&mut self) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
        let key_len = u32::from_le_bytes(self.bytes()?);
        let value_len = u32::from_le_bytes(self.bytes()?);
        if key_len == u32::MAX && value_len == u32::MAX {
            let count = u64::from_le_bytes(self.bytes()?);
            let crc = self.crc.finish();
            if u32::from_le_bytes(self.bytes()?) != crc || count != self.count {
                return Err(corrupt("checksum or row count mismatch"));
            }
            return Ok(None);
        }
        self.count += 1;
        let key = self.field(key_len)?;
        let value = self.field(value_len)?;
        // Export writes only ascending keys in this range. Any other row would be invisible or would hide another.
        if !(FIRST_KEY..END_OF_KEYS).contains(&&key[..]) || key <= self.last_key {
            return Err(corrupt("keys are out of order or range"));
        }
        if value.is_empty() {
            return Err(corrupt("a row has no value"));
        }
        self.last_key.clone_from(&key);
        Ok(Some((key, value)))
    }
}

impl Iterator for Rows<'_> {
    type Item = Result<(Vec<u8>, Vec<u8>)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let row = self.row().transpose();
        self.ended = !matches!(row, Some(Ok(_)));
        row
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;
    use crate::state::key::APPLIED;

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
    fn the_bytes_of_a_stream_are_frozen() {
        let bytes = exported(&store(&[(b"ka", b"v")]));
        assert_eq!(
            hex::encode(bytes),
            "4857534e0100000002000000010000006b6176ffffffffffffffff010000000000000091c707cb"
        );
    }
}
