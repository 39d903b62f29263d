//! Derives a key from a secret that a person may have chosen. Argon2id (RFC 9106) makes each guess of the secret
//! costly.

use argon2::{Algorithm, Argon2, Block, Params, Version};
use engine::crypto::KEY_BYTES;
use zeroize::Zeroizing;

/// The cost of one derivation. Changing it changes the derived key.
#[derive(Clone, Copy)]
pub struct Cost {
    pub memory_kib: u32,
    pub passes: u32,
}

/// Derives a key. This blocks, so never call it on a core. Fails if the salt is shorter than 8 bytes.
pub fn stretch(
    secret: &[u8],
    salt: &[u8],
    cost: Cost,
) -> Result<Zeroizing<[u8; KEY_BYTES]>, argon2::Error> {
    const LANES: u32 = 1;

    let params = Params::new(cost.memory_kib, cost.passes, LANES, Some(KEY_BYTES))?;
    let mut memory = Zeroizing::new(vec![Block::default(); params.block_count()]);
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);

    let mut key = Zeroizing::new([0; KEY_BYTES]);
    argon2.hash_password_into_with_memory(secret, salt, &mut *key, &mut *memory)?;
    Ok(key)
}
