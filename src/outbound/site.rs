//! The client of an S3 server that holds replicas. The [copier](crate::copier) moves the bytes.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use engine::blob::RateLimiter;
use futures_lite::future::BoxedLocal;
use md5::{Digest, Md5};
use raft::state::record::{LockMode, S3Server, TargetServer, VersionRecord, VersionSummary};
use s3::REPLICA_HEADER;
use s3::http::time::iso8601_string;
use s3::replica::ReplicaBucket;
use zeroize::Zeroizing;

use super::pool::Pool;
use super::{client_config, hamster, local, other};
use crate::config::credentials::Credentials;
use crate::copier::attributes::{Attributes, Governance, Tag};
use crate::copier::client::{Client, DELETE_MARKER, Failure, Outcome, Patience, header};
use crate::copier::copy::{Copier, Original};
use crate::copier::listing::{Lister, Version};
use crate::copier::placement::Placement;
use crate::copier::remote::RemoteBucket;
use crate::jobs::consumers::destination::{
    Action, KeyPage, Replica, ReplicaKind, Site, SiteError, Step, Target,
};
use crate::limits::LARGE_COPY_BYTES;
use crate::net::http::Signer;
use crate::net::tls_client;
use crate::web::Gateway;

const SMALL_COPY_THREADS: usize = 48;
const LARGE_COPY_THREADS: usize = 8;
/// Probes have threads of their own, because copies that hang would hide an outage.
const PROBE_THREADS: usize = 4;
/// The replicator repeats failed steps. A limit on bandwidth may slow a transfer down to any rate that a server accepts, and a
/// transfer that stalls fails by the client's own limit.
const PATIENCE: Patience = Patience {
    rate_min: 1024,
    pauses_ms: &[],
};
/// The maximum number of pages that one listing of a replica may have.
pub(super) const PAGES_MAX: u64 = 100;
/// The maximum number of objects that one call lists.
const LISTED_MAX: usize = 999;

/// The root elements of the responses to a probe. A server that ignores its parameter lists the bucket.
const S3_DOCUMENTS: [&str; 3] = [
    "<VersioningConfiguration",
    "<ObjectLockConfiguration",
    "<ListBucketResult",
];

/// The client of one server.
pub struct S3Site {
    small_copies: Pool,
    large_copies: Pool,
    probes: Pool,
    server: Arc<Server>,
}

struct Server {
    target: Target,
    local: Client,
    /// Made on first use, because that reads the system's certificates.
    remote: OnceLock<Result<Client, String>>,
    /// A rate of 0 stands for no limit.
    limiter: RateLimiter,
    /// Set by each probe of a server that is no Hamster.
    is_aws: AtomicBool,
}

impl S3Site {
    pub fn new(target: Target, gateway: Gateway) -> S3Site {
        S3Site {
            small_copies: Pool::new("replicate", SMALL_COPY_THREADS),
            large_copies: Pool::new("replicate-large", LARGE_COPY_THREADS),
            probes: Pool::new("replicate-probe", PROBE_THREADS),
            server: Arc::new(Server {
                target,
                local: local::client(gateway).with_patience(PATIENCE),
                remote: OnceLock::new(),
                limiter: RateLimiter::new(0),
                is_aws: AtomicBool::new(false),
            }),
        }
    }

    fn call<T: Send + 'static>(
        &self,
        pool: &Pool,
        call: impl FnOnce(&Server, &dyn Fn() -> bool) -> Outcome<T> + Send + 'static,
    ) -> BoxedLocal<Result<T, SiteError>> {
        let server = self.server.clone();
        let result = pool.run(move |is_abandoned| call(&server, is_abandoned));
        Box::pin(async move {
            let outcome = result
                .await
                .unwrap_or_else(|error| Err(Failure::Transport(error)));
            outcome.map_err(|failure| SiteError {
                is_transient: failure.is_transient(),
                text: failure.to_string(),
            })
        })
    }
}

impl Site for S3Site {
    fn probe(&self, bucket: Option<String>) -> BoxedLocal<Result<Option<Replica>, SiteError>> {
        self.call(&self.probes, move |server, _| match bucket {
            Some(bucket) => server.probe(&bucket).map(Some),
            None => server.check_key().map(|()| None),
        })
    }

    fn apply(&self, step: Step) -> BoxedLocal<Result<bool, SiteError>> {
        let pool = match &step.action {
            Action::Copy { version, .. } if version.size >= LARGE_COPY_BYTES => &self.large_copies,
            Action::Copy { .. } | Action::Delete(_) => &self.small_copies,
        };
        self.call(pool, move |server, is_abandoned| {
            server.apply(&step, is_abandoned)
        })
    }

    fn list(
        &self,
        bucket: String,
        prefix: String,
        after: String,
    ) -> BoxedLocal<Result<KeyPage, SiteError>> {
        self.call(&self.small_copies, move |server, _| {
            let lister = Lister::new(server.remote()?, &bucket, false)
                .under(&prefix)
                .after(&after)
                .within_pages(PAGES_MAX);
            let mut keys = Vec::new();
            for history in lister.take(LISTED_MAX) {
                let history = history?;
                // A server that ignores `start-after` would keep the verification at its first page.
                if history.key <= after {
                    return Err(Failure::Invalid(
                        "the server lists its keys in another order than S3".to_owned(),
                    ));
                }
                keys.push(history.key);
            }
            let is_last = keys.len() < LISTED_MAX;
            Ok(KeyPage { keys, is_last })
        })
    }

    fn shows(
        &self,
        bucket: String,
        kind: ReplicaKind,
        key: String,
        version: VersionSummary,
    ) -> BoxedLocal<Result<bool, SiteError>> {
        self.call(&self.small_copies, move |server, _| {
            let headers = match server
                .remote()?
                .call("HEAD", &bucket, &key, &[])
                .fetch_headers()
            {
                Ok(headers) => headers,
                Err(failure) if failure.is(DELETE_MARKER) || failure.status() == Some(404) => {
                    return Ok(false);
                }
                Err(failure) => return Err(failure),
            };
            Ok(match kind {
                ReplicaKind::Hamster => {
                    header(&headers, "x-amz-version-id") == Some(&version.public_id())
                }
                ReplicaKind::Versioned | ReplicaKind::Unversioned => {
                    other::describes_copy(&headers, &version)
                }
            })
        })
    }

    fn set_bandwidth(&self, bytes_per_second: u64) {
        self.server.limiter.set_rate(bytes_per_second);
    }
}

impl Server {
    fn settings(&self) -> Result<&S3Server, String> {
        match &self.target.record.server {
            Some(TargetServer::S3(settings)) => Ok(settings),
            _ => Err("the target is no S3 server".to_owned()),
        }
    }

    fn remote(&self) -> Outcome<&Client> {
        let client = self.remote.get_or_init(|| {
            let settings = self.settings()?;
            let pair = Credentials {
                access_key_id: settings.access_key_id.clone(),
                secret_access_key: Zeroizing::new(self.target.secrets.password.clone()),
            };
            let signer = Signer::new(&pair, None, &settings.region);
            let agent = tls_client::agent(client_config().build(), &self.target.record.ca)?;
            let mut client = Client::new(settings.endpoint.parse()?, agent, Some(signer));
            client.allow_writes();
            Ok(client.with_patience(PATIENCE).with_ca_flag("--target-ca"))
        });
        client.as_ref().map_err(|why| Failure::Invalid(why.clone()))
    }

    /// Checks that the server knows the key, which need not be allowed to list buckets.
    fn check_key(&self) -> Outcome<()> {
        match self
            .remote()?
            .call("GET", "", "", &[("max-buckets", "1")])
            .fetch()
        {
            Ok((_, document)) if document.contains("ListAllMyBucketsResult") => Ok(()),
            Ok(_) => Err(Failure::Invalid(
                "the response is not that of an S3 server".to_owned(),
            )),
            Err(failure) if failure.is("AccessDenied") => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    fn probe(&self, bucket: &str) -> Outcome<Replica> {
        let client = self.remote()?;
        let head = client
            .call("HEAD", bucket, "", &[])
            .headers([(REPLICA_HEADER, "probe")]);
        let headers = head
            .fetch_headers()
            .map_err(|failure| explain_probe(failure, bucket))?;
        if let Some(text) = header(&headers, REPLICA_HEADER) {
            let described = ReplicaBucket::parse(text).ok_or_else(|| {
                Failure::Invalid("the replica's description is malformed".to_owned())
            })?;
            if !described.is_versioned {
                return Err(Failure::Invalid(format!(
                    "the replica {bucket} needs versioning: enable it there"
                )));
            }
            return Ok(Replica {
                kind: ReplicaKind::Hamster,
                identity: described.identity,
                has_lock: described.has_lock,
                downstream: described.downstream,
            });
        }
        if header(&headers, "server") == Some("Hamster") {
            return Err(Failure::Invalid(
                "the target is a Hamster without replication: upgrade it".to_owned(),
            ));
        }
        let setting = |name| match client.call("GET", bucket, "", &[(name, "")]).fetch() {
            Ok((_, document)) if S3_DOCUMENTS.iter().any(|root| document.contains(root)) => {
                Ok(document)
            }
            Ok(_) => Err(Failure::Invalid(
                "the response is not that of an S3 server".to_owned(),
            )),
            Err(failure) if matches!(failure.status(), Some(400 | 404 | 405 | 501)) => {
                Ok(String::new())
            }
            Err(failure) => Err(failure),
        };
        let versioning = setting("versioning")?;
        if versioning.contains("<Status>Suspended<") {
            return Err(Failure::Invalid(format!(
                "the versioning of the replica {bucket} is suspended: enable it there"
            )));
        }
        let is_versioned = versioning.contains("<Status>Enabled<");
        self.is_aws.store(
            header(&headers, "server") == Some("AmazonS3"),
            Ordering::Relaxed,
        );
        let endpoint = &self.settings().map_err(Failure::Invalid)?.endpoint;
        let identity: [u8; 16] = Md5::digest(format!("{endpoint} {bucket} {is_versioned}")).into();
        Ok(Replica {
            kind: if is_versioned {
                ReplicaKind::Versioned
            } else {
                ReplicaKind::Unversioned
            },
            identity: identity.into(),
            has_lock: is_versioned
                && setting("object-lock")?.contains("<ObjectLockEnabled>Enabled<"),
            downstream: Vec::new(),
        })
    }

    fn apply(&self, step: &Step, is_abandoned: &dyn Fn() -> bool) -> Outcome<bool> {
        // MinIO drops the slash, and would overwrite the copy of another key.
        if step.key.starts_with('/')
            && step.kind != ReplicaKind::Hamster
            && !self.is_aws.load(Ordering::Relaxed)
        {
            return match step.action {
                Action::Copy { .. } => Err(Failure::Invalid(
                    "its key begins with a slash, which this server may ignore".to_owned(),
                )),
                Action::Delete(_) => Ok(false),
            };
        }
        let has_lock =
            matches!(&step.action, Action::Copy { version, .. } if version.lock.is_some());
        let before_sending = |bytes| {
            if is_abandoned() {
                return Err(io::Error::other("the copy was cancelled"));
            }
            self.limiter.acquire_blocking(bytes as usize);
            Ok(())
        };
        let copier = Copier {
            source: RemoteBucket {
                client: &self.local,
                name: &step.source,
                is_versioned: true,
                has_lock,
            },
            target: RemoteBucket {
                client: self.remote()?,
                name: &step.bucket,
                is_versioned: step.kind != ReplicaKind::Unversioned,
                has_lock,
            },
            has_opaque_etags: &AtomicBool::new(false),
            before_sending: &before_sending,
        };
        let key = &step.key;
        match &step.action {
            Action::Copy {
                version,
                is_new,
                is_restored,
                releases_hold,
            } => {
                let task = CopyTask {
                    copier: &copier,
                    key,
                    record: version,
                    version: version_of(&VersionSummary::from(&**version), version.modified_ms),
                    attributes: attributes_of(version),
                    is_new: *is_new,
                    is_restored: *is_restored,
                    releases_hold: *releases_hold,
                };
                match step.kind {
                    ReplicaKind::Hamster => hamster::copy(&task),
                    ReplicaKind::Versioned | ReplicaKind::Unversioned => other::copy(&task),
                }
            }
            Action::Delete(version) if step.kind == ReplicaKind::Hamster => {
                hamster::delete(copier.target, key, version)
            }
            Action::Delete(version) => other::delete(copier.target, key, version),
        }
    }
}

/// Gives the refusal of a HEAD, which has no message, its likely cause.
fn explain_probe(failure: Failure, bucket: &str) -> Failure {
    let cause = match failure.status() {
        Some(404) => format!("create the bucket {bucket} there"),
        Some(403) => "check the target's key, its rights and the clocks".to_owned(),
        Some(301 | 400) => "check the target's region".to_owned(),
        _ => return failure,
    };
    Failure::Invalid(format!("{failure}: {cause}"))
}

/// Returns a version as the copier describes it.
pub(super) fn version_of(summary: &VersionSummary, modified_ms: u64) -> Version {
    Version {
        id: summary.public_id(),
        modified_ms,
        size: summary.size,
        etag: summary.etag(),
        is_marker: summary.is_delete_marker,
        tags: None,
    }
}

fn attributes_of(version: &VersionRecord) -> Attributes {
    let mut tags = Vec::new();
    for tag in version.tags.iter().flat_map(|tags| &tags.all) {
        tags.push(Tag {
            key: tag.key.clone(),
            value: tag.value.clone(),
        });
    }
    tags.sort();
    let lock = version.lock.unwrap_or_default();
    let retention = lock.retention.map(|retention| {
        let mode = match retention.mode() {
            LockMode::Governance => "GOVERNANCE",
            LockMode::Compliance => "COMPLIANCE",
        };
        (mode.to_owned(), retention.until_ms)
    });
    Attributes {
        tags,
        retention,
        has_hold: lock.legal_hold == Some(true),
    }
}

/// The work of an [`Action::Copy`].
pub(super) struct CopyTask<'a> {
    pub(super) copier: &'a Copier<'a>,
    pub(super) key: &'a str,
    pub(super) record: &'a VersionRecord,
    pub(super) version: Version,
    pub(super) attributes: Attributes,
    pub(super) is_new: bool,
    pub(super) is_restored: bool,
    releases_hold: bool,
}

impl CopyTask<'_> {
    /// Copies the version with these attributes.
    pub(super) fn send(&self, attributes: &Attributes, placement: Placement<'_>) -> Outcome<()> {
        let mut parts = Vec::new();
        for blob in &self.record.blobs {
            parts.extend(blob.md5.map(|md5| (blob.size, md5.to_bytes())));
        }
        let has_parts =
            self.record.part_count > 0 && parts.len() == self.record.part_count as usize;
        let original = Original {
            key: self.key,
            version: &self.version,
            attributes: Some(attributes),
            parts: has_parts.then_some(&parts),
        };
        self.copier.copy(&original, placement).map(drop)
    }

    /// Gives an existing copy the version's tags and lock. Returns whether it had others.
    pub(super) fn update(&self, copy: &Version) -> Outcome<bool> {
        let target = self.copier.target;
        let current = target
            .attributes((self.key, copy))?
            .without_ended_retention();
        let mut desired = self.attributes.clone().without_ended_retention();
        // Whoever takes over the source must not be able to unlock the replica.
        desired.keep_stronger_lock(&current);
        if self.releases_hold {
            desired.has_hold = self.attributes.has_hold;
        }
        let is_changed = desired != current;
        if is_changed {
            // Even a change to the stricter mode needs the bypass. The date is no earlier, or it would have been kept above.
            let modes = current.retention.as_ref().zip(desired.retention.as_ref());
            let changes_mode = modes.is_some_and(|((old, _), (new, _))| old != new);
            let governance = if changes_mode {
                Governance::Bypassed
            } else {
                Governance::Respected
            };
            target.change_attributes((self.key, copy), &current, &desired, governance)?;
        }
        let wanted = self.attributes.clone().without_ended_retention().retention;
        if let (Some((mode, until_ms)), Some((copy_mode, copy_until_ms))) =
            (wanted, desired.retention)
            && (copy_until_ms < until_ms || (mode == "COMPLIANCE" && copy_mode != mode))
        {
            return Err(Failure::Invalid(format!(
                "its copy is retained in the mode {copy_mode} until {}, and cannot get this version's retention without losing \
                 some of that: give the version the stricter mode and the later date",
                iso8601_string(copy_until_ms)
            )));
        }
        Ok(is_changed)
    }
}
