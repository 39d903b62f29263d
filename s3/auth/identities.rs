//! Finds the secret and the identity of an access key id: a root credential, an access key, or a
//! session.
//!
//! Sessions are not stored. The session token describes the session, and ends with a MAC. The MAC and the session's
//! secret derive from the secret of the session's access key, and from a salt that only the cluster knows. Therefore
//! only the cluster can issue tokens, and a session becomes invalid together with its access key. (The root credentials
//! have no salt, so their sessions derive from the root secret alone.)

use std::cell::Cell;
use std::hash::BuildHasher;
use std::rc::Rc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use engine::FixedState;
use engine::lru::LruCache;
use prost::Message;
use raft::metadata::KeyTable;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::sigv4::keys::{CredentialTable, Credentials, Secret, Snapshot, sign};
use crate::error::{Code, S3Error, S3Result};
use crate::iam::person::Person;
use crate::iam::policy::{Holder, Policy};
use crate::iam::principal::{Identity, Principal, Session};

/// The memory for the identities that a core has parsed, in bytes.
const CACHE_BYTES: usize = 8 << 20;
/// The maximum length of a session token, in bytes.
const TOKEN_BYTES_MAX: usize = 8 << 10;
/// The length of the MAC at the end of a decoded session token, in bytes.
const MAC_BYTES: usize = 16;
/// The length of a session's secret before it is encoded as 40 hexadecimal digits, in bytes.
const SESSION_SECRET_BYTES: usize = 20;
/// The first byte of a decoded session token.
const TOKEN_VERSION: u8 = 1;
/// A shorter secret may have been chosen by a person, and so could be guessed. Generated secrets
/// have 40 bytes.
const STRONG_SECRET_BYTES: usize = 32;

/// The contents of a session token. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SessionToken {
    /// The session's own access key id.
    #[prost(string, tag = "1")]
    pub access_key_id: String,
    /// The access key id of the key whose permissions the session has.
    #[prost(string, tag = "2")]
    pub key_id: String,
    /// The access key id of the key that requested the session, if it differs from `key_id`.
    #[prost(string, optional, tag = "3")]
    pub caller_id: Option<String>,
    /// The name that the client chose.
    #[prost(string, tag = "4")]
    pub name: String,
    /// When the session began, in milliseconds since 1970.
    #[prost(uint64, tag = "5")]
    pub issued_ms: u64,
    /// When the session ends, in milliseconds since 1970.
    #[prost(uint64, tag = "6")]
    pub expires_ms: u64,
    /// The session policy.
    #[prost(string, optional, tag = "7")]
    pub policy: Option<String>,
    /// The subject of the web identity token.
    #[prost(string, optional, tag = "8")]
    pub subject: Option<String>,
    /// The person's names from the web identity token. Set only since generation 8 of the cluster's format, because it
    /// changes the value of `aws:userid`.
    #[prost(message, optional, tag = "9")]
    pub person: Option<Person>,
}

impl SessionToken {
    /// Describes a new session of the key with the access key id `key_id`.
    pub fn new(key_id: &str, name: &str, now_ms: u64, duration_s: u64) -> SessionToken {
        SessionToken {
            access_key_id: format!("ASIA{:016X}", engine::io::random_u128() as u64),
            key_id: key_id.to_owned(),
            name: name.to_owned(),
            issued_ms: now_ms,
            expires_ms: (now_ms / 1000 + duration_s) * 1000,
            ..SessionToken::default()
        }
    }
}

/// The holder of an access key id.
#[derive(Clone, Debug)]
pub struct Signer {
    /// The secret access key.
    pub secret: Secret,
    /// The signer's identity. Trust it only after the signature has been verified.
    pub principal: Principal,
}

/// One core's lookup table of all credentials.
pub struct Identities {
    roots: Credentials,
    snapshot: Snapshot,
    keys: KeyTable,
    /// Parsed identities, keyed by access key id or session token. They are valid as long as `keys` has the version
    /// `cached_version`.
    cache: LruCache<CachedIdentity>,
    cached_version: u64,
    /// The hash of the access key id whose short secret the last lookup used; see [`Identities::take_guessable`].
    guessable: Cell<Option<u64>>,
}

#[derive(Clone)]
struct CachedIdentity {
    secret: Secret,
    identity: Rc<Identity>,
    guessable: Option<u64>,
}

fn unknown_key(access_key: &str) -> S3Error {
    Code::InvalidAccessKeyId.field("AWSAccessKeyId", access_key)
}

impl Identities {
    /// Creates a lookup table of the root credentials and the access keys.
    pub fn new(roots: Credentials, keys: KeyTable) -> Identities {
        Identities {
            snapshot: roots.snapshot(),
            roots,
            keys,
            cache: LruCache::new(CACHE_BYTES),
            cached_version: 0,
            guessable: Cell::new(None),
        }
    }

    /// Empties the cache if any credentials have changed. Returns the new root credentials if the change affects them.
    pub(super) fn refresh(&mut self) -> Option<&CredentialTable> {
        let has_new_roots = self.roots.refresh(&mut self.snapshot);
        let version = self.keys.version();
        if has_new_roots || version != self.cached_version {
            self.cache.clear();
            self.cached_version = version;
        }
        has_new_roots.then_some(&self.snapshot.table)
    }

    /// Finds the signer of a request with this access key id and session token.
    ///
    /// # Errors
    /// Fails if the id is unknown, revoked or expired, if its secret cannot be decrypted, or if the token is invalid,
    /// has expired or does not belong to the id.
    pub fn find(&mut self, access_key: &str, token: Option<&[u8]>, now_s: u64) -> S3Result<Signer> {
        self.refresh();
        self.guessable.set(None);

        let token = token.filter(|token| !token.is_empty());
        if token.is_none()
            && let Some((access_key, secret)) = self.snapshot.table.get(access_key)
        {
            self.note_use(&access_key, secret);
            return Ok(Signer {
                secret: secret.clone(),
                principal: Principal::Root(access_key),
            });
        }

        let cache_key = token.unwrap_or(access_key.as_bytes());
        let CachedIdentity {
            secret,
            identity,
            guessable,
        } = match self.cache.get(cache_key) {
            Some(entry) => entry,
            None => {
                let (secret, identity, policy_bytes) = match token {
                    Some(token) => self.session(token)?,
                    None => self.key(access_key)?,
                };
                let entry = CachedIdentity {
                    secret,
                    identity: Rc::new(identity),
                    guessable: self.guessable.get(),
                };
                // An estimate: parsed policies are much larger than their text.
                let memory_bytes = 1024 + 16 * policy_bytes;
                self.cache
                    .insert(cache_key, entry.clone(), memory_bytes, |_| true);
                entry
            }
        };
        self.guessable.set(guessable);

        // Reject expired credentials, and credentials that are used in the wrong way. The cache holds both keys and
        // sessions, so check that the entry is of the kind that the request claims. A role signs only through its
        // sessions.
        let is_expired = identity.expires_ms.is_some_and(|ms| ms <= now_s * 1000);
        match token {
            Some(_) if identity.session.is_none() || *identity.access_key != *access_key => {
                Err(Code::InvalidToken.into())
            }
            Some(_) if is_expired => Err(Code::ExpiredToken.into()),
            None if identity.session.is_some() || identity.is_role => Err(unknown_key(access_key)),
            None if is_expired => Err(Code::InvalidAccessKeyId
                .with("The access key has expired, or is disabled.")
                .field("AWSAccessKeyId", access_key)),
            _ => Ok(Signer {
                secret,
                principal: Principal::Key(identity),
            }),
        }
    }

    /// If the last [`Identities::find`] used a secret that is short enough to be guessed, returns the hash of its
    /// access key id, and forgets it.
    ///
    /// The response to such a request lets the client test a guess of the secret, even if it only says whether a
    /// session token is valid.
    pub fn take_guessable(&self) -> Option<u64> {
        self.guessable.take()
    }

    /// Notes the use of a secret for [`Identities::take_guessable`].
    fn note_use(&self, access_key: &str, secret: &Secret) {
        if secret.expose().len() < STRONG_SECRET_BYTES {
            self.guessable.set(Some(FixedState.hash_one(access_key)));
        }
    }

    /// Encodes and signs a session token, and returns its text.
    ///
    /// # Errors
    /// Fails if an access key on which the session depends is unknown.
    pub fn issue(&self, token: &SessionToken) -> S3Result<String> {
        let bytes = [&[TOKEN_VERSION][..], &token.encode_to_vec()].concat();
        let mac = sign(&self.session_key(token, &bytes)?[..], b"token");
        Ok(URL_SAFE_NO_PAD.encode([&bytes[..], &mac[..MAC_BYTES]].concat()))
    }

    /// Returns the credentials of a new session, and the text of its token.
    ///
    /// # Errors
    /// Fails if an access key on which the session depends is unknown, has expired or cannot be decrypted.
    pub fn begin_session(&mut self, token: &SessionToken) -> S3Result<(Signer, String)> {
        self.refresh();
        let text = self.issue(token)?;
        let signer = self.find(
            &token.access_key_id,
            Some(text.as_bytes()),
            token.issued_ms / 1000,
        )?;
        Ok((signer, text))
    }

    /// Returns the secret of a root credential or a key, and the salt of its sessions.
    fn secret(&self, access_key: &str) -> S3Result<(Secret, Vec<u8>)> {
        if let Some((_, secret)) = self.snapshot.table.get(access_key) {
            self.note_use(access_key, secret);
            return Ok((secret.clone(), Vec::new()));
        }

        let key = self
            .keys
            .with_id(access_key)
            .ok_or_else(|| unknown_key(access_key))?;
        let pair = key
            .pairs
            .iter()
            .find(|pair| pair.access_key_id == access_key)
            .ok_or_else(|| unknown_key(access_key))?;

        let Some(secret) = self.snapshot.table.root_keys().decrypt_pair(pair) else {
            return Err(Code::InvalidAccessKeyId.with(
                "The server cannot decrypt this key's secret. An operator should run \
                 `hamster status`.",
            ));
        };
        self.note_use(access_key, &secret);
        Ok((secret, pair.session_salt.clone()))
    }

    /// Parses the policies of a root credential or a key. Also returns the length of their text.
    fn identity(&self, access_key: &str) -> S3Result<(Identity, usize)> {
        if let Some((access_key, _)) = self.snapshot.table.get(access_key) {
            return Ok((Identity::of_root(access_key), 0));
        }

        let key = self
            .keys
            .with_id(access_key)
            .ok_or_else(|| unknown_key(access_key))?;

        // Each entry of `--read` and `--write` appears twice in the generated policy.
        let entries = key.read.iter().chain(&key.write);
        let shorthand_bytes: usize = entries.map(|entry| 64 + 2 * entry.len()).sum();
        let text_bytes = key.policy.len() + shorthand_bytes;

        let identity = Identity::in_table(&self.keys, &key, access_key.into());
        let identity = identity.ok_or_else(|| unknown_key(access_key))?;
        let user = identity
            .owner
            .as_ref()
            .and_then(|_| self.keys.user_of(&key));
        Ok((identity, text_bytes + user.map_or(0, |it| it.policy.len())))
    }

    /// Returns the secret and the identity of an access key, and the length of its policies' text.
    fn key(&self, access_key: &str) -> S3Result<(Secret, Identity, usize)> {
        let (secret, _) = self.secret(access_key)?;
        let (identity, policy_bytes) = self.identity(access_key)?;
        Ok((secret, identity, policy_bytes))
    }

    /// Derives the cryptographic key of one session from its encoded token, and from the secrets of the access keys on
    /// which the session depends.
    fn session_key(&self, token: &SessionToken, encoded: &[u8]) -> S3Result<Zeroizing<[u8; 32]>> {
        let mut key = sign(b"hamster session", encoded);
        for id in [&token.key_id].into_iter().chain(&token.caller_id) {
            let (secret, salt) = self
                .secret(id)
                .map_err(|_| unknown_key(&token.access_key_id))?;
            key = sign(&sign(secret.expose(), &key[..])[..], &salt);
        }
        Ok(key)
    }

    /// Verifies a session token. Returns the session's secret and identity, and the length of its
    /// policies' text.
    fn session(&self, text: &[u8]) -> S3Result<(Secret, Identity, usize)> {
        if text.len() > TOKEN_BYTES_MAX {
            return Err(Code::InvalidToken.into());
        }

        let decoded = URL_SAFE_NO_PAD
            .decode(text)
            .map_err(|_| Code::InvalidToken)?;
        let (encoded, mac) = decoded
            .split_last_chunk::<MAC_BYTES>()
            .ok_or(Code::InvalidToken)?;
        let token = encoded
            .strip_prefix(&[TOKEN_VERSION])
            .and_then(|bytes| SessionToken::decode(bytes).ok());
        let token = token.ok_or(Code::InvalidToken)?;

        // Verify the MAC first, so that a forged token cannot make the server parse policies.
        let key = self.session_key(&token, encoded)?;
        if !bool::from(sign(&key[..], b"token")[..MAC_BYTES].ct_eq(mac)) {
            return Err(Code::InvalidToken.into());
        }

        let (mut identity, bytes) = self.identity(&token.key_id)?;
        // The key that requested the session, if it differs from the key whose permissions the session has.
        let assuming_key = match &token.caller_id {
            Some(id) => {
                let (caller, _policy_bytes) = self.identity(id)?;
                Some(caller)
            }
            None => None,
        };
        let caller = assuming_key.as_ref().unwrap_or(&identity);

        // A session expires no later than either of these keys.
        let expiry_times = [
            identity.expires_ms,
            caller.expires_ms,
            Some(token.expires_ms),
        ];
        let expires_ms = expiry_times.into_iter().flatten().min();

        let trust = self
            .keys
            .with_id(&token.key_id)
            .and_then(|key| key.web_identity.clone());
        let (trust, subject) = trust.zip(token.subject).unzip();
        identity.session = Some(Session {
            name: token.name,
            token: text.to_vec(),
            caller: subject.unwrap_or_else(|| caller.name.to_string()),
            issued_ms: token.issued_ms,
            policy: token.policy.map(|text| Policy::stored(&text, Holder::Key)),
            web_identity: trust.map(|trust| (trust.issuer, trust.audience)),
            person: token.person,
        });
        if let Some(caller) = assuming_key {
            identity.records.extend(caller.records);
        }
        identity.access_key = token.access_key_id.into();
        identity.expires_ms = expires_ms;

        let secret = Zeroizing::new(hex::encode(
            &sign(&key[..], b"secret")[..SESSION_SECRET_BYTES],
        ));
        Ok((Secret::new(secret.as_str()), identity, bytes + text.len()))
    }
}
