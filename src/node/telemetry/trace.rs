//! Collects a node's finished S3 requests for `hamster trace`.
//!
//! A trace has an id and a [`Filter`]. It begins with its first poll, each poll fetches the requests that have matched
//! since the previous poll, and it expires when the polls stop. While no trace is running, a request only has to read
//! one flag.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::io::{Instant, now, unix_ms};
use parking_lot::{Mutex, MutexGuard};
use s3::service::RequestRecord;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The maximum number of traces on a node.
pub const TRACES_MAX: usize = 8;
/// The maximum number of requests that a node keeps for a trace between two polls.
const QUEUE_REQUESTS_MAX: usize = 2000;
/// A trace expires when it has not been polled for this long.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Selects requests. All given conditions must hold. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Filter {
    /// The request names one of these buckets.
    #[prost(string, repeated, tag = "1")]
    pub buckets: Vec<String>,
    /// The response has one of these statuses. A number below 10 stands for its class: 5 for 500 to
    /// 599.
    #[prost(uint32, repeated, tag = "2")]
    pub statuses: Vec<u32>,
    /// The request took at least this long, microseconds.
    #[prost(uint64, tag = "3")]
    pub min_duration_us: u64,
}

impl Filter {
    fn matches(&self, bucket: Option<&String>, status: u32, duration: Duration) -> bool {
        let bucket_matches =
            self.buckets.is_empty() || bucket.is_some_and(|bucket| self.buckets.contains(bucket));
        let status_matches = self.statuses.is_empty()
            || self.statuses.contains(&status)
            || self.statuses.contains(&(status / 100));
        bucket_matches && status_matches && duration >= Duration::from_micros(self.min_duration_us)
    }
}

/// A finished request. It has neither headers nor the query, which may hold secrets. Field numbers
/// are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct TracedRequest {
    /// When it ended, milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub ended_ms: u64,
    /// The node that served it.
    #[prost(string, tag = "2")]
    pub node: String,
    /// Its id, as in `x-amz-request-id`.
    #[prost(string, tag = "3")]
    pub request_id: String,
    /// The client's address.
    #[prost(string, optional, tag = "4")]
    pub client: Option<String>,
    /// The name of the key that signed it.
    #[prost(string, optional, tag = "5")]
    pub key_name: Option<String>,
    /// The S3 operation.
    #[prost(string, optional, tag = "6")]
    pub operation: Option<String>,
    /// The bucket.
    #[prost(string, optional, tag = "7")]
    pub bucket: Option<String>,
    /// The object's key.
    #[prost(string, optional, tag = "8")]
    pub key: Option<String>,
    /// The HTTP status.
    #[prost(uint32, tag = "9")]
    pub status: u32,
    /// The S3 error code.
    #[prost(string, optional, tag = "10")]
    pub error: Option<String>,
    /// The bytes received after its head.
    #[prost(uint64, tag = "11")]
    pub bytes_in: u64,
    /// The bytes sent.
    #[prost(uint64, tag = "12")]
    pub bytes_out: u64,
    /// The time from the end of its head to the end of the response, microseconds.
    #[prost(uint64, tag = "13")]
    pub duration_us: u64,
    /// The parts of that time; absent if the request began before the trace.
    #[prost(message, optional, tag = "14")]
    pub stages_us: Option<Stages>,
    /// The person who used the role in `key_name`.
    #[prost(string, optional, tag = "15")]
    pub person: Option<String>,
}

/// The time that a request spent in each stage, microseconds. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Stages {
    /// Verifying the signature, and evaluating policies.
    #[prost(uint64, tag = "1")]
    pub auth: u64,
    /// Waiting for admission.
    #[prost(uint64, tag = "2")]
    pub queue: u64,
    /// Reading metadata, and committing a change that stores no bytes.
    #[prost(uint64, tag = "3")]
    pub metadata: u64,
    /// Receiving or copying the object, and writing its shards.
    #[prost(uint64, tag = "4")]
    pub receive: u64,
    /// Waiting until the shards are durable.
    #[prost(uint64, tag = "5")]
    pub sync: u64,
    /// Committing the object through Raft. One of up to 128 KiB is also written in this stage.
    #[prost(uint64, tag = "6")]
    pub commit: u64,
    /// Reading the object, and sending the response.
    #[prost(uint64, tag = "7")]
    pub send: u64,
}

struct Trace {
    filter: Filter,
    polled_at: Instant,
    requests: Vec<TracedRequest>,
    dropped: u64,
}

/// The traces of one node.
#[derive(Default)]
pub struct Tracer {
    /// Set while a trace may be running. The first request after the last trace has expired clears the flag.
    pub is_active: Arc<AtomicBool>,
    traces: Mutex<BTreeMap<u64, Trace>>,
}

impl Tracer {
    /// Removes the expired traces, and returns the others.
    fn traces(&self) -> MutexGuard<'_, BTreeMap<u64, Trace>> {
        let mut traces = self.traces.lock();
        traces.retain(|_, trace| trace.polled_at.elapsed() < POLL_TIMEOUT);
        if traces.is_empty() {
            self.is_active.store(false, Ordering::Relaxed);
        }
        traces
    }

    /// Whether a trace with this id is running.
    pub fn is_running(&self, id: u64) -> bool {
        self.traces().contains_key(&id)
    }

    /// Starts or continues a trace. Returns the requests since the previous poll, and the number of requests that were
    /// dropped because too many had accumulated. Returns `None` if too many traces are running.
    pub fn poll(&self, id: u64, filter: &Filter) -> Option<(Vec<TracedRequest>, u64)> {
        let mut traces = self.traces();
        if traces.len() == TRACES_MAX && !traces.contains_key(&id) {
            return None;
        }

        let old = traces.insert(
            id,
            Trace {
                filter: filter.clone(),
                polled_at: now(),
                requests: Vec::new(),
                dropped: 0,
            },
        );
        self.is_active.store(true, Ordering::Relaxed);
        Some(
            old.map(|old| (old.requests, old.dropped))
                .unwrap_or_default(),
        )
    }

    /// Adds a finished request to the traces that it matches.
    #[inline]
    pub fn record(&self, request: &RequestRecord<'_>) {
        if self.is_active.load(Ordering::Relaxed) {
            self.add(request);
        }
    }

    #[cold]
    fn add(&self, request: &RequestRecord<'_>) {
        for trace in self.traces().values_mut() {
            if !trace.filter.matches(
                request.bucket.as_ref(),
                request.status.into(),
                request.duration,
            ) {
                continue;
            }
            if trace.requests.len() < QUEUE_REQUESTS_MAX {
                trace.requests.push(describe(request));
            } else {
                trace.dropped += 1;
            }
        }
    }
}

fn describe(request: &RequestRecord<'_>) -> TracedRequest {
    let stages_us = request.stages.as_ref().map(|times| {
        let [auth, queue, metadata, receive, sync, commit, send] =
            times.map(|time| time.as_micros() as u64);
        Stages {
            auth,
            queue,
            metadata,
            receive,
            sync,
            commit,
            send,
        }
    });

    TracedRequest {
        ended_ms: unix_ms(),
        node: String::new(),
        request_id: request.request_id.as_str().to_owned(),
        client: request
            .peer
            .map(|peer| peer.ip().to_canonical().to_string()),
        key_name: request.principal.name().map(str::to_owned),
        person: request.principal.person_name().map(str::to_owned),
        operation: request
            .operation
            .map(|operation| operation.name().to_owned()),
        bucket: request.bucket.clone(),
        key: request.key.clone(),
        status: request.status.into(),
        error: request.error.map(|code| code.name().to_owned()),
        bytes_in: request.bytes_in,
        bytes_out: request.bytes_out,
        duration_us: request.duration.as_micros() as u64,
        stages_us,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_must_meet_every_given_condition() {
        let photos = "photos".to_owned();
        let second = Duration::from_secs(1);
        assert!(Filter::default().matches(None, 200, Duration::ZERO));
        let filter = Filter {
            buckets: vec![photos.clone()],
            statuses: vec![404, 5],
            min_duration_us: 1_000_000,
        };
        let statuses =
            [200, 403, 404, 503].map(|status| filter.matches(Some(&photos), status, second));
        assert_eq!(statuses, [false, false, true, true]);
        assert!(
            !filter.matches(Some(&photos), 404, second / 2) && !filter.matches(None, 404, second)
        );
    }

    #[test]
    fn the_number_of_traces_is_limited() {
        let tracer = Tracer::default();
        assert!(!tracer.is_active.load(Ordering::Relaxed));
        let started = (0..=TRACES_MAX as u64)
            .filter_map(|id| tracer.poll(id, &Filter::default()))
            .count();
        assert_eq!(started, TRACES_MAX);
        assert!(
            tracer.poll(0, &Filter::default()).is_some()
                && tracer.is_active.load(Ordering::Relaxed)
        );
    }
}
