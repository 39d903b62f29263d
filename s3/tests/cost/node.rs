//! The node under test: one core with in-memory metadata, and the stored state that cases refer to.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use engine::drives::Disk;
use engine::io::{self, Listener, Stream};
use engine::shard::{self, ClusterView, ShardStore};
use engine::transport::link_pool::Links;
use raft::GroupConfig;
use raft::metadata::KeyTable;
use raft::state::command::{ChangeSettings, CommandKind};
use raft::state::kv::MemoryKv;
use s3::auth::identities::{Identities, SessionToken};
use s3::auth::sigv4::keys::{Credentials, Secret};
use s3::http::proxies::TrustedProxies;
use s3::service::{Balancer, Service, ServiceConfig, Settings};

use crate::request::{REGION, Request, Signer, Signing};
use crate::shapes::Case;

const ACCESS_KEY: &str = "tester";
const SECRET: &str = "the secret of the cost fuzzer's root credential";
/// The number of empty parts in the open upload of `bucket/upload`.
const PARTS: usize = 2000;
/// The number of those parts that are uploaded at the same time.
const PARTS_AT_ONCE: usize = 50;
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(300);

/// A running node. It has the object `bucket/key`, an open upload, and the empty bucket `scratch`.
#[derive(Clone)]
pub struct Node {
    address: SocketAddr,
    /// The id of the open upload of `bucket/upload`.
    pub upload_id: String,
}

fn credentials() -> Credentials {
    Credentials::single(ACCESS_KEY, Secret::new(SECRET))
}

fn root() -> Signer {
    Signer {
        access_key: ACCESS_KEY.to_owned(),
        secret: SECRET.to_owned(),
        token: None,
    }
}

/// Returns a session of the root credential with this policy.
fn session(policy: &str) -> Signer {
    let session = SessionToken {
        access_key_id: "ASIASESSION".to_owned(),
        key_id: ACCESS_KEY.to_owned(),
        name: "session".to_owned(),
        expires_ms: io::unix_ms() + 3_600_000,
        policy: Some(policy.to_owned()),
        ..SessionToken::default()
    };
    let mut identities = Identities::new(credentials(), KeyTable::default());
    let token = identities.issue(&session).unwrap();
    let secret = identities
        .find(&session.access_key_id, Some(token.as_bytes()), 0)
        .unwrap()
        .secret;
    let secret = String::from_utf8(secret.expose().to_vec()).unwrap();
    Signer {
        access_key: session.access_key_id,
        secret,
        token: Some(token),
    }
}

/// Returns the request by which the fixed part of the budget is measured.
pub fn small_put() -> Vec<u8> {
    Request::new("PUT", "/scratch/small")
        .body("small")
        .encode(Signing::Header, &root())
}

/// Starts a node, runs `test` on its core, and stops the node.
pub fn run(test: impl AsyncFnOnce(&Node)) {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let disk = Disk::new(directory.path());
    let on_fatal = Arc::new(|why: &str| panic!("{why}"));
    let config = GroupConfig::new(1, directory.path().join("raft"), disk, 1, on_fatal);
    let drives = config.drives.clone();
    let (group, mut metadata) = raft::assemble(config, Arc::new(MemoryKv::new())).unwrap();
    io::block_on(async {
        let mesh = shard::mesh_inits(1).pop().unwrap();
        let shards = ShardStore::open(mesh, drives, |config| config)
            .await
            .unwrap();
        let metadata = metadata.pop().unwrap().start(&shards);
        let group = group.start(async { Ok(()) }).await.unwrap();
        lift_audit_limit(&metadata).await;
        let (balancer, inbox) = Balancer::for_cores(1, 1000).pop().unwrap();
        let cluster = ClusterView::new(shards.clone(), Links::none());
        let service = Service::new(service_config(balancer), metadata, shards.clone(), cluster);
        let listener = Listener::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let mut node = Node {
            address: listener.local_addr().unwrap(),
            upload_id: String::new(),
        };
        s3::serve(&service, vec![(s3::service::Port::S3, listener)], inbox);
        node.populate().await;
        test(&node).await;
        shards.close().await;
        group.stop().await.unwrap();
    })
    .unwrap();
}

/// Each case stores a policy, and a long run would exceed the root credential's rate of changes.
async fn lift_audit_limit(metadata: &raft::Metadata) {
    let change = ChangeSettings {
        audit_limit_bytes: Some(1 << 40),
        ..ChangeSettings::default()
    };
    let command = CommandKind::ChangeSettings(Box::new(change));
    metadata.wait_until_loaded().await;
    metadata.commit(command).await.unwrap();
}

fn service_config(balancer: Balancer) -> ServiceConfig {
    // The fuzzer acts as a proxy, so that each case can come from an address of its own.
    let proxies = TrustedProxies::new(vec!["127.0.0.0/8".parse().unwrap()]);
    ServiceConfig {
        settings: Arc::new(Settings {
            region: REGION.to_owned(),
            proxies,
            ..Settings::default()
        }),
        core: 0,
        started_ms: io::unix_ms(),
        balancer,
        credentials: credentials(),
        throttle: Arc::default(),
        upload_ledger: Arc::default(),
        keys: Arc::default(),
        tls: Box::new(|_| None),
        log: Box::new(|_| {}),
        ready: Box::new(|| true),
        public_metrics: None,
        check_replica: Box::new(|_, _, _| Box::pin(async { Ok(()) })),
        change_iam_user: Box::new(|_| {
            Box::pin(async { Err(s3::error::Code::NotImplemented.into()) })
        }),
        minio_admin: Box::new(|_| Box::pin(async { Err(s3::error::Code::NotImplemented.into()) })),
        has_wrong_credential: Arc::default(),
        is_traced: Arc::default(),
    }
}

impl Node {
    async fn populate(&mut self) {
        self.require(Request::new("PUT", "/bucket")).await;
        self.require(Request::new("PUT", "/scratch")).await;
        self.require(Request::new("PUT", "/bucket/key").body("content"))
            .await;
        let created = self
            .require(Request::new("POST", "/bucket/upload?uploads"))
            .await;
        self.upload_id = created
            .split("UploadId>")
            .nth(1)
            .unwrap()
            .trim_end_matches("</")
            .to_owned();
        let tasks: Vec<_> = (1..=PARTS_AT_ONCE)
            .map(|first| io::spawn(self.clone().upload_parts(first)))
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
    }

    async fn upload_parts(self, first: usize) {
        for number in (first..=PARTS).step_by(PARTS_AT_ONCE) {
            let target = format!(
                "/bucket/upload?partNumber={number}&uploadId={}",
                self.upload_id
            );
            self.require(Request::new("PUT", &target)).await;
        }
    }

    /// Stores the settings of a case, and returns the bytes of its request.
    pub async fn prepare(&self, case: &Case) -> Vec<u8> {
        self.require(Request::new("PUT", "/bucket?policy").body(&case.bucket_policy))
            .await;
        if let Some(cors) = &case.cors {
            self.require(Request::new("PUT", "/bucket?cors").body(cors))
                .await;
        }
        let signer = case.session_policy.as_deref().map_or_else(root, session);
        case.request.encode(case.signing, &signer)
    }

    /// Sends a request of the root credential, which must succeed. Returns the whole reply.
    async fn require(&self, request: Request) -> String {
        let mut reply = String::new();
        let bytes = request.encode(Signing::Header, &root());
        let (status, _) = self
            .exchange(&bytes, |bytes| reply += &String::from_utf8_lossy(bytes))
            .await;
        assert!(
            (200..300).contains(&status),
            "{} {}?{}: {reply}",
            request.method,
            request.path,
            request.query
        );
        reply
    }

    /// Sends a request on a new connection, and passes the bytes of the reply to `sink`. Returns
    /// its status and its length.
    pub async fn exchange(&self, request: &[u8], mut sink: impl FnMut(&[u8])) -> (u16, usize) {
        let exchange = async {
            let mut stream = Stream::connect(self.address).await.unwrap();
            stream.write_all(request).await.unwrap();
            let mut buffer = [0; 16 << 10];
            let mut status = 0;
            let mut length = 0;
            loop {
                let count = stream.read(&mut buffer).await.unwrap();
                if count == 0 {
                    return (status, length);
                }
                if length == 0 {
                    status = std::str::from_utf8(&buffer[9..12])
                        .unwrap()
                        .parse()
                        .unwrap();
                }
                length += count;
                sink(&buffer[..count]);
            }
        };
        io::timeout(EXCHANGE_TIMEOUT, exchange)
            .await
            .expect("the node did not answer")
    }
}
