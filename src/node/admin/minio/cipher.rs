//! Encrypts and decrypts the bodies that MinIO's admin API protects. The password is the caller's secret.
//!
//! The format is that of the Go library secure-io/sio-go. A body consists of a salt, a scheme number, a nonce, and
//! fragments that each end with an authentication tag. A fragment's nonce ends with the fragment's position, counted
//! from 1. A fragment's associated data is a byte that marks the last fragment, followed by the tag of an empty
//! fragment at position 0.

use std::num::NonZeroU32;

use argon2::{Algorithm, Argon2, Params, Version};
use ring::aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::pbkdf2;
use zeroize::Zeroizing;

const SALT_BYTES: usize = 32;
const NONCE_BYTES: usize = 8;
const HEADER_BYTES: usize = SALT_BYTES + 1 + NONCE_BYTES;
const KEY_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
/// The size of the plain text of every fragment except the last, in bytes.
const FRAGMENT_BYTES: usize = 16 << 10;

const ARGON2_AES: u8 = 0;
const ARGON2_CHACHA: u8 = 1;
const PBKDF2_AES: u8 = 2;
/// KiB of memory, passes and lanes.
const ARGON2_COST: (u32, u32, u32) = (64 << 10, 1, 4);
const PBKDF2_ROUNDS: NonZeroU32 = NonZeroU32::new(8192).unwrap();

/// The key and the nonce of one body.
struct Stream {
    key: LessSafeKey,
    nonce: [u8; NONCE_BYTES],
}

impl Stream {
    /// Derives the key; `None` if the scheme is unknown.
    fn new(password: &[u8], header: &[u8; HEADER_BYTES]) -> Option<Stream> {
        let salt = &header[..SALT_BYTES];
        let scheme = header[SALT_BYTES];

        let mut key = Zeroizing::new([0; KEY_BYTES]);
        match scheme {
            ARGON2_AES | ARGON2_CHACHA => {
                let (memory, passes, lanes) = ARGON2_COST;
                let params = Params::new(memory, passes, lanes, Some(KEY_BYTES)).ok()?;
                let mut memory = vec![argon2::Block::default(); params.block_count()];
                Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
                    .hash_password_into_with_memory(password, salt, &mut *key, &mut memory)
                    .ok()?;
            }
            PBKDF2_AES => {
                let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
                pbkdf2::derive(algorithm, PBKDF2_ROUNDS, salt, password, &mut *key);
            }
            _ => return None,
        }

        let algorithm = if scheme == ARGON2_CHACHA {
            &CHACHA20_POLY1305
        } else {
            &AES_256_GCM
        };
        Some(Stream {
            key: LessSafeKey::new(UnboundKey::new(algorithm, &*key).ok()?),
            nonce: *header.last_chunk()?,
        })
    }

    fn nonce(&self, position: u32) -> Nonce {
        let mut nonce = [0; NONCE_BYTES + 4];
        nonce[..NONCE_BYTES].copy_from_slice(&self.nonce);
        nonce[NONCE_BYTES..].copy_from_slice(&position.to_le_bytes());
        Nonce::assume_unique_for_key(nonce)
    }

    fn associated_data(&self, position: u32, fragments: usize) -> Option<Aad<Vec<u8>>> {
        let tag = self
            .key
            .seal_in_place_separate_tag(self.nonce(0), Aad::empty(), &mut [])
            .ok()?;
        let is_last = position as usize == fragments;
        let mark = if is_last { 0x80 } else { 0 };
        Some(Aad::from([&[mark], tag.as_ref()].concat()))
    }
}

/// Returns the plain text; `None` if the body is damaged or was encrypted with another password. Decryption takes 64
/// MiB of memory and about 0.1 s of CPU time.
pub(super) fn decrypt(password: &[u8], body: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let (header, rest) = body.split_first_chunk()?;
    if rest.is_empty() {
        return None;
    }

    let stream = Stream::new(password, header)?;
    let fragments = rest.chunks(FRAGMENT_BYTES + TAG_BYTES);
    let count = fragments.len();

    let mut text = Zeroizing::new(Vec::with_capacity(rest.len()));
    for (position, fragment) in (1..).zip(fragments) {
        let mut buffer = Zeroizing::new(fragment.to_vec());
        let associated = stream.associated_data(position, count)?;
        let nonce = stream.nonce(position);
        text.extend_from_slice(
            stream
                .key
                .open_in_place(nonce, associated, &mut buffer)
                .ok()?,
        );
    }
    Some(text)
}

/// Encrypts a text, which must not be empty. It uses PBKDF2, which needs no memory. Argon2 would add no security,
/// because the request's signature is already a cheaper way to test a guessed secret than either scheme.
pub(super) fn encrypt(password: &[u8], text: &[u8]) -> Option<Vec<u8>> {
    let mut header = [0; HEADER_BYTES];
    engine::io::fill_random(&mut header);
    header[SALT_BYTES] = PBKDF2_AES;
    let stream = Stream::new(password, &header)?;

    let fragments = text.chunks(FRAGMENT_BYTES);
    let count = fragments.len();
    let mut body = header.to_vec();
    for (position, fragment) in (1..).zip(fragments) {
        let mut buffer = fragment.to_vec();
        let associated = stream.associated_data(position, count)?;
        let nonce = stream.nonce(position);
        stream
            .key
            .seal_in_place_append_tag(nonce, associated, &mut buffer)
            .ok()?;
        body.append(&mut buffer);
    }
    Some(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_decrypts_only_whole_and_with_its_password() {
        for length in [1, FRAGMENT_BYTES, 2 * FRAGMENT_BYTES + 1] {
            let text = vec![7; length];
            let body = encrypt(b"secret", &text).unwrap();
            assert_eq!(*decrypt(b"secret", &body).unwrap(), text);
            assert!(decrypt(b"another", &body).is_none());
            for end in [0, HEADER_BYTES, HEADER_BYTES + FRAGMENT_BYTES + TAG_BYTES] {
                assert!(end >= body.len() || decrypt(b"secret", &body[..end]).is_none());
            }
        }
    }
}
