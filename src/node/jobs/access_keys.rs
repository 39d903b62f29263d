//! Maintains the access keys: encrypts their secrets for a new root credential, records their use,
//! and refreshes the keys of OpenID Connect issuers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use engine::io::{Instant, now, unix_ms, yield_if_needed};
use raft::Metadata;
use raft::state::command::{ChangeKey, CommandKind, RecordKeyUse};
use raft::state::record::{KeyRecord, Member};
use s3::auth::secrets;
use s3::auth::sigv4::keys::{CredentialTable, Credentials, Secret};

use super::{Job, JobError, Next, blocking};
use crate::config::credentials::fingerprint;
use crate::limits::ISSUER_FETCH_TIMEOUT;
use crate::telemetry::metrics::JobProgress;

/// The interval at which the leader fetches the issuers' keys.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The interval at which a core looks at the keys that it has accepted.
const USE_INTERVAL: Duration = Duration::from_secs(10);
/// A use is recorded only if the last one is older than this, milliseconds. A busy key then costs a few commands an hour.
const USE_PRECISION_MS: u64 = 10 * 60 * 1000;

/// This node's root credentials: the current one, and during a change the previous one.
#[derive(Clone)]
pub struct Roots {
    /// `None` if the node does not serve S3.
    pub credentials: Option<Credentials>,
    /// The cluster's id.
    pub cluster: Vec<u8>,
    /// This node's part of the Raft group.
    pub group: raft::Node,
}

impl Roots {
    /// Returns the credentials.
    pub fn table(&self) -> Arc<CredentialTable> {
        self.credentials
            .as_ref()
            .map(|credentials| credentials.snapshot().table)
            .unwrap_or_default()
    }

    /// Returns the secret of the root credential that all members have; `None` if this node lacks it.
    pub async fn agreed(&self) -> raft::Result<Option<Secret>> {
        let signing = self.group.signing().await?;
        let table = self.table();
        let agreed = table.iter().find(|(id, secret)| {
            signing.as_ref().is_none_or(|signing| {
                signing.credential == fingerprint(&self.cluster, id, secret.expose())
            })
        });
        Ok(agreed.map(|(_, secret)| secret.clone()))
    }
}

/// Replaces a key. If the key has changed meanwhile, nothing happens, and the next step retries.
async fn replace(metadata: &Metadata, old: &KeyRecord, new: KeyRecord) -> raft::Result<()> {
    if new != *old {
        let change = ChangeKey {
            name: old.name.clone(),
            old: Some(old.clone()),
            new: Some(new),
        };
        metadata
            .commit(CommandKind::ChangeKey(Box::new(change)))
            .await?;
    }
    Ok(())
}

/// Keeps every secret encrypted for the agreed root credential. It runs on core 0.
pub struct KeySecrets {
    metadata: Metadata,
    roots: Roots,
    /// The version of the keys and the members at which no work was left. The agreed credential changes only with the members.
    idle_at: Option<(u64, Arc<Vec<Member>>)>,
}

impl KeySecrets {
    /// Creates the job.
    pub fn new(metadata: Metadata, roots: Roots) -> KeySecrets {
        KeySecrets {
            metadata,
            roots,
            idle_at: None,
        }
    }
}

impl Job for KeySecrets {
    const NAME: &'static str = "key-secrets";

    async fn step(&mut self, _: &Arc<JobProgress>) -> Result<Next, JobError> {
        let version = self.metadata.keys().version();
        let members = self.metadata.members();
        if let Some((idle_version, idle_members)) = &self.idle_at
            && *idle_version == version
            && Arc::ptr_eq(idle_members, &members)
        {
            return Ok(Next::Idle);
        }
        let keys = self.metadata.keys().all();
        let table = self.roots.table();
        let mut unusable = Vec::new();
        let agreed = if keys.is_empty() {
            None
        } else {
            self.roots.agreed().await?
        };
        if let Some(root) = &agreed {
            for old in &keys {
                let mut new = None;
                for (index, pair) in old.pairs.iter().enumerate() {
                    if secrets::decrypt(root, pair).is_some() {
                        continue;
                    }
                    let secret = table
                        .iter()
                        .find_map(|(_, other)| secrets::decrypt(other, pair));
                    match secret {
                        Some(secret) => {
                            let encrypted = secrets::encrypt(root, &pair.access_key_id, &secret);
                            let record = new.get_or_insert_with(|| KeyRecord::clone(old));
                            record.pairs[index].encrypted_secret = encrypted;
                        }
                        None if index == 0 => unusable.push(&old.name),
                        None => {}
                    }
                }
                match new {
                    Some(new) => replace(&self.metadata, old, new).await?,
                    None => yield_if_needed().await,
                }
            }
        }
        if let Some(name) = unusable.first() {
            return Err(format!(
                "cannot decrypt the secret of the access key {name} (keys affected: {}), because \
                 the root credential has changed: restart a node with the previous credential in \
                 HAMSTER_OLD_ACCESS_KEY_ID and HAMSTER_OLD_SECRET_ACCESS_KEY, or run `hamster key \
                 rotate`",
                unusable.len()
            )
            .into());
        }
        self.idle_at = Some((version, members));
        Ok(Next::Idle)
    }
}

/// Records when the keys that this core has accepted were last used. It runs on every core.
pub struct KeyUse {
    metadata: Metadata,
    checked_at: Instant,
    /// The names whose use is yet to be compared with the record.
    pending: BTreeSet<String>,
}

impl KeyUse {
    /// Creates the job.
    pub fn new(metadata: Metadata) -> KeyUse {
        KeyUse {
            metadata,
            checked_at: now(),
            pending: BTreeSet::new(),
        }
    }

    async fn record(&self, names: &[String]) -> raft::Result<()> {
        let mut outdated = Vec::new();
        for (name, last_use) in names.iter().zip(self.metadata.last_uses(names).await?) {
            if last_use.is_none_or(|used_ms| used_ms.abs_diff(unix_ms()) > USE_PRECISION_MS) {
                outdated.push(name.clone());
            }
        }
        if !outdated.is_empty() {
            let command = RecordKeyUse { names: outdated };
            self.metadata
                .commit(CommandKind::RecordKeyUse(command))
                .await?;
        }
        Ok(())
    }
}

impl Job for KeyUse {
    const NAME: &'static str = "key-use";

    async fn step(&mut self, _: &Arc<JobProgress>) -> Result<Next, JobError> {
        if self.checked_at.elapsed() < USE_INTERVAL {
            return Ok(Next::Idle);
        }
        self.checked_at = now();
        self.pending.append(&mut self.metadata.keys().take_used());
        while !self.pending.is_empty() {
            let names: Vec<String> = self
                .pending
                .iter()
                .take(RecordKeyUse::NAMES_MAX)
                .cloned()
                .collect();
            match self.record(&names).await {
                Ok(()) => {}
                // An election or a lost quorum is not this job's fault, and health reports it. The names stay pending.
                Err(
                    error @ (raft::Error::Unavailable(_)
                    | raft::Error::OutcomeUnknown
                    | raft::Error::OutcomeLost),
                ) => {
                    tracing::debug!(%error, "cannot record the use of access keys now");
                    break;
                }
                Err(error) => return Err(error.into()),
            }
            for name in &names {
                self.pending.remove(name);
            }
        }
        Ok(Next::Idle)
    }
}

/// Fetches the JSON Web Key Set of an OpenID Connect issuer, and blocks meanwhile. `ca` has the trusted CA certificates as PEM, or is
/// empty for those of the system.
pub type FetchIssuerKeys = fn(issuer: &str, ca: &str) -> Result<String, String>;

/// Refreshes the issuers' keys in the records of roles. It works only while this node is the leader.
pub struct IssuerKeys {
    metadata: Metadata,
    group: raft::Node,
    fetch_keys: FetchIssuerKeys,
    refreshed_at: Instant,
}

impl IssuerKeys {
    /// Creates the job.
    pub fn new(metadata: Metadata, group: raft::Node, fetch_keys: FetchIssuerKeys) -> IssuerKeys {
        IssuerKeys {
            metadata,
            group,
            fetch_keys,
            refreshed_at: now(),
        }
    }
}

impl Job for IssuerKeys {
    const NAME: &'static str = "oidc-keys";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        if self.refreshed_at.elapsed() < REFRESH_INTERVAL || !self.group.is_leader() {
            return Ok(Next::Idle);
        }
        self.refreshed_at = now();
        let keys = self.metadata.keys().all();
        let sources: BTreeSet<_> = keys.iter().filter_map(|key| issuer_and_ca(key)).collect();
        let fetch_keys = self.fetch_keys;
        let mut fetched = BTreeMap::new();
        for (issuer, ca) in sources {
            let source = (issuer.clone(), ca.clone());
            let result = blocking(ISSUER_FETCH_TIMEOUT, move || Ok(fetch_keys(&issuer, &ca))).await;
            match result.and_then(|keys| Ok(keys?)) {
                Ok(jwks) => {
                    fetched.insert(source, jwks);
                }
                Err(why) => progress.fail(&format_args!(
                    "cannot refresh the keys of the issuer {}, so its previous keys stay in use: \
                     {why}",
                    source.0
                )),
            }
        }
        for old in &keys {
            if let Some(jwks) = issuer_and_ca(old).and_then(|source| fetched.get(&source)) {
                let mut new = KeyRecord::clone(old);
                if let Some(trust) = &mut new.web_identity {
                    trust.jwks.clone_from(jwks);
                }
                replace(&self.metadata, old, new).await?;
            }
        }
        Ok(Next::Idle)
    }
}

/// Returns the issuer and the CA from which a role's keys are fetched; `None` if the key is not
/// such a role, or its issuer's keys are static.
fn issuer_and_ca(key: &KeyRecord) -> Option<(String, String)> {
    let trust = key.web_identity.as_ref()?;
    if trust.is_static {
        return None;
    }
    Some((trust.issuer.clone(), trust.ca.clone()))
}
