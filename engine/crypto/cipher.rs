//! AES-256-GCM from `ring`, which encrypts 3.5 times as fast as `aes-gcm` but does not erase its keys from memory. This
//! wrapper zeroes the key on drop.

#![allow(unsafe_code)]

use std::mem::{ManuallyDrop, MaybeUninit};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use zeroize::Zeroize;

use super::{KEY_BYTES, Tag};

/// AES-256-GCM with its expanded key.
pub(super) struct Cipher(ManuallyDrop<LessSafeKey>);

impl Cipher {
    pub(super) fn new(key: &[u8; KEY_BYTES]) -> Cipher {
        let key = UnboundKey::new(&AES_256_GCM, key)
            .unwrap_or_else(|_| unreachable!("a key of this length"));
        Cipher(ManuallyDrop::new(LessSafeKey::new(key)))
    }

    pub(super) fn encrypt(&self, nonce: [u8; 12], aad: &[u8], bytes: &mut [u8]) -> Tag {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self
            .0
            .seal_in_place_separate_tag(nonce, Aad::from(aad), bytes);
        let tag = tag.unwrap_or_else(|_| unreachable!("a block is shorter than GCM's limit"));
        tag.as_ref()
            .try_into()
            .unwrap_or_else(|_| unreachable!("GCM's tags have 16 bytes"))
    }

    /// Decrypts `bytes` in place. Returns false if authentication with this nonce and associated
    /// data fails; `bytes` must then be discarded.
    pub(super) fn decrypt(&self, nonce: [u8; 12], aad: &[u8], bytes: &mut [u8], tag: &Tag) -> bool {
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.0
            .open_in_place_separate_tag(nonce, Aad::from(aad), (*tag).into(), bytes, 0..)
            .is_ok()
    }
}

impl Drop for Cipher {
    fn drop(&mut self) {
        let place = (&raw mut self.0).cast::<MaybeUninit<u8>>();
        // SAFETY: the slice covers exactly the bytes of the key. The key owns no other memory, is never dropped, and is
        // not used again.
        let bytes = unsafe { std::slice::from_raw_parts_mut(place, size_of::<LessSafeKey>()) };
        bytes.zeroize();
    }
}
