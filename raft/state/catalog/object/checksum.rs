//! The stored form of S3's additional checksums (`x-amz-checksum-*`).

use engine::hash::ChecksumAlgorithm;

/// What a checksum of a multipart object covers. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum ChecksumType {
    /// All bytes of the object.
    FullObject = 0,
    /// The concatenated checksums of the parts. The text of such a checksum ends with `-N`.
    Composite = 1,
}

/// An algorithm and what it covers, without a value.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChecksumSpec {
    /// The algorithm's number; read it with `algorithm()`.
    #[prost(int32, tag = "1")]
    pub algorithm: i32,
    /// The stored [`ChecksumType`]; read it with `kind()`.
    #[prost(enumeration = "ChecksumType", tag = "2")]
    pub kind: i32,
}

/// An object's checksum.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Checksum {
    /// The algorithm's number; read it with `algorithm()`.
    #[prost(int32, tag = "1")]
    pub algorithm: i32,
    /// The stored [`ChecksumType`]; read it with `kind()`.
    #[prost(enumeration = "ChecksumType", tag = "2")]
    pub kind: i32,
    /// The value, big-endian as S3 writes it (before base64).
    #[prost(bytes = "vec", tag = "3")]
    pub value: Vec<u8>,
}

/// The number that stands for an algorithm in storage. Numbers are frozen; 0 means none and is never stored.
fn number_of(algorithm: ChecksumAlgorithm) -> i32 {
    match algorithm {
        ChecksumAlgorithm::Crc32 => 1,
        ChecksumAlgorithm::Crc32c => 2,
        ChecksumAlgorithm::Crc64Nvme => 3,
        ChecksumAlgorithm::Sha1 => 4,
        ChecksumAlgorithm::Sha256 => 5,
        ChecksumAlgorithm::Sha512 => 6,
        ChecksumAlgorithm::Md5 => 7,
        ChecksumAlgorithm::XxHash64 => 8,
        ChecksumAlgorithm::XxHash3 => 9,
        ChecksumAlgorithm::XxHash128 => 10,
    }
}

impl Checksum {
    /// Creates a stored checksum from a value and its type.
    pub fn new(value: &engine::hash::Checksum, kind: ChecksumType) -> Self {
        Self {
            algorithm: number_of(value.algorithm()),
            kind: kind.into(),
            value: value.as_bytes().to_vec(),
        }
    }

    /// The checksum's algorithm and kind.
    pub fn spec(&self) -> ChecksumSpec {
        ChecksumSpec {
            algorithm: self.algorithm,
            kind: self.kind,
        }
    }

    /// The value; `None` if this release does not know the algorithm.
    pub fn value(&self) -> Option<engine::hash::Checksum> {
        engine::hash::Checksum::new(self.spec().algorithm()?, &self.value)
    }

    pub(crate) fn check(&self) -> Result<(), &'static str> {
        self.spec().check()?;
        self.value()
            .map(drop)
            .ok_or("a checksum's value has the wrong length")
    }
}

impl ChecksumSpec {
    /// The checksum used when the client requests none: CRC-64/NVME of the full object.
    pub const DEFAULT: ChecksumSpec = ChecksumSpec {
        algorithm: 3,
        kind: ChecksumType::FullObject as i32,
    };

    /// Creates a spec from an algorithm and a type.
    pub fn new(algorithm: ChecksumAlgorithm, kind: ChecksumType) -> Self {
        Self {
            algorithm: number_of(algorithm),
            kind: kind.into(),
        }
    }

    /// Returns the algorithm; `None` if this release does not know it.
    pub fn algorithm(self) -> Option<ChecksumAlgorithm> {
        ChecksumAlgorithm::ALL
            .into_iter()
            .find(|&algorithm| number_of(algorithm) == self.algorithm)
    }

    /// Returns the algorithm and the kind; `None` if the algorithm is unknown.
    pub fn known(self) -> Option<(ChecksumAlgorithm, ChecksumType)> {
        Some((self.algorithm()?, self.kind()))
    }

    /// Whether S3 supports this combination: CRC64NVME only for full objects, and the hashes only as composites.
    pub fn is_supported(self) -> bool {
        self.known()
            .is_some_and(|(algorithm, kind)| match algorithm {
                ChecksumAlgorithm::Crc32 | ChecksumAlgorithm::Crc32c => true,
                ChecksumAlgorithm::Crc64Nvme => kind == ChecksumType::FullObject,
                _ => kind == ChecksumType::Composite,
            })
    }

    pub(crate) fn check(self) -> Result<(), &'static str> {
        if self.algorithm().is_none() {
            return Err("a checksum's algorithm is unknown");
        }
        ChecksumType::try_from(self.kind)
            .map(drop)
            .map_err(|_| "a checksum's kind is unknown")
    }
}
