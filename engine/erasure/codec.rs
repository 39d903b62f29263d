//! Reed-Solomon encoding and reconstruction of the blocks of one stripe.
//!
//! The code comes from `reed-solomon-simd` 3, an implementation of "Novel Polynomial Basis and Its Application to
//! Reed-Solomon Erasure Codes" (Lin, Chung, Han, 2014) over GF(2^16). The library's encoder is cached, since creating
//! an encoder costs more than using it.
//!
//! With one parity shard, the parity is the XOR of the data. It is computed directly, because the library would copy
//! the data twice.
//!
//! The library's decoder is designed for thousands of shards. With only a few shards, it is several
//! times slower per stripe than necessary. A lost shard is a linear combination of k others, with
//! factors that depend only on which shards are known. So the decoder runs once to find the
//! factors, which are cached.

use std::cell::RefCell;

use reed_solomon_simd::engine::{DefaultEngine, Engine, GfElement, tables};
use reed_solomon_simd::{ReedSolomonDecoder, ReedSolomonEncoder};

use crate::error::{Error, Result};
use crate::placement::Profile;

/// The id of this codec in blob records. The shards of a blob with k = 1 are whole copies, and such a blob has the id
/// 0.
pub const REED_SOLOMON: u8 = 1;

thread_local! {
    static ENCODER: RefCell<Option<ReedSolomonEncoder>> = const { RefCell::new(None) };
    static FACTORS: RefCell<Vec<Factors>> = const { RefCell::new(Vec::new()) };
    static ENGINE: DefaultEngine = DefaultEngine::new();
}

/// The codec treats a shard as chunks of 64 bytes. A chunk holds 32 field elements: first their 32 lower bytes, then
/// their 32 upper bytes. A shorter chunk at the end of the shard is also split into a lower and an upper half.
const CHUNK: usize = 64;
/// The number of chunks that are multiplied at a time, small enough for them to stay in the L1 cache.
const CHUNKS: usize = 64;
/// Maximum number of cached factor sets. The default profiles together need 53.
const MAX_FACTORS: usize = 64;

fn codec_error(_: reed_solomon_simd::Error) -> Error {
    Error::Invalid("the Reed-Solomon codec rejected the stripe")
}

/// Calls `consume` with `bytes`, zero-padded to `length`.
fn zero_padded<T>(bytes: &[u8], length: usize, consume: impl FnOnce(&[u8]) -> T) -> T {
    if bytes.len() == length {
        return consume(bytes);
    }
    let mut padded = vec![0; length];
    padded[..bytes.len()].copy_from_slice(bytes);
    consume(&padded)
}

/// Computes the parity of a stripe from the payloads of its k data blocks, into m buffers of the same even length.
/// Shorter payloads are treated as zero-padded.
///
/// # Errors
/// Returns [`Error::Invalid`] if the numbers of blocks do not match the profile, or if their lengths do not match each
/// other.
pub fn encode(profile: Profile, data: &[&[u8]], parity: &mut [&mut [u8]]) -> Result<()> {
    let Some(length) = parity.first().map(|parity| parity.len()) else {
        return Ok(());
    };
    if data.len() != usize::from(profile.k) || parity.len() != usize::from(profile.m) {
        return Err(Error::Invalid("the stripe does not match the profile"));
    }
    if data.iter().any(|data| data.len() > length)
        || parity.iter().any(|parity| parity.len() != length)
    {
        return Err(Error::Invalid(
            "the block lengths of the stripe do not match",
        ));
    }

    // A single parity block is the XOR of the data blocks.
    if let ([parity], [first, others @ ..]) = (&mut *parity, data) {
        parity[..first.len()].copy_from_slice(first);
        parity[first.len()..].fill(0);
        for data in others {
            xor(parity, data);
        }
        return Ok(());
    }

    encode_with_library(data, parity, length)
}

/// `out += bytes`, with `bytes` zero-padded.
fn xor(out: &mut [u8], bytes: &[u8]) {
    for (out, byte) in out.iter_mut().zip(bytes) {
        *out ^= byte;
    }
}

fn encode_with_library(data: &[&[u8]], parity: &mut [&mut [u8]], length: usize) -> Result<()> {
    let k = data.len();
    let m = parity.len();
    ENCODER.with_borrow_mut(|cache| {
        let encoder = match cache {
            Some(encoder) => {
                encoder.reset(k, m, length).map_err(codec_error)?;
                encoder
            }
            None => cache.insert(ReedSolomonEncoder::new(k, m, length).map_err(codec_error)?),
        };

        for data in data {
            zero_padded(data, length, |data| encoder.add_original_shard(data))
                .map_err(codec_error)?;
        }

        let coded = encoder.encode().map_err(codec_error)?;
        for (parity, coded) in parity.iter_mut().zip(coded.recovery_iter()) {
            parity.copy_from_slice(coded);
        }
        Ok(())
    })
}

/// Reconstructs the payload of shard `lost_shard` in a stripe from k other payloads, each given with its shard index.
/// If a data shard has no block in this stripe, it can be passed as a source with an empty payload. `out` must be as
/// long as the stripe's parity.
///
/// # Errors
/// Returns [`Error::Invalid`] if there are fewer than k sources, or if a length or shard index is wrong.
pub fn rebuild(
    profile: Profile,
    sources: &[(u8, &[u8])],
    lost_shard: u8,
    out: &mut [u8],
) -> Result<()> {
    let mut sources = sources
        .get(..profile.k.into())
        .ok_or(Error::Invalid(
            "cannot rebuild a block from fewer than k other blocks",
        ))?
        .to_vec();
    let has_bad_block = sources
        .iter()
        .any(|(shard, bytes)| *shard == lost_shard || bytes.len() > out.len());
    if out.len() % 2 == 1 || has_bad_block {
        return Err(Error::Invalid(
            "a block of the stripe has a wrong length or shard index",
        ));
    }

    // Sort the sources, so that the same set of shards always finds the same cached factors.
    sources.sort_unstable_by_key(|(shard, _)| *shard);
    FACTORS.with_borrow_mut(|cache| {
        let cached = cache
            .iter()
            .position(|factors| factors.matches(profile, &sources, lost_shard));
        let index = match cached {
            Some(index) => index,
            None => {
                let shards = sources.iter().map(|(shard, _)| *shard).collect();
                cache.truncate(MAX_FACTORS - 1);
                cache.push(Factors::find(profile, shards, lost_shard)?);
                cache.len() - 1
            }
        };

        out.fill(0);
        for ((_, bytes), log) in sources.iter().zip(&cache[index].logs) {
            add_product(out, bytes, *log);
        }
        Ok(())
    })
}

/// `out += bytes * factor`, with `bytes` zero-padded. `log` is the logarithm of the factor.
fn add_product(out: &mut [u8], bytes: &[u8], log: GfElement) {
    if log == 0 {
        return xor(out, bytes);
    }

    let mut product = [[0; CHUNK]; CHUNKS];
    for (out, bytes) in out
        .chunks_mut(CHUNK * CHUNKS)
        .zip(bytes.chunks(CHUNK * CHUNKS))
    {
        let end = out.len() / CHUNK * CHUNK;
        let half = out.len() % CHUNK / 2;
        let flat = product.as_flattened_mut();
        flat[..bytes.len()].copy_from_slice(bytes);
        flat[bytes.len()..].fill(0);

        // Give a short last chunk the layout of a full one: move its upper bytes to the second half.
        if half > 0 {
            flat.copy_within(end + half..end + 2 * half, end + CHUNK / 2);
        }

        ENGINE.with(|engine| engine.mul(&mut product[..out.len().div_ceil(CHUNK)], log));

        // Move the upper bytes back.
        let flat = product.as_flattened_mut();
        if half > 0 {
            flat.copy_within(end + CHUNK / 2..end + CHUNK / 2 + half, end + half);
        }
        xor(out, flat);
    }
}

/// Returns the offset in a shard of an element's lower byte; see [`CHUNK`].
fn element_offset(index: usize) -> usize {
    index / (CHUNK / 2) * CHUNK + index % (CHUNK / 2)
}

/// The coefficients that express one shard as a linear combination of k known shards.
struct Factors {
    profile: Profile,
    sources: Vec<u8>,
    lost_shard: u8,
    /// The logarithm of each factor.
    logs: Vec<GfElement>,
}

impl Factors {
    fn matches(&self, profile: Profile, sources: &[(u8, &[u8])], lost_shard: u8) -> bool {
        self.profile == profile
            && self.lost_shard == lost_shard
            && self
                .sources
                .iter()
                .eq(sources.iter().map(|(shard, _)| shard))
    }

    /// Finds the factors by decoding a stripe of unit vectors. Element i of the decoded block is then the factor of
    /// known shard i.
    fn find(profile: Profile, sources: Vec<u8>, lost_shard: u8) -> Result<Factors> {
        let mut stripe = vec![vec![0; sources.len().div_ceil(CHUNK / 2) * CHUNK]; sources.len()];
        for (index, shard) in stripe.iter_mut().enumerate() {
            shard[element_offset(index)] = 1;
        }
        let stripe: Vec<(u8, &[u8])> = sources
            .iter()
            .copied()
            .zip(stripe.iter().map(Vec::as_slice))
            .collect();

        let sum = decode(profile, &stripe, lost_shard)?;
        let logs = (0..sources.len())
            .map(|index| {
                let low = element_offset(index);
                let factor = u16::from_le_bytes([sum[low], sum[low + CHUNK / 2]]);
                tables::get_exp_log().log[usize::from(factor)]
            })
            .collect();

        Ok(Factors {
            profile,
            sources,
            lost_shard,
            logs,
        })
    }
}

/// Reconstructs one block of a stripe from k others with the library's decoder.
// The decoder keeps a 128 KiB table on the stack. If this function were inlined, every read of a block would probe
// those stack pages.
#[inline(never)]
fn decode(profile: Profile, sources: &[(u8, &[u8])], lost_shard: u8) -> Result<Vec<u8>> {
    let k = usize::from(profile.k);
    let m = usize::from(profile.m);
    let length = sources.first().map_or(0, |(_, bytes)| bytes.len());

    let mut decoder = ReedSolomonDecoder::new(k, m, length).map_err(codec_error)?;
    for (shard, bytes) in sources {
        let shard = usize::from(*shard);
        match shard.checked_sub(k) {
            Some(parity) => decoder.add_recovery_shard(parity, bytes),
            None => decoder.add_original_shard(shard, bytes),
        }
        .map_err(codec_error)?;
    }
    let restored = decoder.decode().map_err(codec_error)?;

    // Collect all k data blocks, whether they were given or restored.
    let mut data: Vec<&[u8]> = Vec::with_capacity(k);
    for shard in 0..k {
        match sources
            .iter()
            .find(|(index, _)| usize::from(*index) == shard)
        {
            Some((_, bytes)) => data.push(bytes),
            None => {
                let block = restored.restored_original(shard);
                data.push(block.ok_or(Error::Invalid(
                    "the Reed-Solomon codec restored too few blocks",
                ))?);
            }
        }
    }

    let Some(parity) = usize::from(lost_shard).checked_sub(k) else {
        return Ok(data[usize::from(lost_shard)].to_vec());
    };

    // The decoder restores only data blocks, so a lost parity block is encoded again from the data.
    let mut parity_blocks = vec![vec![0; length]; m];
    let mut areas: Vec<_> = parity_blocks.iter_mut().map(Vec::as_mut_slice).collect();
    encode(profile, &data, &mut areas)?;
    parity_blocks
        .into_iter()
        .nth(parity)
        .ok_or(Error::Invalid("the shard index is outside the profile"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::placement::Profile;

    const SIX: Profile = Profile { k: 4, m: 2 };

    fn parity(profile: Profile, data: &[&[u8]], length: usize) -> Vec<Vec<u8>> {
        let mut parity = vec![vec![0xaa; length]; profile.m.into()];
        encode(
            profile,
            data,
            &mut parity.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>(),
        )
        .expect("codes");
        parity
    }

    /// Stored blobs depend on these bytes.
    #[test]
    fn the_bytes_of_parity_never_change() {
        let found = parity(SIX, &[b"one", b"two two", b"", b"four4444"], 8);
        assert_eq!(
            [hex(&found[0]), hex(&found[1])],
            ["316083c45e5f7df3", "4c16fc961e1c26c7"]
        );
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn too_few_shards_and_other_lengths_are_refused() {
        let mut out = [0; 8];
        assert!(
            rebuild(
                SIX,
                &[(0, &[1; 8]), (1, &[2; 8]), (4, &[3; 8])],
                2,
                &mut out
            )
            .is_err()
        );
        assert!(
            rebuild(
                SIX,
                &[(0, &[1; 9]), (1, &[2; 8]), (4, &[3; 8]), (5, &[3; 8])],
                2,
                &mut out
            )
            .is_err()
        );
        assert!(encode(SIX, &[&[1_u8; 8][..]; 3], &mut [&mut [0; 8], &mut [0; 8]]).is_err());
        assert!(encode(SIX, &[&[1_u8; 9][..]; 4], &mut [&mut [0; 8], &mut [0; 8]]).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        /// Stored blobs depend on it.
        #[test]
        fn a_single_parity_shard_equals_the_librarys(
            data in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..=200), 1..33),
        ) {
            let data: Vec<&[u8]> = data.iter().map(Vec::as_slice).collect();
            let mut expected = vec![0; 200];
            encode_with_library(&data, &mut [&mut expected], 200).expect("codes");
            prop_assert_eq!(parity(Profile { k: data.len() as u8, m: 1 }, &data, 200), [expected]);
        }

        /// Covers each profile with parity and every set of m lost shards.
        #[test]
        fn any_k_shards_restore_every_other(
            nodes in 3usize..7,
            length in 1usize..700,
            short in 0usize..700,
            seed: u64,
        ) {
            let profile = Profile::for_nodes(nodes);
            let k = usize::from(profile.k);
            let length = length * 8;
            let byte = |shard: usize, at: usize| (seed.wrapping_mul(at as u64 + 1) >> (8 * shard % 57)) as u8;
            let mut shards: Vec<Vec<u8>> =
                (0..k).map(|shard| (0..length).map(|at| byte(shard, at)).collect()).collect();
            shards[k - 1].truncate(length.saturating_sub(short));
            let data: Vec<&[u8]> = shards.iter().map(Vec::as_slice).collect();
            let parity = parity(profile, &data, length);
            shards.extend(parity);
            for lost in 0_u32..1 << profile.shards() {
                if lost.count_ones() != u32::from(profile.m) {
                    continue;
                }
                let is_lost = |shard: usize| lost >> shard & 1 == 1;
                let sources: Vec<(u8, &[u8])> = (0..profile.shards())
                    .filter(|shard| !is_lost(*shard))
                    .map(|shard| (shard as u8, &shards[shard][..]))
                    .collect();
                for shard in (0..profile.shards()).filter(|shard| is_lost(*shard)) {
                    let mut out = vec![0xaa; length];
                    rebuild(profile, &sources, shard as u8, &mut out).expect("rebuilds");
                    prop_assert_eq!(&out[..shards[shard].len()], &shards[shard][..]);
                    prop_assert!(out[shards[shard].len()..].iter().all(|byte| *byte == 0));
                }
            }
        }
    }
}
