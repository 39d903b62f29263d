//! SHA-256 (FIPS 180-4) of one stream, and of many streams in parallel (multi-buffer hashing).
//!
//! Each SHA-NI instruction depends on the previous one. Interleaving the rounds of two streams hides most of that
//! latency.
//!
//! Without SHA-NI, SIMD helps in two ways. With few streams, each stream is hashed alone. The message schedule depends
//! only on the input, so the schedules of consecutive blocks are computed in the lanes of a vector, and the rounds run
//! as scalar code. With many streams, each stream takes one lane, as in MD5.

#![allow(unsafe_code)]

use sha2::block_api::compress256;

use super::blocks::BLOCK;
#[cfg(target_arch = "x86_64")]
use super::lanes::x86::{Avx2, Avx512};
use super::lanes::{Cpu, Lanes, Vectors, gather, scatter};
use super::stream::{HashFunction, Stream};

/// The incremental SHA-256 state of one stream.
pub type Sha256 = Stream<Function>;

/// The SHA-256 compression function.
#[derive(Clone, Debug)]
pub enum Function {}

type Blocks = [[u8; BLOCK]];

impl HashFunction for Function {
    type State = [u32; 8];
    type Digest = [u8; 32];
    const INITIAL: [u32; 8] = [
        0x6a09_e667,
        0xbb67_ae85,
        0x3c6e_f372,
        0xa54f_f53a,
        0x510e_527f,
        0x9b05_688c,
        0x1f83_d9ab,
        0x5be0_cd19,
    ];

    fn digest(state: [u32; 8]) -> [u8; 32] {
        let mut digest = [0; 32];
        for (bytes, word) in digest.as_chunks_mut().0.iter_mut().zip(state) {
            *bytes = word.to_be_bytes();
        }
        digest
    }

    fn length(bits: u64) -> [u8; 8] {
        bits.to_be_bytes()
    }

    fn advance(cpu: Cpu, states: &mut [[u32; 8]], inputs: &[&Blocks]) {
        #[cfg(sim)]
        return super::stream::simulate(states, inputs);
        #[cfg(target_arch = "x86_64")]
        if cpu.sha {
            for (states, inputs) in states.chunks_mut(2).zip(inputs.chunks(2)) {
                // SAFETY: the CPU has the instructions.
                unsafe {
                    match (states.first_chunk_mut(), inputs) {
                        (Some(both), [first, second]) => {
                            super::sha_ni::compress(both, [first, second])
                        }
                        _ => super::sha_ni::compress(
                            std::array::from_mut(&mut states[0]),
                            [inputs[0]],
                        ),
                    }
                }
            }
            return;
        }

        let blocks = inputs.first().map_or(0, |input| input.len());
        #[cfg(target_arch = "x86_64")]
        // SAFETY: `cpu` says that the CPU has the instructions.
        unsafe {
            match (cpu.vectors, states.len()) {
                (Vectors::Avx512, MIN_STREAMS..) => return avx512(states, inputs),
                (Vectors::Avx2, MIN_STREAMS..) => return avx2(states, inputs),
                (Vectors::Avx512 | Vectors::Avx2, _) if blocks >= MIN_BLOCKS => {
                    return avx2_each(states, inputs);
                }
                _ => {}
            }
        }

        for (state, input) in states.iter_mut().zip(inputs) {
            compress256(state, input);
        }
    }
}

/// Minimum number of streams for hashing one stream per lane. Fewer streams are hashed one after the other.
const MIN_STREAMS: usize = 3;
/// Minimum number of blocks for a vectorised message schedule. Fewer blocks would leave most lanes empty.
const MIN_BLOCKS: usize = 4;

/// FIPS 180-4, section 4.2.2.
#[rustfmt::skip]
pub(super) const K: [u32; 64] = [
    0x428a_2f98, 0x7137_4491, 0xb5c0_fbcf, 0xe9b5_dba5, 0x3956_c25b, 0x59f1_11f1, 0x923f_82a4, 0xab1c_5ed5,
    0xd807_aa98, 0x1283_5b01, 0x2431_85be, 0x550c_7dc3, 0x72be_5d74, 0x80de_b1fe, 0x9bdc_06a7, 0xc19b_f174,
    0xe49b_69c1, 0xefbe_4786, 0x0fc1_9dc6, 0x240c_a1cc, 0x2de9_2c6f, 0x4a74_84aa, 0x5cb0_a9dc, 0x76f9_88da,
    0x983e_5152, 0xa831_c66d, 0xb003_27c8, 0xbf59_7fc7, 0xc6e0_0bf3, 0xd5a7_9147, 0x06ca_6351, 0x1429_2967,
    0x27b7_0a85, 0x2e1b_2138, 0x4d2c_6dfc, 0x5338_0d13, 0x650a_7354, 0x766a_0abb, 0x81c2_c92e, 0x9272_2c85,
    0xa2bf_e8a1, 0xa81a_664b, 0xc24b_8b70, 0xc76c_51a3, 0xd192_e819, 0xd699_0624, 0xf40e_3585, 0x106a_a070,
    0x19a4_c116, 0x1e37_6c08, 0x2748_774c, 0x34b0_bcb5, 0x391c_0cb3, 0x4ed8_aa4a, 0x5b9c_ca4f, 0x682e_6ff3,
    0x748f_82ee, 0x78a5_636f, 0x84c8_7814, 0x8cc7_0208, 0x90be_fffa, 0xa450_6ceb, 0xbef9_a3f7, 0xc671_78f2,
];

/// The message schedules of sixteen blocks, with the round constant added to each word.
type Schedule = [[u32; 16]; 64];

/// Extends the message of a block in each lane to its schedule (FIPS 180-4, section 6.2.2, step 1).
///
/// # Safety
/// This and the following functions require that the CPU has the instructions of `L`.
#[inline(always)]
unsafe fn extend<L: Lanes>(mut message: [L; 16], schedule: &mut Schedule) {
    // SAFETY: the caller guarantees that the CPU has the instructions.
    unsafe {
        for word in &mut message {
            *word = word.swap_bytes();
        }

        for (round, words) in schedule.iter_mut().enumerate() {
            let word_index = |ahead: usize| (round + ahead) % 16;
            let word = message[round % 16];
            word.add(L::splat(K[round])).store(words);

            let next = message[word_index(1)];
            let last = message[word_index(14)];
            let sigma0 = next
                .rotate::<25, 7>()
                .parity(next.rotate::<14, 18>(), next.shift::<3>());
            let sigma1 = last
                .rotate::<15, 17>()
                .parity(last.rotate::<13, 19>(), last.shift::<10>());
            message[round % 16] = word.add(sigma0).add(message[word_index(9)]).add(sigma1);
        }
    }
}

macro_rules! round {
    ($words:expr, $a:ident $b:ident $c:ident $d:ident $e:ident $f:ident $g:ident $h:ident) => {
        let sum1 = $e
            .rotate::<26, 6>()
            .parity($e.rotate::<21, 11>(), $e.rotate::<7, 25>());
        let sum = $h.add($words).add($e.choose($f, $g)).add(sum1);
        let sum0 = $a
            .rotate::<30, 2>()
            .parity($a.rotate::<19, 13>(), $a.rotate::<10, 22>());
        $d = $d.add(sum);
        $h = sum.add($a.majority($b, $c)).add(sum0);
    };
}

/// Adds the blocks whose schedules begin at `lane` to the states (FIPS 180-4, section 6.2.2, steps 2 to 4).
#[inline(always)]
unsafe fn rounds<L: Lanes>(state: &mut [L; 8], schedule: &Schedule, lane: usize) {
    // SAFETY: the caller guarantees that the CPU has the instructions, and that there are as many schedules from `lane`
    // on as `L` has lanes.
    unsafe {
        let [mut a, mut b, mut c, mut d, mut e, mut f, mut g, mut h] = *state;
        // Each round rotates the roles of the variables. After eight rounds, each variable has its original role again.
        for words in schedule.as_chunks::<8>().0 {
            round!(L::load(&words[0][lane..]), a b c d e f g h);
            round!(L::load(&words[1][lane..]), h a b c d e f g);
            round!(L::load(&words[2][lane..]), g h a b c d e f);
            round!(L::load(&words[3][lane..]), f g h a b c d e);
            round!(L::load(&words[4][lane..]), e f g h a b c d);
            round!(L::load(&words[5][lane..]), d e f g h a b c);
            round!(L::load(&words[6][lane..]), c d e f g h a b);
            round!(L::load(&words[7][lane..]), b c d e f g h a);
        }

        for (before, after) in state.iter_mut().zip([a, b, c, d, e, f, g, h]) {
            *before = before.add(after);
        }
    }
}

/// Adds each input to its state, one input after the other. The lanes hold consecutive blocks of one input.
#[inline(always)]
unsafe fn hash_sequentially<L: Lanes>(states: &mut [[u32; 8]], inputs: &[&Blocks]) {
    let mut schedule = [[0; 16]; 64];
    for (state, input) in states.iter_mut().zip(inputs) {
        for group in input.chunks(L::WIDTH) {
            // Unused lanes repeat the first block.
            let mut blocks = [group; 16];
            for lane in 1..group.len() {
                blocks[lane] = &group[lane..];
            }

            // SAFETY: the caller guarantees that the CPU has the instructions of `L`, and scalar code needs none.
            unsafe {
                extend(L::message(&blocks[..L::WIDTH], 0), &mut schedule);
                for lane in 0..group.len() {
                    rounds::<u32>(state, &schedule, lane);
                }
            }
        }
    }
}

/// Adds each input to its state, with one input in each lane.
#[inline(always)]
unsafe fn hash_in_parallel<L: Lanes>(states: &mut [[u32; 8]], inputs: &[&Blocks]) {
    let mut schedule = [[0; 16]; 64];
    for (states, inputs) in states.chunks_mut(L::WIDTH).zip(inputs.chunks(L::WIDTH)) {
        // Unused lanes hash the first stream's input, and their results are discarded.
        let mut all_states = [Function::INITIAL; 16];
        all_states[..states.len()].copy_from_slice(states);
        let mut all_inputs = [inputs[0]; 16];
        all_inputs[..inputs.len()].copy_from_slice(inputs);

        // SAFETY: the caller guarantees that the CPU has the instructions.
        unsafe {
            let mut vectors = gather::<L, 8>(&all_states);
            for block_index in 0..inputs[0].len() {
                extend(
                    L::message(&all_inputs[..L::WIDTH], block_index),
                    &mut schedule,
                );
                rounds(&mut vectors, &schedule, 0);
            }
            scatter(vectors, &mut all_states);
        }

        states.copy_from_slice(&all_states[..states.len()]);
    }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,bmi1,bmi2")]
unsafe fn avx2_each(states: &mut [[u32; 8]], inputs: &[&Blocks]) {
    // SAFETY: the instructions are enabled for this function.
    unsafe { hash_sequentially::<Avx2>(states, inputs) }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
unsafe fn avx2(states: &mut [[u32; 8]], inputs: &[&Blocks]) {
    // SAFETY: AVX2 is enabled for this function.
    unsafe { hash_in_parallel::<Avx2>(states, inputs) }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f")]
unsafe fn avx512(states: &mut [[u32; 8]], inputs: &[&Blocks]) {
    // SAFETY: AVX-512F is enabled for this function.
    unsafe { hash_in_parallel::<Avx512>(states, inputs) }
}
