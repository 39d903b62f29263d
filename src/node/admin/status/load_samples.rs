//! The load of the last hour, for the console's charts. Each node keeps its own samples in memory, and the node that
//! receives a request sums them. Times are given as ages, so the nodes' clocks need not agree.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use engine::io::{Instant, now, sleep};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::cores;
use crate::admin::Admin;
use crate::admin::api::GetLoadSamples;
use crate::admin::peers::ask_peers;
use crate::cluster::RpcResult;
use crate::health::report::Core;

/// How long samples are kept.
const RETENTION: Duration = Duration::from_secs(3600);
/// The interval between samples. A core's rates cover at least this much time, so no request is missed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The time that each reported point covers, in seconds. Each point includes at least one sample from every running
/// node.
const POINT_SECONDS: u32 = 10;

/// The request of [`GetLoadSamples`]. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct LoadRequest {
    /// Report only the node that receives the request.
    #[prost(bool, tag = "1")]
    pub local_only: bool,
}

/// The response of [`GetLoadSamples`]. Field numbers are frozen.
#[derive(Clone, PartialEq, prost::Message, Serialize, JsonSchema)]
pub struct LoadReport {
    /// One point for every ten seconds, oldest first. A node contributes only to the points since its last restart.
    #[prost(message, repeated, tag = "1")]
    pub points: Vec<LoadPoint>,
    /// The members whose load is missing, each with the reason.
    #[prost(string, repeated, tag = "2")]
    pub missing: Vec<String>,
}

/// The load at one time. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, prost::Message, Serialize, JsonSchema)]
pub struct LoadPoint {
    /// The age of the point, in seconds.
    #[prost(uint32, tag = "1")]
    pub age_seconds: u32,
    /// S3 requests per second.
    #[prost(double, tag = "2")]
    pub requests_per_second: f64,
    /// Bytes received from clients per second.
    #[prost(double, tag = "3")]
    pub bytes_in_per_second: f64,
    /// Bytes sent to clients per second.
    #[prost(double, tag = "4")]
    pub bytes_out_per_second: f64,
    /// The mean of the cores' median latencies, weighted by their requests, microseconds.
    #[prost(double, tag = "5")]
    pub p50_us: f64,
    /// The highest 99th percentile of any core, microseconds.
    #[prost(uint64, tag = "6")]
    pub p99_us: u64,
}

impl LoadPoint {
    fn of(core: &Core) -> LoadPoint {
        LoadPoint {
            age_seconds: 0,
            requests_per_second: core.requests_per_second,
            bytes_in_per_second: core.bytes_in_per_second,
            bytes_out_per_second: core.bytes_out_per_second,
            p50_us: core.p50_us as f64,
            p99_us: core.p99_us,
        }
    }

    /// Adds another load, weighted by `share`.
    fn add(&mut self, other: &LoadPoint, share: f64) {
        let requests = other.requests_per_second * share;
        self.requests_per_second += requests;
        if requests > 0.0 {
            self.p50_us += (other.p50_us - self.p50_us) * requests / self.requests_per_second;
        }
        self.bytes_in_per_second += other.bytes_in_per_second * share;
        self.bytes_out_per_second += other.bytes_out_per_second * share;
        self.p99_us = self.p99_us.max(other.p99_us);
    }
}

/// This node's samples, oldest first.
#[derive(Default)]
pub struct LoadSamples(RefCell<VecDeque<(Instant, LoadPoint)>>);

impl LoadSamples {
    fn push(&self, at: Instant, sample: LoadPoint) {
        let mut samples = self.0.borrow_mut();
        while samples
            .front()
            .is_some_and(|(oldest, _)| at - *oldest > RETENTION)
        {
            samples.pop_front();
        }
        samples.push_back((at, sample));
    }

    /// Groups the samples into points, and returns the mean of each group.
    fn points(&self, now: Instant) -> Vec<LoadPoint> {
        let age_of = |at: Instant| (now - at).as_secs() as u32 / POINT_SECONDS * POINT_SECONDS;
        let mut samples = self.0.borrow_mut();
        let groups = samples
            .make_contiguous()
            .chunk_by(|(first, _), (second, _)| age_of(*first) == age_of(*second));

        let mut points = Vec::new();
        for group in groups {
            let mut point = LoadPoint {
                age_seconds: age_of(group[0].0),
                ..LoadPoint::default()
            };
            for (_, sample) in group {
                point.add(sample, 1.0 / group.len() as f64);
            }
            points.push(point);
        }
        points
    }
}

impl Admin {
    /// Samples this node's load for as long as the core runs.
    pub async fn record_load(self) {
        loop {
            sleep(SAMPLE_INTERVAL).await;
            let mut sample = LoadPoint::default();
            for core in cores::all(&self.monitoring.stats) {
                sample.add(&LoadPoint::of(&core), 1.0);
            }
            self.monitoring.load.push(now(), sample);
        }
    }
}

pub(in crate::admin) async fn get(admin: &Admin, request: LoadRequest) -> RpcResult<LoadReport> {
    let mut report = LoadReport {
        points: admin.monitoring.load.points(now()),
        missing: Vec::new(),
    };
    if !request.local_only {
        let peers = ask_peers::<GetLoadSamples>(admin, &LoadRequest { local_only: true }).await;
        let peer_points = peers.responses.iter().flat_map(|peer| &peer.points);
        report.points = sum_by_age(report.points.iter().chain(peer_points));
        report.missing = peers.missing;
    }
    Ok(report)
}

fn sum_by_age<'a>(points: impl Iterator<Item = &'a LoadPoint>) -> Vec<LoadPoint> {
    let mut sums = BTreeMap::new();
    for point in points {
        let empty = LoadPoint {
            age_seconds: point.age_seconds,
            ..LoadPoint::default()
        };
        sums.entry(point.age_seconds)
            .or_insert(empty)
            .add(point, 1.0);
    }
    sums.into_values().rev().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_is_kept_and_nodes_add_up_whatever_their_number_of_samples() {
        let end = Instant(0) + 2 * RETENTION;
        let points_of = |interval_s: u64, requests_per_second: f64, p50_us: f64| {
            let samples = LoadSamples::default();
            for second in (0..=7200).step_by(interval_s as usize) {
                let sample = LoadPoint {
                    requests_per_second,
                    p50_us,
                    ..LoadPoint::default()
                };
                samples.push(Instant(0) + Duration::from_secs(second), sample);
            }
            samples.points(end)
        };
        let sums = sum_by_age(
            [points_of(5, 100.0, 1.0), points_of(6, 300.0, 5.0)]
                .concat()
                .iter(),
        );
        assert_eq!((sums[0].age_seconds, sums.len()), (3600, 361));
        assert!(
            sums.iter()
                .all(|sum| sum.requests_per_second == 400.0 && sum.p50_us == 4.0)
        );
    }
}
