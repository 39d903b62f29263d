//! Envelope encryption of blobs (the bytes of one PUT or one part).
//!
//! Each blob has its own random data key. Its blocks are encrypted separately with AES-256-GCM, so that any block can
//! be read alone. The nonce is the block number. The associated data is the blob's data id, the block number and the
//! payload length, so that no block can be substituted for another.
//!
//! Data keys are wrapped (encrypted) with a [`WrappingKey`], and stored in that form in the records of their blobs.
//!
//! Keys are zeroed when they are dropped.

mod cipher;
mod wrapping;

use std::rc::Rc;

use cipher::Cipher;
pub use wrapping::{KeyRing, WRAPPED_KEY_BYTES, WrappingKey};
use zeroize::Zeroizing;

use crate::error::{Corrupt, Result};
use crate::ids::DataId;
use crate::io::fill_random;

/// Length of a key, in bytes.
pub const KEY_BYTES: usize = 32;
/// The GCM authentication tag of an encrypted block.
pub type Tag = [u8; 16];

/// The key of one blob. Clones share it.
#[derive(Clone)]
pub struct DataKey {
    cipher: Rc<Cipher>,
    /// The data id that the blob had when it was encrypted.
    blob: DataId,
}

/// Returns the associated data (AAD) of a block.
fn associated_data(blob: DataId, block: u64, bytes: usize) -> [u8; 28] {
    let mut context = [0; 28];
    context[..16].copy_from_slice(&blob.0);
    context[16..24].copy_from_slice(&block.to_le_bytes());
    context[24..].copy_from_slice(&(bytes as u32).to_le_bytes());
    context
}

fn nonce(block: u64) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&block.to_le_bytes());
    nonce
}

impl DataKey {
    fn new(key: &[u8; KEY_BYTES], blob: DataId) -> DataKey {
        DataKey {
            cipher: Rc::new(Cipher::new(key)),
            blob,
        }
    }

    /// Decrypts block `block` of the blob's payload.
    ///
    /// # Errors
    /// Returns [`Corrupt::Block`] if authentication fails. The caller must then discard `payload`.
    pub fn decrypt(&self, block: u64, payload: &mut [u8], tag: &Tag) -> Result<()> {
        let aad = associated_data(self.blob, block, payload.len());
        if self.cipher.decrypt(nonce(block), &aad, payload, tag) {
            Ok(())
        } else {
            Err(Corrupt::Block(block as u32).into())
        }
    }
}

/// Encrypts the blocks of one blob in order, each once, so that no nonce is reused.
pub struct Encryptor {
    key: DataKey,
    next: u64,
}

impl Encryptor {
    /// Creates an encryptor with a random key that is never stored.
    pub(crate) fn ephemeral(blob: DataId) -> Encryptor {
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        fill_random(&mut *key);
        Encryptor {
            key: DataKey::new(&key, blob),
            next: 0,
        }
    }

    /// Returns the data key, for decryption.
    pub(crate) fn key(&self) -> &DataKey {
        &self.key
    }

    /// Returns the number of the block that is encrypted next.
    pub fn next_block(&self) -> u64 {
        self.next
    }

    /// Encrypts the next block.
    pub fn encrypt(&mut self, payload: &mut [u8]) -> Tag {
        let aad = associated_data(self.key.blob, self.next, payload.len());
        let tag = self.key.cipher.encrypt(nonce(self.next), &aad, payload);
        self.next += 1;
        tag
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOB: DataId = DataId([7; 16]);

    /// Stored blobs depend on this format. The expected bytes are those of another implementation (aes-gcm 0.11).
    #[test]
    fn the_bytes_of_an_encrypted_block_never_change() {
        let mut encryptor = Encryptor {
            key: DataKey::new(&[1; KEY_BYTES], BLOB),
            next: 5,
        };
        let mut payload = *b"some payload";
        let tag = encryptor.encrypt(&mut payload);
        assert_eq!(hex(&payload), "900eba72c0221fd03cb35935");
        assert_eq!(hex(&tag), "091fe9901fadac094b977aa4dba384c6");
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn a_block_decrypts_only_at_its_own_position() {
        let mut encryptor = Encryptor::ephemeral(BLOB);
        let mut blocks = [b"one".to_vec(), b"two".to_vec(), b"one".to_vec()];
        let tags = blocks.each_mut().map(|block| encryptor.encrypt(block));
        assert_ne!(blocks[0], blocks[2]);
        let key = encryptor.key();
        let open = |key: &DataKey, number, from: usize, tag: &Tag| {
            let mut block = blocks[from].clone();
            key.decrypt(number, &mut block, tag).map(|()| block)
        };
        assert_eq!(open(key, 1, 1, &tags[1]), Ok(b"two".to_vec()));
        assert!(open(key, 0, 1, &tags[1]).is_err(), "moved within its blob");
        let other = DataKey {
            blob: DataId([8; 16]),
            ..key.clone()
        };
        assert!(
            open(&other, 1, 1, &tags[1]).is_err(),
            "moved to another blob"
        );
        assert!(open(key, 1, 1, &tags[0]).is_err());
        assert!(
            key.decrypt(1, &mut blocks[1][..2], &tags[1]).is_err(),
            "cut short"
        );
    }
}
