//! Encrypts the mirrors of a cluster that uses encryption at rest, because their entries and checkpoints contain the
//! names of objects.
//!
//! Only the commands of an entry and the rows of a checkpoint are encrypted. The log's framing, the ids of its entries
//! and the header of a checkpoint stay readable, and have their own checksums. No key is therefore needed to find a
//! mirror's last entry, and a missing key never looks like damage.
//!
//! A new data key is generated for each checkpoint, and for each run of a mirror's task. The data key is wrapped by the
//! master key, and stored with the ciphertext. The nonce is a counter that exists only in the [`Encryptor`] of that
//! data key, so no restart, truncation or torn write can repeat a nonce.
//!
//! An encrypted entry has these bytes in place of its commands, with numbers in little-endian:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | [`ENCRYPTED_ENTRY`], where a plain entry has its version |
//! | 8 | the fingerprint of the master key |
//! | 60 | the wrapped data key |
//! | 8 | the number of the block |
//! | | the ciphertext |
//! | 16 | its tag |
//!
//! An encrypted checkpoint is one page with a [`CheckpointHeader`], and then blocks of [`BLOCK_BYTES`], each followed
//! by its tag.

use std::io::{self, Read, Seek, SeekFrom};

use engine::crypto::{Encryptor, KeyRing, Tag, WRAPPED_KEY_BYTES, WrappingKey};
use engine::ids::DataId;
use engine::io::{ALIGNMENT, Spool};

use super::checkpoint::Checkpoint;
use super::pace::Pace;
use super::twin_page::{self, TwinPageRecord};
use crate::consensus::proposal::Proposal;
use crate::consensus::snapshot::Source;
use crate::consensus::types::{Entry, LogId, Payload, log_id};
use crate::consensus::wal::record::Cursor;
use crate::error::corrupt;
use crate::{Error, Result};

/// The first byte of an encrypted entry.
const ENCRYPTED_ENTRY: u8 = 0xec;
/// Data keys and blocks are normally bound to the id of their blob. This constant takes the place of that id.
const CONTEXT: DataId = DataId(*b"hamster metadata");
/// The length of the plaintext in each block of a checkpoint except the last, in bytes.
const BLOCK_BYTES: usize = 1 << 20;

/// Encrypts the entries of one mirror with one data key.
pub struct EntryEncryptor {
    /// The fingerprint of the master key.
    pub master_key: u64,
    wrapped_key: [u8; WRAPPED_KEY_BYTES],
    encryptor: Encryptor,
}

impl EntryEncryptor {
    pub fn new(master_key: &WrappingKey) -> EntryEncryptor {
        let (encryptor, wrapped_key) = master_key.new_data_key(CONTEXT);
        EntryEncryptor {
            master_key: master_key.fingerprint(),
            wrapped_key,
            encryptor,
        }
    }

    /// Encrypts the commands of an entry, if it has any.
    pub fn encrypt(&mut self, entry: &mut Entry) {
        const OVERHEAD_BYTES: usize = 1 + 8 + WRAPPED_KEY_BYTES + 8 + size_of::<Tag>();

        let Payload::Normal(proposal) = &mut entry.payload else {
            return;
        };

        let mut bytes = Vec::with_capacity(OVERHEAD_BYTES + proposal.bytes().len());
        bytes.push(ENCRYPTED_ENTRY);
        bytes.extend_from_slice(&self.master_key.to_le_bytes());
        bytes.extend_from_slice(&self.wrapped_key);
        bytes.extend_from_slice(&self.encryptor.next_block().to_le_bytes());

        let start = bytes.len();
        bytes.extend_from_slice(proposal.bytes());
        let tag = self.encryptor.encrypt(&mut bytes[start..]);
        bytes.extend_from_slice(&tag);
        *proposal = Proposal::from_bytes(bytes);
    }
}

/// Returns the fingerprint of the master key that an entry needs; `None` if the entry is not encrypted.
pub fn master_key_of(entry: &Entry) -> Option<u64> {
    let Payload::Normal(proposal) = &entry.payload else {
        return None;
    };
    Cursor(proposal.bytes().strip_prefix(&[ENCRYPTED_ENTRY])?).u64()
}

/// Decrypts the encrypted entries in place, and leaves the other entries unchanged.
///
/// # Errors
/// Returns [`Error::MissingMasterKey`] if `keys` does not contain an entry's master key, and [`Error::Corrupt`] if an
/// entry was altered together with its checksum.
pub fn decrypt_entries(entries: &mut [Entry], keys: &KeyRing) -> Result<()> {
    for entry in entries {
        if let Some(fingerprint) = master_key_of(entry)
            && let Payload::Normal(proposal) = &mut entry.payload
        {
            let plain = decrypt_commands(proposal.bytes(), find_key(keys, fingerprint)?);
            let plain = plain.ok_or(corrupt(
                "log entry",
                "its authentication tag does not match",
            ))?;
            *proposal = Proposal::from_bytes(plain);
        }
    }
    Ok(())
}

fn decrypt_commands(bytes: &[u8], master_key: &WrappingKey) -> Option<Vec<u8>> {
    let mut cursor = Cursor(bytes);
    let _marker_and_fingerprint = cursor.take(1 + 8)?;
    let wrapped_key = cursor.take(WRAPPED_KEY_BYTES)?;
    let block = cursor.u64()?;

    let mut commands = cursor.0.to_vec();
    decrypt_block(master_key, wrapped_key, block, &mut commands)?;
    Some(commands)
}

/// Replaces a ciphertext and its tag with the plaintext. Returns `None` if authentication fails.
fn decrypt_block(
    master_key: &WrappingKey,
    wrapped_key: &[u8],
    block: u64,
    bytes: &mut Vec<u8>,
) -> Option<()> {
    let data_key = master_key.unwrap(CONTEXT, wrapped_key)?;
    let (text, tag) = bytes.split_last_chunk_mut()?;
    data_key.decrypt(block, text, tag).ok()?;

    let text_bytes = text.len();
    bytes.truncate(text_bytes);
    Some(())
}

/// Returns the master key with this fingerprint, or [`Error::MissingMasterKey`].
pub fn find_key(keys: &KeyRing, fingerprint: u64) -> Result<&WrappingKey> {
    keys.get(fingerprint)
        .ok_or(Error::MissingMasterKey(fingerprint))
}

/// The header of an encrypted checkpoint, which can be read without a key. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CheckpointHeader {
    /// The fingerprint of the master key.
    #[prost(fixed64, tag = "1")]
    pub master_key: u64,
    #[prost(bytes = "vec", tag = "2")]
    wrapped_key: Vec<u8>,
    /// The length of the plaintext.
    #[prost(uint64, tag = "3")]
    plain_bytes: u64,
    /// The cluster's id, which is the salt of a master key's passphrase.
    #[prost(bytes = "vec", tag = "4")]
    pub cluster: Vec<u8>,
    /// See [`Checkpoint::epoch`].
    #[prost(uint32, tag = "5")]
    pub epoch: u32,
    #[prost(uint64, tag = "6")]
    last_term: u64,
    #[prost(uint64, tag = "7")]
    last_leader: u64,
    #[prost(uint64, tag = "8")]
    last_index: u64,
}

impl TwinPageRecord for CheckpointHeader {
    const MAGIC: &'static [u8; 8] = b"HAMENCK1";
}

impl CheckpointHeader {
    /// Reads the header of a checkpoint; `None` if the checkpoint is not encrypted.
    ///
    /// # Errors
    /// Fails if the header is damaged, or cannot be read.
    pub async fn read(file: &Spool) -> io::Result<Option<CheckpointHeader>> {
        let page = file.read_at(0, ALIGNMENT).await?;
        if !page.starts_with(CheckpointHeader::MAGIC) {
            return Ok(None);
        }

        let damaged = || io::Error::other(corrupt("checkpoint", "its header is damaged"));
        twin_page::decode(&page).map(Some).ok_or_else(damaged)
    }

    /// See [`Checkpoint::last`].
    pub fn last(&self) -> LogId {
        log_id(self.last_term, self.last_leader, self.last_index)
    }

    /// Returns a reader for the plaintext of `file`, which must begin with this header.
    ///
    /// # Errors
    /// Returns [`Error::MissingMasterKey`] if `keys` does not contain the checkpoint's master key.
    pub fn decrypt(self, file: Spool, keys: &KeyRing) -> Result<Source> {
        Ok(Box::new(CheckpointReader {
            master_key: find_key(keys, self.master_key)?.clone(),
            header: self,
            file,
            next_block: 0,
            block: io::Cursor::default(),
        }))
    }
}

/// Encrypts the checkpoint `original`, whose file is `source`, into the empty file `target`.
pub async fn encrypt_checkpoint(
    original: &Checkpoint,
    source: &Spool,
    target: &Spool,
    master_key: &WrappingKey,
    pace: &mut Pace,
) -> io::Result<()> {
    let (mut encryptor, wrapped_key) = master_key.new_data_key(CONTEXT);
    let header = CheckpointHeader {
        master_key: master_key.fingerprint(),
        wrapped_key: wrapped_key.to_vec(),
        plain_bytes: original.bytes,
        cluster: original.description.cluster.clone(),
        epoch: original.epoch,
        last_term: original.last.leader_id.term,
        last_leader: original.last.leader_id.node_id,
        last_index: original.last.index,
    };
    target
        .write_at(0, twin_page::encode(&header).to_vec())
        .await?;

    for offset in (0..original.bytes).step_by(BLOCK_BYTES) {
        let position = position_of(encryptor.next_block());
        let mut bytes = source.read_at(offset, BLOCK_BYTES).await?;
        let tag = encryptor.encrypt(&mut bytes);
        bytes.extend_from_slice(&tag);
        target.write_at(position, bytes).await?;
        pace.rest().await;
    }
    Ok(())
}

/// Returns the offset of a block in an encrypted checkpoint.
fn position_of(block: u64) -> u64 {
    ALIGNMENT as u64 + block * (BLOCK_BYTES + size_of::<Tag>()) as u64
}

/// Reads the plaintext of an encrypted checkpoint. Reads block, and the reader can seek only to the start.
struct CheckpointReader {
    file: Spool,
    header: CheckpointHeader,
    master_key: WrappingKey,
    next_block: u64,
    /// The plaintext of the block before `next_block`.
    block: io::Cursor<Vec<u8>>,
}

impl CheckpointReader {
    /// Decrypts the next block, unless the checkpoint has ended.
    fn advance(&mut self) -> io::Result<()> {
        let offset = self.next_block * BLOCK_BYTES as u64;
        let left_bytes = self.header.plain_bytes.saturating_sub(offset);
        if left_bytes == 0 {
            return Ok(());
        }

        let text_bytes = left_bytes.min(BLOCK_BYTES as u64) as usize;
        let mut bytes = vec![0; text_bytes + size_of::<Tag>()];
        self.file
            .seek(SeekFrom::Start(position_of(self.next_block)))?;
        self.file.read_exact(&mut bytes)?;

        let wrapped_key = &self.header.wrapped_key;
        decrypt_block(&self.master_key, wrapped_key, self.next_block, &mut bytes)
            .ok_or_else(|| io::Error::other(format!("block {} is damaged", self.next_block)))?;
        self.block = io::Cursor::new(bytes);
        self.next_block += 1;
        Ok(())
    }
}

impl Read for CheckpointReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.block.position() == self.block.get_ref().len() as u64 {
            self.advance()?;
        }
        self.block.read(buf)
    }
}

impl Seek for CheckpointReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        if to != SeekFrom::Start(0) {
            return Err(io::ErrorKind::Unsupported.into());
        }

        self.next_block = 0;
        self.block = io::Cursor::default();
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use engine::io::block_on;

    use super::*;
    use crate::consensus::recovery::pace::Urgency;
    use crate::state::record::BackupRecord;

    fn key(byte: u8) -> WrappingKey {
        WrappingKey::new(&[byte; 32])
    }

    fn entry(commands: &[u8]) -> Entry {
        Entry {
            log_id: log_id(1, 1, 7),
            payload: Payload::Normal(Proposal::from_bytes(commands.to_vec())),
        }
    }

    fn commands(entry: &Entry) -> &[u8] {
        match &entry.payload {
            Payload::Normal(proposal) => proposal.bytes(),
            _ => panic!("the entry has no commands"),
        }
    }

    #[test]
    fn an_entry_decrypts_only_with_its_master_key_and_is_never_encrypted_the_same_way_twice() {
        let plain = entry(b"\x02invoice-100");
        let mut entries = vec![plain.clone(); 4];
        let mut encryptor = EntryEncryptor::new(&key(1));
        encryptor.encrypt(&mut entries[0]);
        encryptor.encrypt(&mut entries[1]);
        // A restarted mirror writes the entry again. The fourth entry stays plain.
        EntryEncryptor::new(&key(1)).encrypt(&mut entries[2]);

        let ciphertexts = entries[..3].iter().map(|entry| {
            let bytes = commands(entry);
            &bytes[bytes.len() - 16 - 12..][..12]
        });
        let distinct = std::collections::BTreeSet::from_iter(ciphertexts.chain([commands(&plain)]));
        assert_eq!(distinct.len(), 4);

        let missing = decrypt_entries(&mut entries, &KeyRing::new(vec![key(2)]));
        assert_eq!(missing, Err(Error::MissingMasterKey(key(1).fingerprint())));

        let keys = KeyRing::new(vec![key(2), key(1)]);
        let mut altered = commands(&entries[0]).to_vec();
        altered[80] ^= 1;
        let refused = decrypt_entries(&mut [entry(&altered)], &keys);
        assert!(matches!(refused, Err(Error::Corrupt { .. })));

        decrypt_entries(&mut entries, &keys).unwrap();
        assert_eq!(entries, vec![plain; 4]);
    }

    #[test]
    fn a_checkpoint_of_any_length_is_read_back_and_damage_is_told_from_a_missing_key() {
        let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let keys = KeyRing::new(vec![key(1)]);

        let test = async |len: usize| {
            let plain: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
            let source = Spool::create(directory.path()).await.unwrap();
            source.write_at(0, plain.clone()).await.unwrap();
            let original = Checkpoint {
                path: directory.path().to_owned(),
                last: log_id(2, 3, 4),
                bytes: len as u64,
                row_bytes: 0,
                description: BackupRecord::default(),
                scrub_request: 0,
                epoch: 0,
                erasures: 0,
                master_key: None,
            };
            let file = Spool::create(directory.path()).await.unwrap();
            let mut pace = Pace::new(&Urgency::always());
            encrypt_checkpoint(&original, &source, &file, &key(1), &mut pace)
                .await
                .unwrap();

            let header = CheckpointHeader::read(&file).await.unwrap().unwrap();
            assert_eq!(header.last(), original.last);
            let locked = header.clone().decrypt(file.clone(), &KeyRing::default());
            assert!(matches!(locked, Err(Error::MissingMasterKey(_))));

            let mut reader = header.decrypt(file.clone(), &keys).unwrap();
            for _ in 0..2 {
                let mut read = Vec::new();
                reader.read_to_end(&mut read).unwrap();
                assert!(read == plain);
                reader.rewind().unwrap();
            }

            file.write_at(position_of(0), vec![0; 16]).await.unwrap();
            assert!(reader.read_to_end(&mut Vec::new()).is_err());

            // These bytes are those of the master key's fingerprint.
            file.write_at(17, vec![0; 8]).await.unwrap();
            assert!(CheckpointHeader::read(&file).await.is_err());
        };
        for len in [100, BLOCK_BYTES, 2 * BLOCK_BYTES + 1] {
            block_on(test(len)).unwrap();
        }
    }
}
