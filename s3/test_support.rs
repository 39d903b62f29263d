//! Helpers for unit tests: an in-process node and a minimal S3 client that signs its requests.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use engine::drives::Disk;
use engine::io::{Listener, Stream, block_on, unix_ms};
use engine::shard::{self, ClusterView, ShardStore};
use engine::transport::link_pool::Links;
use hmac::Mac;
use raft::GroupConfig;
use raft::state::kv::MemoryKv;
use sha2::{Digest, Sha256};

use crate::auth::sigv4::keys::{Credentials, Secret, SigningKey, update};
use crate::http::head::RequestHead;
use crate::http::time::amz_date;
use crate::request::checksum::base64_encode;
use crate::server::serve;
use crate::service::{Balancer, Service, ServiceConfig, Settings};

const ACCESS_KEY: &str = "tester";
const SECRET: &str = "tester's secret";
const REGION: &str = "us-east-1";

/// The head of a PutObject with these header lines, each ended by CR LF.
pub fn head(headers: &str) -> RequestHead {
    let mut head = RequestHead::new();
    head.parse(format!("PUT /b/k HTTP/1.1\r\nHost: h\r\n{headers}\r\n").as_bytes())
        .unwrap()
        .unwrap();
    head
}

/// Runs `test` against a single-core node with in-memory metadata and a bucket named `bucket`.
/// Passes the service and the address of its S3 port.
pub fn on_a_node(test: impl AsyncFnOnce(Rc<Service>, SocketAddr)) {
    let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
    let disk = Disk::new(directory.path());
    let on_fatal = Arc::new(|why: &str| panic!("{why}"));
    let mut config = GroupConfig::new(1, directory.path().join("raft"), disk, 1, on_fatal);
    config.wal.segment_bytes = 256 << 10;
    let drives = config.drives.clone();
    let (node, mut metadata) = raft::assemble(config, Arc::new(MemoryKv::new())).unwrap();

    block_on(async {
        let shards = ShardStore::open(shard::mesh_inits(1).pop().unwrap(), drives, |config| config)
            .await
            .unwrap();
        let metadata = metadata.pop().unwrap().start(&shards);
        let node = node.start(async { Ok(()) }).await.unwrap();

        let (balancer, inbox) = Balancer::for_cores(1, 100).pop().unwrap();
        let config = ServiceConfig {
            settings: Arc::new(Settings {
                region: REGION.to_owned(),
                ..Settings::default()
            }),
            core: 0,
            started_ms: unix_ms(),
            balancer,
            credentials: Credentials::single(ACCESS_KEY, Secret::new(SECRET)),
            throttle: Arc::default(),
            upload_ledger: Arc::default(),
            keys: Arc::default(),
            tls: Box::new(|_| None),
            log: Box::new(|_| {}),
            ready: Box::new(|| true),
            public_metrics: None,
            check_replica: Box::new(|_, _, _| Box::pin(async { Ok(()) })),
            minio_admin: Box::new(|_| {
                Box::pin(async { Err(crate::error::Code::NotImplemented.into()) })
            }),
            change_iam_user: Box::new(|_| {
                Box::pin(async { Err(crate::error::Code::NotImplemented.into()) })
            }),
            has_wrong_credential: Default::default(),
            is_traced: Default::default(),
        };
        let cluster = ClusterView::new(shards.clone(), Links::none());
        let service = Service::new(config, metadata, shards.clone(), cluster);

        let listener = Listener::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        serve(&service, vec![(crate::service::Port::S3, listener)], inbox);

        let made = Client::connect(address)
            .await
            .request("PUT /bucket", &[], "")
            .await;
        assert!(made.0.starts_with("HTTP/1.1 200 "), "{made:?}");

        test(service, address).await;
        shards.close().await;
        node.stop().await.unwrap();
    })
    .unwrap();
}

/// Returns the scope of a credential at `time`, and the signature of `text` in that scope.
fn sign(time: &str, service: &str, text: impl FnOnce(&str) -> String) -> (String, String) {
    let scope = format!("{}/{REGION}/{service}/aws4_request", &time[..8]);
    let mut mac = SigningKey::derive_for(&Secret::new(SECRET), &time[..8], REGION, service).mac();
    update(&mut mac, &[text(&scope).as_bytes()]);
    (scope, hex::encode(mac.finalize().into_bytes()))
}

fn current_amz_date() -> String {
    String::from_utf8(amz_date(unix_ms() / 1000).to_vec()).unwrap()
}

/// Returns a signed GetSessionToken request, whose body is padded to the size of a long document.
pub fn sts_request() -> String {
    let time = current_amz_date();
    let body = format!("Action=GetSessionToken{}", "&".repeat(20_000));
    let body_hash = hex::encode(Sha256::digest(&body));
    let canonical = format!("POST\n/\n\nhost:h\nx-amz-date:{time}\n\nhost;x-amz-date\n{body_hash}");
    let hash = hex::encode(Sha256::digest(canonical));
    let (scope, signature) = sign(&time, "sts", |scope| {
        format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{hash}")
    });
    format!(
        "POST / HTTP/1.1\r\nhost: h\r\nx-amz-date: {time}\r\ncontent-length: {}\r\nauthorization: AWS4-HMAC-SHA256 \
         Credential={ACCESS_KEY}/{scope},SignedHeaders=host;x-amz-date,Signature={signature}\r\n\r\n{body}",
        body.len()
    )
}

/// Returns a request with a signed form that uploads `bucket/k`.
pub fn form_request() -> String {
    let time = current_amz_date();
    let mut conditions = vec![serde_json::json!({"bucket": "bucket"})];
    for name in [
        "$key",
        "$x-amz-algorithm",
        "$x-amz-credential",
        "$x-amz-date",
    ] {
        conditions.push(serde_json::json!(["starts-with", name, ""]));
    }
    let policy =
        serde_json::json!({"expiration": "2999-01-01T00:00:00Z", "conditions": conditions});
    let policy = base64_encode(policy.to_string().as_bytes());
    let (scope, signature) = sign(&time, "s3", |_| policy.clone());

    let mut body = String::new();
    for (name, value) in [
        ("key", "k"),
        ("policy", &policy),
        ("x-amz-algorithm", "AWS4-HMAC-SHA256"),
        ("x-amz-credential", &format!("{ACCESS_KEY}/{scope}")),
        ("x-amz-date", &time),
        ("x-amz-signature", &signature),
        ("file", "content"),
    ] {
        body +=
            &format!("--x\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n");
    }
    body += "--x--\r\n";

    format!(
        "POST /bucket HTTP/1.1\r\nhost: h\r\ncontent-type: multipart/form-data; boundary=x\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// A client with one connection.
pub struct Client {
    stream: Stream,
    received: Vec<u8>,
    version: &'static str,
}

impl Client {
    pub async fn connect(address: SocketAddr) -> Client {
        let stream = Stream::connect(address).await.unwrap();
        Client {
            stream,
            received: Vec::new(),
            version: "HTTP/1.1",
        }
    }

    /// Makes the client send HTTP/1.0 requests.
    pub fn with_http_1_0(self) -> Client {
        Client {
            version: "HTTP/1.0",
            ..self
        }
    }

    /// Sends a signed request. `line` is the method and target; the query must be sorted and
    /// URL-encoded.
    pub async fn send(&mut self, line: &str, headers: &[(&str, &str)], body: &str) {
        let request = self.signed_head(line, headers, body.len()) + body;
        self.send_text(&request).await;
    }

    /// Sends the head of a request, or a part of its body.
    pub async fn send_text(&mut self, text: &str) {
        self.stream.write_all(text.as_bytes()).await.unwrap();
    }

    /// The head of a request with a body of `length` bytes: see [`Client::send`].
    pub fn signed_head(&self, line: &str, headers: &[(&str, &str)], length: usize) -> String {
        let (method, target) = line.split_once(' ').unwrap();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let time = amz_date(unix_ms() / 1000);
        let length = length.to_string();
        let time = std::str::from_utf8(&time).unwrap();

        let mut headers = headers.to_vec();
        headers.extend([
            ("host", "h"),
            ("x-amz-date", time),
            ("content-length", &length),
        ]);
        headers.push(("x-amz-content-sha256", "UNSIGNED-PAYLOAD"));
        headers.sort_unstable();

        let names: Vec<&str> = headers.iter().map(|(name, _)| *name).collect();
        let names = names.join(";");
        let lines: String = headers
            .iter()
            .map(|(name, value)| format!("{name}:{value}\n"))
            .collect();
        let canonical = format!("{method}\n{path}\n{query}\n{lines}\n{names}\nUNSIGNED-PAYLOAD");
        let hash = hex::encode(Sha256::digest(canonical));
        let (scope, signature) = sign(time, "s3", |scope| {
            format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{hash}")
        });

        let lines = lines.replace('\n', "\r\n");
        let version = self.version;
        format!(
            "{method} {target} {version}\r\n{lines}authorization: AWS4-HMAC-SHA256 \
             Credential={ACCESS_KEY}/{scope},SignedHeaders={names},Signature={signature}\r\n\r\n"
        )
    }

    /// Reads more bytes into the buffer; returns false at the end of the stream.
    pub async fn read_more(&mut self) -> bool {
        let mut bytes = [0; 4096];
        let count = self.stream.read(&mut bytes).await.unwrap();
        self.received.extend_from_slice(&bytes[..count]);
        count > 0
    }

    async fn take(&mut self, count: usize) -> String {
        while self.received.len() < count {
            assert!(self.read_more().await, "the reply ended early");
        }
        String::from_utf8(self.received.drain(..count).collect()).unwrap()
    }

    async fn take_to(&mut self, end: &str) -> String {
        loop {
            if let Some(at) = memchr::memmem::find(&self.received, end.as_bytes()) {
                return self.take(at + end.len()).await;
            }
            assert!(self.read_more().await, "the reply ended early");
        }
    }

    /// The head of a reply.
    pub async fn head(&mut self) -> String {
        self.take_to("\r\n\r\n").await
    }

    /// The next chunk of a chunked body; the last one is empty.
    pub async fn chunk(&mut self) -> String {
        let size = self.take_to("\r\n").await;
        let size = usize::from_str_radix(size.trim_end(), 16).unwrap();
        let chunk = self.take(size + 2).await;
        chunk.strip_suffix("\r\n").unwrap().to_owned()
    }

    /// The rest of a chunked body.
    pub async fn chunks(&mut self) -> String {
        let mut all = String::new();
        loop {
            match self.chunk().await {
                chunk if chunk.is_empty() => return all,
                chunk => all.push_str(&chunk),
            }
        }
    }

    /// Reads until the server closes the connection.
    pub async fn read_to_end(&mut self) -> String {
        while self.read_more().await {}
        self.take(self.received.len()).await
    }

    /// Sends a request and returns the head and body of the reply, which must not be chunked.
    pub async fn request(
        &mut self,
        line: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> (String, String) {
        self.send(line, headers, body).await;
        let head = self.head().await;
        let length = head
            .split_once("Content-Length: ")
            .map_or("0", |(_, rest)| rest.split("\r\n").next().unwrap());
        let body = self.take(length.parse().unwrap()).await;
        (head, body)
    }
}
