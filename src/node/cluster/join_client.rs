//! The client side of a join. A new node sends a join request to the member that issued its token, and stores the
//! identity that it receives.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::thread::park_timeout;
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{now, unix_ms};
use raft::state::generation::{GENERATION, OLDEST_GENERATION};
use raft::state::record::Member;

use super::client::{Connection, Socket, dial};
use super::join_server::{Join, Joined};
use super::{ErrorCode, RpcError, RpcKind, encode, tls};
use crate::data_dir::DataDir;
use crate::error::{Error, Result, note};
use crate::identity::{Applicant, NodeRecord, Token};
use crate::recovery::position::Position;
use crate::recovery::readmission;

/// How long to wait for the token's member to start listening. Operators often start several nodes together.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 10 });
/// The delay between connection attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The member whose place a new node takes.
#[derive(Clone, Copy)]
pub enum Replaces<'a> {
    /// The node is an additional member.
    Nobody,
    /// The node replaces the member with this name, number or id.
    Member {
        /// Identifies the member.
        node: &'a str,
        /// Accept a loss of data.
        force: bool,
    },
    /// For a node that joins unattended, and may really be a member whose volume is not mounted. If a member has the
    /// node's name or address, the node replaces the member with the id `id`, and is rejected if there is no such
    /// member. Otherwise nothing is replaced, so it is safe to give this option to all nodes and to leave it in place.
    FormerSelf {
        /// The member's id, if the operator has given one. A name is not accepted, because it would also match the
        /// member's successor.
        id: Option<NodeId>,
        /// Accept a loss of data.
        force: bool,
    },
}

/// Joins the cluster that issued a token, and stores the new identity in the data directory. `record` holds the
/// operator's choices, as for `phase::init`.
///
/// # Errors
/// Each error states the next step. A retry uses the same node id and key, whatever the outcome of this attempt.
pub fn join(
    data: &DataDir,
    token_text: &str,
    record: &NodeRecord,
    replaces: Replaces<'_>,
) -> Result<NodeRecord> {
    let token = Token::parse(token_text)?;
    let applicant = Applicant::new(
        data,
        &NodeRecord {
            cluster: token.cluster.clone(),
            ..record.clone()
        },
    )?;

    // The first request is never forced, so that the operator is told of a data loss before it happens.
    let mut call = request(&applicant, token_text)?;
    check_generation(&token)?;
    let mut reported_loss = None;
    if let Replaces::Member { node, .. } = replaces {
        call.replaces = Some(node.to_owned());
    }
    call.needs_unused_address = matches!(replaces, Replaces::FormerSelf { .. });

    let mut name_taken_error = None;
    let joined = loop {
        let error = match send(&token, &call, record)? {
            Ok(joined) => break joined,
            Err(error) => error,
        };
        match (RpcError::from_io(&error).map(RpcError::code), replaces) {
            (Some(ErrorCode::NameTaken), Replaces::FormerSelf { id: Some(id), .. })
                if call.replaces.is_none() =>
            {
                call.replaces = Some(id.to_string());
                name_taken_error = Some(error);
            }
            // The id is left over from an earlier replacement. Report the first rejection, which contains the member's
            // current id.
            (Some(ErrorCode::NotFound), Replaces::FormerSelf { .. }) => {
                return Err(refused(&token, &name_taken_error.unwrap_or(error)));
            }
            (
                Some(ErrorCode::DataLoss),
                Replaces::Member { force: true, .. } | Replaces::FormerSelf { force: true, .. },
            ) if !call.force => {
                note(format_args!("{error}; continuing because of --force"));
                reported_loss = Some(error.to_string());
                call.force = true;
            }
            (Some(ErrorCode::DataLoss), _) => {
                let advice =
                    "start or readmit the nodes that are down, or accept the loss with --force";
                return Err(refused(&token, &format_args!("{error}: {advice}")));
            }
            _ => return Err(refused(&token, &error)),
        }
    };

    if let (Some(_), Some(id)) = (name_taken_error, call.replaces) {
        tracing::warn!("this node has no data, and has replaced the member {id}");
    }
    if let Some(loss) = &joined.loss
        && joined.loss != reported_loss
    {
        note(format_args!(
            "the data loss differs from the earlier estimate: {loss}"
        ));
    }

    finish(applicant, joined)
}

/// Readmits the stopped member that `record` describes. The member keeps its shards, moves its Raft log and its
/// metadata store to `replaced/`, and gets the metadata from the cluster again.
///
/// `drives` are the directories in which its drives may now be found. `position` says how far its metadata reaches. If
/// it is given, the cluster rejects the node when a recovery has lost entries that the node still has.
///
/// # Errors
/// Each error states the next step. The directory is changed only after the cluster has agreed.
pub fn readmit(
    data: &DataDir,
    token_text: &str,
    record: &NodeRecord,
    drives: &[PathBuf],
    position: Option<Position>,
) -> Result<NodeRecord> {
    let token = Token::parse(token_text)?;
    if !record.cluster.is_empty() && record.cluster != token.cluster {
        return Err(Error::refused(
            "the token belongs to another cluster: check the token and --data-dir",
        ));
    }

    let cluster = token.cluster.clone();
    let mut applicant = Applicant::returning(
        data,
        NodeRecord {
            cluster,
            members: BTreeMap::new(),
            ..record.clone()
        },
    )?;

    let Position {
        end,
        fork,
        recoveries,
    } = position.unwrap_or_default();
    let call = request(&applicant, token_text)?;
    check_generation(&token)?;
    let call = Join {
        readmit: true,
        log_term: end.term,
        log_index: end.index,
        fork,
        recoveries,
        ..call
    };
    let joined = send(&token, &call, record)?.map_err(|error| refused(&token, &error))?;

    let own_member = joined
        .members
        .get(&joined.number)
        .cloned()
        .unwrap_or_default();
    // Abandon the old Raft log first. Storing the certificate and the timeline allows the node to connect, which it
    // must not do with that log.
    readmission::prepare_disks(data, &own_member, drives, record.timeline, joined.timeline)?;

    applicant.record.node_name = own_member.name;
    applicant.record.host = own_member.host;
    applicant.record.zone = own_member.zone;
    applicant.record.capacity_bytes = own_member.capacity_bytes;
    finish(applicant, joined)
}

fn request(applicant: &Applicant<'_>, token: &str) -> Result<Join> {
    let token = token.to_owned();
    let node = Some(applicant.record.clone());
    Ok(Join {
        token,
        node,
        request: applicant.signing_request()?,
        generation: GENERATION,
        ..Join::default()
    })
}

/// Rejects a token that version 0.3 or earlier issued. This must happen before that cluster admits this node or
/// replaces a member with it.
fn check_generation(token: &Token) -> Result<()> {
    if token.generation_min >= OLDEST_GENERATION {
        return Ok(());
    }

    let cause = "the token was made by Hamster 0.3 or earlier, which cannot share a cluster with this version: \
                 upgrade the cluster first, and then make a new token";
    Err(refused(token, &cause))
}

/// Sends a join request. The outer error is a failure to connect or a lost response. The inner error is the cluster's
/// rejection.
fn send(token: &Token, call: &Join, record: &NodeRecord) -> Result<io::Result<Joined>> {
    let mut connection = connect(token, record)?;
    let request = encode(
        RpcKind::Join,
        &Join {
            unix_ms: unix_ms(),
            ..call.clone()
        },
    );

    match connection.call(&request, RpcKind::Joined as u16) {
        Err(error) if RpcError::from_io(&error).is_none() => {
            let advice = "The cluster may have admitted this node; another attempt is safe";
            Err(refused(token, &format_args!("{error}. {advice}")))
        }
        response => Ok(response),
    }
}

fn refused(token: &Token, cause: &dyn std::fmt::Display) -> Error {
    Error::failed(format!("cannot join through {}: {cause}", token.address))
}

/// Stores the identity that a response contains. The TLS handshake has already proven that the response comes from the
/// member that issued the token.
fn finish(mut applicant: Applicant<'_>, joined: Joined) -> Result<NodeRecord> {
    let mut members = Vec::new();
    for (number, record) in joined.members {
        if let Ok(number) = u16::try_from(number) {
            members.push(Member { number, record });
        }
    }

    let record = &mut applicant.record;
    record.number = joined.number;
    record.timeline = joined.timeline;
    record.cluster_name = joined.cluster_name;
    record.members = NodeRecord::known_members(&members);

    applicant.finish(
        joined.certificate,
        joined.ca_certificate,
        &zeroize::Zeroizing::new(joined.ca_key),
    )
}

/// Connects to the member that issued a token, for the new node `record`.
fn connect(token: &Token, record: &NodeRecord) -> Result<Connection> {
    let address = &token.address;
    let socket = dial_with_retry(address).map_err(|error| cannot_connect(address, &error))?;
    let local_ip = socket
        .local_ip()
        .map_err(|error| cannot_connect(address, &error))?;
    check_reachable(record, local_ip)?;

    // The member is verified by its public key, not by its node id.
    let any_node = NodeId::default();
    let connection = tls::joining_client(&token.ca_fingerprint, &token.issuer)
        .and_then(|config| Connection::new(socket, config, any_node));
    connection.map_err(|error| {
        Error::failed(format!(
            "{address} is not the member that issued the token ({error}): check the address, or \
             make a new token if `hamster rotate-ca` has run since. If neither helps, the \
             connection may be intercepted"
        ))
    })
}

fn cannot_connect(address: &str, error: &io::Error) -> Error {
    Error::failed(format!(
        "cannot connect to {address} ({error}): start the node there, and check that its cluster \
         port is reachable"
    ))
}

/// Connects to a node that may still be starting.
fn dial_with_retry(address: &str) -> io::Result<Socket> {
    let deadline = now() + STARTUP_TIMEOUT;
    loop {
        match dial(address) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && now() < deadline => {
                park_timeout(RETRY_INTERVAL)
            }
            dialled => return dialled,
        }
    }
}

/// Rejects an advertised address that other nodes cannot connect to. `local_ip` is this machine's address on its
/// connection to the cluster.
fn check_reachable(record: &NodeRecord, local_ip: IpAddr) -> Result<()> {
    // A host name may resolve only once this node runs.
    let Ok(address) = record
        .advertised(record.listen_address())
        .parse::<SocketAddr>()
    else {
        return Ok(());
    };

    let ip = address.ip();
    if !ip.is_unspecified() && (!ip.is_loopback() || local_ip.is_loopback()) {
        return Ok(());
    }

    let suggested = SocketAddr::new(local_ip, address.port());
    Err(Error::usage(format!(
        "other nodes cannot connect to {address}: give --listen or --advertise, such as {suggested}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_others_cannot_dial_is_refused() {
        let check = |listen: &str, advertise: &str, own: &str| {
            let record = NodeRecord {
                listen: listen.into(),
                advertise: advertise.into(),
                ..NodeRecord::default()
            };
            check_reachable(&record, own.parse().unwrap()).map_err(|error| error.to_string())
        };
        assert_eq!(
            check("127.0.0.1:1", "", "127.0.0.1"),
            Ok(()),
            "all on one machine"
        );
        assert_eq!(check("192.0.2.7:1", "", "192.0.2.7"), Ok(()));
        assert_eq!(check("0.0.0.0:1", "192.0.2.8:2", "192.0.2.7"), Ok(()));
        for listen in ["127.0.0.1:1", "0.0.0.0:1", "[::]:1"] {
            let line = check(listen, "", "192.0.2.7").unwrap_err();
            assert!(
                line.contains(listen) && line.contains("such as 192.0.2.7:1"),
                "{line}"
            );
        }
    }
}
