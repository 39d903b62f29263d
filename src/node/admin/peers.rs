//! Runs an operation on all other members, for the operations that aggregate results from the whole cluster.

use engine::io::spawn_urgent;
use engine::transport::wire;
use prost::Message;
use raft::state::record::Member;

use super::Admin;
use super::api::ProtobufOperation;

/// The responses of the other members.
pub(super) struct PeerResponses<R> {
    pub(super) responses: Vec<R>,
    /// The members that did not respond, each with the reason.
    pub(super) missing: Vec<String>,
}

/// Sends a request to all other members concurrently. The request must be one that the members do not forward in turn.
pub(super) async fn ask_peers<O: ProtobufOperation>(
    admin: &Admin,
    request: &O::Request,
) -> PeerResponses<O::Response>
where
    O::Response: 'static,
{
    ask_peers_since::<O>(admin, request, 0).await
}

/// Sends a request to all other members concurrently, for an operation that was added in `generation`. A member with an
/// older binary is not queried, and is reported as missing.
pub(super) async fn ask_peers_since<O: ProtobufOperation>(
    admin: &Admin,
    request: &O::Request,
    generation: u32,
) -> PeerResponses<O::Response>
where
    O::Response: 'static,
{
    // Start all calls before awaiting any, so that they run concurrently.
    let peers = &admin.peers;
    let mut missing = Vec::new();
    let mut calls = Vec::new();
    for Member { number, record } in peers.members() {
        if number == peers.number() {
            continue;
        }
        let name = record.name.clone();
        if !peers.cluster.is_reachable(number) {
            calls.push((name, None));
            continue;
        }
        if record.generation < generation {
            missing.push(format!("{name}: it has not been upgraded yet"));
            continue;
        }

        let dialler = peers.dialler();
        let message = wire::encode(O::KIND, |out| request.encode_raw(out));
        let response_kind = O::KIND + 1;
        let call = spawn_urgent(async move {
            dialler
                .call::<O::Response>(&record, &message, response_kind)
                .await
        });
        calls.push((name, Some(call)));
    }

    let mut responses = Vec::new();
    for (name, call) in calls {
        let response = match call {
            Some(call) => call.await,
            None => None,
        };
        match response {
            Some(Ok(response)) => responses.push(response),
            Some(Err(error)) => missing.push(format!("{name}: {error}")),
            None => missing.push(format!("{name}: it is down")),
        }
    }

    PeerResponses { responses, missing }
}
