//! Probes: well-behaved clients that continuously write and read at every node of a cluster, without waiting for
//! earlier requests. They find stale reads in short windows, and keep objects alive through many faults. Some use
//! SSE-C.
//!
//! Their histories are too long to search for a linearization. Every value is unique, so each read is validated
//! immediately: a value is stale if it was visible before another write began, which was itself visible before the read
//! began.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use engine::io::sim::{Random, control};
use engine::io::{Instant, now, sleep, spawn, unix_ms};
use engine::limits::SMALL_BLOB_BYTES;
use md5::{Digest, Md5};

use super::versions::LOCKED;
use super::{INVALID, NO_KEY, OK, Outcome, PARTIAL, Shared, Worker};
use crate::check::availability::Availability;
use crate::check::modified::ORDINARY_SKEW;
use crate::client::{Request, Response, element, http_date};

const BUCKET: &str = "/probes";
/// The number of keys. The first key changes most often; every third key uses SSE-C.
const KEYS: usize = 18;
/// The number of clients that read one object concurrently: several times as many as any pool has permits.
const STAMPEDE: usize = 24;

/// A write, identified among the writes of its key by its length. Length 0 stands for the absent key.
struct Write {
    length: usize,
    /// When it began, in logical time, in virtual time, and by the true wall clock.
    invoked: u64,
    began: Instant,
    unix_ms: u64,
    /// When it was first acknowledged or read, in logical time.
    visible: Option<u64>,
    /// When it was answered with an error, in logical time. It took effect before that, or never.
    failed: Option<u64>,
}

/// The size of a probe's value.
#[derive(Clone, Copy)]
pub enum BlobSize {
    /// It is stored in whole copies.
    Small,
    /// It is erasure-coded.
    Large,
}

impl BlobSize {
    fn draw(random: &mut Random) -> BlobSize {
        if random.one_in(3) {
            BlobSize::Large
        } else {
            BlobSize::Small
        }
    }
}

/// The probes of a run.
pub struct Probes {
    shared: Rc<Shared>,
    availability: Rc<Availability>,
    writes: [RefCell<Vec<Write>>; KEYS],
    in_flight: Cell<usize>,
}

fn body(key: usize, length: usize) -> Vec<u8> {
    let mut body = vec![0; length];
    Random::new((length * KEYS + key) as u64).fill(&mut body);
    body
}

fn path(key: usize) -> String {
    format!("{BUCKET}/{key:02}")
}

fn uses_sse_c(key: usize) -> bool {
    key % 3 == 2
}

fn with_sse_c(request: Request, secret: [u8; 32]) -> Request {
    request
        .header("x-amz-server-side-encryption-customer-algorithm", "AES256")
        .header(
            "x-amz-server-side-encryption-customer-key",
            STANDARD.encode(secret),
        )
        .header(
            "x-amz-server-side-encryption-customer-key-md5",
            STANDARD.encode(Md5::digest(secret)),
        )
}

fn request(method: &'static str, key: usize) -> Request {
    let request = Request::new(method, path(key));
    if uses_sse_c(key) {
        with_sse_c(request, [100 + key as u8; 32])
    } else {
        request
    }
}

impl Probes {
    /// Creates probes whose keys are all absent.
    pub fn new(shared: &Rc<Shared>, availability: &Rc<Availability>) -> Rc<Probes> {
        let absent = || Write {
            length: 0,
            invoked: 0,
            began: now(),
            unix_ms: 0,
            visible: Some(0),
            failed: None,
        };
        let writes = std::array::from_fn(|_| RefCell::new(vec![absent()]));
        Rc::new(Probes {
            shared: shared.clone(),
            availability: availability.clone(),
            writes,
            in_flight: Cell::new(0),
        })
    }

    /// Creates their bucket.
    pub async fn create_bucket(&self) -> Result<(), String> {
        let mut worker = Worker::plain(
            &self.shared,
            self.shared.any_address(&mut control::random()),
        );
        let (outcome, _) = worker
            .call(&Request::new("PUT", BUCKET.to_owned()), &[OK])
            .await;
        if outcome != Outcome::Done {
            return Err("CreateBucket failed on a new cluster".to_owned());
        }
        Ok(())
    }

    /// Runs until the clients stop: writes a key at some node, then reads it at all nodes concurrently.
    pub async fn run(self: Rc<Self>) {
        let mut random = control::random();
        let pause_ms = [500, 1000, 2000][random.index(3)];
        while !self.shared.stop.get() {
            sleep(Duration::from_millis(random.below(pause_ms))).await;
            // The last keys hardly ever change.
            let among = [1, 1, 4, KEYS][random.index(4)];
            let key = random.index(among);
            let other = random.index(KEYS);
            let size = if key > 0 {
                BlobSize::draw(&mut random)
            } else {
                BlobSize::Small
            };
            self.start(async move |probes| {
                probes.write(key, size).await;
                let servers = probes.shared.addresses.borrow().clone();
                for server in servers {
                    probes.start(async move |probes| probes.inspect(key, server).await);
                }
            });
            let server = self.shared.any_address(&mut random);
            self.start(async move |probes| probes.inspect(other, server).await);
        }
        while self.in_flight.get() > 0 {
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn start(self: &Rc<Self>, probe: impl AsyncFnOnce(&Rc<Probes>) + 'static) {
        let probes = self.clone();
        probes.in_flight.update(|count| count + 1);
        spawn(async move {
            probe(&probes).await;
            probes.in_flight.update(|count| count - 1);
        });
    }

    /// Writes some keys, one after the other.
    pub async fn write_some(&self, count: usize) {
        let mut random = control::random();
        for _ in 0..count {
            let key = random.index(KEYS);
            self.write(key, BlobSize::draw(&mut random)).await;
        }
    }

    async fn write(&self, key: usize, size: BlobSize) -> Option<usize> {
        let server = self.shared.any_address(&mut control::random());
        self.write_at(server, key, size).await
    }

    /// Writes a new value at a node. Returns its length if the write was acknowledged.
    pub async fn write_at(&self, server: SocketAddr, key: usize, size: BlobSize) -> Option<usize> {
        let mut worker = Worker::plain(&self.shared, server);
        // Values of more than 32 KiB are not cached, so every read of them needs a disk.
        let (least, spread) = match size {
            BlobSize::Large => (SMALL_BLOB_BYTES, 200 << 10),
            BlobSize::Small => ((key % 2) * (32 << 10), 1000),
        };
        let mut length = least + 1 + worker.random.index(spread);
        while self.writes[key]
            .borrow()
            .iter()
            .any(|write| write.length == length)
        {
            length += 1;
        }
        let invoked = self.shared.tick();
        let write = Write {
            length,
            invoked,
            began: now(),
            unix_ms: unix_ms(),
            visible: None,
            failed: None,
        };
        let index = self.writes[key].borrow().len();
        self.writes[key].borrow_mut().push(write);
        let request = Request {
            body: body(key, length).into(),
            ..request("PUT", key)
        };
        if worker.call(&request, &[OK]).await.0 != Outcome::Done {
            self.writes[key].borrow_mut()[index].failed = worker.over_at(invoked);
            return None;
        }
        self.writes[key].borrow_mut()[index]
            .visible
            .get_or_insert(self.shared.tick());
        Some(length)
    }

    /// Reads a key at a node by GET, HEAD or listing, or checks that a missing or wrong SSE-C key is refused.
    pub async fn inspect(&self, key: usize, server: SocketAddr) {
        let mut worker = Worker::plain(&self.shared, server);
        let keyless = Request::new("GET", path(key));
        let request = match worker.random.index(10) {
            0 if uses_sse_c(key) => {
                worker.call(&keyless, &[INVALID, NO_KEY]).await;
                return;
            }
            1 if uses_sse_c(key) => {
                let wrong_key = with_sse_c(keyless, [0; 32]);
                worker.call(&wrong_key, &[LOCKED, NO_KEY]).await;
                return;
            }
            2..4 => Request::new("GET", BUCKET.to_owned()).query("prefix", format!("{key:02}")),
            4..7 => request("HEAD", key),
            _ => request("GET", key),
        };
        self.read(&mut worker, key, &request).await;
    }

    /// Reads every key at a node.
    pub async fn read_all(&self, server: SocketAddr) -> Result<(), String> {
        let mut worker = Worker::plain(&self.shared, server);
        for key in 0..KEYS {
            if !self.read(&mut worker, key, &request("GET", key)).await {
                return Err(format!("liveness: {} can't be read at {server}", path(key)));
            }
        }
        Ok(())
    }

    /// Sends a GET, a HEAD or a listing of one key, and validates the response. Returns whether the request succeeded.
    async fn read(&self, worker: &mut Worker, key: usize, request: &Request) -> bool {
        let invoked = self.shared.tick();
        let (Outcome::Done, Some(response)) = worker.call(request, &[OK, NO_KEY]).await else {
            return false;
        };
        if let Err(what) = self.validate(key, request, &response, invoked) {
            let server = worker.client.server();
            self.shared.violation(format!(
                "{} {} at {server}: {what}",
                request.method, request.path
            ));
        }
        true
    }

    fn validate(
        &self,
        key: usize,
        request: &Request,
        response: &Response,
        invoked: u64,
    ) -> Result<(), String> {
        let number = |text: Option<&str>| text.and_then(|text| text.parse().ok()).unwrap_or(0);
        let is_list = request.path == BUCKET;
        let length = match response.status {
            200 if is_list => number(element(&response.text(), "Size")),
            200 => number(response.header("content-length")),
            _ => 0,
        };
        if length > 0 && request.method == "GET" && !is_list && response.body != body(key, length) {
            return Err(format!("wrong bytes in the value of {length} bytes"));
        }
        let mut writes = self.writes[key].borrow_mut();
        let found = writes.iter_mut().find(|write| write.length == length);
        let found = found.ok_or_else(|| format!("no client wrote a value of {length} bytes"))?;
        let visible = *found.visible.get_or_insert(self.shared.tick());
        let visible = visible.min(found.failed.unwrap_or(u64::MAX));
        // Once a wrong clock is corrected, it must not affect later writes.
        if let Some(modified_s) = response.header("last-modified").and_then(http_date)
            && found.began > self.availability.wrong_clock_until.get()
        {
            // A leader whose clocks have stood still is behind until it hears from its peers.
            let was_frozen = self.shared.history.borrow().was_frozen_since(found.invoked);
            let slack_s = if was_frozen {
                ORDINARY_SKEW.as_secs()
            } else {
                2
            };
            let possible =
                found.unix_ms / 1000 - slack_s..=unix_ms() / 1000 + ORDINARY_SKEW.as_secs() + 2;
            if !possible.contains(&modified_s.cast_unsigned()) {
                return Err(format!(
                    "Last-Modified is {modified_s}, outside {possible:?}"
                ));
            }
        }
        let replaced = |write: &&Write| {
            write.invoked > visible && write.visible.is_some_and(|at| at < invoked)
        };
        match writes.iter().rfind(replaced) {
            Some(newer) => Err(format!(
                "stale read: {length} bytes, which {} bytes had replaced",
                newer.length
            )),
            None => Ok(()),
        }
    }

    /// Checks that many concurrent range reads of one large object at one node of an idle cluster all succeed.
    pub async fn stampede(&self) -> Result<(), String> {
        let mut random = control::random();
        let key = random.index(KEYS);
        let server = self.shared.any_address(&mut random);
        let length = self
            .write(key, BlobSize::Large)
            .await
            .ok_or("liveness: a write to an idle cluster failed")?;
        let whole: Rc<[u8]> = body(key, length).into();
        let mut readers = Vec::new();
        for reader in 0..STAMPEDE {
            let mut worker = Worker::plain(&self.shared, server);
            let whole = whole.clone();
            let mut first = random.index(length);
            let mut last = (first + random.index(20_000)).min(length - 1);
            // Only a download that needs several reads pins its shards.
            if reader % 2 == 1 {
                first = 0;
                last = length - 1;
            }
            let request = request("GET", key).header("range", format!("bytes={first}-{last}"));
            readers.push(spawn(async move {
                let (_, response) = worker.call(&request, &[PARTIAL]).await;
                response.is_some_and(|response| response.body == whole[first..=last])
            }));
        }
        for reader in readers {
            if reader.await != Some(true) {
                return Err(format!(
                    "liveness: one of {STAMPEDE} concurrent range reads fails at {server}"
                ));
            }
        }
        Ok(())
    }
}
