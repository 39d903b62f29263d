//! The client side of a join: a new node sends a join request to the member that its token names, and stores the
//! identity that it receives.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::thread::park_timeout;
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{now, unix_ms};

use super::client::{Connection, Socket, dial};
use super::join_server::{Join, Joined};
use super::{ErrorCode, RpcError, RpcKind, encode, tls};
use crate::data_dir::DataDir;
use crate::error::{Error, Result, note};
use crate::identity::{Applicant, NodeRecord, Token, fingerprint};
use crate::net::tls::certificates;

/// How long to wait for the token's member to start listening. Operators often start several nodes together.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 10 });
/// The delay between connection attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Joins the cluster that a token names, and stores the new identity in the data directory. `record` holds the
/// operator's choices, as for `identity::init`.
///
/// # Errors
/// The error names the next step. A retry uses the same node id and key, whatever the outcome of this attempt.
pub fn join(
    data: &DataDir,
    text: &str,
    record: &NodeRecord,
    replaces: Option<&str>,
    force: bool,
) -> Result<NodeRecord> {
    let token = Token::parse(text)?;
    let address = &token.address;
    let mut applicant =
        Applicant::new(data, &NodeRecord { cluster: token.cluster.clone(), ..record.clone() })?;

    let mut call = Join {
        token: text.to_owned(),
        node: Some(applicant.record.clone()),
        request: applicant.request()?,
        replaces: replaces.map(str::to_owned),
        unix_ms: 0,
        force: false,
    };
    // The first request is never forced, so that a loss is stated before it happens.
    let mut stated = None;
    let joined: Joined = loop {
        let mut connection = connect(&token, record)?;
        call.unix_ms = unix_ms();
        let error = match connection.call(&encode(RpcKind::Join, &call), RpcKind::Joined as u16) {
            Ok(joined) => break joined,
            Err(error) => error,
        };
        if RpcError::from_io(&error).is_none_or(|error| error.code() != ErrorCode::DataLoss) || call.force {
            return Err(Error::failed(format!("cannot join through {address}: {error}")));
        }
        if !force {
            return Err(Error::failed(format!(
                "cannot join through {address}: {error}: start the nodes that are down and wait for repair, or accept the loss with --force"
            )));
        }
        note(format_args!("{error}; continuing because of --force"));
        (stated, call.force) = (Some(error.to_string()), true);
    };
    let ca_fingerprint =
        certificates(joined.ca_certificate.as_bytes()).map(|all| fingerprint(&all[0]).to_vec());
    if ca_fingerprint.ok() != Some(token.ca_fingerprint) {
        return Err(Error::failed(format!(
            "the node at {address} sent the CA of another cluster: join through another member"
        )));
    }
    if let Some(loss) = joined.loss.as_ref().filter(|_| joined.loss != stated) {
        note(format_args!("the loss has changed meanwhile: {loss}"));
    }
    applicant.record.number = joined.number;
    applicant.record.cluster_name = joined.cluster_name;
    applicant.record.members = joined.members;
    applicant.finish(joined.certificate, joined.ca_certificate, &zeroize::Zeroizing::new(joined.ca_key))
}

/// Connects to the member that issued a token, for the new node `record`.
fn connect(token: &Token, record: &NodeRecord) -> Result<Connection> {
    let address = &token.address;
    let unreachable = |error: io::Error| {
        Error::failed(format!(
            "cannot connect to {address} ({error}): start the node there, and check that its cluster port is reachable"
        ))
    };
    let socket = dial_with_retry(address).map_err(unreachable)?;
    let local_ip = socket.local_ip().map_err(unreachable)?;
    check_reachable(record, local_ip)?;

    // The member is verified by its public key, not by its node id.
    let any_node = NodeId::default();
    let connection = tls::joining_client(&token.ca_fingerprint, &token.issuer)
        .and_then(|config| Connection::new(socket, config, any_node));
    connection.map_err(|error| {
        Error::failed(format!(
            "{address} is not the member that issued the token ({error}): check the address; if it is right, the connection may be intercepted"
        ))
    })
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
    let Ok(address) = record.advertised(record.listen_address()).parse::<SocketAddr>() else { return Ok(()) };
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
            let record =
                NodeRecord { listen: listen.into(), advertise: advertise.into(), ..NodeRecord::default() };
            check_reachable(&record, own.parse().unwrap()).map_err(|error| error.to_string())
        };
        assert_eq!(check("127.0.0.1:1", "", "127.0.0.1"), Ok(()), "all on one machine");
        assert_eq!(check("192.0.2.7:1", "", "192.0.2.7"), Ok(()));
        assert_eq!(check("0.0.0.0:1", "192.0.2.8:2", "192.0.2.7"), Ok(()));
        for listen in ["127.0.0.1:1", "0.0.0.0:1", "[::]:1"] {
            let line = check(listen, "", "192.0.2.7").unwrap_err();
            assert!(line.contains(listen) && line.contains("such as 192.0.2.7:1"), "{line}");
        }
    }
}
