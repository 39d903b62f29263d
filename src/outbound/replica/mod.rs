//! The client of an S3 server that holds replicas. The [copier](hamster_client::copier) moves the bytes.

mod generic;
mod hamster;
mod local;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once, OnceLock};

use engine::io::unix_ms;
use engine::rate::RateLimiter;
use futures_lite::future::BoxedLocal;
use hamster_client::copier::attributes::Governance;
use hamster_client::copier::client::{Client, Failure, Result, RetryPolicy, header};
use hamster_client::copier::copy::{Copier, Original};
use hamster_client::copier::copy_mode::CopyMode;
use hamster_client::copier::listing::{Lister, ServerKind};
use hamster_client::copier::remote::{Absence, Head, RemoteBucket};
use hamster_client::net::http::Signer;
use hamster_client::net::{replies, tls_client};
use hamster_node::changes::destination::{
    Action, KeyPage, Replica, ReplicaKind, Site, SiteError, Software, Step, Target,
};
use hamster_node::changes::versions::{AsOf, Attributes, Version};
use hamster_node::config::credentials::Credentials;
use hamster_node::limits::LARGE_COPY_BYTES;
use md5::{Digest, Md5};
use raft::state::record::{S3Server, TargetServer, VersionRecord, VersionSummary};
use s3::REPLICA_HEADER;
use s3::http::time::iso8601_string;
use s3::replica::ReplicaBucket;
use zeroize::Zeroizing;

use super::client_config;
use super::pool::Pool;
use crate::web::Gateway;

const SMALL_COPY_THREADS: usize = 48;
const LARGE_COPY_THREADS: usize = 8;
/// Listings get few threads, because their replies need much memory, and enough must remain for the copies.
const LISTING_THREADS: usize = 2;
/// A page of a listing has about this many bytes.
const PAGE_BYTES: usize = 512 << 10;
/// Probes have their own threads. Otherwise hanging copies could block the probes, and hide an outage.
const PROBE_THREADS: usize = 4;
/// Requests are not retried, because the replicator retries failed steps. The minimum rate is low, because a bandwidth
/// limit may slow a transfer down to any rate that a server accepts. A stalled transfer still fails by the client's
/// read and write timeouts.
const RETRY_POLICY: RetryPolicy = RetryPolicy {
    rate_min: 1024,
    retries: 0,
};
/// The maximum number of pages that one listing of a replica may have.
pub(super) const PAGES_MAX: u64 = 100;

/// The cause that is reported if a server has stored a copy unencrypted.
pub(super) const IGNORES_ENCRYPTION: &str = "the server has ignored a request for encryption, so \
     delete the unencrypted copies that it has stored";
/// After a server has stored a copy unencrypted, it is sent no encrypted objects for this long.
const UNENCRYPTED_PAUSE_MS: u64 = 3600 * 1000;

/// The root elements of valid responses to a probe's queries for settings. A server that ignores the query parameter
/// answers with a listing of the bucket.
const S3_DOCUMENTS: [&str; 3] = [
    "<VersioningConfiguration",
    "<ObjectLockConfiguration",
    "<ListBucketResult",
];

/// The client of one server.
pub struct S3Site {
    small_copies: Pool,
    large_copies: Pool,
    listings: Pool,
    probes: Pool,
    server: Arc<Server>,
}

struct Server {
    target: Target,
    local: Client,
    /// The client of the server. It is created on first use, because creating it reads the system's certificates.
    remote: OnceLock<Result<Client, String>>,
    /// The bandwidth limit. A rate of 0 means no limit.
    limiter: RateLimiter,
    listing_warning: Once,
    /// When the server last stored a copy unencrypted without the operator's consent, in milliseconds since 1970.
    unencrypted_ms: AtomicU64,
}

impl S3Site {
    pub fn new(target: Target, gateway: Gateway) -> S3Site {
        S3Site {
            small_copies: Pool::new("replicate", SMALL_COPY_THREADS),
            large_copies: Pool::new("replicate-large", LARGE_COPY_THREADS),
            listings: Pool::new("replicate-list", LISTING_THREADS),
            probes: Pool::new("replicate-probe", PROBE_THREADS),
            server: Arc::new(Server {
                target,
                local: local::client(gateway).with_retry_policy(RETRY_POLICY),
                remote: OnceLock::new(),
                limiter: RateLimiter::new(0),
                listing_warning: Once::new(),
                unencrypted_ms: AtomicU64::new(0),
            }),
        }
    }

    fn call<T: Send + 'static>(
        &self,
        pool: &Pool,
        call: impl FnOnce(&Server, &dyn Fn() -> bool) -> Result<T> + Send + 'static,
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
            Action::Copy(copy) if copy.version.size >= LARGE_COPY_BYTES => &self.large_copies,
            Action::Copy(_) | Action::Delete(_) => &self.small_copies,
        };
        self.call(pool, move |server, is_abandoned| {
            server.apply(&step, is_abandoned)
        })
    }

    fn list(
        &self,
        replica: Replica,
        prefix: String,
        after: String,
    ) -> BoxedLocal<Result<KeyPage, SiteError>> {
        self.call(&self.listings, move |server, _| {
            let page = server.list(&replica, &prefix, &after)?;

            // Check the order. A server that ignores the marker would return its first page forever.
            let keys = page.key_versions.iter().map(|listed| &listed.key);
            if ![&after]
                .into_iter()
                .chain(keys)
                .is_sorted_by(|first, second| first < second)
            {
                return Err(Failure::Invalid(
                    "the server lists its keys in a different order from S3".to_owned(),
                ));
            }
            Ok(page)
        })
    }

    fn shows(
        &self,
        replica: Replica,
        key: String,
        version: VersionSummary,
    ) -> BoxedLocal<Result<bool, SiteError>> {
        self.call(&self.small_copies, move |server, _| {
            let Head::Object(headers) =
                server
                    .bucket(&replica)?
                    .head(&key, None, Absence::Confirmed)?
            else {
                return Ok(false);
            };

            Ok(match replica.kind {
                ReplicaKind::Hamster => {
                    header(&headers, "x-amz-version-id") == Some(&version.public_id())
                }
                ReplicaKind::Versioned | ReplicaKind::Unversioned => {
                    generic::describes_copy(&headers, &version)?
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
            _ => Err("the target is not an S3 server".to_owned()),
        }
    }

    fn remote(&self) -> Result<&Client> {
        let client = self.remote.get_or_init(|| {
            let settings = self.settings()?;
            let credentials = Credentials {
                access_key_id: settings.access_key_id.clone(),
                secret_access_key: Zeroizing::new(self.target.secrets.password.clone()),
            };
            let signer = Signer::new(&credentials, None, &settings.region);
            let agent = tls_client::agent(client_config().build(), &self.target.record.ca)?;
            let mut client = Client::new(settings.endpoint.parse()?, agent, Some(signer));
            client.allow_writes();
            Ok(client
                .with_retry_policy(RETRY_POLICY)
                .with_ca_flag("--target-ca"))
        });
        client.as_ref().map_err(|why| Failure::Invalid(why.clone()))
    }

    fn bucket<'a>(&'a self, replica: &'a Replica) -> Result<RemoteBucket<'a>> {
        Ok(RemoteBucket {
            client: self.remote()?,
            name: &replica.name,
            is_versioned: replica.kind != ReplicaKind::Unversioned,
            has_lock: false,
            identity: replica.is_current_hamster().then_some(replica.identity),
        })
    }

    fn list(&self, replica: &Replica, prefix: &str, after: &str) -> Result<KeyPage> {
        let RemoteBucket {
            client, identity, ..
        } = self.bucket(replica)?;
        // Limit the listing to an eighth of the memory for replies, which leaves enough for the fallback listing below.
        // If a key's versions need more pages than that, they are looked up one by one instead.
        let pages_max = PAGES_MAX.min((replies::limit() / 8 / PAGE_BYTES) as u64);
        let page = |lister: Lister<'_>| {
            let lister = lister.under(prefix).after(after).within_pages(pages_max);
            let (key_versions, is_last) = lister.with_identity(identity).page()?;
            Ok(KeyPage {
                key_versions,
                is_last,
            })
        };

        let name = &replica.name;
        let has_versions = replica.kind != ReplicaKind::Unversioned;
        let listed: Result<KeyPage> = page(match replica.software {
            Software::Hamster { .. } => {
                Lister::of_target(client, name).with_tags(ServerKind::Hamster)
            }
            Software::Minio => Lister::new(client, name, has_versions).with_tags(ServerKind::Minio),
            Software::Aws | Software::Other => Lister::new(client, name, has_versions),
        });

        // If the versions cannot be listed, fall back to listing the current objects.
        match listed {
            Err(failure) if !failure.is_transient() => {
                self.listing_warning.call_once(|| {
                    tracing::warn!(
                        target = self.target.record.name,
                        %failure,
                        "cannot list the replica's versions, so each is looked up, which is slow: \
                         the key needs s3:ListBucketVersions"
                    );
                });
                page(Lister::new(client, name, false))
            }
            listed => listed,
        }
    }

    /// Checks that the server accepts the access key. The key need not have permission to list buckets.
    fn check_key(&self) -> Result<()> {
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

    fn probe(&self, bucket: &str) -> Result<Replica> {
        let client = self.remote()?;
        let head = client
            .call("HEAD", bucket, "", &[])
            .headers([(REPLICA_HEADER, "probe")]);
        let headers = head
            .fetch_headers()
            .map_err(|failure| explain_probe(failure, bucket))?;

        // A Hamster describes its bucket in a header of the response.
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
                name: bucket.to_owned(),
                kind: ReplicaKind::Hamster,
                software: Software::Hamster {
                    generation: described.generation,
                },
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

        // Any other server must be queried for the bucket's settings.
        let setting = |name| match client.call("GET", bucket, "", &[(name, "")]).fetch() {
            Ok((_, document)) if S3_DOCUMENTS.iter().any(|root| document.contains(root)) => {
                Ok(document)
            }
            Ok(_) => Err(Failure::Invalid(
                "the response is not that of an S3 server".to_owned(),
            )),
            // A 404 without an S3 error code comes from a proxy.
            Err(failure) if failure.status() == Some(404) && failure.is("") => Err(failure),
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

        let endpoint = &self.settings().map_err(Failure::Invalid)?.endpoint;
        let identity: [u8; 16] = Md5::digest(format!("{endpoint} {bucket} {is_versioned}")).into();
        Ok(Replica {
            name: bucket.to_owned(),
            software: match header(&headers, "server") {
                Some("AmazonS3") => Software::Aws,
                Some("MinIO") => Software::Minio,
                _ => Software::Other,
            },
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

    /// Carries out a step on this thread. Returns whether the replica was changed.
    fn apply(&self, step: &Step, is_abandoned: &dyn Fn() -> bool) -> Result<bool> {
        let replica = &step.replica;
        let key = &step.key;
        let mut target = self.bucket(replica)?;

        let is_ambiguous =
            matches!(replica.software, Software::Minio | Software::Other) && is_ambiguous(key);
        let request = match &step.action {
            Action::Delete(_) if is_ambiguous => return Ok(false),
            Action::Delete(version) if replica.kind == ReplicaKind::Hamster => {
                let has_time = replica.is_current_hamster() && version.hold_changed_ms > 0;
                let as_of_ms = has_time.then_some(version.hold_changed_ms);
                return hamster::delete(target, key, version, as_of_ms);
            }
            Action::Delete(version) => return generic::delete(target, key, version),
            Action::Copy(_) if is_ambiguous => {
                return Err(Failure::Invalid(
                    "its key has an empty or a special segment, such as `..`, so this server may \
                     take it for another key"
                        .to_owned(),
                ));
            }
            Action::Copy(request) => request,
        };

        let record = &request.version;
        if replica.kind == ReplicaKind::Hamster
            && !replica.is_current_hamster()
            && record.alias.is_some()
        {
            return Err(Failure::Invalid(
                "the replica's cluster cannot keep the version id that a slow CopyObject gave this version: upgrade \
                 that cluster".to_owned(),
            ));
        }

        let before_sending = |bytes| {
            if is_abandoned() {
                return Err(io::Error::other("the copy was cancelled"));
            }
            self.limiter.acquire_blocking(bytes as usize);
            Ok(())
        };
        let needs_encryption = request.needs_encryption;
        target.has_lock = record.lock.is_some();
        let copier = Copier {
            source: RemoteBucket {
                client: &self.local,
                name: &step.source,
                is_versioned: true,
                has_lock: target.has_lock,
                identity: None,
            },
            target,
            has_opaque_etags: &AtomicBool::new(false),
            before_sending: &before_sending,
            // AWS encrypts every object anyway, and requesting SSE-S3 would override a bucket's choice of KMS.
            asks_for_encryption: needs_encryption && replica.software != Software::Aws,
        };

        let task = CopyTask {
            copier: &copier,
            key,
            record,
            version: Version {
                modified_ms: record.modified_ms,
                ..Version::from(&VersionSummary::from(record))
            },
            attributes: Attributes::from(record),
            is_new: request.is_new,
            is_restored: request.is_restored,
            releases_hold: request.releases_hold,
            needs_encryption,
            unencrypted_ms: &self.unencrypted_ms,
            as_of: if replica.is_current_hamster() {
                request.as_of
            } else {
                None
            },
        };

        match replica.kind {
            ReplicaKind::Hamster => hamster::copy(&task),
            ReplicaKind::Versioned | ReplicaKind::Unversioned => generic::copy(&task),
        }
    }
}

/// Whether a server that treats keys as paths might confuse this key with another, and overwrite the other key's copy.
fn is_ambiguous(key: &str) -> bool {
    let path = key.strip_suffix('/').unwrap_or(key);
    path.split('/')
        // MinIO stores a key that ends in a slash under a name with this suffix.
        .any(|segment| matches!(segment, "" | "." | "..") || segment.ends_with("__XLDIR__"))
}

/// Returns the failure for a version that is encrypted here, but would be unencrypted at the replica.
pub(super) fn not_encrypted(cause: impl std::fmt::Display) -> Failure {
    Failure::Invalid(format!(
        "it is encrypted at rest, so turn on encryption at the replica, or consent with `hamster target update \
         --allow-unencrypted on`: {cause}"
    ))
}

/// Adds the likely remedy to the failure of a probe. The response to a HEAD has no error message of its own.
fn explain_probe(failure: Failure, bucket: &str) -> Failure {
    let cause = match failure.status() {
        Some(404) => format!("create the bucket {bucket} there"),
        Some(403) => "check the target's key, its rights and the clocks".to_owned(),
        Some(301 | 400) => "check the target's region".to_owned(),
        _ => return failure,
    };
    Failure::Invalid(format!("{failure}: {cause}"))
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
    pub(super) needs_encryption: bool,
    unencrypted_ms: &'a AtomicU64,
    /// `None` if the replica cannot compare the times at which attributes were set.
    as_of: Option<AsOf>,
}

impl CopyTask<'_> {
    /// Copies the version with these attributes.
    pub(super) fn send(&self, attributes: &Attributes, mode: CopyMode<'_>) -> Result<()> {
        let paused_until_ms = self.unencrypted_ms.load(Ordering::Relaxed) + UNENCRYPTED_PAUSE_MS;
        if self.needs_encryption && unix_ms() < paused_until_ms {
            return Err(not_encrypted(IGNORES_ENCRYPTION));
        }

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

        match self.copier.copy(&original, mode) {
            Ok(copied) if self.needs_encryption && copied.has_lost_encryption => {
                // Stop sending encrypted objects for a while, except after a multipart upload: not every server reports
                // encryption when it completes an upload. In that case, the retry checks the copy itself.
                if !has_parts {
                    self.unencrypted_ms.store(unix_ms(), Ordering::Relaxed);
                }
                Err(not_encrypted(IGNORES_ENCRYPTION))
            }
            Err(failure) if self.copier.asks_for_encryption && failure.status() == Some(501) => {
                Err(not_encrypted(failure))
            }
            result => result.map(drop),
        }
    }

    /// Gives an existing copy the version's tags and lock. Returns whether the copy was changed.
    pub(super) fn update(&self, copy: &Version) -> Result<bool> {
        let target = self.copier.target;
        let current = target
            .attributes((self.key, copy))?
            .without_ended_retention();
        let mut desired = self.attributes.clone().without_ended_retention();
        // Never weaken the copy's lock, so that an attacker who takes over the source cannot unlock the replica.
        desired.keep_stronger_lock(&current);
        if self.releases_hold {
            desired.has_hold = self.attributes.has_hold;
        }

        // Changing the mode needs the header that bypasses governance, even to the stricter mode. The bypass cannot
        // shorten the retention, because `keep_stronger_lock` has kept any later date of the copy.
        let modes = current.retention.as_ref().zip(desired.retention.as_ref());
        let governance = if modes.is_some_and(|((old, _), (new, _))| old != new) {
            Governance::Bypassed
        } else {
            Governance::Respected
        };
        let is_changed = target.change_attributes(
            (self.key, copy),
            &current,
            &desired,
            governance,
            self.as_of,
        )?;

        // Fail if keeping the copy's retention has left it weaker than the version's, in its mode or in its date.
        let wanted = self.attributes.clone().without_ended_retention().retention;
        if let (Some((mode, until_ms)), Some((copy_mode, copy_until_ms))) =
            (wanted, desired.retention)
            && (copy_until_ms < until_ms || (mode == "COMPLIANCE" && copy_mode != mode))
        {
            return Err(Failure::Invalid(format!(
                "its copy is retained in the mode {copy_mode} until {}, and this version's retention would weaken \
                 that mode or date: give the version the stricter mode and the later date",
                iso8601_string(copy_until_ms)
            )));
        }
        Ok(is_changed)
    }
}
