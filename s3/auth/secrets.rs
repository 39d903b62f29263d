//! Encrypts the secrets of access keys for the metadata, with AES-256-GCM and a key derived from
//! the root credential. The root credential is the one secret that every node which serves S3 has,
//! and that neither the metadata nor its backups contain.

use aes_gcm::{AeadInOut, Aes256Gcm, KeyInit};
use raft::state::record::KeyPair;
use zeroize::Zeroizing;

use super::sigv4::keys::{Secret, sign};

const NONCE_BYTES: usize = 12;
const TAG_BYTES: usize = 16;

fn cipher(root: &Secret) -> Aes256Gcm {
    Aes256Gcm::new((&*sign(root.expose(), b"hamster access key secrets")).into())
}

/// Returns a random nonce, the encrypted secret and its tag. The result is bound to the `owner`, such as
/// an access key id.
pub fn encrypt(root: &Secret, owner: &str, secret: &Secret) -> Vec<u8> {
    let mut nonce = [0; NONCE_BYTES];
    let mut bytes = secret.expose().to_vec();
    engine::io::fill_random(&mut nonce);
    let tag = cipher(root).encrypt_inout_detached(
        &nonce.into(),
        owner.as_bytes(),
        (&mut bytes[..]).into(),
    );
    let tag = tag.unwrap_or_else(|_| unreachable!("a secret is shorter than GCM's limit"));
    [&nonce[..], &bytes, &tag].concat()
}

/// Returns the secret of a pair; `None` if another root credential has encrypted it.
pub fn decrypt(root: &Secret, pair: &KeyPair) -> Option<Secret> {
    decrypt_for(root, &pair.access_key_id, &pair.encrypted_secret)
}

/// Reverses [`encrypt`] with the same `owner`; `None` if another root credential has encrypted the secret.
pub fn decrypt_for(root: &Secret, owner: &str, encrypted: &[u8]) -> Option<Secret> {
    let (nonce, rest) = encrypted.split_first_chunk::<NONCE_BYTES>()?;
    let (bytes, tag) = rest.split_last_chunk::<TAG_BYTES>()?;
    let mut bytes = Zeroizing::new(bytes.to_vec());
    cipher(root)
        .decrypt_inout_detached(
            nonce.into(),
            owner.as_bytes(),
            (&mut bytes[..]).into(),
            tag.into(),
        )
        .ok()?;
    std::str::from_utf8(&bytes).ok().map(Secret::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_decrypts_only_with_its_root_credential_and_its_access_key_id() {
        let root = Secret::new("root secret");
        let secret = Secret::new("the key's secret");
        let pair = KeyPair {
            access_key_id: "ID".into(),
            encrypted_secret: encrypt(&root, "ID", &secret),
            ..KeyPair::default()
        };
        assert!(memchr::memmem::find(&pair.encrypted_secret, b"secret").is_none());
        assert_eq!(decrypt(&root, &pair).unwrap().expose(), secret.expose());
        assert!(decrypt(&Secret::new("another"), &pair).is_none());
        assert!(
            decrypt(
                &root,
                &KeyPair {
                    access_key_id: "OTHER".into(),
                    ..pair.clone()
                }
            )
            .is_none()
        );
        assert!(
            decrypt(
                &root,
                &KeyPair {
                    encrypted_secret: vec![0; 20],
                    ..pair
                }
            )
            .is_none()
        );
    }
}
