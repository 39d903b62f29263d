//! Holds the root credentials, and caches the SigV4 signing keys derived from any secret.
//!
//! Secrets and keys are zeroised on drop and never printed. A signature computed here leaves this
//! module only as the result of `matches`, so every comparison is constant-time.
//!
//! The credential table may be replaced while the node runs. Each core keeps a reference to the table that it saw last
//! (a [`Snapshot`]), and checks for a newer table on every request. No request that arrives after
//! [`Credentials::replace`] returns is therefore verified against the old table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use hmac::{Hmac, KeyInit, Mac};
use parking_lot::Mutex;
use sha2::Sha256;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::auth::secrets::RootKeys;

type HmacSha256 = Hmac<Sha256>;

/// The secret of an access key: wiped on drop, never printed. Clones share it.
#[derive(Clone)]
pub struct Secret(Arc<Zeroizing<String>>);

impl Secret {
    /// Wraps a secret.
    pub fn new(secret: impl Into<String>) -> Secret {
        Secret(Arc::new(Zeroizing::new(secret.into())))
    }

    /// Returns the secret's bytes, for key derivation.
    pub fn expose(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// Compares two secrets in a time that depends only on their lengths.
    pub(super) fn equals(&self, other: &Secret) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.expose().ct_eq(other.expose()).into()
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// An immutable map from the access key ids of the root credentials to their secrets.
#[derive(Debug, Default)]
pub struct CredentialTable {
    secrets: BTreeMap<Arc<str>, Secret>,
    root_keys: RootKeys,
}

impl CredentialTable {
    /// Looks up an access key id. Returns a shared copy of the id, and its secret.
    pub fn get(&self, access_key: &str) -> Option<(Arc<str>, &Secret)> {
        self.secrets
            .get_key_value(access_key)
            .map(|(key, secret)| (key.clone(), secret))
    }

    /// Returns all access keys with their secrets.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Secret)> {
        self.secrets.iter().map(|(key, secret)| (&**key, secret))
    }

    /// Returns the keys that decrypt the secrets in the metadata.
    pub fn root_keys(&self) -> &RootKeys {
        &self.root_keys
    }
}

/// A node's replaceable credential table. Clones share the table and all see a replacement.
#[derive(Debug, Clone, Default)]
pub struct Credentials(Arc<VersionedTable>);

#[derive(Debug, Default)]
struct VersionedTable {
    /// Incremented on each replacement, so that checking for a new table takes no lock.
    version: AtomicU64,
    table: Mutex<Arc<CredentialTable>>,
}

/// A table and its version.
#[derive(Debug)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Snapshot {
    version: u64,
    pub table: Arc<CredentialTable>,
}

impl Credentials {
    /// Creates a table from access key ids and their secrets.
    pub fn new(pairs: impl IntoIterator<Item = (String, Secret)>) -> Credentials {
        let credentials = Credentials::default();
        credentials.replace(pairs);
        credentials
    }

    /// Creates a table with a single access key.
    pub fn single(access_key: impl Into<String>, secret: Secret) -> Credentials {
        Credentials::new([(access_key.into(), secret)])
    }

    /// Adds the keys that decrypt the secrets in the metadata.
    #[must_use]
    pub fn with_root_keys(self, root_keys: RootKeys) -> Credentials {
        let secrets = self.snapshot().table.secrets.clone();
        self.set(CredentialTable { secrets, root_keys });
        self
    }

    /// Replaces all access keys atomically.
    pub fn replace(&self, pairs: impl IntoIterator<Item = (String, Secret)>) {
        let secrets = pairs
            .into_iter()
            .map(|(key, secret)| (Arc::from(key), secret))
            .collect();
        let root_keys = self.snapshot().table.root_keys.clone();
        self.set(CredentialTable { secrets, root_keys });
    }

    fn set(&self, table: CredentialTable) {
        let mut current = self.0.table.lock();
        *current = Arc::new(table);
        self.0.version.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns a snapshot of the current table.
    pub fn snapshot(&self) -> Snapshot {
        let current = self.0.table.lock();
        Snapshot {
            version: self.0.version.load(Ordering::SeqCst),
            table: current.clone(),
        }
    }

    /// Updates a snapshot; returns true if it was stale.
    pub fn refresh(&self, snapshot: &mut Snapshot) -> bool {
        let stale = self.0.version.load(Ordering::SeqCst) != snapshot.version;
        if stale {
            *snapshot = self.snapshot();
        }
        stale
    }
}

/// A signing key, kept as an HMAC that has already absorbed the key. Starting from that state saves two of four SHA-256
/// blocks. The `zeroize` feature of the hash crates wipes it on drop, which a test below checks.
#[derive(Clone)]
pub struct SigningKey(HmacSha256);

impl SigningKey {
    /// Derives the key for a day, a region and the service s3.
    pub fn derive(secret: &Secret, day: &str, region: &str) -> SigningKey {
        SigningKey::derive_for(secret, day, region, "s3")
    }

    /// Derives the key for a day, a region and a service.
    pub fn derive_for(secret: &Secret, day: &str, region: &str, service: &str) -> SigningKey {
        let mut seed = Zeroizing::new(Vec::with_capacity(4 + secret.expose().len()));
        seed.extend_from_slice(b"AWS4");
        seed.extend_from_slice(secret.expose());

        let mut key = sign(&seed, day.as_bytes());
        for part in [region.as_bytes(), service.as_bytes(), b"aws4_request"] {
            key = sign(&key[..], part);
        }
        SigningKey(new_mac(&key[..]))
    }

    /// Returns a MAC initialised with this key.
    pub(crate) fn mac(&self) -> HmacSha256 {
        self.0.clone()
    }
}

impl std::fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SigningKey(..)")
    }
}

fn new_mac(key: &[u8]) -> HmacSha256 {
    // HMAC accepts keys of any length; the error type exists for other MACs.
    HmacSha256::new_from_slice(key).expect("HMAC takes keys of any length")
}

/// Computes HMAC-SHA256.
pub(crate) fn sign(key: &[u8], text: &[u8]) -> Zeroizing<[u8; 32]> {
    let mut mac = new_mac(key);
    mac.update(text);
    Zeroizing::new(mac.finalize().into_bytes().into())
}

/// Feeds several pieces to the MAC.
pub(crate) fn update(mac: &mut HmacSha256, pieces: &[&[u8]]) {
    for piece in pieces {
        mac.update(piece);
    }
}

/// Compares `claimed` with the MAC's result in constant time.
pub(crate) fn matches(mac: HmacSha256, claimed: &[u8; 32]) -> bool {
    let computed_mac: [u8; 32] = mac.finalize().into_bytes().into();
    words(&computed_mac).ct_eq(&words(claimed)).into()
}

/// Converts a MAC to words for comparison. `subtle` compares one element at a time, so four words are quicker than 32
/// bytes.
fn words(bytes: &[u8; 32]) -> [u64; 4] {
    let (chunks, _) = bytes.as_chunks::<8>();
    std::array::from_fn(|index| u64::from_ne_bytes(chunks[index]))
}

/// A cache of signing keys, with one entry per access key, day and region. A lookup must also match the secret from
/// which the key was derived.
///
/// Only known access keys get an entry, and only for days within the lifetime of a presigned URL. The cache is bounded
/// nevertheless.
#[derive(Debug, Default)]
pub struct SigningKeyCache {
    recent: Vec<Entry>,
    /// The entry that is replaced next, once the cache is full.
    next: usize,
}

#[derive(Debug)]
struct Entry {
    access_key: Arc<str>,
    secret: Secret,
    day: String,
    region: String,
    key: SigningKey,
}

impl SigningKeyCache {
    /// The maximum number of cached keys.
    pub const MAX: usize = 64;

    /// Returns the key for this access key and day, deriving it on a cache miss.
    pub fn get(
        &mut self,
        access_key: &Arc<str>,
        secret: &Secret,
        day: &str,
        region: &str,
    ) -> SigningKey {
        let cached = self.recent.iter().find(|entry| {
            entry.day == day
                && entry.access_key == *access_key
                && entry.region == region
                && entry.secret.equals(secret)
        });
        if let Some(entry) = cached {
            return entry.key.clone();
        }

        let key = SigningKey::derive(secret, day, region);
        let entry = Entry {
            access_key: access_key.clone(),
            secret: secret.clone(),
            day: day.to_owned(),
            region: region.to_owned(),
            key: key.clone(),
        };

        if self.recent.len() < Self::MAX {
            self.recent.push(entry);
        } else {
            self.recent[self.next] = entry;
            self.next = (self.next + 1) % Self::MAX;
        }
        key
    }

    /// Keeps only the signing keys whose access key id and secret are in `table`. The table holds only the root
    /// credentials, so the signing keys of other callers are evicted too, and are derived again on their next use.
    pub fn retain_current(&mut self, table: &CredentialTable) {
        self.recent.retain(|entry| {
            table
                .get(&entry.access_key)
                .is_some_and(|(_, secret)| secret.equals(&entry.secret))
        });
    }
}

#[cfg(test)]
mod tests {
    use zeroize::ZeroizeOnDrop;

    use super::*;

    const SECRET: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";

    /// Compiles only if these types wipe their contents. An HMAC is two states of its hash, each of
    /// which wipes itself.
    #[test]
    fn secrets_and_keys_derived_from_them_are_wiped_on_drop() {
        fn wiped<T: ZeroizeOnDrop>(_: &T) {}
        wiped(&*Secret::new(SECRET).0);
        wiped(&sign(b"key", b"text"));
        wiped(&Sha256::default());
        wiped(&sha1::Sha1::default());
    }

    #[test]
    fn nothing_that_holds_a_secret_prints_it() {
        let secret = Secret::new(SECRET);
        let mut keys = SigningKeyCache::default();
        let key = keys.get(&Arc::from("ID"), &secret, "20130524", "us-east-1");
        let credentials = Credentials::single("ID", secret.clone());
        let snapshot = credentials.snapshot();
        let shown =
            format!("{secret:?} {key:?} {keys:?} {credentials:?} {credentials:#?} {snapshot:?}");
        assert!(
            shown.contains("ID")
                && shown.contains("Secret(..)")
                && shown.contains("SigningKey(..)"),
            "{shown}"
        );
        assert!(
            !shown.contains(&SECRET[..8]) && !shown.contains("119, 74"),
            "{shown}"
        );
    }

    /// Regression test: the cache was keyed by access key, day and region only. After a secret
    /// changed, the key derived from the old secret stayed in use for the rest of the day: the old
    /// secret was accepted and the new one rejected.
    #[test]
    fn a_changed_secret_never_uses_a_key_derived_from_the_old_one() {
        let id = Arc::from("ID");
        let mut keys = SigningKeyCache::default();
        let mac = |key: SigningKey| <[u8; 32]>::from(key.mac().finalize().into_bytes());
        let mut of =
            |secret: &str| mac(keys.get(&id, &Secret::new(secret), "20130524", "us-east-1"));
        let old = of(SECRET);
        let new = of("another-secret");
        assert_ne!(old, new);
        assert_eq!((of(SECRET), of("another-secret")), (old, new));
        let credentials = Credentials::single("ID", Secret::new("another-secret"));
        keys.retain_current(&credentials.snapshot().table);
        assert_eq!(
            keys.recent.len(),
            1,
            "the key of the removed secret is wiped"
        );
    }

    #[test]
    fn every_holder_sees_a_replaced_table_at_its_next_check() {
        let credentials = Credentials::single("ID", Secret::new(SECRET));
        let elsewhere = credentials.clone();
        let mut snapshot = credentials.snapshot();
        assert!(!elsewhere.refresh(&mut snapshot));
        credentials.replace([("OTHER".to_owned(), Secret::new("s"))]);
        assert!(
            snapshot.table.get("ID").is_some(),
            "a snapshot keeps its table until refreshed"
        );
        assert!(elsewhere.refresh(&mut snapshot) && !elsewhere.refresh(&mut snapshot));
        assert!(snapshot.table.get("ID").is_none() && snapshot.table.get("OTHER").is_some());
    }

    #[test]
    fn a_mac_matches_itself_and_nothing_that_differs_by_a_bit() {
        let mac = SigningKey::derive(&Secret::new(SECRET), "20130524", "us-east-1").mac();
        let mut claimed: [u8; 32] = mac.clone().finalize().into_bytes().into();
        assert!(matches(mac.clone(), &claimed));
        for bit in 0..256 {
            claimed[bit / 8] ^= 1 << (bit % 8);
            assert!(!matches(mac.clone(), &claimed), "bit {bit}");
            claimed[bit / 8] ^= 1 << (bit % 8);
        }
    }
}
