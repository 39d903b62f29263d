//! What the clients do: all operations, on few keys, so that they collide.

mod abuse;
mod buckets;
mod conditions;
mod copies;
mod deletes;
mod lists;
mod mix;
mod multipart;
mod outcome;
mod pipeline;
mod probes;
mod race;
mod retention;
mod uploads;
mod versions;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

pub use abuse::abuse;
use engine::hash::ChecksumAlgorithm;
use engine::io::sim::{Random, control};
use engine::io::{sleep, timeout};
pub use mix::Kind;
pub use probes::Probes;
pub use race::race;
pub use retention::retain;

use crate::check::availability::Availability;
use crate::check::durability;
use crate::check::durability::Span;
use crate::check::linearizability::ENTRIES_MAX;
use crate::client::{Answer, Client, Payload, Request, SLOW_ONE_IN, SPOILT_ONE_IN, http_date};
use crate::history::{Action, Entry, History};
use crate::reach;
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
const UNITS: [usize; 8] = [8, 512, 4096, 65_504, 64 << 10, 128 << 10, 262_016, 2_096_128];

/// A length of at most `largest`, at most two bytes from a multiple of a unit.
fn steered(random: &mut Random, largest: usize) -> usize {
    let unit = UNITS[random.index(UNITS.len())];
    (unit * random.index(5) + random.index(5)).saturating_sub(2).min(largest)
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
    /// Whether faults damage durable data: then reads may fail, but never return wrong bytes.
    pub damage: Cell<bool>,
    /// Whether the node has nothing else to do.
    pub at_rest: Cell<bool>,
    /// Whether clients may half-close a connection before they have their answer.
    pub half_closes: Cell<bool>,
    /// What every second operation is, in some runs.
    pub favourite: Cell<Option<Kind>>,
    /// One request in this many is slow.
    pub slow_one_in: Cell<u64>,
    /// One request in this many is spoilt in each way.
    pub spoils_one_in: Cell<u64>,
    /// When a cluster has to serve; `None` with a single node.
    pub availability: Option<Rc<Availability>>,
    /// Values seen last, for conditions.
    seen: RefCell<BTreeMap<&'static str, ValueId>>,
    pub largest: usize,
    /// The uploads that clients began.
    uploads: RefCell<Vec<Rc<uploads::Upload>>>,
    /// The buckets that keep versions, without those in use.
    versioned: RefCell<Vec<versions::VersionedBucket>>,
    /// How many there ever were.
    versioned_made: Cell<usize>,
}

/// An answer that a request may get whatever goes wrong: its status and its error's code, which HEAD does not show.
pub type Expected = (u16, &'static str);

const OK: Expected = (200, "");
const PARTIAL: Expected = (206, "");
const GONE: Expected = (204, "");
const NO_KEY: Expected = (404, "NoSuchKey");
const NO_UPLOAD: Expected = (404, "NoSuchUpload");
const NO_PART: Expected = (400, "InvalidPart");
const UNCHANGED: Expected = (304, "");
const FAILED_CONDITION: Expected = (412, "PreconditionFailed");
const CONFLICT: Expected = (409, "ConditionalRequestConflict");
const INVALID: Expected = (400, "InvalidRequest");
const NO_RANGE: Expected = (416, "InvalidRange");
const NO_PART_NUMBER: Expected = (416, "InvalidPartNumber");

/// What became of an operation.
#[derive(Clone, Copy, PartialEq)]
enum Fate {
    Done,
    NotDone,
    Unknown,
}

impl Shared {
    /// For a run.
    pub fn new(addresses: Vec<SocketAddr>, keys: Vec<&'static str>, largest: usize) -> Shared {
        Shared {
            addresses: RefCell::new(addresses),
            keys,
            history: RefCell::default(),
            values: RefCell::default(),
            stop: Cell::new(false),
            damage: Cell::new(false),
            at_rest: Cell::new(false),
            half_closes: Cell::new(false),
            favourite: Cell::new(None),
            slow_one_in: Cell::new(SLOW_ONE_IN),
            spoils_one_in: Cell::new(SPOILT_ONE_IN),
            availability: None,
            seen: RefCell::default(),
            largest,
            uploads: RefCell::default(),
            versioned: RefCell::default(),
            versioned_made: Cell::default(),
        }
    }

    /// The S3 port of some node.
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

    /// The result of a check if it passed; a failure is recorded.
    pub fn holds<T>(&self, checked: Result<T, String>) -> Option<T> {
        checked.map_err(|what| self.violation(what)).ok()
    }

    fn has_room(&self, key: &str) -> bool {
        self.history.borrow().keys.get(key).is_none_or(|entries| entries.len() < ENTRIES_MAX - 16)
    }
}

/// One client.
pub struct Worker {
    pub shared: Rc<Shared>,
    pub number: usize,
    pub random: Random,
    client: Client,
    /// It is never slow and spoils no request.
    is_plain: bool,
}

fn object(key: &str) -> String {
    format!("/{BUCKET}/{key}")
}

fn quoted(etag: &str) -> String {
    format!("\"{etag}\"")
}

impl Worker {
    /// A client of a run.
    pub fn new(shared: Rc<Shared>, number: usize, random: Random) -> Worker {
        let client = Client::new(shared.addresses.borrow().clone(), control::random());
        Worker { shared, number, random, client, is_plain: false }
    }

    /// A client of one node that is never slow and spoils no request.
    fn plain(shared: &Rc<Shared>, server: SocketAddr) -> Worker {
        let mut client = Client::new(vec![server], control::random());
        client.slow_one_in = 0;
        Worker { shared: shared.clone(), number: 0, random: control::random(), client, is_plain: true }
    }

    /// Does a number of operations, or fewer if the run stops.
    pub async fn work(mut self, operations: usize) {
        for _ in 0..operations {
            if self.shared.stop.get() {
                return;
            }
            let pause = self.random.between(0, 3000) * if self.random.one_in(10) { 100 } else { 1 };
            sleep(Duration::from_micros(pause)).await;
            // What can't be sent need not be made.
            while !self.client.connect().await {
                if self.shared.stop.get() {
                    return;
                }
                sleep(Duration::from_millis(self.random.between(1, 200))).await;
            }
            if self.random.one_in(8) {
                // An operation does most harm at a moment like that.
                let patience = Duration::from_millis(self.random.between(1, 100));
                let _ = timeout(patience, control::reached(reach::draw(&mut self.random))).await;
            }
            self.operate().await;
        }
    }

    async fn operate(&mut self) {
        let place = self.random.index(self.shared.keys.len());
        let key = self.shared.keys[place];
        if !self.shared.has_room(key) {
            // A longer history could not be judged, but what is read must still be intact.
            let _ = self.ask_for(key).await;
            return;
        }
        let favourite = self.shared.favourite.get().filter(|_| self.random.one_in(2));
        match favourite.unwrap_or_else(|| Kind::draw(&mut self.random)) {
            Kind::Pipeline => self.pipeline().await,
            Kind::Put => self.put(key).await,
            Kind::Create => self.create(key).await,
            Kind::Replace => self.replace(key).await,
            Kind::Get => drop(self.get(key).await),
            Kind::GetRange => self.get_range(key).await,
            Kind::Inquire => self.inquire(key).await,
            Kind::Describe => self.describe(key).await,
            Kind::Delete => self.delete(key).await,
            Kind::DeleteKnown => self.delete_known(key).await,
            Kind::DeleteMany => self.delete_many().await,
            Kind::List => self.list().await,
            Kind::Copy => self.copy(key).await,
            Kind::Multipart => self.multipart(key).await,
            Kind::UseBucket => self.use_bucket().await,
            Kind::UseVersions => self.use_versions().await,
        }
    }

    fn length(&mut self) -> usize {
        let mostly_large = self.shared.largest > 200 << 10 && self.random.one_in(2);
        let length = match self.random.below(20) {
            _ if mostly_large => {
                self.random.between(self.shared.largest as u64 / 4, self.shared.largest as u64) as usize
            }
            0..9 => self.random.index(5000),
            9..14 => steered(&mut self.random, self.shared.largest),
            14..18 => self.random.index(200 << 10),
            _ => self.random.index(self.shared.largest),
        };
        length.min(self.shared.largest)
    }

    fn value(&mut self) -> ValueId {
        let length = self.length();
        self.shared.values.borrow_mut().make(length, &mut self.random)
    }

    fn write(&mut self, method: &'static str, path: String, body: Rc<[u8]>) -> Request {
        let payload = [Payload::Unsigned, Payload::Trailer, Payload::Signed, Payload::SignedChunks];
        // Hashing large bodies would take half of the time.
        let signs = body.len() < 64 << 10 || self.random.one_in(4);
        let payload = payload[self.random.index(if signs { 4 } else { 2 })];
        let expect = self.random.one_in(3);
        // Some don't say its length first.
        let unsaid = self.random.one_in(6);
        let chunk_bytes = unsaid.then(|| 1 + body.len() / 100 + self.random.index(100 << 10));
        let request = Request { body, payload, expect, chunk_bytes, ..Request::new(method, path) };
        if payload == Payload::Unsigned && self.random.one_in(2) { request.with_md5() } else { request }
    }

    /// Records an operation that changes a key.
    fn note(&self, key: &str, action: Action, invoked: u64, fate: Fate) {
        let returned = match fate {
            Fate::Done => Some(self.shared.tick()),
            Fate::Unknown => None,
            Fate::NotDone => return,
        };
        let entry = Entry { action, invoked, returned, client: self.number };
        self.shared.history.borrow_mut().add(key, entry);
    }

    /// Makes a new value with headers, and the request that writes it.
    fn write_new(&mut self, key: &'static str) -> (ValueId, Request) {
        let length = self.length();
        let shared = self.shared.clone();
        let id = shared.values.borrow_mut().make_with_headers(length, &mut self.random);
        let values = shared.values.borrow();
        let value = values.get(id);
        let mut request = self.write("PUT", object(key), value.contents.bytes());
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
        let (value, request) = self.write_new(key);
        let invoked = self.shared.tick();
        let (fate, answer) = self.ask(&request, &[OK]).await;
        self.note(key, Action::Write(value), invoked, fate);
        self.check_etag(key, value, fate, answer.as_ref());
    }

    fn check_etag(&self, key: &'static str, value: ValueId, fate: Fate, answer: Option<&Answer>) {
        let Some(answer) = answer.filter(|_| fate == Fate::Done) else { return };
        self.shared.seen.borrow_mut().insert(key, value);
        let etag = self.shared.values.borrow().get(value).etag.clone();
        self.shared.holds(durability::acknowledged(key, &etag, answer));
    }

    async fn create(&mut self, key: &'static str) {
        let value = self.value();
        let body = self.shared.values.borrow().get(value).contents.bytes();
        let request = self.write("PUT", object(key), body).header("if-none-match", "*");
        let invoked = self.shared.tick();
        let (fate, answer) = self.ask(&request, &[OK, FAILED_CONDITION]).await;
        if answer.as_ref().is_some_and(|answer| answer.status == 412) {
            return self.note(key, Action::Exists, invoked, fate);
        }
        self.note(key, Action::Create(value), invoked, fate);
        self.check_etag(key, value, fate, answer.as_ref());
    }

    async fn replace(&mut self, key: &'static str) {
        let Some(expected) = self.shared.seen.borrow().get(key).copied() else { return };
        let (value, request) = self.write_new(key);
        let etag = quoted(&self.shared.values.borrow().get(expected).etag);
        let request = request.header("if-match", etag);
        let invoked = self.shared.tick();
        let (fate, answer) = self.ask(&request, &[OK, FAILED_CONDITION, NO_KEY, CONFLICT]).await;
        // Any other failure, such as a 503 after the proposal, leaves open whether the value was replaced.
        match answer.as_ref().map(|answer| answer.status) {
            Some(409) => self.note(key, self.conflicted(Some(expected)), invoked, fate),
            Some(412) => self.note(key, Action::HoldsAnother(expected), invoked, fate),
            Some(404) => self.note(key, Action::Read(None), invoked, fate),
            _ => {
                // Of values with the same ETag, any may have been replaced.
                let varies = self.shared.values.borrow().varies(expected);
                let action = if varies { Action::Write(value) } else { Action::Replace(expected, value) };
                self.note(key, action, invoked, fate);
                self.check_etag(key, value, fate, answer.as_ref());
            }
        }
    }

    /// Records the time of a key's last change that the answer to a read shows, which began at `invoked`.
    fn note_time(&self, key: &str, answer: &Answer, invoked: u64) {
        match answer.header("last-modified").and_then(http_date) {
            Some(modified_s) => self.shared.history.borrow_mut().saw(key, modified_s, invoked),
            None => self.shared.violation(format!("{key:?} was shown without the time of its last change")),
        }
    }

    /// The value that an answer shows, checked byte for byte; `None` if it shows none.
    fn seen(&self, key: &'static str, answer: &Answer, span: Span) -> Option<ValueId> {
        let read = durability::read(&self.shared.values.borrow(), key, answer, span);
        let value = self.shared.holds(read)?;
        self.shared.seen.borrow_mut().insert(key, value);
        Some(value)
    }

    /// What a key holds, if the answer says.
    async fn ask_for(&mut self, key: &'static str) -> Option<Option<ValueId>> {
        let invoked = self.shared.tick();
        let request = Request::new("GET", object(key));
        let (fate, answer) = self.ask(&request, &[OK, NO_KEY]).await;
        let answer = answer.filter(|_| fate == Fate::Done)?;
        Some(self.found(key, &request, &answer, invoked))
    }

    /// What a key holds by the answer to a GET or HEAD that began at `invoked`.
    fn found(&self, key: &'static str, request: &Request, answer: &Answer, invoked: u64) -> Option<ValueId> {
        if answer.status != 200 {
            return None;
        }
        self.note_time(key, answer, invoked);
        if request.method == "HEAD" {
            return self.shared.holds(durability::described(&self.shared.values.borrow(), key, answer));
        }
        self.seen(key, answer, Span::All)
    }

    /// Reads a key; true if the answer said what it holds.
    pub async fn get(&mut self, key: &'static str) -> bool {
        let invoked = self.shared.tick();
        let Some(found) = self.ask_for(key).await else { return false };
        self.note(key, Action::Read(found), invoked, Fate::Done);
        true
    }

    /// Reads a range. Half of those that resume an earlier read say so (If-Range), and get a range of that very
    /// object or all of another.
    async fn get_range(&mut self, key: &'static str) {
        let known = self.shared.seen.borrow().get(key).copied();
        let (length, etag, parts) = known.map_or((5000, String::new(), Vec::new()), |known| {
            let values = self.shared.values.borrow();
            let value = values.get(known);
            (value.contents.len(), quoted(&value.etag), value.parts.clone())
        });
        let from = if self.random.one_in(2) {
            steered(&mut self.random, length)
        } else {
            self.random.index(length + 1)
        };
        let ends = parts.iter().scan(0, |end, (_, length)| {
            *end += length;
            Some(*end)
        });
        let later: Vec<usize> = ends.filter(|end| (from + 1..length).contains(end)).collect();
        let span = match self.random.below(5) {
            0 => Span::From(from),
            1 => Span::Last(from.max(1)),
            // It ends where a later part has just begun.
            2 if !later.is_empty() => {
                Span::Between(from, later[self.random.index(later.len())] + 1 + self.random.index(9))
            }
            _ => Span::Between(from, from + 1 + self.random.index(length.saturating_sub(from) + 2)),
        };
        let mut request = Request::new("GET", object(key)).header("range", span.header());
        let resumed = known.filter(|_| self.random.one_in(2));
        if resumed.is_some() {
            request = request.header("if-range", etag);
        }
        let is_summed = self.random.one_in(2);
        if is_summed {
            request = request.header("x-amz-checksum-mode", "ENABLED");
        }
        let invoked = self.shared.tick();
        let misses = if span.misses_up_to().is_some() { NO_RANGE } else { PARTIAL };
        let (fate, answer) = self.ask(&request, &[OK, PARTIAL, NO_KEY, misses]).await;
        let Some(answer) = answer.filter(|_| fate == Fate::Done) else { return };
        if answer.status == 416 {
            // The key holds a value that ends before the range begins.
            let shorter = self.shared.values.borrow().up_to(span.misses_up_to().unwrap_or_default());
            return self.note(key, Action::HoldsOneOf(shorter), invoked, Fate::Done);
        }
        if answer.status != 404 {
            self.note_time(key, &answer, invoked);
        }
        let found = match answer.status {
            206 => self.seen(key, &answer, span),
            200 => self.seen(key, &answer, Span::All),
            _ => None,
        };
        let length = found.map_or(0, |found| self.shared.values.borrow().get(found).contents.len());
        if answer.status == 200 && resumed.is_none() && !span.shows_all_of(length) {
            self.shared
                .violation(format!("{span:?} of {key:?}, of {length} bytes, was answered with all of it"));
        }
        let values = self.shared.values.borrow();
        if let Some(found) = found {
            // The checksum is that of all bytes.
            let is_summed = is_summed && answer.body.len() == length;
            self.shared.holds(durability::summed(&values, found, is_summed, &answer));
        }
        let is_other = |(found, resumed)| values.alike(found) != values.alike(resumed);
        if answer.status == 206 && found.zip(resumed).is_some_and(is_other) {
            self.shared.holds::<()>(Err(format!("a range of {key:?} was resumed from another object")));
        }
        self.note(key, Action::Read(found), invoked, Fate::Done);
    }

    /// Checks that the node stores a new value and returns it.
    pub async fn is_served(&mut self, key: &'static str) -> bool {
        let value = self.shared.values.borrow_mut().make(1000, &mut self.random);
        let body = self.shared.values.borrow().get(value).contents.bytes();
        let request = Request { body, ..Request::new("PUT", object(key)) };
        let invoked = self.shared.tick();
        let (fate, _) = self.ask(&request, &[OK]).await;
        self.note(key, Action::Write(value), invoked, fate);
        fate == Fate::Done && self.get(key).await
    }
}
