//! The client workload: random S3 operations on a few keys, so that they conflict. Each operation is recorded in the
//! history, and each response is validated.

mod abuse;
mod buckets;
mod changes;
mod conditions;
mod copies;
mod deletes;
mod expiry;
mod history;
mod lists;
mod mix;
mod multipart;
mod outcome;
mod pipeline;
mod probes;
mod race;
mod retention;
mod rewinds;
mod sentinel;
mod sharing;
mod tenants;
mod uploads;
mod versions;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

pub use abuse::abuse;
pub use changes::remove_rules;
use engine::hash::ChecksumAlgorithm;
use engine::io::sim::{Random, control};
use engine::io::{sleep, timeout};
pub use mix::Op;
pub use probes::{BlobSize, Probes};
pub use race::race;
pub use retention::test_retention;
pub use rewinds::REWIND_BEGINS;
pub use sentinel::Sentinel;
pub use sharing::{BUCKET as SHARING_BUCKET, change_owners};
pub use tenants::{Tenants, check_keys};

use crate::check::availability::Availability;
use crate::check::changes::Ledger;
use crate::check::durability;
use crate::check::durability::Span;
use crate::check::linearizability::ENTRIES_MAX;
use crate::client::{Client, Payload, Request, Response, SABOTAGE_ONE_IN, SLOW_ONE_IN, http_date};
use crate::history::{Action, Entry, History};
use crate::reach;
use crate::sign::Credential;
use crate::value::{ValueId, Values};

/// The bucket of all keys.
pub const BUCKET: &str = "bucket";
/// The keys that clients may use; a run uses some of them.
pub const KEYS: [&str; 12] = [
    "a",
    "a ",
    "b/1",
    "b/2",
    "b/2/deep",
    "c c+%",
    "d-é-世界",
    "e/",
    "f//g",
    " <g>&amp;'\"",
    "z.~_",
    "zz/../zz",
];
/// Units of storage: words of a log record, sectors, pages, blocks with and without their trailer, slices, the largest
/// small blob, extents. Lengths and ends of ranges lie around multiples of them.
const UNITS: [usize; 8] = [
    8,
    512,
    4096,
    65_504,
    64 << 10,
    128 << 10,
    262_016,
    2_096_128,
];

/// Draws a length of at most `largest` within two bytes of a multiple of a unit.
fn near_boundary(random: &mut Random, largest: usize) -> usize {
    let unit = UNITS[random.index(UNITS.len())];
    (unit * random.index(5) + random.index(5))
        .saturating_sub(2)
        .min(largest)
}

/// State shared by all clients of a run.
pub struct Shared {
    /// The S3 ports of the nodes.
    pub addresses: RefCell<Vec<SocketAddr>>,
    pub keys: Vec<&'static str>,
    pub history: RefCell<History>,
    pub values: RefCell<Values>,
    /// Set when no more operations are to begin.
    pub stop: Cell<bool>,
    /// Whether the node is otherwise idle, so that it must not return 503.
    pub is_idle: Cell<bool>,
    /// Whether clients may half-close a connection before they have the response.
    pub half_closes: Cell<bool>,
    /// The operation that clients choose half of the time, in some runs.
    pub favourite: Cell<Option<Op>>,
    /// One request in this many is slow.
    pub slow_one_in: Cell<u64>,
    /// Each kind of request sabotage hits one request in this many.
    pub sabotage_one_in: Cell<u64>,
    /// When a cluster has to serve; `None` with a single node.
    pub availability: Option<Rc<Availability>>,
    /// The last value seen at each key, for conditional requests.
    seen: RefCell<BTreeMap<&'static str, ValueId>>,
    /// The keys that were the target of a copy.
    copied_to: RefCell<BTreeSet<&'static str>>,
    /// The model of the objects that share their blobs.
    owners: RefCell<sharing::Model>,
    pub largest: usize,
    /// The uploads that clients began.
    uploads: RefCell<Vec<Rc<uploads::Upload>>>,
    /// The versioned buckets that no client is using.
    versioned: RefCell<Vec<versions::VersionedBucket>>,
    /// The number of versioned buckets created so far.
    versioned_made: Cell<usize>,
    /// The access keys whose state is known.
    access_keys: RefCell<Vec<(Credential, tenants::KeyState)>>,
    /// The changes of the bucket that has notifications, once it has them.
    pub ledger: RefCell<Option<Ledger>>,
}

/// A response that needs no fault to explain it: the status and the error code, which a HEAD response lacks.
pub type Expected = (u16, &'static str);

const OK: Expected = (200, "");
const PARTIAL: Expected = (206, "");
const NO_CONTENT: Expected = (204, "");
const NO_KEY: Expected = (404, "NoSuchKey");
const NO_UPLOAD: Expected = (404, "NoSuchUpload");
const NO_PART: Expected = (400, "InvalidPart");
const NOT_MODIFIED: Expected = (304, "");
const FAILED_CONDITION: Expected = (412, "PreconditionFailed");
const CONFLICT: Expected = (409, "ConditionalRequestConflict");
const INVALID: Expected = (400, "InvalidRequest");
const NO_RANGE: Expected = (416, "InvalidRange");
const NO_PART_NUMBER: Expected = (416, "InvalidPartNumber");

/// Whether an operation took effect.
#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Done,
    NotDone,
    Unknown,
}

impl Outcome {
    /// Returns the response of an operation only if that is known to have taken effect.
    fn if_done<T>(self, response: Option<T>) -> Option<T> {
        match self {
            Outcome::Done => response,
            Outcome::NotDone | Outcome::Unknown => None,
        }
    }
}

impl Shared {
    /// Creates the shared state of a run.
    pub fn new(addresses: Vec<SocketAddr>, keys: Vec<&'static str>, largest: usize) -> Shared {
        Shared {
            addresses: RefCell::new(addresses),
            keys,
            history: RefCell::default(),
            values: RefCell::default(),
            stop: Cell::new(false),
            is_idle: Cell::new(false),
            half_closes: Cell::new(false),
            favourite: Cell::new(None),
            slow_one_in: Cell::new(SLOW_ONE_IN),
            sabotage_one_in: Cell::new(SABOTAGE_ONE_IN),
            availability: None,
            seen: RefCell::default(),
            copied_to: RefCell::default(),
            owners: RefCell::default(),
            largest,
            uploads: RefCell::default(),
            versioned: RefCell::default(),
            versioned_made: Cell::default(),
            access_keys: RefCell::default(),
            ledger: RefCell::default(),
        }
    }

    /// Draws the S3 address of a node.
    fn any_address(&self, random: &mut Random) -> SocketAddr {
        let addresses = self.addresses.borrow();
        addresses[random.index(addresses.len())]
    }

    fn tick(&self) -> u64 {
        self.history.borrow_mut().tick()
    }

    /// Records a violation.
    pub fn violation(&self, what: String) {
        self.history.borrow_mut().violation(what);
    }

    /// Returns the result of a passed check, or records a violation.
    pub fn verify<T>(&self, checked: Result<T, String>) -> Option<T> {
        checked.map_err(|what| self.violation(what)).ok()
    }

    fn has_room(&self, key: &str) -> bool {
        self.history
            .borrow()
            .keys
            .get(key)
            .is_none_or(|entries| entries.len() < ENTRIES_MAX - 16)
    }
}

/// Creates a bucket at a node, and stores a few objects there that no check expects to find.
pub async fn write_to_be_lost(shared: &Rc<Shared>, server: SocketAddr) {
    let mut worker = Worker::plain(shared, server);
    let bucket = Request::new("PUT", "/lost".to_owned());
    while worker
        .call(&bucket, &[OK, (409, "BucketAlreadyOwnedByYou")])
        .await
        .0
        != Outcome::Done
    {
        sleep(Duration::from_millis(200)).await;
    }
    for length in [100, 300 << 10, 5000] {
        let request = Request {
            body: vec![1; length].into(),
            ..Request::new("PUT", format!("/lost/{length}"))
        };
        worker.call(&request, &[OK]).await;
    }
}

/// One client.
pub struct Worker {
    pub shared: Rc<Shared>,
    pub number: usize,
    pub random: Random,
    client: Client,
    /// Whether the client is never slow and sabotages no request.
    is_plain: bool,
    /// When a request last ended without an answer, in logical time.
    unanswered_at: u64,
}

fn object(key: &str) -> String {
    format!("/{BUCKET}/{key}")
}

fn quoted(etag: &str) -> String {
    format!("\"{etag}\"")
}

impl Worker {
    /// Creates a client that uses any node.
    pub fn new(shared: Rc<Shared>, number: usize, random: Random) -> Worker {
        let client = Client::new(shared.addresses.borrow().clone(), control::random());
        Worker {
            shared,
            number,
            random,
            client,
            is_plain: false,
            unanswered_at: 0,
        }
    }

    /// Creates a client of one node that is never slow and sabotages no request.
    fn plain(shared: &Rc<Shared>, server: SocketAddr) -> Worker {
        let mut client = Client::new(vec![server], control::random());
        client.slow_one_in = 0;
        Worker {
            shared: shared.clone(),
            number: 0,
            random: control::random(),
            client,
            is_plain: true,
            unanswered_at: 0,
        }
    }

    /// Does a number of operations, or fewer if the run stops.
    pub async fn work(mut self, operations: usize) {
        for _ in 0..operations {
            if self.shared.stop.get() {
                return;
            }
            let pause = self.random.between(0, 3000) * if self.random.one_in(10) { 100 } else { 1 };
            sleep(Duration::from_micros(pause)).await;
            // Do not generate a request until it can be sent.
            while !self.client.connect().await {
                if self.shared.stop.get() {
                    return;
                }
                sleep(Duration::from_millis(self.random.between(1, 200))).await;
            }
            if self.random.one_in(8) {
                // An operation is most likely to expose a race when the node is in a marked state.
                let max_wait = Duration::from_millis(self.random.between(1, 100));
                let _ = timeout(max_wait, control::reached(reach::draw(&mut self.random))).await;
            }
            self.operate().await;
        }
    }

    async fn operate(&mut self) {
        let place = self.random.index(self.shared.keys.len());
        let key = self.shared.keys[place];
        if !self.shared.has_room(key) {
            // A longer history could not be checked, but the bytes read must still be intact.
            let _ = self.fetch(key).await;
            return;
        }
        let op = match self.shared.favourite.get() {
            Some(favourite) if self.random.one_in(2) => favourite,
            _ => Op::draw(&mut self.random),
        };
        match op {
            Op::Pipeline => self.pipeline().await,
            Op::Put => self.put(key).await,
            Op::Create => self.create(key).await,
            Op::Replace => self.replace(key).await,
            Op::Get => {
                self.get(key).await;
            }
            Op::GetRange => self.get_range(key).await,
            Op::GetOrHead => self.get_or_head(key).await,
            Op::GetAttributes => self.get_attributes(key).await,
            Op::Delete => self.delete(key).await,
            Op::DeleteIfMatch => self.delete_if_match(key).await,
            Op::DeleteMany => self.delete_many().await,
            Op::List => self.list().await,
            Op::Copy => self.copy(key).await,
            Op::Multipart => self.multipart(key).await,
            Op::UseBucket => self.use_bucket().await,
            Op::UseVersions => self.use_versions().await,
        }
    }

    fn length(&mut self) -> usize {
        let mostly_large = self.shared.largest > 200 << 10 && self.random.one_in(2);
        let length = match self.random.below(20) {
            _ if mostly_large => self
                .random
                .between(self.shared.largest as u64 / 4, self.shared.largest as u64)
                as usize,
            0..9 => self.random.index(5000),
            9..14 => near_boundary(&mut self.random, self.shared.largest),
            14..18 => self.random.index(200 << 10),
            _ => self.random.index(self.shared.largest),
        };
        length.min(self.shared.largest)
    }

    fn value(&mut self) -> ValueId {
        let length = self.length();
        self.shared
            .values
            .borrow_mut()
            .make(length, &mut self.random)
    }

    fn body_request(&mut self, method: &'static str, path: String, body: Rc<[u8]>) -> Request {
        let payload = [
            Payload::Unsigned,
            Payload::Trailer,
            Payload::Signed,
            Payload::SignedChunks,
        ];
        // Hashing large bodies would take half of the time.
        let signs = body.len() < 64 << 10 || self.random.one_in(4);
        let payload = payload[self.random.index(if signs { 4 } else { 2 })];
        let expect = self.random.one_in(3);
        // Some requests use chunked transfer encoding instead of a Content-Length.
        let chunked = self.random.one_in(6);
        let chunk_bytes = chunked.then(|| 1 + body.len() / 100 + self.random.index(100 << 10));
        let request = Request {
            body,
            payload,
            expect,
            chunk_bytes,
            ..Request::new(method, path)
        };
        if payload == Payload::Unsigned && self.random.one_in(2) {
            request.with_md5()
        } else {
            request
        }
    }

    /// Adds an operation to a key's history, unless it was not executed.
    fn record(&self, key: &str, action: Action, invoked: u64, outcome: Outcome) {
        let returned = match outcome {
            Outcome::Done => Some(self.shared.tick()),
            Outcome::Unknown => None,
            Outcome::NotDone => return,
        };
        let failed = if returned.is_none() {
            self.over_at(invoked)
        } else {
            None
        };
        let entry = Entry {
            action,
            invoked,
            returned,
            failed,
            client: self.number,
        };
        self.shared.history.borrow_mut().add(key, entry);
    }

    /// Returns the present time if all requests since `invoked` have been answered, and so are over.
    fn over_at(&self, invoked: u64) -> Option<u64> {
        let is_over =
            self.unanswered_at < invoked && !self.shared.history.borrow().was_frozen_since(invoked);
        is_over.then(|| self.shared.tick())
    }

    /// Creates a value with headers, and the request that writes it.
    fn new_put(&mut self, key: &'static str) -> (ValueId, Request) {
        let length = self.length();
        let shared = self.shared.clone();
        let id = shared
            .values
            .borrow_mut()
            .make_with_headers(length, &mut self.random);
        let values = shared.values.borrow();
        let value = values.get(id);
        let mut request = self.body_request("PUT", object(key), value.contents.bytes());
        request.headers.extend(value.headers.sent());
        if let Some(algorithm) = value.headers.algorithm() {
            // A trailer has a CRC-32.
            if request.payload == Payload::Trailer && algorithm != ChecksumAlgorithm::Crc32 {
                request.payload = Payload::SignedChunks;
            }
            if request.payload != Payload::Trailer {
                let sum = durability::checksum(&value.contents, algorithm);
                request = request.header(s3::request::checksum::header(algorithm), sum);
            }
        }
        (id, request)
    }

    async fn put(&mut self, key: &'static str) {
        let (value, request) = self.new_put(key);
        let invoked = self.shared.tick();
        let (outcome, response) = self.call(&request, &[OK]).await;
        self.record(key, Action::Write(value), invoked, outcome);
        self.check_etag(key, value, outcome, response.as_ref());
    }

    fn check_etag(
        &self,
        key: &'static str,
        value: ValueId,
        outcome: Outcome,
        response: Option<&Response>,
    ) {
        let Some(response) = outcome.if_done(response) else {
            return;
        };
        self.shared.seen.borrow_mut().insert(key, value);
        let etag = self.shared.values.borrow().get(value).etag.clone();
        self.shared
            .verify(durability::check_etag(key, &etag, response));
    }

    async fn create(&mut self, key: &'static str) {
        let value = self.value();
        let body = self.shared.values.borrow().get(value).contents.bytes();
        let request = self
            .body_request("PUT", object(key), body)
            .header("if-none-match", "*");
        let invoked = self.shared.tick();
        let (outcome, response) = self.call(&request, &[OK, FAILED_CONDITION]).await;
        if response
            .as_ref()
            .is_some_and(|response| response.status == 412)
        {
            return self.record(key, Action::Exists, invoked, outcome);
        }
        self.record(key, Action::Create(value), invoked, outcome);
        self.check_etag(key, value, outcome, response.as_ref());
    }

    async fn replace(&mut self, key: &'static str) {
        let Some(expected) = self.shared.seen.borrow().get(key).copied() else {
            return;
        };
        let (value, request) = self.new_put(key);
        let etag = quoted(&self.shared.values.borrow().get(expected).etag);
        let request = request.header("if-match", etag);
        let invoked = self.shared.tick();
        let (outcome, response) = self
            .call(&request, &[OK, FAILED_CONDITION, NO_KEY, CONFLICT])
            .await;
        // Any other failure, such as a 503 after the proposal, leaves open whether the value was replaced.
        match response.as_ref().map(|response| response.status) {
            Some(409) => self.record(key, self.conflicted(Some(expected)), invoked, outcome),
            Some(412) => self.record(key, Action::HoldsAnother(expected), invoked, outcome),
            Some(404) => self.record(key, Action::Read(None), invoked, outcome),
            _ => {
                // Of values with the same ETag, any may have been replaced.
                let varies = self.shared.values.borrow().varies(expected);
                let action = if varies {
                    Action::Write(value)
                } else {
                    Action::Replace(expected, value)
                };
                self.record(key, action, invoked, outcome);
                self.check_etag(key, value, outcome, response.as_ref());
            }
        }
    }

    /// Records the Last-Modified time in the response to a read that began at `invoked`.
    fn record_modified(&self, key: &str, response: &Response, invoked: u64) {
        match response.header("last-modified").and_then(http_date) {
            Some(modified_s) => self
                .shared
                .history
                .borrow_mut()
                .add_modified(key, modified_s, invoked),
            None => self.shared.violation(format!(
                "{key:?} was returned without a valid Last-Modified"
            )),
        }
    }

    /// Returns the value in a GET response, checked byte for byte; `None` after a violation.
    fn verify_body(&self, key: &'static str, response: &Response, span: Span) -> Option<ValueId> {
        let read = durability::check_get(&self.shared.values.borrow(), key, response, span);
        let value = self.shared.verify(read)?;
        self.shared.seen.borrow_mut().insert(key, value);
        Some(value)
    }

    /// Reads a key without recording the read in its history. The outer `None` means that the request failed.
    async fn fetch(&mut self, key: &'static str) -> Option<Option<ValueId>> {
        let invoked = self.shared.tick();
        let request = Request::new("GET", object(key));
        let (outcome, response) = self.call(&request, &[OK, NO_KEY]).await;
        let response = outcome.if_done(response)?;
        Some(self.value_in(key, &request, &response, invoked))
    }

    /// Reads every key at a node, without adding to the histories.
    pub async fn fetch_all(shared: &Rc<Shared>, server: SocketAddr) {
        let mut worker = Worker::plain(shared, server);
        for key in &shared.keys {
            worker.fetch(key).await;
        }
    }

    /// Returns the value in the response to a GET or HEAD that began at `invoked`; `None` if the key is absent.
    fn value_in(
        &self,
        key: &'static str,
        request: &Request,
        response: &Response,
        invoked: u64,
    ) -> Option<ValueId> {
        if response.status != 200 {
            return None;
        }
        self.record_modified(key, response, invoked);
        if request.method == "HEAD" {
            return self.shared.verify(durability::check_head(
                &self.shared.values.borrow(),
                key,
                response,
            ));
        }
        self.verify_body(key, response, Span::All)
    }

    /// Reads a key. Returns whether the response gave its value or showed it absent.
    pub async fn get(&mut self, key: &'static str) -> bool {
        let invoked = self.shared.tick();
        let Some(found) = self.fetch(key).await else {
            return false;
        };
        self.record(key, Action::Read(found), invoked, Outcome::Done);
        true
    }

    /// Reads a range. Half of the reads of a known value send If-Range, and must get a range of that same object or the
    /// whole of another.
    async fn get_range(&mut self, key: &'static str) {
        let known = self.shared.seen.borrow().get(key).copied();
        let (length, etag, parts) = known.map_or((5000, String::new(), Vec::new()), |known| {
            let values = self.shared.values.borrow();
            let value = values.get(known);
            (
                value.contents.len(),
                quoted(&value.etag),
                value.parts.clone(),
            )
        });
        let from = if self.random.one_in(2) {
            near_boundary(&mut self.random, length)
        } else {
            self.random.index(length + 1)
        };
        let ends = parts.iter().scan(0, |end, (_, length)| {
            *end += length;
            Some(*end)
        });
        let later: Vec<usize> = ends
            .filter(|end| (from + 1..length).contains(end))
            .collect();
        let span = match self.random.below(5) {
            0 => Span::From(from),
            1 => Span::Last(from.max(1)),
            // The range ends just inside a later part.
            2 if !later.is_empty() => Span::Between(
                from,
                later[self.random.index(later.len())] + 1 + self.random.index(9),
            ),
            _ => Span::Between(
                from,
                from + 1 + self.random.index(length.saturating_sub(from) + 2),
            ),
        };
        let mut request = Request::new("GET", object(key)).header("range", span.header());
        let mut resumed = None;
        if known.is_some() && self.random.one_in(2) {
            resumed = known;
            request = request.header("if-range", etag);
        }
        let is_summed = self.random.one_in(2);
        if is_summed {
            request = request.header("x-amz-checksum-mode", "ENABLED");
        }
        let invoked = self.shared.tick();
        let misses = if span.unsatisfiable_up_to().is_some() {
            NO_RANGE
        } else {
            PARTIAL
        };
        let (Outcome::Done, Some(response)) =
            self.call(&request, &[OK, PARTIAL, NO_KEY, misses]).await
        else {
            return;
        };
        if response.status == 416 {
            // The key holds a value that ends before the range begins.
            let shorter = self
                .shared
                .values
                .borrow()
                .up_to(span.unsatisfiable_up_to().unwrap_or_default());
            return self.record(key, Action::HoldsOneOf(shorter), invoked, Outcome::Done);
        }
        if response.status != 404 {
            self.record_modified(key, &response, invoked);
        }
        let found = match response.status {
            206 => self.verify_body(key, &response, span),
            200 => self.verify_body(key, &response, Span::All),
            _ => None,
        };
        let length = found.map_or(0, |found| {
            self.shared.values.borrow().get(found).contents.len()
        });
        if response.status == 200 && resumed.is_none() && !span.returns_whole(length) {
            self.shared.violation(format!(
                "{span:?} of {key:?}, of {length} bytes, returned the whole object"
            ));
        }
        let values = self.shared.values.borrow();
        if let Some(found) = found {
            // The checksum covers the whole object.
            let is_summed = is_summed && response.body.len() == length;
            self.shared.verify(durability::check_checksum(
                &values, found, is_summed, &response,
            ));
        }
        let is_other = |(found, resumed)| values.same_etag(found) != values.same_etag(resumed);
        if response.status == 206 && found.zip(resumed).is_some_and(is_other) {
            self.shared.violation(format!(
                "a range of {key:?} was resumed from another object"
            ));
        }
        self.record(key, Action::Read(found), invoked, Outcome::Done);
    }

    /// Checks that the node stores a new value and returns it.
    pub async fn can_put_and_get(&mut self, key: &'static str) -> bool {
        let value = self.shared.values.borrow_mut().make(1000, &mut self.random);
        let body = self.shared.values.borrow().get(value).contents.bytes();
        let request = Request {
            body,
            ..Request::new("PUT", object(key))
        };
        let invoked = self.shared.tick();
        let (outcome, _) = self.call(&request, &[OK]).await;
        self.record(key, Action::Write(value), invoked, outcome);
        outcome == Outcome::Done && self.get(key).await
    }
}
