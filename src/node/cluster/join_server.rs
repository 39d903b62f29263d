//! The server side of a join: validates a new node's request, and issues its certificate.
//!
//! The request is validated first, so an invalid request does not use up its token. The node's `Handler` then commits
//! the new member. Only after that is the certificate signed.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{timeout, unix_ms};
use jiff::SignedDuration;
use prost::Message;
use raft::state::record::{Member, MemberRecord, RecoveryRecord};
use rcgen::{PublicKey, PublicKeyData};

use super::server::{Handler, Server};
use super::{ErrorCode, RpcResult};
use crate::identity::{self, Ca, Identity, NodeRecord, Token};
use crate::recovery::position::{Fork, LogEntry, Position};

/// How long the cluster may take to admit a node.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum clock skew between the new node and this node, in milliseconds.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// A join request. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Join {
    /// The text of a join token.
    #[prost(string, tag = "1")]
    pub token: String,
    /// The new node: its id, name, addresses and labels.
    #[prost(message, optional, tag = "2")]
    pub node: Option<NodeRecord>,
    /// The new node's certificate signing request (PKCS #10, DER).
    #[prost(bytes = "vec", tag = "3")]
    pub request: Vec<u8>,
    // Tag 4 is reserved: it held the id of the replaced member.
    /// The name, number or id of the member that the new node replaces.
    #[prost(string, optional, tag = "7")]
    pub replaces: Option<String>,
    /// The time at the new node, milliseconds since 1970.
    #[prost(uint64, tag = "5")]
    pub unix_ms: u64,
    /// Replace the member even if data is lost.
    #[prost(bool, tag = "6")]
    pub force: bool,
    /// The node is already a member, and discards its metadata.
    #[prost(bool, tag = "8")]
    pub readmit: bool,
    /// The latest generation that the node's binary supports.
    #[prost(uint32, tag = "9")]
    pub generation: u32,
    /// With `readmit`: the term of the last entry of the node's log.
    #[prost(uint64, tag = "10")]
    pub log_term: u64,
    /// The index of that entry.
    #[prost(uint64, tag = "11")]
    pub log_index: u64,
    // Tag 12 is reserved: it asked for a replacement that no operator had chosen.
    /// With `readmit`: see [`Position::fork`].
    #[prost(message, optional, tag = "13")]
    pub fork: Option<Fork>,
    /// Reject the node if its address belongs to a member that it does not replace.
    #[prost(bool, tag = "14")]
    pub needs_unused_address: bool,
    /// With `readmit`: see [`Position::recoveries`].
    #[prost(message, repeated, tag = "15")]
    pub recoveries: Vec<RecoveryRecord>,
}

/// The response to a successful join. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Joined {
    /// The new member's certificate, PEM.
    #[prost(string, tag = "1")]
    pub certificate: String,
    /// The certificates of the trusted CAs, PEM.
    #[prost(string, tag = "2")]
    pub ca_certificate: String,
    /// The new member's number.
    #[prost(uint32, tag = "3")]
    pub number: u32,
    /// The cluster's name.
    #[prost(string, tag = "4")]
    pub cluster_name: String,
    // Tag 5 is reserved: it held the addresses of the members.
    /// All members, by number.
    #[prost(btree_map = "uint32, message", tag = "6")]
    pub members: BTreeMap<u32, MemberRecord>,
    /// The CA's key, PEM, with which the new member can admit others.
    #[prost(string, tag = "7")]
    pub ca_key: String,
    /// For the operator: a description of the data that a forced replacement has lost.
    #[prost(string, optional, tag = "8")]
    pub loss: Option<String>,
    /// The sender's [timeline](NodeRecord::timeline), which identifies the cluster's last recovery.
    #[prost(fixed64, tag = "9")]
    pub timeline: u64,
}

/// A validated join request that has not been committed yet.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct Candidate {
    pub node: NodeId,
    /// Its public key (Ed25519).
    pub key: Vec<u8>,
    /// The id of its token, which admits one node.
    pub token: Vec<u8>,
    /// The public key of the member that signed the token.
    pub token_issuer: Vec<u8>,
    /// When the token expires, milliseconds since 1970.
    pub token_expires_ms: u64,
    /// The name, number or id of the member that it replaces.
    pub replaces: Option<String>,
    /// Replace that member even if data is lost.
    pub force: bool,
    /// The address that other nodes connect to.
    pub address: String,
    pub name: String,
    /// Its host label.
    pub host: String,
    pub zone: String,
    pub capacity_bytes: u64,
    /// Whether the node is already a member and asks to be readmitted.
    pub readmit: bool,
    /// The latest generation that its binary supports.
    pub generation: u32,
    /// How far the node's metadata reaches. Set only if a recovery has put the cluster on a different timeline.
    pub former_position: Option<Position>,
    /// Whether to refuse the node if its address belongs to a member that it does not replace.
    pub needs_unused_address: bool,
}

/// The result of a committed join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admission {
    /// The new member's number, which is never reused.
    pub number: u16,
    /// All members.
    pub members: Vec<Member>,
    /// The data that a forced replacement has lost.
    pub loss: Option<String>,
}

/// Handles an encoded [`Join`] request.
pub(super) async fn admit(request: &[u8], server: &Server<impl Handler>) -> RpcResult<Joined> {
    let call = Join::decode(request)?;
    let token = Token::verify(&call.token, issuer(&server.keys.identity())?)
        .map_err(|error| ErrorCode::Denied.with(error.to_string()))?;

    // A recovery may have lost the records of which tokens were used and which issuers were removed.
    if token.timeline != server.record.timeline {
        return Err(ErrorCode::Denied
            .with("the token was created before the cluster was recovered: make another at a running member"));
    }
    check_time(unix_ms(), call.unix_ms, token.expires_unix_ms)
        .map_err(|why| ErrorCode::Denied.with(why))?;

    let key = identity::requested_key(&call.request).ok_or_else(|| {
        ErrorCode::InvalidRequest.with("the certificate signing request is not valid")
    })?;
    let candidate =
        validate_candidate(call, &key, token).map_err(|why| ErrorCode::InvalidRequest.with(why))?;

    let node = candidate.node;
    let admission = timeout(ADMISSION_TIMEOUT, server.handler.admit(candidate)).await;
    let Ok(admission) = admission else {
        return Err(
            ErrorCode::Unavailable.with("the join timed out: check `hamster status` and try again")
        );
    };
    let admission = admission?;

    // Read the identity again, because a CA rotation may have advanced before the member was committed. From now on,
    // the rotation waits for the new member.
    let identity = server.keys.identity();
    let ca = issuer(&identity)?;
    Ok(Joined {
        timeline: server.record.timeline,
        certificate: ca
            .certify(node, &key)
            .map_err(|error| ErrorCode::Internal.with(error.to_string()))?,
        ca_certificate: identity.ca_certificate.clone(),
        number: admission.number.into(),
        cluster_name: server.record.cluster_name.clone(),
        members: admission
            .members
            .into_iter()
            .map(|member| (member.number.into(), member.record))
            .collect(),
        ca_key: ca.key(),
        loss: admission.loss,
    })
}

fn issuer(identity: &Identity) -> RpcResult<&Ca> {
    identity.ca.as_ref().ok_or_else(|| {
        ErrorCode::FailedPrecondition.with(
            "this node has no identity/ca.key: make the token at another member, and join there",
        )
    })
}

/// Checks the clock skew and the token's expiry. The skew comes first, because a token may seem expired only because a
/// clock is wrong.
fn check_time(now: u64, node_time: u64, expires: u64) -> Result<(), String> {
    let difference = now.abs_diff(node_time);
    if difference > CLOCK_SKEW_MS_MAX {
        let side = if node_time > now {
            "ahead of"
        } else {
            "behind"
        };
        let difference = whole_seconds(difference);
        return Err(format!(
            "your clock is {difference:#} {side} the cluster's: synchronise both with NTP, and \
             try again"
        ));
    }

    if expires < now {
        let since = whole_seconds(now - expires);
        return Err(format!(
            "the token expired {since:#} ago: make another with `hamster token`"
        ));
    }

    if expires - now > Token::TTL_MAX.as_millis() as u64 + CLOCK_SKEW_MS_MAX {
        return Err(
            "the token's expiry is too far in the future: check the clock of the node that issued it, and make \
             another with `hamster token`"
                .to_owned(),
        );
    }

    Ok(())
}

fn whole_seconds(ms: u64) -> SignedDuration {
    SignedDuration::from_secs((ms / 1000) as i64)
}

fn validate_candidate(call: Join, key: &PublicKey, token: Token) -> Result<Candidate, String> {
    let node = call
        .node
        .filter(NodeRecord::is_valid)
        .ok_or("the node has no id or no address")?;
    node.check_labels().map_err(|error| error.to_string())?;
    if let Some(replaces) = &call.replaces {
        identity::check_label("replaces", replaces).map_err(|error| error.to_string())?;
    }

    let end = LogEntry {
        term: call.log_term,
        index: call.log_index,
    };
    let position = Position {
        end,
        fork: call.fork,
        recoveries: call.recoveries,
    };

    Ok(Candidate {
        node: node.node_id(),
        key: key.der_bytes().to_vec(),
        token_expires_ms: token.expires_unix_ms,
        token_issuer: token.issuer,
        token: token.id,
        replaces: call.replaces,
        force: call.force,
        readmit: call.readmit,
        generation: call.generation,
        former_position: (node.timeline != token.timeline).then_some(position),
        needs_unused_address: call.needs_unused_address,
        address: node.advertised(node.listen_address()),
        name: node.node_name,
        host: node.host,
        zone: node.zone,
        capacity_bytes: node.capacity_bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_expires_by_the_clusters_clock_unless_the_clocks_differ() {
        const HOUR: u64 = 3_600_000;
        let now = 1000 * HOUR;
        assert_eq!(check_time(now, now + 1000, now), Ok(()));
        let refused = |at_node, expires, words: &str| {
            let line = check_time(now, at_node, expires).unwrap_err();
            assert!(line.contains(words), "{line}");
        };
        refused(now - 1000, now - 3 * HOUR, "expired 3h ago: make another");
        refused(
            now + 2 * HOUR,
            now - 3 * HOUR,
            "your clock is 2h ahead of the cluster's",
        );
        refused(now, now + 800 * HOUR, "too far in the future");
        refused(
            0,
            now + HOUR,
            "behind the cluster's: synchronise both with NTP",
        );
        refused(u64::MAX, now + HOUR, "ahead of");
    }
}
