//! The busiest buckets and keys. Each node reports its own rates, and the node that receives the request adds them up.
//!
//! The response lists the members that did not report, so an incomplete sum never looks complete.

use std::collections::BTreeMap;

use raft::state::generation::TRAFFIC_GENERATION;
use s3::service::traffic::Counts;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::admin::Admin;
use crate::admin::api::GetTraffic;
use crate::admin::peers::ask_peers_since;
use crate::cluster::{ErrorCode, RpcResult};
use crate::telemetry::traffic::{OTHER, Recent, weight};

/// The number of buckets, and of keys, in a report whose request has no `count`.
const COUNT_DEFAULT: u32 = 10;
/// The maximum number of buckets, and of keys, in a report. Each node contributes this many to the sum.
const COUNT_MAX: u32 = 1000;

/// The request of [`GetTraffic`]. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TrafficRequest {
    /// The number of buckets, and of keys, to report: 1 to 1,000. The default is 10.
    #[prost(uint32, optional, tag = "1")]
    pub count: Option<u32>,
    /// Report only the node that receives the request.
    #[prost(bool, tag = "2")]
    pub local_only: bool,
}

/// The response of [`GetTraffic`]. Field numbers are frozen.
#[derive(Clone, PartialEq, prost::Message, Serialize, JsonSchema)]
pub struct TrafficReport {
    /// The buckets that had requests, busiest first. For the ranking, 64 KiB of traffic count as much as one request.
    /// If there are more than `count` buckets, a last entry named `(other)` has the sum of the rest.
    #[prost(message, repeated, tag = "1")]
    pub buckets: Vec<TrafficRates>,
    /// The same for access keys. Temporary credentials are counted under their key or role, and requests without a
    /// valid signature under `anonymous`.
    #[prost(message, repeated, tag = "2")]
    pub keys: Vec<TrafficRates>,
    /// The members whose traffic is missing from the sums, each with the reason.
    #[prost(string, repeated, tag = "3")]
    pub missing: Vec<String>,
}

/// The requests of a bucket or a key that have ended in the last 5 to 10 seconds. Field numbers are frozen.
#[derive(Clone, PartialEq, prost::Message, Serialize, JsonSchema)]
pub struct TrafficRates {
    /// The name of the bucket or the key.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Requests per second, including those that failed.
    #[prost(double, tag = "2")]
    pub requests_per_second: f64,
    /// Errors of the status 4xx per second.
    #[prost(double, tag = "3")]
    pub client_errors_per_second: f64,
    /// Errors of the status 5xx per second.
    #[prost(double, tag = "4")]
    pub server_errors_per_second: f64,
    /// Bytes received from clients per second.
    #[prost(double, tag = "5")]
    pub bytes_in_per_second: f64,
    /// Bytes sent to clients per second.
    #[prost(double, tag = "6")]
    pub bytes_out_per_second: f64,
}

impl TrafficRates {
    fn of(name: String, counts: Counts, seconds: f64) -> TrafficRates {
        TrafficRates {
            name,
            requests_per_second: counts.requests as f64 / seconds,
            client_errors_per_second: counts.client_errors as f64 / seconds,
            server_errors_per_second: counts.server_errors as f64 / seconds,
            bytes_in_per_second: counts.bytes_in as f64 / seconds,
            bytes_out_per_second: counts.bytes_out as f64 / seconds,
        }
    }

    fn add(&mut self, other: &TrafficRates) {
        self.requests_per_second += other.requests_per_second;
        self.client_errors_per_second += other.client_errors_per_second;
        self.server_errors_per_second += other.server_errors_per_second;
        self.bytes_in_per_second += other.bytes_in_per_second;
        self.bytes_out_per_second += other.bytes_out_per_second;
    }

    fn weight(&self) -> f64 {
        let bytes = self.bytes_in_per_second + self.bytes_out_per_second;
        weight(self.requests_per_second, bytes)
    }
}

pub(in crate::admin) async fn get(
    admin: &Admin,
    request: TrafficRequest,
) -> RpcResult<TrafficReport> {
    let count = request.count.unwrap_or(COUNT_DEFAULT);
    if !(1..=COUNT_MAX).contains(&count) {
        return Err(ErrorCode::InvalidRequest.with(format!(
            "cannot report the {count} busiest buckets and keys: ask for 1 to {COUNT_MAX}"
        )));
    }

    let traffic = &admin.monitoring.stats.traffic;
    let recent_buckets = traffic.buckets.lock().recent();
    let recent_keys = traffic.keys.lock().recent();
    let mut buckets = rates(recent_buckets);
    let mut keys = rates(recent_keys);

    let mut missing = Vec::new();
    if !request.local_only {
        // Ask for the maximum, because a name can be the busiest in the cluster without being among the busiest few on
        // any node.
        let forwarded = TrafficRequest {
            count: Some(COUNT_MAX),
            local_only: true,
        };
        let peers = ask_peers_since::<GetTraffic>(admin, &forwarded, TRAFFIC_GENERATION).await;
        for peer in peers.responses {
            buckets.extend(peer.buckets);
            keys.extend(peer.keys);
        }
        missing = peers.missing;
    }

    Ok(TrafficReport {
        buckets: busiest(buckets, count as usize),
        keys: busiest(keys, count as usize),
        missing,
    })
}

fn rates(recent: Recent) -> Vec<TrafficRates> {
    let seconds = recent.duration.as_secs_f64().max(1.0);
    let all = recent.named.into_iter();
    all.chain([(OTHER.to_owned(), recent.unnamed)])
        .map(|(name, counts)| TrafficRates::of(name, counts, seconds))
        .collect()
}

/// Adds up the rates of each name. Returns the `count` busiest names, and then the sum of the rest, if there is any.
fn busiest(all: Vec<TrafficRates>, count: usize) -> Vec<TrafficRates> {
    let mut sums: BTreeMap<String, TrafficRates> = BTreeMap::new();
    for rates in all {
        let entry = sums.entry(rates.name.clone());
        entry.and_modify(|sum| sum.add(&rates)).or_insert(rates);
    }

    let mut other = sums.remove(OTHER).unwrap_or_default();
    let mut ranked: Vec<TrafficRates> = sums.into_values().collect();
    ranked.sort_by(|first, second| second.weight().total_cmp(&first.weight()));

    for rates in ranked.iter().skip(count) {
        other.add(rates);
    }
    ranked.truncate(count);
    if other.requests_per_second > 0.0 {
        OTHER.clone_into(&mut other.name);
        ranked.push(other);
    }
    ranked
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rates_of(name: &str, requests: u64, bytes_out: u64) -> TrafficRates {
        let counts = Counts {
            requests,
            bytes_out,
            ..Counts::default()
        };
        TrafficRates::of(name.to_owned(), counts, 1.0)
    }

    #[test]
    fn the_nodes_are_added_up_before_the_busiest_are_chosen_by_requests_and_bytes() {
        let all = vec![
            rates_of("local", 50, 0),
            rates_of("spread", 30, 0),
            rates_of(OTHER, 900, 0),
            rates_of("spread", 30, 0),
            rates_of("videos", 1, 100 << 20),
        ];

        let expected = [
            rates_of("videos", 1, 100 << 20),
            rates_of("spread", 60, 0),
            rates_of(OTHER, 950, 0),
        ];
        assert_eq!(busiest(all, 2), expected);
        assert_eq!(busiest(vec![rates_of(OTHER, 0, 0)], 2), []);
    }
}
