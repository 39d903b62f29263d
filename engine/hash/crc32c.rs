//! CRC-32C (Castagnoli), which protects everything on disk.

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

    /// Creates a state to which `bytes` have already been added. This is cheaper than calling [`Crc32c::update`] on a
    /// new state.
    pub fn after(bytes: &[u8]) -> Crc32c {
        Crc32c(!crc32c(bytes))
    }

    /// Adds bytes.
    pub fn update(&mut self, bytes: &[u8]) {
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
    crc_fast::crc32_iscsi(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computes the CRC from its definition (RFC 3720, appendix B.4).
    fn bit_by_bit(bytes: &[u8]) -> u32 {
        let mut state = !0u32;
        for byte in bytes {
            state ^= u32::from(*byte);
            for _ in 0..8 {
                state = (state >> 1) ^ (0x82f6_3b78 * (state & 1));
            }
        }
        !state
    }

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
            assert_eq!(whole, bit_by_bit(&bytes[..len]), "{len} bytes");
            let mut parts = Crc32c::new();
            for part in bytes[..len].chunks(len / 3 + 1) {
                parts.update(part);
            }
            assert_eq!(whole, parts.finish(), "{len} bytes in parts");
        }
    }
}
