//! MD5 (RFC 1321) of one stream, and of many streams in parallel (multi-buffer hashing).
//!
//! S3 uses MD5 for an object's ETag. Nothing here relies on it for security.
//!
//! Each step of a stream depends on the previous step, which leaves execution units idle. A core can therefore compute
//! several streams in the time of one. The same code runs as scalar code (one to four streams interleaved), and with
//! AVX2 or AVX-512 (one or two vectors interleaved). The variant is selected at run time, from the CPU and the number
//! of streams. Throughput in GB/s, as measured by `benches/hash.rs`:
//!
//! | CPU               | scalar, 1 to 4 streams | AVX2, 8 and 16 streams | AVX-512, 8, 16 and 32 streams |
//! |-------------------|------------------------|------------------------|-------------------------------|
//! | with AVX-512      | 0.73, 1.5, 2.1, 2.2    | 2.9, 5.4               | 3.2, 6.4, 13                  |
//! | AVX2 only (Zen 3) | 0.65, 1.2, 1.4, 1.0    | 3.7, 5.8               |                               |
//!
//! With AVX-512, four interleaved scalar streams are faster than half-empty vectors. On Zen 3 they are slower, and a
//! vector takes the same time however many of its lanes are used. Two scalar streams are faster on Zen 3 only while the
//! sibling hardware thread is idle. If it is busy, they reach 0.7 GB/s and vectors reach 0.9 GB/s. CPU time matters
//! most on a busy machine, so with AVX2 even two streams use vectors.

#![allow(unsafe_code)]

use super::blocks::BLOCK;
#[cfg(target_arch = "x86_64")]
use super::lanes::x86::{Avx2, Avx512};
use super::lanes::{Cpu, Lanes, Vectors, gather, scatter};
use super::stream::{HashFunction, MAX_STREAMS, Stream};

/// The incremental MD5 state of one stream.
pub type Md5 = Stream<Function>;

/// The MD5 compression function.
#[derive(Clone, Debug)]
pub enum Function {}

impl HashFunction for Function {
    type State = [u32; 4];
    type Digest = [u8; 16];
    const INITIAL: [u32; 4] = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476];

    fn digest(state: [u32; 4]) -> [u8; 16] {
        let mut digest = [0; 16];
        for (bytes, word) in digest.as_chunks_mut().0.iter_mut().zip(state) {
            *bytes = word.to_le_bytes();
        }
        digest
    }

    fn length(bits: u64) -> [u8; 8] {
        bits.to_le_bytes()
    }

    fn advance(cpu: Cpu, states: &mut [[u32; 4]], inputs: &[&[[u8; BLOCK]]]) {
        #[cfg(sim)]
        return super::stream::simulate(states, inputs);
        advance(cpu.vectors, states, inputs);
    }
}

/// RFC 1321's table T: the integer part of 2^32 |sin n|, n from 1.
#[rustfmt::skip]
const T: [u32; 64] = [
    0xd76a_a478, 0xe8c7_b756, 0x2420_70db, 0xc1bd_ceee, 0xf57c_0faf, 0x4787_c62a,
    0xa830_4613, 0xfd46_9501, 0x6980_98d8, 0x8b44_f7af, 0xffff_5bb1, 0x895c_d7be,
    0x6b90_1122, 0xfd98_7193, 0xa679_438e, 0x49b4_0821, 0xf61e_2562, 0xc040_b340,
    0x265e_5a51, 0xe9b6_c7aa, 0xd62f_105d, 0x0244_1453, 0xd8a1_e681, 0xe7d3_fbc8,
    0x21e1_cde6, 0xc337_07d6, 0xf4d5_0d87, 0x455a_14ed, 0xa9e3_e905, 0xfcef_a3f8,
    0x676f_02d9, 0x8d2a_4c8a, 0xfffa_3942, 0x8771_f681, 0x6d9d_6122, 0xfde5_380c,
    0xa4be_ea44, 0x4bde_cfa9, 0xf6bb_4b60, 0xbebf_bc70, 0x289b_7ec6, 0xeaa1_27fa,
    0xd4ef_3085, 0x0488_1d05, 0xd9d4_d039, 0xe6db_99e5, 0x1fa2_7cf8, 0xc4ac_5665,
    0xf429_2244, 0x432a_ff97, 0xab94_23a7, 0xfc93_a039, 0x655b_59c3, 0x8f0c_cc92,
    0xffef_f47d, 0x8584_5dd1, 0x6fa8_7e4f, 0xfe2c_e6e0, 0xa301_4314, 0x4e08_11a1,
    0xf753_7e82, 0xbd3a_f235, 0x2ad7_d2bb, 0xeb86_d391,
];

macro_rules! add {
    (f, $sum:ident, $b:expr, $c:expr, $d:expr) => {
        $sum.add($b.choose($c, $d))
    };
    (g, $sum:ident, $b:expr, $c:expr, $d:expr) => {
        $sum.add_g($b, $c, $d)
    };
    (h, $sum:ident, $b:expr, $c:expr, $d:expr) => {
        $sum.add($b.parity($c, $d))
    };
    (i, $sum:ident, $b:expr, $c:expr, $d:expr) => {
        $sum.add_i($b, $c, $d)
    };
}

macro_rules! step {
    (
        $op:ident, $n:expr, $multiply:literal, $plus:literal, $shift:literal,
        $w:ident, $a:ident, $b:ident, $c:ident, $d:ident
    ) => {{
        const WORD: usize = ($n * $multiply + $plus) % 16;
        const SINE: u32 = T[$n];
        for i in 0..I {
            let sum = $a[i].add($w[i][WORD].add(L::splat(SINE))).barrier();
            $a[i] = add!($op, sum, $b[i], $c[i], $d[i])
                .rotate::<$shift, { 32 - $shift }>()
                .add($b[i]);
        }
    }};
}

macro_rules! four_steps {
    ($op:ident, $n:expr, $mul:literal, $plus:literal, $shifts:tt, $w:ident, $s:tt) => {
        four_steps!(@ $op, $n, $mul, $plus, $shifts, $w, $s)
    };
    (@ $op:ident, $n:expr, $mul:literal, $plus:literal, ($s0:literal $s1:literal $s2:literal $s3:literal), $w:ident,
     ($a:ident $b:ident $c:ident $d:ident)) => {
        step!($op, $n, $mul, $plus, $s0, $w, $a, $b, $c, $d);
        step!($op, $n + 1, $mul, $plus, $s1, $w, $d, $a, $b, $c);
        step!($op, $n + 2, $mul, $plus, $s2, $w, $c, $d, $a, $b);
        step!($op, $n + 3, $mul, $plus, $s3, $w, $b, $c, $d, $a);
    };
}

macro_rules! round {
    ($op:ident, $n:expr, $mul:literal, $plus:literal, $shifts:tt, $w:ident, $s:tt, $other:ident) => {
        four_steps!($op, $n, $mul, $plus, $shifts, $w, $s);
        $other.four_rounds($n);
        four_steps!($op, $n + 4, $mul, $plus, $shifts, $w, $s);
        $other.four_rounds($n + 4);
        four_steps!($op, $n + 8, $mul, $plus, $shifts, $w, $s);
        $other.four_rounds($n + 8);
        four_steps!($op, $n + 12, $mul, $plus, $shifts, $w, $s);
        $other.four_rounds($n + 12);
    };
}

/// Another hash function with 64 rounds per block, whose instructions are interleaved with MD5's (function stitching).
/// That function uses the execution units that MD5's chain of dependent steps leaves idle.
///
/// # Safety
/// All methods require that the CPU has the instructions that the implementation uses.
pub(super) trait Stitched {
    /// Begins the block with this index.
    #[inline(always)]
    unsafe fn begin_block(&mut self, _: usize) {}
    /// Runs four rounds, starting with the round of this index.
    #[inline(always)]
    unsafe fn four_rounds(&mut self, _: usize) {}
    /// Adds the block to the state.
    #[inline(always)]
    unsafe fn end_block(&mut self) {}
}

impl Stitched for () {}

/// Adds `blocks` blocks of each of `L::WIDTH * I` inputs to their states.
///
/// # Safety
/// The CPU has the instructions of `L` and of `other`.
#[inline(always)]
pub(super) unsafe fn compress<L: Lanes, const I: usize>(
    states: &mut [[u32; 4]],
    inputs: &[&[[u8; BLOCK]]],
    blocks: usize,
    other: &mut impl Stitched,
) {
    // SAFETY: the caller guarantees that the CPU has the instructions. Every index is checked.
    unsafe {
        let mut vectors = [[L::splat(0); I]; 4];
        for i in 0..I {
            let gathered = gather::<L, 4>(&states[i * L::WIDTH..]);
            for (word, vector) in gathered.into_iter().enumerate() {
                vectors[word][i] = vector;
            }
        }

        let [mut a, mut b, mut c, mut d] = vectors;
        for block_index in 0..blocks {
            let mut w = [[L::splat(0); 16]; I];
            for i in 0..I {
                w[i] = L::message(&inputs[i * L::WIDTH..(i + 1) * L::WIDTH], block_index);
            }

            let before = [a, b, c, d];
            other.begin_block(block_index);
            round!(f, 0, 1, 0, (7 12 17 22), w, (a b c d), other);
            round!(g, 16, 5, 1, (5 9 14 20), w, (a b c d), other);
            round!(h, 32, 3, 5, (4 11 16 23), w, (a b c d), other);
            round!(i, 48, 7, 0, (6 10 15 21), w, (a b c d), other);
            other.end_block();

            for i in 0..I {
                a[i] = a[i].add(before[0][i]);
                b[i] = b[i].add(before[1][i]);
                c[i] = c[i].add(before[2][i]);
                d[i] = d[i].add(before[3][i]);
            }
        }

        for i in 0..I {
            scatter([a[i], b[i], c[i], d[i]], &mut states[i * L::WIDTH..]);
        }
    }
}

fn scalar<const I: usize>(states: &mut [[u32; 4]], inputs: &[&[[u8; BLOCK]]], blocks: usize) {
    // SAFETY: scalar code needs no special instructions.
    unsafe { compress::<u32, I>(states, inputs, blocks, &mut ()) }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
unsafe fn avx2<const I: usize>(states: &mut [[u32; 4]], inputs: &[&[[u8; BLOCK]]], blocks: usize) {
    // SAFETY: AVX2 is enabled for this function.
    unsafe { compress::<Avx2, I>(states, inputs, blocks, &mut ()) }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f")]
unsafe fn avx512<const I: usize>(
    states: &mut [[u32; 4]],
    inputs: &[&[[u8; BLOCK]]],
    blocks: usize,
) {
    // SAFETY: AVX-512F is enabled for this function.
    unsafe { compress::<Avx512, I>(states, inputs, blocks, &mut ()) }
}

fn advance(vectors: Vectors, states: &mut [[u32; 4]], inputs: &[&[[u8; BLOCK]]]) {
    let Some(first) = inputs.first() else { return };
    let blocks = first.len();
    match (states.len(), vectors) {
        (1, _) => scalar::<1>(states, inputs, blocks),
        (_, Vectors::Avx2) => advance_vectors(vectors, states, inputs),
        (2, _) => scalar::<2>(states, inputs, blocks),
        (3, _) => scalar::<3>(states, inputs, blocks),
        (4, _) => scalar::<4>(states, inputs, blocks),
        _ => advance_vectors(vectors, states, inputs),
    }
}

/// Advances more than one stream, with SIMD if the CPU has it.
fn advance_vectors(vectors: Vectors, states: &mut [[u32; 4]], inputs: &[&[[u8; BLOCK]]]) {
    #[cfg(target_arch = "x86_64")]
    if vectors >= Vectors::Avx2 {
        let streams = states.len();
        let first = inputs[0];
        let blocks = first.len();

        // Unused lanes hash the first stream's input, and their results are discarded.
        let mut all_states = [Function::INITIAL; MAX_STREAMS];
        all_states[..streams].copy_from_slice(states);
        let mut all_inputs = [first; MAX_STREAMS];
        all_inputs[..streams].copy_from_slice(inputs);

        // SAFETY: `vectors` says that the CPU has the instructions.
        unsafe {
            match (vectors, streams) {
                (Vectors::Avx512, ..=16) => avx512::<1>(&mut all_states, &all_inputs, blocks),
                (Vectors::Avx512, _) => avx512::<2>(&mut all_states, &all_inputs, blocks),
                (_, ..=8) => avx2::<1>(&mut all_states, &all_inputs, blocks),
                (_, ..=16) => avx2::<2>(&mut all_states, &all_inputs, blocks),
                _ => {
                    avx2::<2>(&mut all_states, &all_inputs, blocks);
                    avx2::<2>(&mut all_states[16..], &all_inputs[16..], blocks);
                }
            }
        }

        states.copy_from_slice(&all_states[..streams]);
        return;
    }

    for (states, inputs) in states.chunks_mut(4).zip(inputs.chunks(4)) {
        advance(vectors, states, inputs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digests_of_rfc_1321_are_right() {
        for (text, digest) in [
            ("", "d41d8cd98f00b204e9800998ecf8427e"),
            ("a", "0cc175b9c0f1b6a831c399e269772661"),
            ("message digest", "f96b697d7cb7938d525a2f31aaf161d0"),
            (
                "12345678901234567890123456789012345678901234567890123456789012345678901234567890",
                "57edf4a22be3c955ac49da2e2107b67a",
            ),
        ] {
            let mut md5 = Md5::new();
            md5.update(text.as_bytes());
            let hex: String = md5
                .finish()
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect();
            assert_eq!(hex, digest, "{text}");
        }
    }
}
