//! Sends one kind of request over many connections, in a closed or an open loop, and measures the latencies.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{Error, Result};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::io::{self, Instant, now};
use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};

use crate::client::{Client, Response, trusting};
use crate::multipart;
use crate::sign::{Body, Signer, Signing};

/// The time limit of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause of a connection after it has failed.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// The kind of request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Put,
    Get,
    Head,
    Multipart,
    Copy,
    Delete,
    List,
}

/// The flags of a workload.
#[derive(clap::Args)]
pub struct Flags {
    /// Address of the server, such as 127.0.0.1:9000
    endpoint: SocketAddr,
    #[arg(long, env = "AWS_ACCESS_KEY_ID")]
    access_key: String,
    #[arg(long, env = "AWS_SECRET_ACCESS_KEY", hide_env_values = true)]
    secret_key: String,
    #[arg(long, default_value = "us-east-1")]
    region: String,
    #[arg(long, default_value = "load")]
    bucket: String,
    /// Size of each object, bytes; a GET of another size fails
    #[arg(long, default_value_t = 4096)]
    size: u64,
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..))]
    connections: u64,
    /// Number of different keys [default: one for each connection]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    keys: Option<u64>,
    /// Use keys of 48 bytes in 256 folders, as backup software does, instead of 16 hex digits
    #[arg(long, action = clap::ArgAction::Set, default_value_t = false, value_name = "BOOL")]
    long_keys: bool,
    /// Number of the first key that is written or deleted
    #[arg(long, default_value_t = 0)]
    first_key: u64,
    /// Begin no request after this time
    #[arg(long, default_value_t = 10.0)]
    seconds: f64,
    /// Send this many requests, however long that takes
    #[arg(long, conflicts_with = "seconds")]
    requests: Option<u64>,
    /// Open loop: schedule this many requests a second, and count each latency from the scheduled time
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
    #[arg(long, value_enum, default_value = "chunks")]
    signing: Signing,
    /// Use HTTPS, and trust the certificate in this PEM file
    #[arg(long, value_name = "FILE", value_parser = trusting)]
    tls_cert: Option<Arc<rustls::ClientConfig>>,
    /// Read only this many bytes of each object, from a random offset
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    range: Option<u64>,
    /// Number of equal parts of a multipart upload; it must divide the size
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    parts: u64,
}

impl Flags {
    /// The length of the response to a GET, bytes.
    fn read_bytes(&self) -> u64 {
        self.range.unwrap_or(u64::MAX).min(self.size)
    }
}

/// The result of a run. Only requests that succeeded count, except in `errors`.
#[derive(serde::Serialize)]
pub struct Report {
    requests: u64,
    /// The bytes of the objects, or of the listings.
    bytes: u64,
    seconds: f64,
    mean_ms: f64,
    p50_ms: f64,
    p99_ms: f64,
    max_ms: f64,
    /// The CPU time of this program.
    client_cpu_seconds: f64,
    /// The number of failed requests for each cause.
    pub errors: BTreeMap<String, u64>,
}

struct Run {
    operation: Operation,
    flags: Flags,
    body: Body,
    began: Instant,
    /// The number of requests that have begun.
    count: Cell<u64>,
    bytes: Cell<u64>,
    latencies_us: RefCell<Histogram<u64>>,
    errors: RefCell<BTreeMap<String, u64>>,
}

/// Scatters numbers without collisions (the finaliser of SplitMix64), so that keys are not written in their order.
fn scatter(mut number: u64) -> u64 {
    number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ number >> 31
}

fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

impl Run {
    /// Waits for the next request's turn. Returns its number and the time from which its latency counts; `None` at the
    /// end.
    async fn next(&self) -> Option<(u64, Instant)> {
        let number = self.count.replace(self.count.get() + 1);
        let Flags {
            seconds,
            requests,
            rate,
            ..
        } = &self.flags;
        let due = rate.map_or_else(now, |rate| {
            self.began + Duration::from_secs_f64(number as f64 / rate as f64)
        });
        if requests.map_or(
            (due.max(now()) - self.began).as_secs_f64() >= *seconds,
            |limit| number >= limit,
        ) {
            return None;
        }
        if due > now() {
            io::sleep(due - now()).await;
        }
        Some((number, due))
    }

    async fn request(
        &self,
        client: &mut Option<Client>,
        signer: &mut Signer,
        number: u64,
    ) -> Result<Response> {
        let Flags {
            endpoint,
            bucket,
            keys,
            connections,
            ..
        } = &self.flags;
        let client = match client {
            Some(client) => client,
            none => none.insert(Client::connect(*endpoint, self.flags.tls_cert.as_ref()).await?),
        };
        let is_read = matches!(
            self.operation,
            Operation::Get | Operation::Head | Operation::List
        );
        let index = if is_read {
            scatter(self.began.as_nanos() ^ number)
        } else {
            self.flags.first_key + number
        };
        let key = scatter(index % keys.unwrap_or(*connections));
        let key = if self.flags.long_keys {
            format!(
                "backups/{:02x}/{key:016x}{:016x}.pack",
                key >> 56,
                scatter(key)
            )
        } else {
            format!("{key:016x}")
        };
        let object = format!("/{bucket}/{key}");
        let (method, path, query) = match self.operation {
            Operation::Multipart => {
                let part_count = self.flags.parts;
                return multipart::upload(client, signer, &object, &self.body, part_count).await;
            }
            Operation::Copy => return self.copy(client, signer, &object).await,
            Operation::Put => ("PUT", object, String::new()),
            Operation::Get => ("GET", object, String::new()),
            Operation::Head => ("HEAD", object, String::new()),
            Operation::Delete => ("DELETE", object, String::new()),
            Operation::List => (
                "GET",
                format!("/{bucket}"),
                format!("list-type=2&start-after={}", key.replace('/', "%2F")),
            ),
        };
        let mut head = signer.head(method, &path, &query, &self.body);
        let length = self.flags.read_bytes();
        if self.operation == Operation::Get && length < self.flags.size {
            let first = scatter(index) % (self.flags.size - length + 1);
            let line = format!("range:bytes={first}-{}\r\n", first + length - 1);
            head.insert_str(head.len() - "\r\n".len(), &line);
        }
        client.send(&head, signer, &self.body).await?;
        if self.operation == Operation::Head {
            return client.receive_head().await;
        }
        client.receive().await
    }

    async fn copy(
        &self,
        client: &mut Client,
        signer: &mut Signer,
        source: &str,
    ) -> Result<Response> {
        let path = format!("{source}-copy");
        let head = signer.head_with_source("PUT", &path, "", &self.body, Some(source));
        client.send(&head, signer, &self.body).await?;
        let (response, _) = client.receive_document().await?;
        Ok(response)
    }

    /// Runs one connection.
    async fn work(self: Rc<Self>, mut signer: Signer) {
        let mut client = None;
        while let Some((number, due)) = self.next().await {
            let result = io::timeout(
                REQUEST_TIMEOUT,
                self.request(&mut client, &mut signer, number),
            )
            .await;
            let result = result.unwrap_or_else(|_| Err(Error::other("timed out")));
            client = client.filter(|_| result.as_ref().is_ok_and(|response| !response.closes));
            let cause = match result {
                Ok(Response {
                    status: 200..300,
                    body_bytes,
                    ..
                }) if self.operation == Operation::Get && body_bytes != self.flags.read_bytes() => {
                    "wrong size".to_owned()
                }
                Ok(Response {
                    status: 200..300,
                    body_bytes,
                    ..
                }) => {
                    let moved_bytes = match self.operation {
                        Operation::Put | Operation::Multipart | Operation::Copy => self.flags.size,
                        _ => body_bytes,
                    };
                    self.bytes.update(|bytes| bytes + moved_bytes);
                    self.latencies_us
                        .borrow_mut()
                        .saturating_record(due.elapsed().as_micros() as u64);
                    continue;
                }
                Ok(Response { status, .. }) => format!("status {status}"),
                Err(error) => {
                    io::sleep(RECONNECT_DELAY).await;
                    error.to_string()
                }
            };
            *self.errors.borrow_mut().entry(cause).or_default() += 1;
        }
    }
}

/// Creates the bucket. A refusal is ignored: the bucket may exist, and otherwise every write will fail.
async fn create_bucket(flags: &Flags, signer: &mut Signer) -> Result<()> {
    let mut client = Client::connect(flags.endpoint, flags.tls_cert.as_ref()).await?;
    let empty = Body::new(0, Signing::Whole);
    client
        .send(
            &signer.head("PUT", &format!("/{}", flags.bucket), "", &empty),
            signer,
            &empty,
        )
        .await?;
    client.receive().await.map(drop)
}

/// Runs a workload.
pub async fn run(operation: Operation, flags: Flags) -> Result<Report> {
    let mut signer = Signer::new(
        flags.endpoint.to_string(),
        flags.region.clone(),
        flags.access_key.clone(),
        flags.secret_key.clone(),
    );
    let mut body = Body::new(0, Signing::Whole);
    let mut body_bytes = flags.size;
    if operation == Operation::Multipart {
        if !flags.size.is_multiple_of(flags.parts) {
            return Err(Error::other(format!(
                "cannot divide {} bytes into {} equal parts: change --size or --parts",
                flags.size, flags.parts
            )));
        }
        body_bytes /= flags.parts;
    }
    if matches!(operation, Operation::Put | Operation::Multipart) {
        let created = io::timeout(REQUEST_TIMEOUT, create_bucket(&flags, &mut signer)).await;
        created
            .unwrap_or_else(|_| Err(Error::other("timed out")))
            .map_err(|error| {
                Error::other(format!(
                    "cannot create the bucket {} at {}: {error}",
                    flags.bucket, flags.endpoint
                ))
            })?;
        body = Body::new(body_bytes, flags.signing);
    }
    let latencies_us =
        RefCell::new(Histogram::new_with_max(3_600_000_000, 3).map_err(Error::other)?);
    let cpu_before = cpu_seconds();
    let (count, bytes, errors) = Default::default();
    let run = Rc::new(Run {
        operation,
        flags,
        body,
        began: now(),
        count,
        bytes,
        latencies_us,
        errors,
    });
    for task in (0..run.flags.connections)
        .map(|_| io::spawn(run.clone().work(signer.clone())))
        .collect::<Vec<_>>()
    {
        task.await;
    }
    let latencies = run.latencies_us.borrow();
    let [p50_ms, p99_ms, max_ms] =
        [0.5, 0.99, 1.0].map(|share| latencies.value_at_quantile(share) as f64 / 1000.0);
    Ok(Report {
        requests: latencies.len(),
        bytes: run.bytes.get(),
        seconds: run.began.elapsed().as_secs_f64(),
        mean_ms: latencies.mean() / 1000.0,
        p50_ms,
        p99_ms,
        max_ms,
        client_cpu_seconds: cpu_seconds() - cpu_before,
        errors: run.errors.take(),
    })
}
