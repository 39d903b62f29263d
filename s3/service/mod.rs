//! The state that the connections of one core share: the stores, the verifier, the counters, and whether the core is
//! draining. Here, to *drain* is to let the open connections finish at shutdown. It has nothing to do with `hamster
//! drain`.

pub(crate) mod access;
pub mod admission;
pub mod audit;
pub(crate) mod balancer;
pub mod counters;
pub(crate) mod deadline;
pub(crate) mod fair_semaphore;
pub mod health;
pub(crate) mod scheduler;
pub mod stages;
pub mod traffic;
pub(crate) mod upload_ledger;

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub use access::authenticate;
use access::{LoadedBucket, POLICY_CACHE_BYTES};
use admission::Admission;
use audit::Audit;
pub use balancer::{Balancer, Inbox};
use counters::Counters;
use deadline::{Deadline, Deadlines};
use engine::crypto::KeyRing;
use engine::ids::IdGenerator;
use engine::io::{self, Event};
use engine::lru::LruCache;
use engine::shard::{ClusterView, ShardStore};
use futures_lite::future::BoxedLocal;
use health::{HealthPath, Probe};
use raft::Metadata;
use raft::state::record::{BucketRecord, ReplicationRule, TargetRecord};
use stages::StageTimes;
pub use upload_ledger::UploadLedger;

use crate::accept::{Client, Connections, Throttle};
pub use crate::accept::{Peer, Port};
use crate::auth::sigv4::keys::Credentials;
use crate::auth::sigv4::{Verified, Verifier};
use crate::error::{Code, S3Result};
use crate::http::head::RequestHead;
use crate::http::proxies::TrustedProxies;
use crate::http::response::DateCache;
use crate::iam::principal::Principal;
use crate::minio;
use crate::operation::Operation;
use crate::route::{Route, bucket_of_host};

/// Returns the current TLS configuration of a port; `None` if the port is plain.
pub type TlsSource = Box<dyn Fn(Port) -> Option<Arc<rustls::ServerConfig>>>;
/// Receives each finished request, for the access log.
pub type LogSink = Box<dyn Fn(&RequestRecord<'_>)>;

/// Checks with a target whether a bucket can replicate to the replica of a rule. Returns the reason if replication is
/// certain to fail.
pub type ReplicaCheck =
    Box<dyn Fn(Arc<BucketRecord>, TargetRecord, ReplicationRule) -> BoxedLocal<Result<(), String>>>;

/// Returns whether the node is ready for requests.
pub type Readiness = Box<dyn Fn() -> bool>;

/// Returns the node's metrics in the Prometheus text format. Any client can trigger a call, so it must be cheap.
pub type MetricsSource = Box<dyn Fn() -> String>;

/// A node's S3 settings, validated once and shared by all cores.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// The region of all buckets.
    pub region: String,
    /// Whether requests may name any region. Otherwise they must name `region`.
    pub accepts_any_region: bool,
    /// The console address to which a browser on the S3 port is directed.
    pub console: ConsoleLink,
    /// Domains whose subdomains name buckets.
    pub domains: Vec<String>,
    /// Domains whose subdomains name buckets on the website port.
    pub website_domains: Vec<String>,
    /// The proxies that are trusted to state the address of a client.
    pub proxies: TrustedProxies,
    /// The path of the health checks, if they are enabled.
    pub health: Option<HealthPath>,
    /// Whether SSE-C keys are accepted over connections without TLS.
    pub sse_c_without_tls: bool,
}

/// The address of a node's console.
#[derive(Debug, Clone, Default)]
pub enum ConsoleLink {
    /// The node has no console.
    #[default]
    None,
    /// The URL that the operator has given.
    Url(String),
    /// The admin port.
    Port {
        /// The address on which the port listens.
        address: SocketAddr,
        /// Whether the port requires HTTPS.
        is_tls: bool,
    },
}

/// The inputs of [`Service::new`].
pub struct ServiceConfig {
    /// The node's S3 settings.
    pub settings: Arc<Settings>,
    /// This core's number.
    pub core: usize,
    /// When the process started, in milliseconds since 1970. The core generates no id older than this.
    pub started_ms: u64,
    /// This core's handle to the connection balancer.
    pub balancer: Balancer,
    /// The credentials that may sign requests.
    pub credentials: Credentials,
    /// The node's throttle of wrong credentials.
    pub throttle: Arc<Throttle>,
    /// The bytes that the node's uploads in progress have reserved.
    pub upload_ledger: Arc<UploadLedger>,
    /// The master keys that this node has.
    pub keys: Arc<KeyRing>,
    /// Returns the current TLS configuration of a port.
    pub tls: TlsSource,
    /// Receives each finished request, for the access log.
    pub log: LogSink,
    /// Returns whether the node is ready for requests.
    pub ready: Readiness,
    /// The metrics that anyone may read at MinIO's paths; `None` keeps them off the S3 port.
    pub public_metrics: Option<MetricsSource>,
    /// Checks with a target whether a bucket can replicate to it.
    pub check_replica: ReplicaCheck,
    /// Runs the requests of `mc admin`.
    pub minio_admin: minio::admin::Handler,
    /// Runs the requests of the IAM API that change a user.
    pub change_iam_user: crate::iam_users::Handler,
    /// Set while `credentials` does not include the cluster's root credential. Requests are then rejected, because the
    /// credential that signed them may have been revoked.
    pub has_wrong_credential: Arc<AtomicBool>,
    /// Set while the stages of requests are timed.
    pub is_traced: Arc<AtomicBool>,
}

/// The S3 front end of one core.
pub struct Service {
    pub(crate) metadata: Metadata,
    pub(crate) shard_store: ShardStore,
    /// This core's view of the nodes that store shards.
    pub cluster: ClusterView,
    /// The master keys that this node has.
    pub(crate) keys: Arc<KeyRing>,
    pub(crate) deadlines: Deadlines,
    /// This core's request and connection counters.
    pub counters: Counters,
    /// This core's queues of requests.
    pub admission: Admission,
    ids: RefCell<IdGenerator>,
    pub(crate) verifier: RefCell<Verifier>,
    throttle: Arc<Throttle>,
    pub(crate) upload_ledger: Arc<UploadLedger>,
    policies: RefCell<LruCache<LoadedBucket>>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) balancer: Balancer,
    pub(crate) connections: RefCell<Connections<Weak<Deadline>>>,
    dates: RefCell<DateCache>,
    request_prefix: u64,
    requests: Cell<u64>,
    starting: Cell<bool>,
    draining: Cell<bool>,
    drain: Event,
    tls: TlsSource,
    log: LogSink,
    ready: Readiness,
    pub(crate) public_metrics: Option<MetricsSource>,
    pub(crate) check_replica: ReplicaCheck,
    pub(crate) minio_admin: minio::admin::Handler,
    pub(crate) change_iam_user: crate::iam_users::Handler,
    has_wrong_credential: Arc<AtomicBool>,
    pub(crate) is_traced: Arc<AtomicBool>,
}

impl Service {
    /// Creates a service on top of a core's handles to the metadata and the shards.
    pub fn new(
        config: ServiceConfig,
        metadata: Metadata,
        shard_store: ShardStore,
        cluster: ClusterView,
    ) -> Rc<Service> {
        let mut ids = IdGenerator::new();
        // Discard one id, so that no later id is older than the start of the process.
        ids.next(config.started_ms, 0);

        let mut verifier = Verifier::with_keys(
            &config.settings.region,
            config.credentials,
            metadata.keys().clone(),
        );
        verifier.accepts_any_region = config.settings.accepts_any_region;

        let admission = Admission::new(shard_store.budget().memory(), metadata.debts().clone());
        let connections = Connections::new("S3", config.balancer.open_connections_max());
        Rc::new(Service {
            metadata,
            shard_store,
            cluster,
            keys: config.keys,
            deadlines: Deadlines::default(),
            counters: Counters::default(),
            admission,
            ids: RefCell::new(ids),
            verifier: RefCell::new(verifier),
            throttle: config.throttle,
            upload_ledger: config.upload_ledger,
            policies: RefCell::new(LruCache::new(POLICY_CACHE_BYTES)),
            settings: config.settings,
            balancer: config.balancer,
            connections: RefCell::new(connections),
            dates: RefCell::default(),
            // A request id has 24 random bits, then 8 bits for the core, then a count of 32 bits. The core and the
            // count distinguish the requests of a process, and the random bits distinguish processes.
            request_prefix: ((io::random_u64() << 8) | config.core as u64) << 32,
            requests: Cell::new(0),
            starting: Cell::new(false),
            draining: Cell::new(false),
            drain: Event::new(),
            tls: config.tls,
            log: config.log,
            ready: config.ready,
            public_metrics: config.public_metrics,
            check_replica: config.check_replica,
            minio_admin: config.minio_admin,
            change_iam_user: config.change_iam_user,
            has_wrong_credential: config.has_wrong_credential,
            is_traced: config.is_traced,
        })
    }

    /// Stops accepting connections, closes each connection after its current request, and waits until all are closed or
    /// `limit` has passed. Then aborts the remaining connections. Returns whether all of them closed in time.
    pub async fn drain(&self, limit: Duration) -> bool {
        self.draining.set(true);
        self.drain.notify();

        let deadline = io::now() + limit;
        while self.counters.connections.get() > 0 && io::now() < deadline {
            // An idle connection has nothing to wait for.
            self.deadlines.expire_idle();
            io::sleep(Duration::from_millis(10)).await;
        }

        self.deadlines.expire_all();
        self.counters.connections.get() == 0
    }

    /// Sets whether the node is starting. While it is, health checks are answered and S3 requests
    /// get 503.
    pub fn set_starting(&self, starting: bool) {
        self.starting.set(starting);
    }

    /// Returns the reason why the node currently rejects S3 requests, if it does.
    pub(crate) fn unavailable_reason(&self) -> Option<&'static str> {
        if self.starting.get() {
            return Some("The node is starting. Try again.");
        }
        if self.metadata.has_failed_check() {
            return Some(
                "This node's metadata has failed its consistency check. Try again. If the error persists, \
                 run `hamster status`.",
            );
        }
        let is_wrong = self.has_wrong_credential.load(Ordering::Relaxed);
        is_wrong.then_some(
            "This node was not started with the cluster's root credentials. Try another node.",
        )
    }

    pub(crate) fn draining(&self) -> bool {
        self.draining.get()
    }

    pub(crate) async fn drain_begun(&self) {
        self.drain.wait().await;
        // A notification wakes only one waiter, so pass it on to the next.
        self.drain.notify();
    }

    pub(crate) fn tls(&self, port: Port) -> Option<Arc<rustls::ServerConfig>> {
        (self.tls)(port)
    }

    /// Whether SSE-C keys are accepted from a peer.
    pub(crate) fn allows_sse_c(&self, peer: Peer) -> bool {
        self.settings.sse_c_without_tls || peer.tls_version.is_some()
    }

    /// The fingerprint of the master key for new blobs, if the cluster encrypts.
    pub(crate) fn master_key(&self) -> Option<u64> {
        self.metadata
            .encryption()
            .map(|encryption| encryption.master)
    }

    /// Whether new requests should be sent here.
    pub(crate) fn is_ready(&self) -> bool {
        !self.draining() && (self.ready)()
    }

    /// The health check that a request asks for; `None` for an S3 request.
    pub(crate) fn probe(&self, head: &RequestHead) -> Option<Probe> {
        self.settings
            .health
            .as_ref()?
            .probe(head, &self.settings.domains)
    }

    /// Whether a request from `peer` arrived over TLS: either at this port, or at a trusted proxy that reports so.
    pub(crate) fn is_secure(&self, peer: Peer, head: &RequestHead) -> bool {
        match self.forwarded_protocol(peer, head) {
            Some(protocol) => protocol.eq_ignore_ascii_case(b"https"),
            None => peer.tls_version.is_some(),
        }
    }

    /// Returns the protocol between the client and `peer`, if `peer` is a trusted proxy and reports the protocol.
    pub(crate) fn forwarded_protocol<'a>(
        &self,
        peer: Peer,
        head: &'a RequestHead,
    ) -> Option<&'a [u8]> {
        if !peer.is_trusted(&self.settings.proxies) {
            return None;
        }
        let protocols = head.header_all("x-forwarded-proto").last()?;
        let last = protocols.rsplit(|byte| *byte == b',').next()?;
        Some(last.trim_ascii())
    }

    pub(crate) fn route(&self, head: &RequestHead) -> S3Result<Route> {
        Route::of(head, &self.settings.domains)
    }

    pub(crate) async fn verify<'a>(
        &self,
        head: &RequestHead,
        client: impl Fn() -> Client<'a>,
        now_s: u64,
        barrier: access::Barrier,
    ) -> S3Result<Verified> {
        let host_bucket = bucket_of_host(head.host(), &self.settings.domains);
        self.authenticate(client, barrier, |verifier| {
            verifier.verify(head, host_bucket, now_s)
        })
        .await
    }

    /// Verifies a request that was verified before, against the access keys that this core knows now.
    pub(crate) fn verify_again(&self, head: &RequestHead, now_s: u64) -> S3Result<Verified> {
        let host_bucket = bucket_of_host(head.host(), &self.settings.domains);
        self.verifier.borrow_mut().verify(head, host_bucket, now_s)
    }

    pub(crate) fn region(&self) -> String {
        self.settings.region.clone()
    }

    pub(crate) fn date(&self) -> [u8; 29] {
        *self.dates.borrow_mut().at(io::unix_ms() / 1000)
    }

    /// Returns a new UUIDv7, which is greater than all that this core has issued.
    pub(crate) fn new_id(&self, now_ms: u64) -> [u8; 16] {
        self.ids.borrow_mut().next(now_ms, io::random_u128())
    }

    pub(crate) fn next_request_id(&self) -> RequestId {
        let count = self.requests.get();
        self.requests.set(count.wrapping_add(1));
        RequestId::new(self.request_prefix.wrapping_add(count & 0xffff_ffff))
    }

    /// Counts a finished request for its access key and its bucket. `authorised_bucket` is the bucket that was loaded
    /// to authorise the request.
    pub(crate) fn count_traffic(
        &self,
        record: &RequestRecord<'_>,
        port: Port,
        authorised_bucket: Option<&LoadedBucket>,
    ) {
        let bucket = match authorised_bucket {
            Some(bucket) => Some(bucket.record.name.as_str()),
            // The request created its bucket, or was rejected early, for example under overload. Consult only the
            // cache: a bucket that is in use is cached, and a rejection must not cost a read of the store.
            None => {
                let name = record.bucket.as_deref();
                name.filter(|name| self.metadata.cached_bucket(name).is_some())
            }
        };

        let mut tallies = self.counters.traffic.borrow_mut();
        tallies.count(record, port, bucket);
    }

    pub(crate) fn record_request(&self, record: &RequestRecord<'_>) {
        self.counters.count(record);
        (self.log)(record);
    }
}

/// The id of one request: 16 hexadecimal digits.
#[derive(Clone, Copy, Debug)]
pub struct RequestId([u8; 16]);

impl RequestId {
    fn new(number: u64) -> RequestId {
        let mut text = [0; 16];
        for (index, digit) in text.iter_mut().enumerate() {
            *digit = b"0123456789ABCDEF"[(number >> (60 - 4 * index)) as usize & 15];
        }
        RequestId(text)
    }

    /// The digits.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default()
    }
}

/// One finished request, for the counters and the access log.
#[derive(Debug)]
pub struct RequestRecord<'a> {
    /// The request id, as sent in `x-amz-request-id`.
    pub request_id: RequestId,
    /// The request head; `None` if no head could be parsed.
    pub head: Option<&'a RequestHead>,
    /// The client's address.
    pub peer: Option<SocketAddr>,
    /// The caller, once its signature has been verified.
    pub principal: Principal,
    /// Why the request, or an object that it lists, was denied.
    pub denial: Option<String>,
    /// Details that the handler recorded for the access log.
    pub audit: Audit,
    /// The operation; `None` if the request maps to none.
    pub operation: Option<Operation>,
    /// The bucket, if the request names one.
    pub bucket: Option<String>,
    /// The object key, if the request has one.
    pub key: Option<String>,
    /// The error code, if the request failed.
    pub error: Option<Code>,
    /// HTTP status of the response.
    pub status: u16,
    /// The time from the end of the head to the end of the response.
    pub duration: Duration,
    /// Bytes of the request body on the wire.
    pub bytes_in: u64,
    /// Bytes of the response on the wire.
    pub bytes_out: u64,
    /// The time spent in each stage, if the request was traced.
    pub stages: Option<Box<StageTimes>>,
}

impl<'a> RequestRecord<'a> {
    pub(crate) fn begin(
        head: &'a RequestHead,
        peer: Option<SocketAddr>,
        request_id: &RequestId,
    ) -> RequestRecord<'a> {
        RequestRecord {
            head: Some(head),
            peer,
            ..RequestRecord::unparsed(0, request_id)
        }
    }

    /// Creates the record of a request whose head could not be parsed. Only the status and the
    /// request id are set.
    pub(crate) fn unparsed(status: u16, request_id: &RequestId) -> RequestRecord<'a> {
        RequestRecord {
            request_id: *request_id,
            head: None,
            peer: None,
            principal: Principal::Anonymous,
            denial: None,
            audit: Audit::default(),
            operation: None,
            bucket: None,
            key: None,
            error: None,
            status,
            duration: Duration::ZERO,
            bytes_in: 0,
            bytes_out: 0,
            stages: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::zip;

    use super::*;
    use crate::test_support::on_a_node;

    /// Regression: the first waiter consumed the notification, so the core's other listeners kept
    /// accepting.
    #[test]
    fn the_drain_wakes_all_waiters() {
        on_a_node(async |service, _| {
            let both = zip(service.drain_begun(), service.drain_begun());
            let woken = io::timeout(Duration::from_secs(10), both);
            let (woken, _) = zip(woken, service.drain(Duration::ZERO)).await;
            assert!(woken.is_ok());
        });
    }
}
