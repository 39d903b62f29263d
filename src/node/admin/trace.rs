//! The handler that `hamster trace` polls. The node that receives a poll forwards it to the other members.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Admin;
use super::api::ReadTrace;
use super::peers::ask_peers;
use crate::cluster::{ErrorCode, RpcResult};
use crate::telemetry::trace::{Filter, TRACES_MAX, TracedRequest};

/// The maximum number of requests in a response. It keeps a response below the size limit of the cluster port.
const PAGE_REQUESTS_MAX: usize = 8000;

/// The maximum number of buckets and statuses in a filter. Every S3 request is compared with each.
const FILTER_VALUES_MAX: usize = 100;

/// The request of [`ReadTrace`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TraceRequest {
    /// A random number that identifies the trace. The trace starts with the first poll that has this id, and ends 5 s
    /// after the last poll.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The requests to trace.
    #[prost(message, required, tag = "2")]
    pub filter: Filter,
    /// Trace only the node that receives the request.
    #[prost(bool, tag = "3")]
    pub local_only: bool,
}

/// The response of [`ReadTrace`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct TracePage {
    /// The requests that have ended since the last response, in that order.
    #[prost(message, repeated, tag = "1")]
    pub requests: Vec<TracedRequest>,
    /// The number of matching requests that were left out, because there were too many.
    #[prost(uint64, tag = "2")]
    pub dropped: u64,
    /// The members whose requests are missing, each with the reason.
    #[prost(string, repeated, tag = "3")]
    pub missing: Vec<String>,
    /// The members that started the trace only with this poll, and so have no earlier requests.
    #[prost(string, repeated, tag = "4")]
    pub started: Vec<String>,
}

pub(super) async fn read(admin: &Admin, request: TraceRequest) -> RpcResult<TracePage> {
    let values = request.filter.buckets.len() + request.filter.statuses.len();
    if values > FILTER_VALUES_MAX {
        return Err(ErrorCode::InvalidRequest.with(format!(
            "the trace's filter has {values} buckets and statuses: give at most {FILTER_VALUES_MAX}"
        )));
    }

    let mut page = read_local(admin, &request)?;
    if !request.local_only {
        add_peers(admin, request, &mut page).await;
    }

    page.requests.sort_by_key(|request| request.ended_ms);
    page.dropped += page.requests.len().saturating_sub(PAGE_REQUESTS_MAX) as u64;
    page.requests.truncate(PAGE_REQUESTS_MAX);
    Ok(page)
}

/// Returns the requests that this node has traced since the last poll.
fn read_local(admin: &Admin, request: &TraceRequest) -> RpcResult<TracePage> {
    let tracer = &admin.monitoring.tracer;
    let name = &admin.record.node_name;
    let mut started = Vec::new();
    if !tracer.is_running(request.id) {
        started.push(name.clone());
    }

    let Some((mut requests, dropped)) = tracer.poll(request.id, &request.filter) else {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "cannot start a trace while {TRACES_MAX} traces are running: stop one, and try again \
             after 5 s"
        )));
    };

    for request in &mut requests {
        request.node.clone_from(name);
    }
    Ok(TracePage {
        requests,
        dropped,
        missing: Vec::new(),
        started,
    })
}

/// Polls all other members concurrently, and adds their requests to `page`.
async fn add_peers(admin: &Admin, request: TraceRequest, page: &mut TracePage) {
    let forwarded = TraceRequest {
        local_only: true,
        ..request
    };
    let peers = ask_peers::<ReadTrace>(admin, &forwarded).await;
    page.missing = peers.missing;
    for peer_page in peers.responses {
        page.requests.extend(peer_page.requests);
        page.started.extend(peer_page.started);
        page.dropped += peer_page.dropped;
    }
}
