//! A node that joins: it asks the member that its token names, and becomes a member itself.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::thread::park_timeout;
use std::time::Duration;

use engine::ids::NodeId;
use engine::io::{now, unix_ms};

use super::admission::{Join, Joined};
use super::client::{Connection, Socket, dial};
use super::{Kind, encode, tls};
use crate::data_dir::DataDir;
use crate::error::{Error, Result};
use crate::identity::{Applicant, NodeRecord, Token, fingerprint};
use crate::limits::SCAN_TIMEOUT;
use crate::net::tls::certificates;

/// How long the node that a token names may take to start: operators often start several at once.
const STARTS_WITHIN: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 10 });
/// The pause before it is dialled again.
const PAUSE: Duration = Duration::from_millis(100);

/// Makes the node of a data directory a member of the cluster that a token names. `record` says what the operator
/// decided, as for [`crate::identity::init`].
///
/// # Errors
/// One line that says what to do. Whatever became of this attempt, the next one is made by the same node.
pub fn join(
    data: &DataDir,
    text: &str,
    record: &NodeRecord,
    replaces: Option<&str>,
    force: bool,
) -> Result<NodeRecord> {
    let token = Token::read(text)?;
    let at = &token.address;
    let mut applicant =
        Applicant::new(data, &NodeRecord { cluster: token.cluster.clone(), ..record.clone() })?;

    let absent = |error: io::Error| {
        Error::failed(format!(
            "nobody answers on {at} ({error}): start the node there, and let this machine reach its cluster port"
        ))
    };
    let socket = dial_starting(at).map_err(absent)?;
    let own = socket.own_address().map_err(absent)?;
    check_reachable(record, own)?;

    // The member is known by its key.
    let anybody = NodeId::default();
    let connection = tls::joining_client(&token.authority, &token.issuer)
        .and_then(|config| Connection::new(socket, config, anybody));
    let mut connection = connection.map_err(|error| {
        Error::failed(format!(
            "{at} is not the member that made the token ({error}): check the address; if it is right, somebody is in between"
        ))
    })?;
    let call = Join {
        token: text.to_owned(),
        node: Some(applicant.record.clone()),
        request: applicant.request()?,
        replaces: replaces.map(str::to_owned),
        unix_ms: unix_ms(),
        force,
    };
    if replaces.is_some() {
        connection.extend_deadline(SCAN_TIMEOUT);
    }
    let joined: Joined = connection
        .ask(&encode(Kind::Join, &call), Kind::Joined as u16)
        .map_err(|error| Error::failed(format!("the node on {at} did not admit this one: {error}")))?;
    let authority = certificates(joined.authority.as_bytes()).map(|all| fingerprint(&all[0]).to_vec());
    if authority.ok() != Some(token.authority) {
        return Err(Error::failed(format!(
            "the node on {at} answered for another cluster: ask another node"
        )));
    }
    applicant.record.number = joined.number;
    applicant.record.cluster_name = joined.cluster_name;
    applicant.record.members = joined.members;
    applicant.finish(joined.certificate, joined.authority, &zeroize::Zeroizing::new(joined.ca_key))
}

/// Connects to a node that may still be starting.
fn dial_starting(address: &str) -> io::Result<Socket> {
    let end = now() + STARTS_WITHIN;
    loop {
        match dial(address) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && now() < end => {
                park_timeout(PAUSE)
            }
            dialled => return dialled,
        }
    }
}

/// Refuses an address that others can't dial. `own` is the one from which this machine reaches the cluster.
fn check_reachable(record: &NodeRecord, own: IpAddr) -> Result<()> {
    // A host name may resolve only once this node runs.
    let Ok(address) = record.advertised(record.listen_address()).parse::<SocketAddr>() else { return Ok(()) };
    let ip = address.ip();
    if !ip.is_unspecified() && (!ip.is_loopback() || own.is_loopback()) {
        return Ok(());
    }
    let better = SocketAddr::new(own, address.port());
    Err(Error::usage(format!(
        "other nodes can't dial {address}: give --listen or --advertise, such as {better}"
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
