//! Encryption and decryption of the TLS 1.3 records of one direction (RFC 8446, sections 5.2 to 5.4). This module does
//! no I/O.
//!
//! ```text
//! 23 | 3 | 3 | length u16, big-endian | encrypted: content, content type, zeros | tag 16 B
//! ```

use std::io;

use ring::aead::{
    AES_128_GCM, AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey,
};
use rustls::ConnectionTrafficSecrets as Secrets;

use crate::buf::Buf;

/// Length of a record's header, in bytes.
pub const HEADER_BYTES: usize = 5;
/// Maximum length of a record's content, in bytes.
pub const PLAINTEXT_BYTES: usize = 1 << 14;
/// Bytes that a sent record adds to its content: header, content type and tag.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + 1 + TAG_BYTES;
/// Maximum length of a record without its header, in bytes.
const CIPHERTEXT_BYTES: usize = PLAINTEXT_BYTES + 256;
const TAG_BYTES: usize = 16;

/// The content type of alerts.
pub const ALERT: u8 = 21;
/// The content type of handshake messages.
pub const HANDSHAKE: u8 = 22;
/// The content type of data, and the outer type of every encrypted record.
pub const APPLICATION_DATA: u8 = 23;

/// Wraps a TLS error as rustls's own streams do.
pub fn invalid(error: rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Returns the length of the record with this header, including the header.
///
/// # Errors
/// Fails if the record is too long.
pub fn record_bytes(header: &[u8; HEADER_BYTES]) -> Result<usize, rustls::Error> {
    match usize::from(u16::from_be_bytes([header[3], header[4]])) {
        length @ ..=CIPHERTEXT_BYTES => Ok(HEADER_BYTES + length),
        _ => Err(rustls::Error::PeerSentOversizedRecord),
    }
}

/// A record that was decrypted in place. Its content follows its header.
#[derive(Debug, PartialEq, Eq)]
pub struct Decrypted {
    /// The content type.
    pub kind: u8,
    pub content_bytes: usize,
    /// The length of the record as it was received.
    pub total_bytes: usize,
}

/// The key of one direction, and the sequence number of its next record.
pub struct Keys {
    key: LessSafeKey,
    iv: [u8; NONCE_LEN],
    sequence: u64,
}

impl Keys {
    /// Takes over a sequence number and secrets from rustls.
    pub fn new((sequence, secrets): (u64, Secrets)) -> io::Result<Keys> {
        let unsupported = || io::Error::other("the negotiated TLS cipher is not supported");
        let (algorithm, key, iv) = match &secrets {
            Secrets::Aes128Gcm { key, iv } => (&AES_128_GCM, key, iv),
            Secrets::Aes256Gcm { key, iv } => (&AES_256_GCM, key, iv),
            Secrets::Chacha20Poly1305 { key, iv } => (&CHACHA20_POLY1305, key, iv),
            _ => return Err(unsupported()),
        };

        let key =
            LessSafeKey::new(UnboundKey::new(algorithm, key.as_ref()).map_err(|_| unsupported())?);
        Ok(Keys {
            key,
            iv: iv.as_ref().try_into().map_err(|_| unsupported())?,
            sequence,
        })
    }

    /// Returns the number of records that this key has protected.
    pub fn records(&self) -> u64 {
        self.sequence
    }

    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = self.iv;
        let tail = &mut nonce[NONCE_LEN - 8..];
        for (iv, byte) in tail.iter_mut().zip(self.sequence.to_be_bytes()) {
            *iv ^= byte;
        }
        self.sequence += 1;
        Nonce::assume_unique_for_key(nonce)
    }

    /// Appends a record with at most [`PLAINTEXT_BYTES`] of content to `out`, which must have room for it.
    pub fn encrypt(&mut self, kind: u8, content: &[u8], out: &mut Buf) -> io::Result<()> {
        let [high, low] = ((content.len() + 1 + TAG_BYTES) as u16).to_be_bytes();
        let header = [APPLICATION_DATA, 3, 3, high, low];
        let start = out.len();
        out.extend_from_slice(&header);
        out.extend_from_slice(content);
        out.extend_from_slice(&[kind]);

        let nonce = self.next_nonce();
        let Ok(tag) = self.key.seal_in_place_separate_tag(
            nonce,
            Aad::from(header),
            &mut out[start + HEADER_BYTES..],
        ) else {
            out.set_len(start);
            return Err(invalid(rustls::Error::EncryptError));
        };
        out.extend_from_slice(tag.as_ref());
        Ok(())
    }

    /// Decrypts the record at the start of `bytes` in place. Returns `None` if the record is still incomplete.
    ///
    /// # Errors
    /// Fails if the record is too long, is not authentic, or has no content type.
    pub fn decrypt(&mut self, bytes: &mut [u8]) -> Result<Option<Decrypted>, rustls::Error> {
        let Some(header) = bytes.first_chunk().copied() else {
            return Ok(None);
        };
        let length = record_bytes(&header)?;
        let Some(ciphertext) = bytes.get_mut(HEADER_BYTES..length) else {
            return Ok(None);
        };

        let nonce = self.next_nonce();
        let inner = self
            .key
            .open_in_place(nonce, Aad::from(header), ciphertext)
            .map_err(|_| rustls::Error::DecryptError)?;

        // The content type is the last byte before the zero padding.
        match inner.iter().rposition(|byte| *byte != 0) {
            Some(content @ ..=PLAINTEXT_BYTES) => Ok(Some(Decrypted {
                kind: inner[content],
                content_bytes: content,
                total_bytes: length,
            })),
            Some(_) => Err(rustls::Error::PeerSentOversizedRecord),
            None => Err(rustls::PeerMisbehaved::IllegalTlsInnerPlaintext.into()),
        }
    }
}
