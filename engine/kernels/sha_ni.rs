//! SHA-256 with the x86 SHA extensions, alone or stitched with scalar MD5 (Gopal et al., "Fast Cryptographic
//! Computation on Intel Architecture Processors Via Function Stitching", 2010).
//!
//! Every function here needs SHA-NI, SSSE3 and SSE4.1.

#![allow(unsafe_code)]

use std::arch::x86_64::*;

use super::blocks::BLOCK;
use super::md5::{self, Stitched};
use super::sha256::K;

type Blocks = [[u8; BLOCK]];

/// The states of `I` streams, with their words in the order that the SHA instructions need.
struct Streams<'a, const I: usize> {
    inputs: [&'a Blocks; I],
    abef: [__m128i; I],
    cdgh: [__m128i; I],
    /// The states before the current block.
    before: [[__m128i; I]; 2],
    /// The next sixteen words of each message schedule.
    words: [[__m128i; I]; 4],
}

impl<'a, const I: usize> Streams<'a, I> {
    #[inline(always)]
    unsafe fn load(states: &[[u32; 8]; I], inputs: [&'a Blocks; I]) -> Self {
        // SAFETY: the caller guarantees that the CPU has the instructions.
        unsafe {
            let zero = [_mm_setzero_si128(); I];
            let mut streams = Streams {
                inputs,
                abef: zero,
                cdgh: zero,
                before: [zero; 2],
                words: [zero; 4],
            };

            for (i, state) in states.iter().enumerate() {
                let [a, b, c, d, e, f, g, h] = state.map(u32::cast_signed);
                streams.abef[i] = _mm_set_epi32(a, b, e, f);
                streams.cdgh[i] = _mm_set_epi32(c, d, g, h);
            }
            streams
        }
    }

    #[inline(always)]
    fn store(&self, states: &mut [[u32; 8]; I]) {
        for (i, state) in states.iter_mut().enumerate() {
            // SAFETY: both types are 32 bytes, and any bits are valid.
            let [f, e, b, a, h, g, d, c] = unsafe {
                std::mem::transmute::<[__m128i; 2], [u32; 8]>([self.abef[i], self.cdgh[i]])
            };
            *state = [a, b, c, d, e, f, g, h];
        }
    }
}

impl<const I: usize> Stitched for Streams<'_, I> {
    #[inline(always)]
    unsafe fn begin_block(&mut self, block_index: usize) {
        self.before = [self.abef, self.cdgh];
        for i in 0..I {
            for (n, bytes) in self.inputs[i][block_index]
                .as_chunks::<16>()
                .0
                .iter()
                .enumerate()
            {
                // SAFETY: the caller guarantees that the CPU has the instructions. `bytes` are 16 readable bytes, and
                // the load needs no alignment.
                self.words[n][i] = unsafe {
                    let big_endian = _mm_set_epi64x(0x0c0d_0e0f_0809_0a0b, 0x0405_0607_0001_0203);
                    _mm_shuffle_epi8(_mm_loadu_si128(bytes.as_ptr().cast()), big_endian)
                };
            }
        }
    }

    #[inline(always)]
    unsafe fn four_rounds(&mut self, first: usize) {
        let [w0, w1, w2, w3] = self.words;
        let mut next = w0;

        // SAFETY: the caller guarantees that the CPU has the instructions. The slice has four constants, and the load
        // needs no alignment.
        unsafe {
            let k = _mm_loadu_si128(K[first..first + 4].as_ptr().cast());
            for i in 0..I {
                let sum = _mm_add_epi32(w0[i], k);
                self.cdgh[i] = _mm_sha256rnds2_epu32(self.cdgh[i], self.abef[i], sum);
                self.abef[i] = _mm_sha256rnds2_epu32(
                    self.abef[i],
                    self.cdgh[i],
                    _mm_shuffle_epi32::<0x0e>(sum),
                );

                let sum = _mm_add_epi32(
                    _mm_sha256msg1_epu32(w0[i], w1[i]),
                    _mm_alignr_epi8::<4>(w3[i], w2[i]),
                );
                next[i] = _mm_sha256msg2_epu32(sum, w3[i]);
            }
        }

        self.words = [w1, w2, w3, next];
    }

    #[inline(always)]
    unsafe fn end_block(&mut self) {
        for i in 0..I {
            // SAFETY: the caller guarantees that the CPU has the instructions.
            unsafe {
                self.abef[i] = _mm_add_epi32(self.abef[i], self.before[0][i]);
                self.cdgh[i] = _mm_add_epi32(self.cdgh[i], self.before[1][i]);
            }
        }
    }
}

/// Adds the blocks of `I` inputs of equal length to their states.
///
/// # Safety
/// The CPU has the instructions.
#[target_feature(enable = "sha,sse2,ssse3,sse4.1")]
pub(super) unsafe fn compress<const I: usize>(states: &mut [[u32; 8]; I], inputs: [&Blocks; I]) {
    // SAFETY: the instructions are enabled for this function.
    unsafe {
        let mut streams = Streams::load(states, inputs);
        for block_index in 0..inputs[0].len() {
            streams.begin_block(block_index);
            for n in 0..16 {
                streams.four_rounds(4 * n);
            }
            streams.end_block();
        }
        streams.store(states);
    }
}

/// Adds the blocks of `I` inputs to their MD5 states, and of `I` inputs to their SHA-256 states. All inputs have the
/// same length.
///
/// # Safety
/// The CPU has the instructions.
#[target_feature(enable = "sha,sse2,ssse3,sse4.1")]
pub(super) unsafe fn compress_with_md5<const I: usize>(
    (md5s, md5_inputs): (&mut [[u32; 4]; I], [&Blocks; I]),
    (states, inputs): (&mut [[u32; 8]; I], [&Blocks; I]),
) {
    // SAFETY: the instructions are enabled for this function; scalar MD5 needs none.
    unsafe {
        let mut streams = Streams::load(states, inputs);
        md5::compress::<u32, I>(md5s, &md5_inputs, inputs[0].len(), &mut streams);
        streams.store(states);
    }
}
