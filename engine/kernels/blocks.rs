//! Cuts a stream into the blocks of 64 bytes that MD5 and SHA-256 work on.

/// Size of a block, in bytes.
pub(super) const BLOCK: usize = 64;

/// The bytes of a stream that do not fill a block yet.
#[derive(Clone, Debug)]
pub(super) struct BlockBuffer {
    /// Number of bytes seen. The bytes past the last multiple of 64 wait in `rest`.
    total_bytes: u64,
    rest: [u8; BLOCK],
}

impl Default for BlockBuffer {
    fn default() -> BlockBuffer {
        BlockBuffer {
            total_bytes: 0,
            rest: [0; BLOCK],
        }
    }
}

impl BlockBuffer {
    /// Adds bytes. Returns the block that they complete, if an earlier call left a partial block, and the whole blocks
    /// that follow it. Any remainder is buffered.
    pub(super) fn add<'a>(
        &mut self,
        mut bytes: &'a [u8],
    ) -> (Option<[u8; BLOCK]>, &'a [[u8; BLOCK]]) {
        let fill = (self.total_bytes % BLOCK as u64) as usize;
        self.total_bytes += bytes.len() as u64;

        let mut completed = None;
        if fill > 0 {
            let (head, others) = bytes.split_at(bytes.len().min(BLOCK - fill));
            self.rest[fill..fill + head.len()].copy_from_slice(head);
            if fill + head.len() < BLOCK {
                return (None, &[]);
            }
            completed = Some(self.rest);
            bytes = others;
        }

        let (blocks, tail) = bytes.as_chunks();
        self.rest[..tail.len()].copy_from_slice(tail);
        (completed, blocks)
    }

    /// Returns the final padding and its length in bytes. The padding consists of a one bit, zeros, and the stream's
    /// length in bits as encoded by `encode`.
    pub(super) fn padding(&self, encode: impl Fn(u64) -> [u8; 8]) -> ([u8; 2 * BLOCK], usize) {
        let fill = (self.total_bytes % BLOCK as u64) as usize;
        let length_at = if fill < BLOCK - 8 {
            BLOCK - 8 - fill
        } else {
            2 * BLOCK - 8 - fill
        };

        let mut padding = [0; 2 * BLOCK];
        padding[0] = 0x80;
        padding[length_at..length_at + 8]
            .copy_from_slice(&encode(self.total_bytes.wrapping_mul(8)));
        (padding, length_at + 8)
    }
}
