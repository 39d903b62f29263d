//! Encryption of blobs.
//!
//! Each blob has a key of its own, drawn at random when the blob is written. Its blocks are encrypted one by one with
//! AES-256-GCM, so that any of them can be read alone. The number of the block is the nonce. Authenticated with it are the
//! blob's data id, the number again, and the length of the payload, so no block passes for another.
//!
//! Blob keys are themselves encrypted, by a [`WrappingKey`], and stored like that in the records of their blobs.
//!
//! Promise: keys are wiped when they are dropped.

mod cipher;
mod wrapping;

use std::rc::Rc;

use cipher::Cipher;
pub use wrapping::{KeyRing, WRAPPED_KEY_BYTES, WrappingKey};
use zeroize::Zeroizing;

use crate::error::{Corrupt, Result};
use crate::ids::DataId;
use crate::io::fill_random;

/// Length of a key, bytes.
pub const KEY_BYTES: usize = 32;
/// What authenticates an encrypted block.
pub type Tag = [u8; 16];

/// The key of one blob. Clones share it.
#[derive(Clone)]
pub struct BlobKey {
    cipher: Rc<Cipher>,
    /// The data id that the blob had when it was encrypted.
    blob: DataId,
}

/// What is authenticated beside a block.
fn context(blob: DataId, block: u64, bytes: usize) -> [u8; 28] {
    let block = if crate::canary!("block-order-not-bound") { 0 } else { block };
    let mut context = [0; 28];
    context[..16].copy_from_slice(&blob.0);
    context[16..24].copy_from_slice(&block.to_le_bytes());
    context[24..].copy_from_slice(&(bytes as u32).to_le_bytes());
    context
}

fn nonce(block: u64) -> [u8; 12] {
    let is_constant = crate::canary!("nonce-used-twice") || crate::canary!("block-order-not-bound");
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&if is_constant { 0 } else { block }.to_le_bytes());
    nonce
}

impl BlobKey {
    fn new(key: &[u8; KEY_BYTES], blob: DataId) -> BlobKey {
        BlobKey { cipher: Rc::new(Cipher::new(key)), blob }
    }

    /// Decrypts block `block` of the blob's payload.
    ///
    /// # Errors
    /// [`Corrupt::Block`] if it is not what was encrypted there. Then the bytes are of no use.
    pub fn open(&self, block: u64, payload: &mut [u8], tag: &Tag) -> Result<()> {
        self.open_shifted(block, payload, 0, tag)
    }

    /// Like [`BlobKey::open`] for `area[gap..]`, but writes the plaintext to the start of `area`. The move costs nothing.
    pub(crate) fn open_shifted(&self, block: u64, area: &mut [u8], gap: usize, tag: &Tag) -> Result<()> {
        let context = context(self.blob, block, area.len() - gap);
        match self.cipher.open(nonce(block), &context, area, gap, tag) {
            true => Ok(()),
            false => Err(Corrupt::Block(block as u32).into()),
        }
    }
}

/// Encrypts the blocks of one blob in their order, each once. So no nonce is used twice.
pub struct Sealer {
    key: BlobKey,
    next: u64,
}

impl Sealer {
    /// With a random key that is kept nowhere else.
    pub(crate) fn for_now(blob: DataId) -> Sealer {
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        fill_random(&mut *key);
        Sealer { key: BlobKey::new(&key, blob), next: 0 }
    }

    /// Decrypts what this one has encrypted.
    pub(crate) fn key(&self) -> &BlobKey {
        &self.key
    }

    /// Encrypts the next block.
    pub fn seal(&mut self, payload: &mut [u8]) -> Tag {
        let context = context(self.key.blob, self.next, payload.len());
        let tag = self.key.cipher.seal(nonce(self.next), &context, payload);
        self.next += 1;
        tag
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOB: DataId = DataId([7; 16]);

    /// Stored blobs depend on them. The expected bytes are those of another implementation (aes-gcm 0.11).
    #[test]
    fn the_bytes_of_an_encrypted_block_never_change() {
        let mut sealer = Sealer { key: BlobKey::new(&[1; KEY_BYTES], BLOB), next: 5 };
        let mut payload = *b"some payload";
        let tag = sealer.seal(&mut payload);
        assert_eq!(hex(&payload), "900eba72c0221fd03cb35935");
        assert_eq!(hex(&tag), "091fe9901fadac094b977aa4dba384c6");
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn a_block_opens_only_as_itself() {
        let mut sealer = Sealer::for_now(BLOB);
        let mut blocks = [b"one".to_vec(), b"two".to_vec(), b"one".to_vec()];
        let tags = blocks.each_mut().map(|block| sealer.seal(block));
        assert_ne!(blocks[0], blocks[2]);
        let key = sealer.key();
        let open = |key: &BlobKey, number, from: usize, tag: &Tag| {
            let mut block = blocks[from].clone();
            key.open(number, &mut block, tag).map(|()| block)
        };
        assert_eq!(open(key, 1, 1, &tags[1]), Ok(b"two".to_vec()));
        assert!(open(key, 0, 1, &tags[1]).is_err(), "moved within its blob");
        let other = BlobKey { blob: DataId([8; 16]), ..key.clone() };
        assert!(open(&other, 1, 1, &tags[1]).is_err(), "moved to another blob");
        assert!(open(key, 1, 1, &tags[0]).is_err());
        assert!(key.open(1, &mut blocks[1][..2], &tags[1]).is_err(), "cut short");
    }
}
