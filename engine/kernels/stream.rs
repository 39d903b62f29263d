//! Incremental hashing with the block-based functions MD5 and SHA-256: one stream alone, or many streams in parallel.

use std::fmt::Debug;

use super::blocks::{BLOCK, BlockBuffer};
use super::lanes::Cpu;

/// Maximum number of streams that one call of [`HashFunction::advance`] accepts.
pub const MAX_STREAMS: usize = 32;

/// A Merkle-Damgård hash function: it adds blocks of 64 bytes to a state, and ends a stream with its length.
pub trait HashFunction {
    /// The state between two blocks.
    type State: Copy + Debug;
    /// The digest of a whole stream.
    type Digest;
    /// The state before any bytes.
    const INITIAL: Self::State;

    /// Converts the final state to the digest.
    fn digest(state: Self::State) -> Self::Digest;

    /// Encodes the stream's length in bits for the final padding.
    fn length(bits: u64) -> [u8; 8];

    /// Adds all blocks of each input to the state with the same index. All inputs must have the same length, and there
    /// may be at most 32 inputs.
    fn advance(cpu: Cpu, states: &mut [Self::State], inputs: &[&[[u8; BLOCK]]]);
}

/// The incremental hash state of one stream.
#[derive(Clone, Debug)]
pub struct Stream<F: HashFunction> {
    pub(super) state: F::State,
    blocks: BlockBuffer,
}

impl<F: HashFunction> Default for Stream<F> {
    fn default() -> Stream<F> {
        Stream {
            state: F::INITIAL,
            blocks: BlockBuffer::default(),
        }
    }
}

impl<F: HashFunction> Stream<F> {
    /// Creates the initial state.
    pub fn new() -> Stream<F> {
        Stream::default()
    }

    /// Adds bytes, to this stream alone.
    pub fn update(&mut self, bytes: &[u8]) {
        let blocks = self.begin(Cpu::detect(), bytes);
        self.advance(Cpu::detect(), blocks);
    }

    /// Returns the digest of all added bytes.
    pub fn finish(mut self) -> F::Digest {
        let (padding, length) = self.blocks.padding(F::length);
        self.update(&padding[..length]);
        F::digest(self.state)
    }

    /// Completes and hashes the buffered partial block, and buffers the tail of `bytes`. Returns the whole blocks in
    /// between, which the caller must hash.
    pub(super) fn begin<'a>(&mut self, cpu: Cpu, bytes: &'a [u8]) -> &'a [[u8; BLOCK]] {
        let (completed, blocks) = self.blocks.add(bytes);
        if let Some(block) = completed {
            self.advance(cpu, &[block]);
        }
        blocks
    }

    pub(super) fn advance(&mut self, cpu: Cpu, blocks: &[[u8; BLOCK]]) {
        F::advance(cpu, std::slice::from_mut(&mut self.state), &[blocks]);
    }
}

/// Adds each input to the stream with the same index. Hashing many streams together takes only as long as hashing a few
/// separately.
///
/// The inputs may have any lengths. The streams advance together by the number of blocks in the shortest input, and a
/// stream that has finished frees its lane for the next stream.
///
/// # Panics
/// If there is not one input per stream.
pub fn update_many<F: HashFunction>(streams: &mut [&mut Stream<F>], inputs: &[&[u8]]) {
    update_many_with(Cpu::detect(), streams, inputs);
}

fn update_many_with<F: HashFunction>(cpu: Cpu, streams: &mut [&mut Stream<F>], inputs: &[&[u8]]) {
    assert_eq!(streams.len(), inputs.len(), "one input per stream");

    // Collect the whole blocks that remain of each input, as pairs of the stream's index and the blocks.
    let mut waiting = Vec::with_capacity(streams.len());
    for (index, (stream, input)) in streams.iter_mut().zip(inputs).enumerate() {
        let blocks = stream.begin(cpu, input);
        if !blocks.is_empty() {
            waiting.push((index, blocks));
        }
    }

    // Sort the shortest inputs to the end, where they are taken first. With equal lengths, the usual case, all lanes
    // finish together.
    waiting.sort_by_key(|(_, blocks)| std::cmp::Reverse(blocks.len()));
    while !waiting.is_empty() {
        let from = waiting.len().saturating_sub(MAX_STREAMS);
        let lanes = &mut waiting[from..];
        let run = lanes.last().map_or(0, |(_, blocks)| blocks.len());

        let mut states = [F::INITIAL; MAX_STREAMS];
        let mut heads: [&[[u8; BLOCK]]; MAX_STREAMS] = [&[]; MAX_STREAMS];
        for (lane, (stream, blocks)) in lanes.iter_mut().enumerate() {
            states[lane] = streams[*stream].state;
            let (head, rest) = blocks.split_at(run);
            heads[lane] = head;
            *blocks = rest;
        }

        let active = lanes.len();
        F::advance(cpu, &mut states[..active], &heads[..active]);
        for ((stream, _), state) in lanes.iter().zip(states) {
            streams[*stream].state = state;
        }

        while waiting.last().is_some_and(|(_, blocks)| blocks.is_empty()) {
            waiting.pop();
        }

        // If some inputs had no lane, restore the order for the next run, because the inputs that advanced have become
        // shorter.
        if from > 0 {
            waiting.sort_by_key(|(_, blocks)| std::cmp::Reverse(blocks.len()));
        }
    }
}

/// Replaces both hash functions in the simulator, which would otherwise spend a third of its time on them. The result
/// depends on every bit of the input, and on the order of the words.
#[cfg(sim)]
pub(super) fn simulate<const WORDS: usize>(states: &mut [[u32; WORDS]], inputs: &[&[[u8; BLOCK]]]) {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    for (state, blocks) in states.iter_mut().zip(inputs) {
        let mut even = u64::from(state[0]) | (u64::from(state[1]) << 32);
        let mut odd = u64::from(state[2]) | (u64::from(state[3]) << 32);
        for pair in blocks.as_flattened().as_chunks::<16>().0 {
            let pair = u128::from_le_bytes(*pair);
            even = (even ^ pair as u64).wrapping_mul(ODD).rotate_left(29);
            odd = (odd ^ (pair >> 64) as u64)
                .wrapping_mul(ODD)
                .rotate_left(29);
        }

        let words = [
            even as u32,
            (even >> 32) as u32,
            odd as u32,
            (odd >> 32) as u32,
        ];
        state[..4].copy_from_slice(&words);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sha2::Digest;

    use super::super::{Md5, Sha256};
    use super::*;

    /// Adds pieces to some of 40 streams in each round, and compares their digests with those of the whole streams.
    fn check<F: HashFunction<Digest: PartialEq + Debug>>(
        cpu: Cpu,
        rounds: &[Vec<(usize, usize)>],
        seed: usize,
        reference: impl Fn(&[u8]) -> F::Digest,
    ) {
        let mut digests: Vec<Stream<F>> = (0..40).map(|_| Stream::new()).collect();
        let mut whole = vec![Vec::new(); 40];
        for round in rounds {
            let mut pieces: Vec<Option<Vec<u8>>> = vec![None; 40];
            for (index, (stream, len)) in round.iter().enumerate() {
                let piece = (0..*len).map(|at| (seed ^ index).wrapping_mul(at + 1) as u8);
                pieces[*stream] = Some(piece.collect());
            }
            for (all, piece) in whole.iter_mut().zip(&pieces) {
                all.extend(piece.iter().flatten());
            }
            let inputs: Vec<&[u8]> = pieces.iter().flatten().map(Vec::as_slice).collect();
            let with_piece = digests
                .iter_mut()
                .zip(&pieces)
                .filter(|(_, piece)| piece.is_some());
            let mut streams: Vec<&mut Stream<F>> = with_piece.map(|(digest, _)| digest).collect();
            update_many_with(cpu, &mut streams, &inputs);
        }
        for (digest, bytes) in digests.into_iter().zip(&whole) {
            assert_eq!(digest.finish(), reference(bytes), "{cpu:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn streams_split_at_random_and_advanced_together_agree_with_the_reference(
            rounds in prop::collection::vec(
                prop::collection::vec((0usize..40, 0usize..1500), 1..70),
                1..6,
            ),
            seed: usize,
        ) {
            for cpu in Cpu::selections() {
                check::<super::super::md5::Function>(cpu, &rounds, seed, |bytes| md5::Md5::digest(bytes).into());
                check::<super::super::sha256::Function>(cpu, &rounds, seed, |bytes| sha2::Sha256::digest(bytes).into());
            }
        }
    }

    #[test]
    fn every_length_around_the_padding_is_right() {
        let bytes: Vec<u8> = (0..200).collect();
        for len in 0..bytes.len() {
            let mut md5 = Md5::new();
            let mut sha256 = Sha256::new();
            md5.update(&bytes[..len]);
            sha256.update(&bytes[..len]);
            assert_eq!(
                md5.finish(),
                <[u8; 16]>::from(md5::Md5::digest(&bytes[..len])),
                "{len} bytes"
            );
            assert_eq!(
                sha256.finish(),
                <[u8; 32]>::from(sha2::Sha256::digest(&bytes[..len])),
                "{len} bytes"
            );
        }
    }
}
