//! Encrypts the secrets of access keys, and of notification and replication targets, before they are stored in the
//! metadata. It uses AES-256-GCM, with a key that is derived from the root credentials. Every node that serves S3 has
//! the root credentials, and neither the metadata nor a backup contains them.
//!
//! Anyone with a copy of the metadata can test guesses of the root secret against a ciphertext or a fingerprint. Both
//! therefore derive from the *stretched* secret, its Argon2 hash, so that each guess costs a run of Argon2. Versions
//! 0.3 and 0.4 derived them with a single fast hash. These *legacy* values can always be read, but are written only
//! while the cluster's *generation* (its format version) is below [`STRETCHED_ROOT_GENERATION`].

use aes_gcm::{AeadInOut, Aes256Gcm, KeyInit};
use engine::crypto::KEY_BYTES;
use raft::state::generation::STRETCHED_ROOT_GENERATION;
use raft::state::record::{KeyPair, SigningRecord};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use super::sigv4::keys::{Secret, sign};

const NONCE_BYTES: usize = 12;
const TAG_BYTES: usize = 16;
/// The text from which the encryption key is derived.
const PURPOSE: &[u8] = b"hamster access key secrets";

/// The keys and the fingerprints that derive from one root credential.
#[derive(Clone)]
pub struct RootKey {
    stretched: Derived,
    legacy: Derived,
}

#[derive(Clone)]
struct Derived {
    key: Zeroizing<[u8; KEY_BYTES]>,
    fingerprint: u64,
}

impl RootKey {
    /// Derives the keys of a credential in the cluster with the id `cluster`. `stretched` is the Argon2 hash of
    /// `secret`.
    pub fn new(
        cluster: &[u8],
        access_key_id: &str,
        secret: &Secret,
        stretched: &[u8; KEY_BYTES],
    ) -> RootKey {
        let id = access_key_id.as_bytes();
        let legacy_text = Zeroizing::new([cluster, id, b":", secret.expose()].concat());
        let text = [b"hamster root fingerprint ", id].concat();

        RootKey {
            stretched: Derived {
                key: sign(stretched, PURPOSE),
                fingerprint: first_u64(&sign(stretched, &text)),
            },
            legacy: Derived {
                key: sign(secret.expose(), PURPOSE),
                fingerprint: first_u64(&Sha256::digest(&legacy_text[..]).into()),
            },
        }
    }

    /// Returns the fingerprint by which members compare their root credentials.
    pub fn fingerprint(&self) -> u64 {
        self.stretched.fingerprint
    }

    /// Returns the fingerprint that versions 0.3 and 0.4 compare.
    pub fn legacy_fingerprint(&self) -> u64 {
        self.legacy.fingerprint
    }

    /// Whether the record refers to this credential, by its stretched or its legacy fingerprint.
    pub fn matches(&self, signing: &SigningRecord) -> bool {
        if signing.is_stretched {
            signing.credential == self.stretched.fingerprint
        } else {
            signing.credential == self.legacy.fingerprint
        }
    }

    /// Returns a writer that encrypts secrets for a cluster of this generation (format version).
    pub fn writer(&self, generation: u32) -> SecretWriter {
        SecretWriter {
            root: self.clone(),
            generation,
        }
    }
}

impl std::fmt::Debug for RootKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RootKey(..)")
    }
}

/// The keys derived from a node's current root credentials and, while those are being changed, from the previous ones.
#[derive(Clone, Debug, Default)]
pub struct RootKeys(pub Vec<RootKey>);

impl RootKeys {
    /// Returns the key of the root credential to which the record refers.
    pub fn find(&self, signing: &SigningRecord) -> Option<&RootKey> {
        self.0.iter().find(|root| root.matches(signing))
    }

    /// Decrypts the secret of an access key. Returns `None` if it was encrypted under other root credentials.
    pub fn decrypt_pair(&self, pair: &KeyPair) -> Option<Secret> {
        self.decrypt(&pair.access_key_id, &pair.encrypted_secret)
    }

    /// Reverses [`SecretWriter::encrypt`] with the same `owner`. Returns `None` if the secret was encrypted under other
    /// root credentials.
    pub fn decrypt(&self, owner: &str, encrypted: &[u8]) -> Option<Secret> {
        let roots = self.0.iter();
        let mut keys = roots.flat_map(|root| [&root.stretched, &root.legacy]);
        keys.find_map(|key| key.decrypt(owner, encrypted))
    }
}

/// Encrypts secrets under one root credential, in the format that every member of the cluster can read.
pub struct SecretWriter {
    root: RootKey,
    generation: u32,
}

impl SecretWriter {
    /// Returns a random nonce, the encrypted secret and its tag. The result is bound to the `owner`, such as an access
    /// key id.
    pub fn encrypt(&self, owner: &str, secret: &Secret) -> Vec<u8> {
        if self.is_stretching() {
            self.root.stretched.encrypt(owner, secret)
        } else {
            self.root.legacy.encrypt(owner, secret)
        }
    }

    /// Whether a secret is encrypted under this root credential, and at least as strongly as [`SecretWriter::encrypt`]
    /// would encrypt it.
    pub fn is_up_to_date(&self, owner: &str, encrypted: &[u8]) -> bool {
        self.root.stretched.decrypt(owner, encrypted).is_some()
            || (!self.is_stretching() && self.root.legacy.decrypt(owner, encrypted).is_some())
    }

    /// Whether the cluster's generation allows the stretched key.
    pub fn is_stretching(&self) -> bool {
        self.generation >= STRETCHED_ROOT_GENERATION
    }
}

impl Derived {
    fn cipher(&self) -> Aes256Gcm {
        Aes256Gcm::new((&*self.key).into())
    }

    fn encrypt(&self, owner: &str, secret: &Secret) -> Vec<u8> {
        let mut nonce = [0; NONCE_BYTES];
        engine::io::fill_random(&mut nonce);

        let mut bytes = secret.expose().to_vec();
        let tag = self.cipher().encrypt_inout_detached(
            &nonce.into(),
            owner.as_bytes(),
            (&mut bytes[..]).into(),
        );
        let tag = tag.expect("a secret is shorter than GCM's limit");
        [&nonce[..], &bytes, &tag].concat()
    }

    fn decrypt(&self, owner: &str, encrypted: &[u8]) -> Option<Secret> {
        let (nonce, rest) = encrypted.split_first_chunk::<NONCE_BYTES>()?;
        let (bytes, tag) = rest.split_last_chunk::<TAG_BYTES>()?;

        let mut bytes = Zeroizing::new(bytes.to_vec());
        self.cipher()
            .decrypt_inout_detached(
                nonce.into(),
                owner.as_bytes(),
                (&mut bytes[..]).into(),
                tag.into(),
            )
            .ok()?;
        std::str::from_utf8(&bytes).ok().map(Secret::new)
    }
}

fn first_u64(hash: &[u8; 32]) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|index| hash[index]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const EARLIER_GENERATION: u32 = STRETCHED_ROOT_GENERATION - 1;

    fn root(secret: &str, stretched: u8) -> RootKey {
        let stretched = [stretched; KEY_BYTES];
        RootKey::new(&[7; 16], "ROOT", &Secret::new(secret), &stretched)
    }

    #[test]
    fn a_secret_decrypts_only_with_its_root_credential_and_its_owner() {
        let own = root("root secret", 1);
        let secret = Secret::new("the key's secret");

        for generation in [EARLIER_GENERATION, STRETCHED_ROOT_GENERATION] {
            let encrypted = own.writer(generation).encrypt("ID", &secret);
            assert!(memchr::memmem::find(&encrypted, b"secret").is_none());

            let both = RootKeys(vec![root("another", 2), own.clone()]);
            let decrypted = both.decrypt("ID", &encrypted).unwrap();
            assert_eq!(decrypted.expose(), secret.expose());
            assert!(both.decrypt("OTHER", &encrypted).is_none());
            assert!(both.decrypt("ID", &[0; 20]).is_none());

            let other = RootKeys(vec![root("another", 2)]);
            assert!(other.decrypt("ID", &encrypted).is_none());
        }
    }

    #[test]
    fn the_root_secret_alone_yields_only_the_legacy_values() {
        let own = root("root secret", 1);
        let unstretched = root("root secret", 2);
        assert_ne!(own.fingerprint(), unstretched.fingerprint());
        assert_eq!(own.legacy_fingerprint(), unstretched.legacy_fingerprint());

        let encrypt = |generation| own.writer(generation).encrypt("ID", &Secret::new("secret"));
        let guess = RootKeys(vec![unstretched]);
        assert!(guess.decrypt("ID", &encrypt(EARLIER_GENERATION)).is_some());
        let stretched = encrypt(STRETCHED_ROOT_GENERATION);
        assert!(guess.decrypt("ID", &stretched).is_none());
    }

    #[test]
    fn a_legacy_secret_is_converted_and_a_stretched_one_is_never_converted_back() {
        let root = root("root secret", 1);
        let earlier = root.writer(EARLIER_GENERATION);
        let later = root.writer(STRETCHED_ROOT_GENERATION);
        let legacy = earlier.encrypt("ID", &Secret::new("secret"));
        let stretched = later.encrypt("ID", &Secret::new("secret"));

        assert!(earlier.is_up_to_date("ID", &legacy));
        assert!(!later.is_up_to_date("ID", &legacy));
        assert!(earlier.is_up_to_date("ID", &stretched));
        assert!(later.is_up_to_date("ID", &stretched));
    }
}
