//! Key wrapping: encrypts the data key of each blob with the cluster's master key, or with a key that the client sends
//! with its requests (SSE-C). The cipher is AES-256-GCM from `aes-gcm`, which zeroes its round keys on drop.

use aes_gcm::{AeadInOut, Aes256Gcm, KeyInit};
use hmac::{Hmac, Mac};
use sha2::Sha256;
use zeroize::Zeroizing;

use super::{DataKey, Encryptor, KEY_BYTES, Tag};
use crate::ids::DataId;
use crate::io::fill_random;

/// Length of a wrapped data key, in bytes: a random nonce, the encrypted key, and its tag.
pub const WRAPPED_KEY_BYTES: usize = NONCE_BYTES + KEY_BYTES + size_of::<Tag>();

const NONCE_BYTES: usize = 12;

/// A key that wraps data keys.
#[derive(Clone)]
pub struct WrappingKey {
    mac: Hmac<Sha256>,
    fingerprint: u64,
}

impl WrappingKey {
    /// Creates a wrapping key from raw key bytes.
    pub fn new(key: &[u8; KEY_BYTES]) -> WrappingKey {
        let mac = Hmac::new_from_slice(key)
            .unwrap_or_else(|_| unreachable!("HMAC takes keys of any length"));
        let mut wrapping = WrappingKey {
            mac,
            fingerprint: 0,
        };

        let fingerprint = wrapping.derive(b"hamster key fingerprint", &[]);
        wrapping.fingerprint = fingerprint
            .iter()
            .take(8)
            .fold(0, |number, byte| (number << 8) | u64::from(*byte));
        wrapping
    }

    fn derive(&self, purpose: &[u8], input: &[u8]) -> Zeroizing<[u8; KEY_BYTES]> {
        let mut mac = self.mac.clone();
        mac.update(purpose);
        mac.update(input);
        Zeroizing::new(mac.finalize().into_bytes().into())
    }

    /// Returns a number that identifies the key without revealing it.
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// Returns a keyed hash of `content`, which only holders of this key can compute.
    pub fn etag(&self, content: &[u8]) -> [u8; 16] {
        let hash = self.derive(b"hamster etag", content);
        std::array::from_fn(|index| hash[index])
    }

    /// Derives the cipher that wraps a blob's data key. The nonce used with this cipher must be random, because another
    /// cluster may have the same master key and a blob with the same id.
    fn cipher_for(&self, blob: DataId) -> Aes256Gcm {
        Aes256Gcm::new((&*self.derive(b"hamster blob key", &blob.0)).into())
    }

    fn wrap(&self, blob: DataId, key: &[u8; KEY_BYTES]) -> [u8; WRAPPED_KEY_BYTES] {
        let mut nonce = [0; NONCE_BYTES];
        fill_random(&mut nonce);

        let mut wrapped = [0; WRAPPED_KEY_BYTES];
        let (front, rest) = wrapped.split_at_mut(NONCE_BYTES);
        let (bytes, tag) = rest.split_at_mut(KEY_BYTES);
        front.copy_from_slice(&nonce);
        bytes.copy_from_slice(key);

        let computed =
            self.cipher_for(blob)
                .encrypt_inout_detached(&nonce.into(), &blob.0, bytes.into());
        let computed =
            computed.unwrap_or_else(|_| unreachable!("a key is shorter than GCM's limit"));
        tag.copy_from_slice(&computed);
        wrapped
    }

    fn unwrap_bytes(&self, blob: DataId, wrapped: &[u8]) -> Option<Zeroizing<[u8; KEY_BYTES]>> {
        let (nonce, rest) = wrapped.split_first_chunk::<NONCE_BYTES>()?;
        let (bytes, tag) = rest.split_first_chunk()?;
        let mut key = Zeroizing::new(*bytes);

        let cipher = self.cipher_for(blob);
        cipher
            .decrypt_inout_detached(
                nonce.into(),
                &blob.0,
                (&mut key[..]).into(),
                tag.try_into().ok()?,
            )
            .ok()?;
        Some(key)
    }

    /// Generates a data key for a new blob. Returns its encryptor, and the wrapped key to store in the blob's record.
    pub fn new_data_key(&self, blob: DataId) -> (Encryptor, [u8; WRAPPED_KEY_BYTES]) {
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        fill_random(&mut *key);
        let encryptor = Encryptor {
            key: DataKey::new(&key, blob),
            next: 0,
        };
        (encryptor, self.wrap(blob, &key))
    }

    /// Unwraps a data key. `blob` is the data id that the blob had when it was encrypted. Returns `None` if the data
    /// key was wrapped with a different key.
    pub fn unwrap(&self, blob: DataId, wrapped: &[u8]) -> Option<DataKey> {
        Some(DataKey::new(&*self.unwrap_bytes(blob, wrapped)?, blob))
    }

    /// Unwraps a data key, and wraps it again with `new_key`. Returns `None` if the data key was not wrapped with this
    /// key.
    pub fn rewrap(
        &self,
        blob: DataId,
        wrapped: &[u8],
        new_key: &WrappingKey,
    ) -> Option<[u8; WRAPPED_KEY_BYTES]> {
        Some(new_key.wrap(blob, &*self.unwrap_bytes(blob, wrapped)?))
    }
}

/// The master keys that a node has: the current one, and during a rotation the next one.
#[derive(Default)]
pub struct KeyRing(Vec<WrappingKey>);

impl KeyRing {
    /// Creates a key ring from keys in order of preference.
    pub fn new(keys: Vec<WrappingKey>) -> KeyRing {
        KeyRing(keys)
    }

    /// Returns the key with this fingerprint.
    pub fn get(&self, fingerprint: u64) -> Option<&WrappingKey> {
        self.0.iter().find(|key| key.fingerprint == fingerprint)
    }

    /// Returns the fingerprints of all keys.
    pub fn fingerprints(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(WrappingKey::fingerprint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOB: DataId = DataId([7; 16]);

    #[test]
    fn a_data_key_unwraps_only_with_its_wrapping_key_and_for_its_blob() {
        let [old, new] = [1, 2].map(|byte| WrappingKey::new(&[byte; KEY_BYTES]));
        let (mut encryptor, wrapped) = old.new_data_key(BLOB);
        let mut payload = *b"payload";
        let tag = encryptor.encrypt(&mut payload);
        let opens = |key: Option<DataKey>| {
            key.is_some_and(|key| key.decrypt(0, &mut payload.clone(), &tag).is_ok())
        };
        assert!(opens(old.unwrap(BLOB, &wrapped)));
        assert!(new.unwrap(BLOB, &wrapped).is_none());
        assert!(old.unwrap(DataId([8; 16]), &wrapped).is_none());
        assert!(old.unwrap(BLOB, &wrapped[..40]).is_none() && old.unwrap(BLOB, &[]).is_none());
        let rewrapped = old.rewrap(BLOB, &wrapped, &new).expect("its key");
        assert!(opens(new.unwrap(BLOB, &rewrapped)) && old.unwrap(BLOB, &rewrapped).is_none());
    }

    /// Both are stored in metadata records.
    #[test]
    fn fingerprints_and_wrapped_keys_never_change() {
        let key = WrappingKey::new(&[1; KEY_BYTES]);
        assert_eq!(format!("{:016x}", key.fingerprint()), "648e488d22b58415");
        // With a nonce of zeros.
        let encrypted = "ab7dfa98a7241d062e5ee54917ee744725a386886c8db84ae6ffc539ceb80426";
        let tag = "9d6cd31de26f7fccc725c3886024384d";
        let bytes = format!("{:024x}{encrypted}{tag}", 0);
        let wrapped: Vec<u8> = (0..bytes.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&bytes[at..at + 2], 16).expect("hexadecimal"))
            .collect();
        assert_eq!(
            key.unwrap_bytes(BLOB, &wrapped).as_deref(),
            Some(&[2; KEY_BYTES])
        );
        assert_ne!(
            key.wrap(BLOB, &[2; KEY_BYTES]),
            key.wrap(BLOB, &[2; KEY_BYTES])
        );
    }
}
