//! The key of an object in the row cache: the bucket name, a NUL, and the object key.

use smallvec::SmallVec;

/// A cache key. Keys of up to 128 bytes need no allocation, so they are cheap to send to another core.
pub(crate) struct CacheKey {
    bytes: SmallVec<u8, 128>,
    bucket_bytes: usize,
}

impl CacheKey {
    #[inline]
    pub(super) fn new(bucket: &str, key: &str) -> CacheKey {
        let mut bytes = SmallVec::new();
        bytes.extend_from_slice_copy(bucket.as_bytes());
        bytes.push(0);
        bytes.extend_from_slice_copy(key.as_bytes());
        CacheKey {
            bytes,
            bucket_bytes: bucket.len(),
        }
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the bucket and the key.
    pub(super) fn split(&self) -> (&str, &str) {
        let text = str::from_utf8(&self.bytes).expect("both parts are UTF-8");
        (&text[..self.bucket_bytes], &text[self.bucket_bytes + 1..])
    }
}
