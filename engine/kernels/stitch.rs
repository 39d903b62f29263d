//! Computes MD5 and SHA-256 of one or two bodies in a single pass (function stitching), if the CPU has SHA-NI. One or
//! two streams cannot fill the SIMD lanes, and each step of MD5 waits for the previous step. The instructions of
//! SHA-256 run during those waits.

#![allow(unsafe_code)]

use smallvec::SmallVec;

use super::lanes::Cpu;
use super::{Md5, Sha256};

/// Maximum number of bodies that are stitched. More bodies are hashed faster in SIMD lanes.
pub const BODIES_MAX: usize = 2;

/// Whether stitching is faster on this CPU than hashing twice.
pub fn is_available() -> bool {
    cfg!(target_arch = "x86_64") && !cfg!(sim) && Cpu::detect().sha
}

/// The next bytes of one body.
pub struct Body<'a> {
    /// The MD5 of the whole body.
    pub md5: &'a mut Md5,
    /// The SHA-256 of the whole body, or of each of its signed chunks.
    pub sha256s: &'a mut [Sha256],
    /// The pieces to hash, in reverse order. Each has the index of its digest in `sha256s`.
    pub pieces: SmallVec<(usize, &'a [u8]), 10>,
}

impl Body<'_> {
    /// Removes the next `length` bytes, which must lie in one piece. Returns them with the digests to which they must
    /// be added.
    fn take(&mut self, length: usize) -> (&mut Md5, &mut Sha256, &[u8]) {
        let (index, piece) = self.pieces.pop().expect("the body has bytes left");
        let (bytes, rest) = piece.split_at(length);
        if !rest.is_empty() {
            self.pieces.push((index, rest));
        }
        (self.md5, &mut self.sha256s[index], bytes)
    }
}

/// Adds the pieces of at most [`BODIES_MAX`] bodies to their digests.
pub fn update(bodies: &mut [Body<'_>]) {
    loop {
        let mut unfinished = bodies.iter_mut().filter_map(|body| {
            let (_, next_piece) = body.pieces.last()?;
            Some((next_piece.len(), body))
        });
        match (unfinished.next(), unfinished.next()) {
            (Some((first_length, first)), Some((second_length, second))) => {
                let length = first_length.min(second_length);
                update_each([first.take(length), second.take(length)]);
            }
            (Some((length, only)), None) => update_each([only.take(length)]),
            _ => return,
        }
    }
}

/// Adds each input to both of its digests.
pub fn update_each<const I: usize>(mut lanes: [(&mut Md5, &mut Sha256, &[u8]); I]) {
    let cpu = Cpu::detect();
    let inputs = lanes
        .each_mut()
        .map(|(md5, sha256, bytes)| (md5.begin(cpu, bytes), sha256.begin(cpu, bytes)));

    // The streams may be at different offsets in their blocks, so their numbers of whole blocks may differ by one.
    let shortest = inputs
        .iter()
        .map(|(md5, sha256)| md5.len().min(sha256.len()))
        .min();
    let common = if is_available() {
        shortest.unwrap_or(0)
    } else {
        0
    };

    #[cfg(target_arch = "x86_64")]
    if common > 0 {
        let mut md5s = lanes.each_ref().map(|(md5, ..)| md5.state);
        let mut sha256s = lanes.each_ref().map(|(_, sha256, _)| sha256.state);
        let md5 = (&mut md5s, inputs.map(|(md5, _)| &md5[..common]));
        let sha256 = (&mut sha256s, inputs.map(|(_, sha256)| &sha256[..common]));
        // SAFETY: `is_available` says that the CPU has the instructions.
        unsafe { super::sha_ni::compress_with_md5(md5, sha256) };
        for (i, (md5, sha256, _)) in lanes.iter_mut().enumerate() {
            md5.state = md5s[i];
            sha256.state = sha256s[i];
        }
    }

    // Hash the remaining blocks without stitching.
    for ((md5, sha256, _), (md5_blocks, sha256_blocks)) in lanes.into_iter().zip(inputs) {
        md5.advance(cpu, &md5_blocks[common..]);
        sha256.advance(cpu, &sha256_blocks[common..]);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sha2::Digest;

    use super::*;

    proptest! {
        #[test]
        fn bodies_cut_into_any_chunks_get_the_digests_of_the_reference(
            bodies in prop::collection::vec(prop::collection::vec(prop::collection::vec(any::<u8>(), 0..700), 0..5), 1..=BODIES_MAX),
        ) {
            let mut digests: Vec<_> =
                bodies.iter().map(|chunks| (Md5::new(), vec![Sha256::new(); chunks.len()])).collect();
            let mut lanes: Vec<_> = digests.iter_mut().zip(&bodies).map(|((md5, sha256s), chunks)| {
                Body { md5, sha256s, pieces: chunks.iter().map(Vec::as_slice).enumerate().rev().collect() }
            }).collect();
            update(&mut lanes);
            drop(lanes);
            for ((md5, sha256s), chunks) in digests.into_iter().zip(&bodies) {
                prop_assert_eq!(md5.finish(), <[u8; 16]>::from(md5::Md5::digest(chunks.concat())));
                for (sha256, chunk) in sha256s.into_iter().zip(chunks) {
                    prop_assert_eq!(sha256.finish(), <[u8; 32]>::from(sha2::Sha256::digest(chunk)));
                }
            }
        }
    }
}
