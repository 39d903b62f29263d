//! CRC-32C (Castagnoli), which protects everything on disk.
//!
//! The CPU's CRC instruction has a latency of three cycles and a throughput of one per cycle, so three parts of the
//! input are processed in parallel and combined by carry-less multiplication. That takes 0.7 times as long as
//! `crc_fast` on Zen 3 and 1.2 times as long on Zen 2, so the first use measures which is faster.

#![allow(unsafe_code)]

use crc_fast::{CrcAlgorithm, Digest};

/// A CRC-32C being computed.
#[derive(Clone, Copy, Debug)]
pub struct Crc32c(u32);

impl Default for Crc32c {
    fn default() -> Crc32c {
        Crc32c(!0)
    }
}

impl Crc32c {
    /// Creates the initial state.
    pub fn new() -> Crc32c {
        Crc32c::default()
    }

    /// Adds bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        #[cfg(target_arch = "x86_64")]
        if *x86::IS_FASTER {
            // SAFETY: the CPU has the instructions.
            self.0 = unsafe { x86::update(self.0, bytes) };
            return;
        }
        self.update_portable(bytes);
    }

    fn update_portable(&mut self, bytes: &[u8]) {
        let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, self.0.into());
        digest.update(bytes);
        self.0 = digest.get_state() as u32;
    }

    /// Returns the CRC of all added bytes.
    pub fn finish(self) -> u32 {
        !self.0
    }
}

/// Computes the CRC-32C of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    let mut crc = Crc32c::new();
    crc.update(bytes);
    crc.finish()
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::*;
    use std::hint::black_box;
    use std::sync::LazyLock;
    use std::time::Duration;

    use super::Crc32c;
    use crate::io::now;
    use crate::limits::BLOCK_BYTES;

    /// Length of each of three parts, bytes: for whole blocks, and for pages.
    const LONG: usize = 341 * LINE;
    const SHORT: usize = 21 * LINE;
    /// Prefetch distance, bytes: input read from disk is not in the CPU cache.
    const PREFETCH_BYTES: usize = 1024;
    const LINE: usize = 64;

    /// Whether the CPU has the instructions, and [`update`] is faster on it than `crc_fast`. Takes 0.2 ms.
    pub static IS_FASTER: LazyLock<bool> = LazyLock::new(|| {
        let is_supported =
            is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq");
        if !is_supported || !crate::limits::TUNES_HASH_KERNELS {
            return is_supported;
        }
        let own = shortest_time(|bytes| {
            // SAFETY: the CPU has the instructions.
            black_box(unsafe { update(0, bytes) });
        });
        let portable = shortest_time(|bytes| black_box(Crc32c::new()).update_portable(bytes));
        own < portable
    });

    /// Times `checksum` on one block. It takes the best of several rounds, because other work may
    /// interrupt some.
    fn shortest_time(checksum: impl Fn(&[u8])) -> Duration {
        // Not on the heap: the first use may be where memory is bounded.
        static BLOCK: [u8; BLOCK_BYTES] = [1; BLOCK_BYTES];
        let mut shortest = Duration::MAX;
        for _ in 0..8 {
            let began = now();
            checksum(black_box(&BLOCK));
            shortest = shortest.min(began.elapsed());
        }
        shortest
    }

    /// x^n modulo the polynomial, bits reversed.
    const fn power(n: usize) -> i64 {
        let mut value = 1u32 << 31;
        let mut i = 0;
        while i < n {
            value = (value >> 1) ^ (0x82f6_3b78 * (value & 1));
            i += 1;
        }
        value as i64
    }

    #[target_feature(enable = "sse4.2,pclmulqdq")]
    pub fn update(state: u32, bytes: &[u8]) -> u32 {
        let (state, bytes) = three_way::<LONG>(state.into(), bytes);
        let (mut state, bytes) = three_way::<SHORT>(state, bytes);
        let (words, rest) = bytes.as_chunks();
        for word in words {
            state = _mm_crc32_u64(state, u64::from_le_bytes(*word));
        }
        rest.iter()
            .fold(state as u32, |state, byte| _mm_crc32_u8(state, *byte))
    }

    /// Adds all whole groups of three parts of `PART` bytes. Returns the state and the bytes left.
    #[inline]
    #[target_feature(enable = "sse4.2,pclmulqdq")]
    fn three_way<const PART: usize>(mut state: u64, mut bytes: &[u8]) -> (u64, &[u8]) {
        // The instruction multiplies by x^32, and the product of two reversed numbers lacks one factor x.
        let (one, two) = const { (power(8 * PART - 33), power(16 * PART - 33)) };
        while let Some((three, rest)) = bytes.split_at_checked(3 * PART) {
            let (first, others) = three.as_chunks::<LINE>().0.split_at(PART / LINE);
            let (second, third) = others.split_at(PART / LINE);
            let mut b = 0;
            let mut c = 0;
            // Each iteration takes a cache line of each part. A loop over single words was a fifth slower in builds
            // that placed its code across two cache lines.
            for ((x, y), z) in first.iter().zip(second).zip(third) {
                if PART == LONG {
                    for line in [x, y, z] {
                        _mm_prefetch::<_MM_HINT_T0>(
                            line.as_ptr().wrapping_add(PREFETCH_BYTES).cast(),
                        );
                    }
                }
                for ((x, y), z) in x
                    .as_chunks()
                    .0
                    .iter()
                    .zip(y.as_chunks().0)
                    .zip(z.as_chunks().0)
                {
                    state = _mm_crc32_u64(state, u64::from_le_bytes(*x));
                    b = _mm_crc32_u64(b, u64::from_le_bytes(*y));
                    c = _mm_crc32_u64(c, u64::from_le_bytes(*z));
                }
            }
            let shift = |state: u64, by| {
                _mm_clmulepi64_si128::<0>(_mm_cvtsi64_si128(state as i64), _mm_cvtsi64_si128(by))
            };
            let sum = _mm_xor_si128(shift(state, two), shift(b, one));
            state = _mm_crc32_u64(0, _mm_cvtsi128_si64(sum) as u64) ^ c;
            bytes = rest;
        }
        (state, bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_crc_is_correct_however_the_bytes_are_split() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        let bytes: Vec<u8> = (0..140_000u32)
            .map(|at| (at.wrapping_mul(0x9e37_79b1) >> 24) as u8)
            .collect();
        for len in [
            0, 1, 7, 8, 9, 4031, 4032, 4096, 65_471, 65_472, 65_536, 69_553, 140_000,
        ] {
            let whole = crc32c(&bytes[..len]);
            let mut portable = Crc32c::new();
            portable.update_portable(&bytes[..len]);
            assert_eq!(whole, portable.finish(), "{len} bytes");
            let mut parts = Crc32c::new();
            for part in bytes[..len].chunks(len / 3 + 1) {
                parts.update(part);
            }
            assert_eq!(whole, parts.finish(), "{len} bytes in parts");
        }
    }
}
