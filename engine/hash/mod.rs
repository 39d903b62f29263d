//! Checksums and digests of request bodies, computed in one pass per buffer and batched across requests.
//!
//! A request opens a [`BodyHash`] at its core's [`HashService`], with a [`Plan`] of the digests that it needs, and then
//! passes its buffers to the `BodyHash`. MD5 and SHA-256 are slow for a single stream, so buffers are queued briefly
//! and then hashed together, one stream per SIMD lane ([`update_many`]). The other digests are computed immediately.
//!
//! A digest never depends on how the bytes were split into buffers, or on the other streams. A stream that is alone on
//! its core never waits. The caller is responsible for comparing digests.

mod crc32c;
mod service;

use crc_fast::CrcAlgorithm;
pub use crc32c::{Crc32c, crc32c};
pub use kernels::stitch::update_each as update_stitched;
pub use kernels::stream::update_many;
pub use kernels::{Md5, Sha256};
pub use service::{BodyHash, FlushHandle, HashService, Ranges, Urgency};
use sha1::Digest as _;
use xxhash_rust::xxh3::Xxh3Default;
use xxhash_rust::xxh64::Xxh64;

/// Length of the longest checksum, in bytes.
const VALUE_BYTES_MAX: usize = ChecksumAlgorithm::Sha512.value_len();

/// S3's additional checksum algorithms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ChecksumAlgorithm {
    /// CRC-32 as in zlib.
    Crc32,
    /// CRC-32C (Castagnoli).
    Crc32c,
    /// CRC-64/NVME.
    Crc64Nvme,
    /// SHA-1.
    Sha1,
    /// SHA-256.
    Sha256,
    /// SHA-512.
    Sha512,
    /// MD5.
    Md5,
    /// XXH64.
    XxHash64,
    /// XXH3 of 64 bits.
    XxHash3,
    /// XXH3 of 128 bits.
    XxHash128,
}

impl ChecksumAlgorithm {
    /// All algorithms.
    pub const ALL: [ChecksumAlgorithm; 10] = [
        ChecksumAlgorithm::Crc32,
        ChecksumAlgorithm::Crc32c,
        ChecksumAlgorithm::Crc64Nvme,
        ChecksumAlgorithm::Sha1,
        ChecksumAlgorithm::Sha256,
        ChecksumAlgorithm::Sha512,
        ChecksumAlgorithm::Md5,
        ChecksumAlgorithm::XxHash64,
        ChecksumAlgorithm::XxHash3,
        ChecksumAlgorithm::XxHash128,
    ];

    /// Returns the length of a checksum of this algorithm, in bytes.
    pub const fn value_len(self) -> usize {
        match self {
            ChecksumAlgorithm::Crc32 | ChecksumAlgorithm::Crc32c => 4,
            ChecksumAlgorithm::Crc64Nvme
            | ChecksumAlgorithm::XxHash64
            | ChecksumAlgorithm::XxHash3 => 8,
            ChecksumAlgorithm::Md5 | ChecksumAlgorithm::XxHash128 => 16,
            ChecksumAlgorithm::Sha1 => 20,
            ChecksumAlgorithm::Sha256 => 32,
            ChecksumAlgorithm::Sha512 => 64,
        }
    }

    const fn crc(self) -> Option<CrcAlgorithm> {
        match self {
            ChecksumAlgorithm::Crc32 => Some(CrcAlgorithm::Crc32IsoHdlc),
            ChecksumAlgorithm::Crc32c => Some(CrcAlgorithm::Crc32Iscsi),
            ChecksumAlgorithm::Crc64Nvme => Some(CrcAlgorithm::Crc64Nvme),
            _ => None,
        }
    }
}

/// A checksum's value. Its bytes are in the order that S3 encodes in base64 (big-endian for numbers).
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Checksum {
    algorithm: ChecksumAlgorithm,
    bytes: [u8; VALUE_BYTES_MAX],
}

impl Checksum {
    /// Creates a checksum from its bytes; `None` if their length is wrong for the algorithm.
    pub fn new(algorithm: ChecksumAlgorithm, value: &[u8]) -> Option<Checksum> {
        (value.len() == algorithm.value_len()).then(|| Checksum::from_suffix(algorithm, value))
    }

    /// Computes the checksum of `bytes`.
    pub fn of(algorithm: ChecksumAlgorithm, bytes: &[u8]) -> Checksum {
        let mut state = ChecksumState::new(algorithm);
        state.update(bytes);
        state.finish()
    }

    /// Takes the value from the last bytes of `digest`, because a CRC-32 may be passed as a wider number.
    fn from_suffix(algorithm: ChecksumAlgorithm, digest: &[u8]) -> Checksum {
        let mut bytes = [0; VALUE_BYTES_MAX];
        let len = algorithm.value_len();
        bytes[..len].copy_from_slice(&digest[digest.len() - len..]);
        Checksum { algorithm, bytes }
    }

    /// Returns the algorithm.
    pub fn algorithm(&self) -> ChecksumAlgorithm {
        self.algorithm
    }

    /// Returns the value.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.algorithm.value_len()]
    }

    /// Combines two checksums into the checksum of the concatenated data, as multipart uploads with full-object
    /// checksums require. `next` is the checksum of `next_len` bytes. Returns `None` if the algorithms differ, or if
    /// they are not CRCs.
    pub fn followed_by(&self, next: &Checksum, next_len: u64) -> Option<Checksum> {
        if self.algorithm != next.algorithm {
            return None;
        }
        let crc = self.algorithm.crc()?;
        let combined = crc_fast::checksum_combine(crc, self.as_crc(), next.as_crc(), next_len);
        Some(Checksum::from_suffix(
            self.algorithm,
            &combined.to_be_bytes(),
        ))
    }

    /// Returns the value of a CRC as a number.
    fn as_crc(&self) -> u64 {
        self.as_bytes()
            .iter()
            .fold(0, |value, byte| (value << 8) | u64::from(*byte))
    }
}

impl std::fmt::Debug for Checksum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} {:02x?}", self.algorithm, self.as_bytes())
    }
}

/// A checksum being computed.
#[derive(Clone)]
pub struct ChecksumState {
    algorithm: ChecksumAlgorithm,
    hasher: Hasher,
}

#[derive(Clone)]
enum Hasher {
    Crc32c(Crc32c),
    Sha1(sha1::Sha1),
    Sha256(Sha256),
    Md5(Md5),
    XxHash64(Xxh64),
    // Every request carries this state and moves it around, so the large variants are boxed.
    Crc(Box<crc_fast::Digest>),
    Sha512(Box<sha2::Sha512>),
    XxHash3(Box<Xxh3Default>),
    XxHash128(Box<Xxh3Default>),
}

impl ChecksumState {
    /// Creates the initial state.
    pub fn new(algorithm: ChecksumAlgorithm) -> ChecksumState {
        let hasher = match algorithm {
            ChecksumAlgorithm::Crc32 => {
                Hasher::Crc(Box::new(crc_fast::Digest::new(CrcAlgorithm::Crc32IsoHdlc)))
            }
            ChecksumAlgorithm::Crc32c => Hasher::Crc32c(Crc32c::new()),
            ChecksumAlgorithm::Crc64Nvme => {
                Hasher::Crc(Box::new(crc_fast::Digest::new(CrcAlgorithm::Crc64Nvme)))
            }
            ChecksumAlgorithm::Sha1 => Hasher::Sha1(sha1::Sha1::new()),
            ChecksumAlgorithm::Sha256 => Hasher::Sha256(Sha256::new()),
            ChecksumAlgorithm::Sha512 => Hasher::Sha512(Box::default()),
            ChecksumAlgorithm::Md5 => Hasher::Md5(Md5::new()),
            ChecksumAlgorithm::XxHash64 => Hasher::XxHash64(Xxh64::new(0)),
            ChecksumAlgorithm::XxHash3 => Hasher::XxHash3(Box::default()),
            ChecksumAlgorithm::XxHash128 => Hasher::XxHash128(Box::default()),
        };
        ChecksumState { algorithm, hasher }
    }

    /// Adds bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.hasher {
            Hasher::Crc32c(crc) => crc.update(bytes),
            Hasher::Crc(digest) => digest.update(bytes),
            Hasher::Sha1(digest) => digest.update(bytes),
            Hasher::Sha256(digest) => digest.update(bytes),
            Hasher::Sha512(digest) => digest.update(bytes),
            Hasher::Md5(digest) => digest.update(bytes),
            Hasher::XxHash64(digest) => digest.update(bytes),
            Hasher::XxHash3(digest) | Hasher::XxHash128(digest) => digest.update(bytes),
        }
    }

    /// Returns the checksum of all added bytes.
    pub fn finish(self) -> Checksum {
        let value = |digest: &[u8]| Checksum::from_suffix(self.algorithm, digest);
        match self.hasher {
            Hasher::Crc32c(crc) => value(&crc.finish().to_be_bytes()),
            Hasher::Crc(digest) => value(&digest.finalize().to_be_bytes()),
            Hasher::Sha1(digest) => value(&digest.finalize()),
            Hasher::Sha256(digest) => value(&digest.finish()),
            Hasher::Sha512(digest) => value(&digest.finalize()),
            Hasher::Md5(digest) => value(&digest.finish()),
            Hasher::XxHash64(digest) => value(&digest.digest().to_be_bytes()),
            Hasher::XxHash3(digest) => value(&digest.digest().to_be_bytes()),
            Hasher::XxHash128(digest) => value(&digest.digest128().to_be_bytes()),
        }
    }
}

/// The digests to compute over a body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// MD5, for the ETag and Content-MD5.
    pub md5: bool,
    /// SHA-256, for a signed payload.
    pub sha256: bool,
    /// SHA-256 of each signed chunk.
    pub chunks: bool,
    /// An additional checksum.
    pub checksum: Option<ChecksumAlgorithm>,
}

/// The digests of a body.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Digests {
    /// MD5, if planned.
    pub md5: Option<[u8; 16]>,
    /// SHA-256, if planned or requested as the additional checksum.
    pub sha256: Option<[u8; 32]>,
    /// SHA-256 of each signed chunk, except those already returned by [`BodyHash::next_chunk`], if planned.
    pub chunks: Vec<[u8; 32]>,
    /// The additional checksum, if planned.
    pub checksum: Option<Checksum>,
}

#[cfg(test)]
mod tests;
