//! The request counters of one core: plain cells, which only that core reads.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use hdrhistogram::Histogram;

pub use crate::operation::{Operation, RequestClass};
use crate::service::RequestRecord;
use crate::service::traffic::Tallies;

/// The longest latency that the histograms distinguish, in µs.
const LATENCY_MAX_US: u64 = 600_000_000;

/// The counters of a core.
pub struct Counters {
    /// Open connections.
    pub connections: Cell<usize>,
    /// Connections that were closed on arrival because no core had room, or were evicted to make room for others.
    pub connections_refused: Cell<u64>,
    /// Requests with wrong credentials, excluding throttled requests.
    pub auth_failures: Cell<u64>,
    /// Requests that were rejected because their address had sent too many wrong credentials.
    pub auth_throttled: Cell<u64>,
    /// TLS handshakes that failed or timed out.
    pub tls_handshake_failures: Cell<u64>,
    /// Bytes of request bodies, as they arrived on the wire.
    pub bytes_in: Cell<u64>,
    /// Bytes of responses, heads included.
    pub bytes_out: Cell<u64>,
    /// Requests by operation and HTTP status.
    pub requests: RefCell<BTreeMap<(&'static str, u16), u64>>,
    /// Latencies in µs, indexed by [`RequestClass`].
    pub latency_us: RefCell<[Histogram<u64>; 5]>,
    /// The traffic by bucket and by access key that the node has not collected yet.
    pub traffic: RefCell<Tallies>,
}

fn latency_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MAX_US, 2).expect("the bounds are valid")
}

impl Default for Counters {
    fn default() -> Counters {
        Counters {
            connections: Cell::new(0),
            connections_refused: Cell::new(0),
            auth_failures: Cell::new(0),
            auth_throttled: Cell::new(0),
            tls_handshake_failures: Cell::new(0),
            bytes_in: Cell::new(0),
            bytes_out: Cell::new(0),
            requests: RefCell::default(),
            latency_us: RefCell::new(RequestClass::ALL.map(|_| latency_histogram())),
            traffic: RefCell::default(),
        }
    }
}

impl Counters {
    pub(crate) fn count(&self, record: &RequestRecord<'_>) {
        let operation = record
            .operation
            .map_or("Unknown", |operation| operation.name());
        let mut requests = self.requests.borrow_mut();
        *requests.entry((operation, record.status)).or_default() += 1;
        self.bytes_in.set(self.bytes_in.get() + record.bytes_in);
        self.bytes_out.set(self.bytes_out.get() + record.bytes_out);

        // Leave listeners out of the latencies, because their clients decide how long they last.
        if record.head.is_some() && record.operation != Some(Operation::ListenBucketNotification) {
            let micros = u64::try_from(record.duration.as_micros()).unwrap_or(LATENCY_MAX_US);
            let class = record
                .operation
                .map_or(RequestClass::Other, |operation| operation.row().class)
                as usize;
            self.latency_us.borrow_mut()[class].saturating_record(micros);
        }
    }
}
