//! A 16-byte value type for the ids and MD5 digests in records.

use std::fmt;

/// Sixteen bytes that are copied, compared and stored without an allocation: an id or an MD5.
///
/// The value is stored as a message of two fixed64 halves, the high half first, so that its length cannot be wrong.
/// Values sort in the order of their bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
#[prost(skip_debug)]
pub struct Bytes16 {
    #[prost(fixed64, tag = "1")]
    high: u64,
    #[prost(fixed64, tag = "2")]
    low: u64,
}

impl Bytes16 {
    /// The bytes, in order.
    pub fn to_bytes(self) -> [u8; 16] {
        ((u128::from(self.high) << 64) | u128::from(self.low)).to_be_bytes()
    }

    /// The time in a version id, which is a UUID of version 7, in milliseconds since 1970.
    pub fn unix_ms(self) -> u64 {
        (u128::from_be_bytes(self.to_bytes()) >> 80) as u64
    }

    /// Converts exactly sixteen bytes; `None` for any other length.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes
            .try_into()
            .ok()
            .map(|bytes: [u8; 16]| Self::from(bytes))
    }

    /// Parses 32 hexadecimal digits; `None` for anything else.
    pub fn from_hex(text: &str) -> Option<Self> {
        let mut bytes = [0; 16];
        hex::decode_to_slice(text, &mut bytes)
            .ok()
            .map(|()| Self::from(bytes))
    }

    /// The next value in order, wrapping at the end.
    pub(crate) fn next(self) -> Self {
        let value = u128::from_be_bytes(self.to_bytes()).wrapping_add(1);
        Self::from(value.to_be_bytes())
    }

    /// All bits inverted, which reverses the order.
    pub(crate) fn complement(self) -> Self {
        Self {
            high: !self.high,
            low: !self.low,
        }
    }

    /// Returns the 32 lower-case hexadecimal digits of the bytes.
    pub fn hex_digits(self) -> [u8; 32] {
        let mut digits = [0; 32];
        let words = [self.high >> 32, self.high, self.low >> 32, self.low];
        let (groups, _) = digits.as_chunks_mut();
        for (group, word) in groups.iter_mut().zip(words) {
            *group = hex_digits_of(word as u32);
        }
        digits
    }

    /// Formats the bytes as lower-case hexadecimal.
    pub fn to_hex(self) -> String {
        self.hex_digits().into_iter().map(char::from).collect()
    }
}

/// Converts 32 bits to eight hexadecimal digits in parallel, with one digit in each byte of a 64-bit integer.
fn hex_digits_of(value: u32) -> [u8; 8] {
    const ONES: u64 = u64::from_be_bytes([1; 8]);

    // Spread the eight nibbles over eight bytes.
    let mut nibbles = u64::from(value);
    nibbles = (nibbles | nibbles << 16) & 0x0000_ffff_0000_ffff;
    nibbles = (nibbles | nibbles << 8) & 0x00ff_00ff_00ff_00ff;
    nibbles = (nibbles | nibbles << 4) & 0x0f0f_0f0f_0f0f_0f0f;

    // Adding 6 carries into the fifth bit exactly if a nibble is 10 or more, and so needs a letter.
    let is_letter = ((nibbles + 6 * ONES) >> 4) & ONES;
    let digits = nibbles + u64::from(b'0') * ONES + u64::from(b'a' - b'0' - 10) * is_letter;
    digits.to_be_bytes()
}

impl From<[u8; 16]> for Bytes16 {
    fn from(bytes: [u8; 16]) -> Self {
        let value = u128::from_be_bytes(bytes);
        Self {
            high: (value >> 64) as u64,
            low: value as u64,
        }
    }
}

impl From<Bytes16> for [u8; 16] {
    fn from(value: Bytes16) -> Self {
        value.to_bytes()
    }
}

impl fmt::Debug for Bytes16 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_hex())
    }
}
