//! The jobs that maintain access keys. [`KeySecrets`] re-encrypts their secrets for a new root credential or after an
//! upgrade, [`KeyUse`] records when they were last used, and [`IssuerKeys`] refreshes the keys of OpenID Connect
//! issuers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use engine::io::{Instant, now, unix_ms, yield_if_needed};
use raft::Metadata;
use raft::state::changes::read;
use raft::state::command::{
    ChangeKey, CommandKind, ConvertFingerprint, EraseOldSecrets, RecordKeyUse,
};
use raft::state::generation::STRETCHED_ROOT_GENERATION;
use raft::state::record::{KeyRecord, Member, MemberState};
use s3::auth::secrets::SecretWriter;
use s3::auth::sigv4::keys::{CredentialTable, Credentials};

use super::{Job, JobError, Next, blocking};
use crate::limits::ISSUER_FETCH_TIMEOUT;
use crate::target_secrets::TargetSecrets;
use crate::telemetry::stats::JobProgress;

/// The interval at which the leader fetches the issuers' keys.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The interval at which a core checks which keys it has accepted requests from.
const USE_INTERVAL: Duration = Duration::from_secs(10);
/// A use is recorded only if the last recorded use is older than this, milliseconds. A busy key therefore costs only a
/// few Raft commands per hour.
const USE_PRECISION_MS: u64 = 10 * 60 * 1000;

/// This node's root credentials: the current credential and, during a change, the previous credential.
#[derive(Clone)]
pub struct Roots {
    /// `None` if the node does not serve S3.
    pub credentials: Option<Credentials>,
    /// The metadata of core 0.
    pub metadata: Metadata,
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

    /// Returns the writer that encrypts secrets for the *agreed* root credential, which is the credential that all
    /// members have. Returns `None` if this node does not have that credential.
    pub async fn writer_for_agreed_root(&self) -> raft::Result<Option<SecretWriter>> {
        let signing = self.group.signing().await?;
        let table = self.table();
        let root = match &signing {
            Some(signing) => table.root_keys().find(signing),
            None => table.root_keys().0.first(),
        };
        Ok(root.map(|root| root.writer(self.metadata.generation())))
    }
}

/// Replaces a key's record. If the record has changed in the meantime, nothing happens, and the job's next step
/// retries.
async fn replace(metadata: &Metadata, old: &KeyRecord, new: KeyRecord) -> raft::Result<()> {
    if new != *old {
        let change = ChangeKey {
            name: old.name.clone(),
            old: Some(old.clone()),
            new: Some(new),
            revoked: Vec::new(),
        };
        metadata
            .commit(CommandKind::ChangeKey(Box::new(change)))
            .await?;
    }
    Ok(())
}

/// Keeps every secret encrypted for the [agreed](Roots::writer_for_agreed_root) root credential. Also converts the
/// *legacy* values, which versions 0.3 and 0.4 derived from the root secret without key stretching. Afterwards the job
/// commits a command that erases the earlier ciphertexts from the drives. It runs on core 0.
pub struct KeySecrets {
    metadata: Metadata,
    roots: Roots,
    /// This node's number.
    node: u16,
    /// Whether this job has replaced a value that may still be on the drives.
    needs_erasure: bool,
    /// Whether the job has yet to log that all secrets are re-encrypted. The operator may be waiting for that line
    /// before removing the previous root credential.
    needs_confirmation: bool,
    /// The version of the keys, and the member list, at which the job last found no work. The agreed credential changes
    /// only when the members change.
    idle_at: Option<(u64, Arc<Vec<Member>>)>,
}

/// The result of one pass over the keys.
#[derive(Default)]
struct Pass {
    has_replaced_keys: bool,
    /// The names of the keys whose current secret this node cannot decrypt.
    unusable: Vec<String>,
}

impl KeySecrets {
    /// Creates the job of the node with this number.
    pub fn new(metadata: Metadata, roots: Roots, node: u16) -> KeySecrets {
        // An earlier process may have replaced the secrets, and stopped before the erasure.
        let has_previous_root = roots.table().root_keys().0.len() > 1;
        KeySecrets {
            needs_confirmation: has_previous_root,
            metadata,
            roots,
            node,
            needs_erasure: has_previous_root,
            idle_at: None,
        }
    }

    /// Replaces the legacy fingerprint in this node's record, if it has one and the cluster's generation allows that.
    async fn convert_fingerprint(&self, members: &[Member]) -> raft::Result<()> {
        let table = self.roots.table();
        let own = members.iter().find(|member| member.number == self.node);

        if self.metadata.generation() >= STRETCHED_ROOT_GENERATION
            && own.is_some_and(has_legacy_fingerprint)
            && let Some(root) = table.root_keys().0.first()
        {
            let command = ConvertFingerprint {
                node: self.node.into(),
                fingerprint: root.fingerprint(),
            };
            self.metadata
                .commit(CommandKind::ConvertFingerprint(command))
                .await?;
        }
        Ok(())
    }

    /// Re-encrypts the secrets that are not up to date.
    async fn update_keys(&self, writer: &SecretWriter) -> raft::Result<Pass> {
        let table = self.roots.table();
        let mut pass = Pass::default();

        for old in &self.metadata.keys().all() {
            let mut new = None;
            let mut is_unusable = false;
            for (index, pair) in old.pairs.iter().enumerate() {
                let id = &pair.access_key_id;
                if writer.is_up_to_date(id, &pair.encrypted_secret) {
                    continue;
                }
                match table.root_keys().decrypt_pair(pair) {
                    Some(secret) => {
                        let record = new.get_or_insert_with(|| KeyRecord::clone(old));
                        record.pairs[index].encrypted_secret = writer.encrypt(id, &secret);
                    }
                    None => is_unusable |= old.current_pairs().any(|current| current == pair),
                }
            }
            if is_unusable {
                pass.unusable.push(old.name.clone());
            }

            match new {
                Some(new) => {
                    pass.has_replaced_keys = true;
                    replace(&self.metadata, old, new).await?;
                }
                None => yield_if_needed().await,
            }
        }
        Ok(pass)
    }

    /// Whether the agreed credential is this node's current credential, and all targets' secrets are encrypted for it.
    async fn needs_only_current_root(&self, writer: &SecretWriter) -> raft::Result<bool> {
        let table = self.roots.table();
        let roots = table.root_keys();
        let signing = self.roots.group.signing().await?;
        let agreed = signing.and_then(|signing| roots.find(&signing));
        if agreed.is_none_or(|agreed| !std::ptr::eq(agreed, &roots.0[0])) {
            return Ok(false);
        }

        let targets = self
            .metadata
            .read_applied(|rows| read::targets(rows))
            .await?;
        Ok(targets
            .iter()
            .all(|target| TargetSecrets::is_up_to_date(writer, target)))
    }

    /// Whether another node or another job has yet to convert a fingerprint or a target's secrets.
    async fn awaits_others(&self, writer: &SecretWriter, members: &[Member]) -> raft::Result<bool> {
        let is_present = |member: &&Member| member.record.state() != MemberState::Removed;
        if members
            .iter()
            .filter(is_present)
            .any(has_legacy_fingerprint)
        {
            return Ok(true);
        }

        let table = self.roots.table();
        let targets = self
            .metadata
            .read_applied(|rows| read::targets(rows))
            .await?;
        Ok(targets.iter().any(|target| {
            !TargetSecrets::is_up_to_date(writer, target)
                && TargetSecrets::decrypt(table.root_keys(), target).is_some()
        }))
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

        self.convert_fingerprint(&members).await?;
        let must_erase = self.needs_erasure || self.metadata.settings().is_converting_secrets;
        let mut writer = None;
        if must_erase || self.needs_confirmation || !self.metadata.keys().all().is_empty() {
            writer = self.roots.writer_for_agreed_root().await?;
        }
        let Some(writer) = writer else {
            self.idle_at = Some((version, members));
            return Ok(Next::Idle);
        };

        // Only a pass that replaces nothing shows that all keys are up to date.
        let pass = self.update_keys(&writer).await?;
        if pass.has_replaced_keys {
            self.needs_erasure |= writer.is_stretching();
            return Ok(Next::Wait);
        }

        let mut is_done = true;
        if must_erase {
            is_done = writer.is_stretching() && !self.awaits_others(&writer, &members).await?;
            if is_done {
                self.metadata
                    .commit(CommandKind::EraseOldSecrets(EraseOldSecrets {}))
                    .await?;
                self.needs_erasure = false;
            }
        }

        if let Some(name) = pass.unusable.first() {
            return Err(format!(
                "cannot decrypt the secret of the access key {name} (keys affected: {}), because \
                 the root credential has changed. If `hamster key list` still shows the key as unusable or disabled, \
                 restart a node with the previous credential in HAMSTER_OLD_ACCESS_KEY_ID and \
                 HAMSTER_OLD_SECRET_ACCESS_KEY, or run `hamster key rotate`. Replace the access keys of an IAM user \
                 through the IAM API",
                pass.unusable.len()
            )
            .into());
        }

        // Before generation 10, secrets are not encrypted with the stretched key and nothing is erased, so there is no
        // erasure to wait for.
        let is_erased = is_done || !writer.is_stretching();
        if self.needs_confirmation && is_erased && self.needs_only_current_root(&writer).await? {
            self.needs_confirmation = false;
            tracing::info!("the secrets of all access keys and targets were encrypted again");
        }

        is_done &= !self.needs_confirmation;
        self.idle_at = is_done.then_some((version, members));
        Ok(Next::Idle)
    }
}

fn has_legacy_fingerprint(member: &Member) -> bool {
    let signing = member.record.signing.as_ref();
    signing.is_some_and(|signing| !signing.is_stretched)
}

/// Records when the keys that this core has accepted were last used. It runs on every core.
pub struct KeyUse {
    metadata: Metadata,
    checked_at: Instant,
    /// The names of the used keys whose recorded last use has yet to be checked.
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
                // An election or a lost quorum is not a failure of this job, and the health checks report it. The names
                // stay pending.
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

/// Fetches the JSON Web Key Set of an OpenID Connect issuer. Blocks. `ca` holds the trusted CA certificates as PEM, or
/// is empty to use the system's certificates.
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

        // Fetch the keys of each issuer once, even if several roles use that issuer.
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
