//! SIMD abstraction for MD5 and SHA-256: the operations on a vector of 32-bit lanes, implemented for a scalar `u32` (1
//! lane), AVX2 (8 lanes) and AVX-512 (16 lanes).
//!
//! All methods are `inline(always)`, so that they are compiled into a function that enables the instructions.

#![allow(unsafe_code)]

use super::blocks::BLOCK;

/// The instructions that a hash function may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cpu {
    pub(super) vectors: Vectors,
    /// SHA-NI, and the SSE instructions that it is used with.
    pub(super) sha: bool,
}

/// The widest vector instructions that a CPU supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Vectors {
    /// No SIMD: scalar code.
    None,
    /// Eight lanes. BMI1 and BMI2 are also required.
    Avx2,
    /// Sixteen lanes.
    Avx512,
}

impl Cpu {
    /// Detects the features of this CPU.
    pub(super) fn detect() -> Cpu {
        #[cfg(target_arch = "x86_64")]
        {
            let avx2 = is_x86_feature_detected!("avx2")
                && is_x86_feature_detected!("bmi1")
                && is_x86_feature_detected!("bmi2");
            let vectors = if avx2 && is_x86_feature_detected!("avx512f") {
                Vectors::Avx512
            } else if avx2 {
                Vectors::Avx2
            } else {
                Vectors::None
            };

            let sha = is_x86_feature_detected!("sha")
                && is_x86_feature_detected!("ssse3")
                && is_x86_feature_detected!("sse4.1");
            Cpu { vectors, sha }
        }
        #[cfg(not(target_arch = "x86_64"))]
        Cpu {
            vectors: Vectors::None,
            sha: false,
        }
    }

    /// Returns every subset of this CPU's features.
    #[cfg(test)]
    pub(super) fn selections() -> impl Iterator<Item = Cpu> {
        let all = Cpu::detect();
        [Vectors::None, Vectors::Avx2, Vectors::Avx512]
            .into_iter()
            .flat_map(|vectors| [false, true].map(|sha| Cpu { vectors, sha }))
            .filter(move |cpu| cpu.vectors <= all.vectors && cpu.sha <= all.sha)
    }
}

/// A vector whose lanes belong to different blocks.
pub(super) trait Lanes: Copy {
    /// Number of lanes.
    const WIDTH: usize;

    /// Broadcasts `value` to every lane.
    ///
    /// # Safety
    /// This and all following methods require that the CPU has the instructions of the implementing type.
    unsafe fn splat(value: u32) -> Self;
    /// Loads the first [`Lanes::WIDTH`] words; `words` must be at least that long.
    unsafe fn load(words: &[u32]) -> Self;
    /// Stores the first [`Lanes::WIDTH`] words.
    unsafe fn store(self, words: &mut [u32; 16]);
    /// Loads the sixteen little-endian words of block `block_index` of each lane's input.
    unsafe fn message(inputs: &[&[[u8; BLOCK]]], block_index: usize) -> [Self; 16];
    /// Lane-wise sum.
    unsafe fn add(self, other: Self) -> Self;
    /// Returns the value unchanged, as an optimisation barrier. Otherwise the compiler may reorder the additions so
    /// that each step of a single stream has one more addition on its critical path.
    #[inline(always)]
    unsafe fn barrier(self) -> Self {
        self
    }
    /// Rotates left by `L`; `R` is 32 - `L`.
    unsafe fn rotate<const L: i32, const R: i32>(self) -> Self;
    /// Shifts right by `R`.
    unsafe fn shift<const R: i32>(self) -> Self;
    /// Reverses the bytes of each lane.
    unsafe fn swap_bytes(self) -> Self;
    /// Returns the bits of `yes` where this vector has ones, and the bits of `no` where it has zeros.
    unsafe fn choose(self, yes: Self, no: Self) -> Self;
    /// Returns the exclusive or of all three vectors.
    unsafe fn parity(self, b: Self, c: Self) -> Self;
    /// Returns the bits that are set in at least two of the three vectors.
    unsafe fn majority(self, b: Self, c: Self) -> Self;
    /// Adds RFC 1321's function G, in which `d` chooses between `b` and `c`. Of the three inputs, `b` becomes available
    /// last.
    unsafe fn add_g(self, b: Self, c: Self, d: Self) -> Self;
    /// Adds RFC 1321's function I, which is `c ^ (b | !d)`.
    unsafe fn add_i(self, b: Self, c: Self, d: Self) -> Self;
}

/// Transposes the states of [`Lanes::WIDTH`] streams into vectors, one stream per lane.
///
/// # Safety
/// The CPU has the instructions of `L`.
#[inline(always)]
pub(super) unsafe fn gather<L: Lanes, const WORDS: usize>(states: &[[u32; WORDS]]) -> [L; WORDS] {
    // SAFETY: the caller guarantees that the CPU has the instructions. No vector is wider than the array.
    unsafe {
        let mut vectors = [L::splat(0); WORDS];
        for (word, vector) in vectors.iter_mut().enumerate() {
            let mut words = [0; 16];
            for (lane, state) in states[..L::WIDTH].iter().enumerate() {
                words[lane] = state[word];
            }
            *vector = L::load(&words);
        }
        vectors
    }
}

/// Writes the vectors back to the states; the inverse of [`gather`].
///
/// # Safety
/// The CPU has the instructions of `L`.
#[inline(always)]
pub(super) unsafe fn scatter<L: Lanes, const WORDS: usize>(
    vectors: [L; WORDS],
    states: &mut [[u32; WORDS]],
) {
    for (word, vector) in vectors.into_iter().enumerate() {
        let mut words = [0; 16];
        // SAFETY: the caller guarantees that the CPU has the instructions.
        unsafe { vector.store(&mut words) };
        for (lane, state) in states[..L::WIDTH].iter_mut().enumerate() {
            state[word] = words[lane];
        }
    }
}

impl Lanes for u32 {
    const WIDTH: usize = 1;

    #[inline(always)]
    unsafe fn splat(value: u32) -> u32 {
        value
    }
    #[inline(always)]
    unsafe fn load(words: &[u32]) -> u32 {
        words[0]
    }
    #[inline(always)]
    unsafe fn store(self, words: &mut [u32; 16]) {
        words[0] = self;
    }
    #[inline(always)]
    unsafe fn message(inputs: &[&[[u8; BLOCK]]], block_index: usize) -> [u32; 16] {
        let (words, _) = inputs[0][block_index].as_chunks::<4>();
        let mut message = [0; 16];
        for (word, bytes) in message.iter_mut().zip(words) {
            *word = u32::from_le_bytes(*bytes);
        }
        message
    }
    #[inline(always)]
    unsafe fn add(self, other: u32) -> u32 {
        self.wrapping_add(other)
    }
    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    unsafe fn barrier(mut self) -> u32 {
        // SAFETY: the assembly contains no instruction. It only hides the value from the compiler.
        unsafe {
            std::arch::asm!("/* {0:e} */", inout(reg) self, options(pure, nomem, nostack, preserves_flags));
        }
        self
    }
    #[inline(always)]
    unsafe fn rotate<const L: i32, const R: i32>(self) -> u32 {
        self.rotate_left(L as u32)
    }
    #[inline(always)]
    unsafe fn shift<const R: i32>(self) -> u32 {
        self >> R
    }
    #[inline(always)]
    unsafe fn swap_bytes(self) -> u32 {
        self.swap_bytes()
    }
    #[inline(always)]
    unsafe fn choose(self, yes: u32, no: u32) -> u32 {
        ((yes ^ no) & self) ^ no
    }
    #[inline(always)]
    unsafe fn parity(self, b: u32, c: u32) -> u32 {
        (b ^ c) ^ self
    }
    #[inline(always)]
    unsafe fn majority(self, b: u32, c: u32) -> u32 {
        ((self ^ b) & (b ^ c)) ^ b
    }
    #[inline(always)]
    unsafe fn add_g(self, b: u32, c: u32, d: u32) -> u32 {
        // The two terms have no bits in common, so they can be added instead of ORed.
        // SAFETY: `barrier` has the same requirements as this method.
        unsafe { self.wrapping_add(!d & c).barrier().wrapping_add(d & b) }
    }
    #[inline(always)]
    unsafe fn add_i(self, b: u32, c: u32, d: u32) -> u32 {
        self.wrapping_add((b | !d) ^ c)
    }
}

#[cfg(target_arch = "x86_64")]
pub(super) mod x86 {
    use std::arch::x86_64::*;

    use super::{BLOCK, Lanes};

    /// Loads quarter `index` (16 bytes) of one lane's block.
    #[inline(always)]
    unsafe fn quarter(block: &[u8; BLOCK], index: usize) -> __m128i {
        // SAFETY: the caller passes an index below 4, so the load stays within the block. The load needs no alignment.
        unsafe { _mm_loadu_si128(block.as_ptr().add(16 * index).cast()) }
    }

    /// Implements the methods that differ only in the names of their intrinsics. `$rows` gathers 16 bytes from every
    /// fourth lane into one vector, so that a 4×4 transpose within each 128-bit part completes the message.
    macro_rules! vector {
        ($name:ident, $width:literal, $splat:ident, $load:ident, $store:ident, $add:ident, $rows:ident,
         $lo32:ident, $hi32:ident, $lo64:ident, $hi64:ident) => {
            const WIDTH: usize = $width;

            #[inline(always)]
            unsafe fn splat(value: u32) -> Self {
                // SAFETY: the caller guarantees that the CPU has the instructions.
                $name(unsafe { $splat(value as i32) })
            }
            #[inline(always)]
            unsafe fn load(words: &[u32]) -> Self {
                debug_assert!(words.len() >= $width);
                // SAFETY: the caller passes at least as many words as the vector has lanes. The load needs no
                // alignment.
                $name(unsafe { $load(words.as_ptr().cast()) })
            }
            #[inline(always)]
            unsafe fn store(self, words: &mut [u32; 16]) {
                // SAFETY: the array is at least as long as the vector; no alignment is needed.
                unsafe { $store(words.as_mut_ptr().cast(), self.0) }
            }
            #[inline(always)]
            unsafe fn add(self, other: Self) -> Self {
                // SAFETY: the caller guarantees that the CPU has the instructions.
                $name(unsafe { $add(self.0, other.0) })
            }
            #[inline(always)]
            unsafe fn message(inputs: &[&[[u8; BLOCK]]], block_index: usize) -> [Self; 16] {
                // SAFETY: the caller guarantees that the CPU has the instructions. `part` is below 4.
                unsafe {
                    let mut message = [Self::splat(0); 16];
                    for part in 0..4 {
                        let r0 = $rows(inputs, block_index, 0, part);
                        let r1 = $rows(inputs, block_index, 1, part);
                        let r2 = $rows(inputs, block_index, 2, part);
                        let r3 = $rows(inputs, block_index, 3, part);

                        let a = $lo32(r0, r1);
                        let b = $hi32(r0, r1);
                        let c = $lo32(r2, r3);
                        let d = $hi32(r2, r3);

                        message[part * 4] = $name($lo64(a, c));
                        message[part * 4 + 1] = $name($hi64(a, c));
                        message[part * 4 + 2] = $name($lo64(b, d));
                        message[part * 4 + 3] = $name($hi64(b, d));
                    }
                    message
                }
            }
        };
    }

    #[inline(always)]
    unsafe fn rows8(
        inputs: &[&[[u8; BLOCK]]],
        block_index: usize,
        lane: usize,
        part: usize,
    ) -> __m256i {
        // SAFETY: the caller guarantees that the CPU has AVX2, and that `part` is below 4.
        unsafe {
            let low = quarter(&inputs[lane][block_index], part);
            let high = quarter(&inputs[lane + 4][block_index], part);
            _mm256_inserti128_si256::<1>(_mm256_castsi128_si256(low), high)
        }
    }

    #[inline(always)]
    unsafe fn rows16(
        inputs: &[&[[u8; BLOCK]]],
        block_index: usize,
        lane: usize,
        part: usize,
    ) -> __m512i {
        // SAFETY: the caller guarantees that the CPU has AVX-512F, and that `part` is below 4.
        unsafe {
            let rows = _mm512_castsi128_si512(quarter(&inputs[lane][block_index], part));
            let rows = _mm512_inserti32x4::<1>(rows, quarter(&inputs[lane + 4][block_index], part));
            let rows = _mm512_inserti32x4::<2>(rows, quarter(&inputs[lane + 8][block_index], part));
            _mm512_inserti32x4::<3>(rows, quarter(&inputs[lane + 12][block_index], part))
        }
    }

    /// Eight lanes with AVX2.
    #[derive(Clone, Copy)]
    pub(crate) struct Avx2(__m256i);

    impl Lanes for Avx2 {
        vector!(
            Avx2,
            8,
            _mm256_set1_epi32,
            _mm256_loadu_si256,
            _mm256_storeu_si256,
            _mm256_add_epi32,
            rows8,
            _mm256_unpacklo_epi32,
            _mm256_unpackhi_epi32,
            _mm256_unpacklo_epi64,
            _mm256_unpackhi_epi64
        );
        #[inline(always)]
        unsafe fn rotate<const L: i32, const R: i32>(self) -> Self {
            // SAFETY: here and below, the caller guarantees that the CPU has AVX2.
            Avx2(unsafe {
                _mm256_or_si256(
                    _mm256_slli_epi32::<L>(self.0),
                    _mm256_srli_epi32::<R>(self.0),
                )
            })
        }
        #[inline(always)]
        unsafe fn shift<const R: i32>(self) -> Self {
            // SAFETY: see rotate.
            Avx2(unsafe { _mm256_srli_epi32::<R>(self.0) })
        }
        #[inline(always)]
        unsafe fn swap_bytes(self) -> Self {
            // SAFETY: see rotate.
            unsafe {
                let order = _mm_set_epi64x(0x0c0d_0e0f_0809_0a0b, 0x0405_0607_0001_0203);
                Avx2(_mm256_shuffle_epi8(
                    self.0,
                    _mm256_broadcastsi128_si256(order),
                ))
            }
        }
        #[inline(always)]
        unsafe fn choose(self, yes: Self, no: Self) -> Self {
            // SAFETY: see rotate.
            unsafe {
                let chosen = _mm256_and_si256(_mm256_xor_si256(yes.0, no.0), self.0);
                Avx2(_mm256_xor_si256(chosen, no.0))
            }
        }
        #[inline(always)]
        unsafe fn parity(self, b: Self, c: Self) -> Self {
            // SAFETY: see rotate.
            Avx2(unsafe { _mm256_xor_si256(_mm256_xor_si256(b.0, c.0), self.0) })
        }
        #[inline(always)]
        unsafe fn majority(self, b: Self, c: Self) -> Self {
            // SAFETY: see rotate.
            unsafe {
                let differ =
                    _mm256_and_si256(_mm256_xor_si256(self.0, b.0), _mm256_xor_si256(b.0, c.0));
                Avx2(_mm256_xor_si256(differ, b.0))
            }
        }
        #[inline(always)]
        unsafe fn add_g(self, b: Self, c: Self, d: Self) -> Self {
            // SAFETY: see rotate.
            unsafe {
                self.add(Avx2(_mm256_andnot_si256(d.0, c.0)))
                    .add(Avx2(_mm256_and_si256(d.0, b.0)))
            }
        }
        #[inline(always)]
        unsafe fn add_i(self, b: Self, c: Self, d: Self) -> Self {
            // SAFETY: see rotate.
            unsafe {
                let not_d = _mm256_xor_si256(d.0, _mm256_set1_epi32(-1));
                self.add(Avx2(_mm256_xor_si256(_mm256_or_si256(b.0, not_d), c.0)))
            }
        }
    }

    /// Sixteen lanes with AVX-512F. The constant of a ternary logic instruction is a truth table: its bit `4b + 2c + d`
    /// is the function's value for the input bits `b`, `c` and `d`.
    #[derive(Clone, Copy)]
    pub(crate) struct Avx512(__m512i);

    impl Lanes for Avx512 {
        vector!(
            Avx512,
            16,
            _mm512_set1_epi32,
            _mm512_loadu_si512,
            _mm512_storeu_si512,
            _mm512_add_epi32,
            rows16,
            _mm512_unpacklo_epi32,
            _mm512_unpackhi_epi32,
            _mm512_unpacklo_epi64,
            _mm512_unpackhi_epi64
        );
        #[inline(always)]
        unsafe fn rotate<const L: i32, const R: i32>(self) -> Self {
            // SAFETY: here and below, the caller guarantees that the CPU has AVX-512F.
            Avx512(unsafe { _mm512_rol_epi32::<L>(self.0) })
        }
        #[inline(always)]
        unsafe fn shift<const R: i32>(self) -> Self {
            // SAFETY: see rotate.
            Avx512(unsafe { _mm512_srl_epi32(self.0, _mm_cvtsi32_si128(R)) })
        }
        #[inline(always)]
        unsafe fn swap_bytes(self) -> Self {
            // SAFETY: see rotate.
            unsafe {
                let odd = _mm512_set1_epi32(0x00ff_00ff);
                let left = _mm512_rol_epi32::<8>(self.0);
                let right = _mm512_ror_epi32::<8>(self.0);
                Avx512(odd).choose(Avx512(left), Avx512(right))
            }
        }
        #[inline(always)]
        unsafe fn choose(self, yes: Self, no: Self) -> Self {
            // SAFETY: see rotate.
            Avx512(unsafe { _mm512_ternarylogic_epi32::<0xca>(self.0, yes.0, no.0) })
        }
        #[inline(always)]
        unsafe fn parity(self, b: Self, c: Self) -> Self {
            // SAFETY: see rotate.
            Avx512(unsafe { _mm512_ternarylogic_epi32::<0x96>(self.0, b.0, c.0) })
        }
        #[inline(always)]
        unsafe fn majority(self, b: Self, c: Self) -> Self {
            // SAFETY: see rotate.
            Avx512(unsafe { _mm512_ternarylogic_epi32::<0xe8>(self.0, b.0, c.0) })
        }
        #[inline(always)]
        unsafe fn add_g(self, b: Self, c: Self, d: Self) -> Self {
            // SAFETY: see rotate.
            unsafe { self.add(Avx512(_mm512_ternarylogic_epi32::<0xe4>(b.0, c.0, d.0))) }
        }
        #[inline(always)]
        unsafe fn add_i(self, b: Self, c: Self, d: Self) -> Self {
            // SAFETY: see rotate.
            unsafe { self.add(Avx512(_mm512_ternarylogic_epi32::<0x39>(b.0, c.0, d.0))) }
        }
    }
}
