//! Protects the listeners from abusive clients, and finds the address of the client behind a proxy.
//!
//! The S3 and website ports run on the cores, and the admin and metrics ports on threads of their own. Each therefore
//! has its own accept loop, built from these parts:
//!
//! 1. [`Connections`] makes room for a new connection by closing connections of the holder that has the most.
//! 2. [`Peer`] accepts the address in the PROXY header of a trusted proxy, and finds the client of each request.
//! 3. [`Throttle`] slows down the guessing of secrets.
//!
//! The cluster port has no proxies and no secrets to guess, so it uses only [`Connections`].

mod connections;
mod throttle;

use std::hash::BuildHasher;
use std::net::{IpAddr, SocketAddr};

pub use connections::{Connections, Group, Slot};
use engine::FixedState;
use rustls::ProtocolVersion;
pub(crate) use throttle::Proof;
pub use throttle::{Client, Throttle};

use crate::http::proxies::{TrustedProxies, forwarded_address};

/// The headers in which proxies report their client's address. The address is only ever taken from `X-Forwarded-For`;
/// the other two are checked for contradictions.
const ADDRESS_HEADERS: [&str; 3] = ["x-forwarded-for", "x-real-ip", "forwarded"];
/// The other headers which show that a request has passed through a proxy.
const PROXY_HEADERS: [&str; 3] = ["x-forwarded-proto", "x-forwarded-host", "via"];

/// Whether a header takes part in finding the client of a request.
pub fn is_forwarding_header(name: &str) -> bool {
    ADDRESS_HEADERS.contains(&name) || PROXY_HEADERS.contains(&name)
}

/// What a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The S3 API.
    S3,
    /// The public objects of buckets with a website configuration.
    Website,
    /// The admin port or the metrics port. It forwards the S3 requests of console sessions to the cores over a socket
    /// pair.
    Admin,
    /// The unsigned read requests of this node's replication, which arrive over a socket pair.
    Replication,
}

/// Why policies cannot use the address of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownSource {
    /// The request has a proxy's headers, but did not come from a trusted proxy.
    Untrusted,
    /// The client's address is unknown: the last known address is that of a trusted proxy.
    Unnamed,
    /// A trusted proxy has reported the client's address, but the headers also contain a different address.
    Ambiguous,
}

/// The other end of a connection.
///
/// Its methods take a function `headers`, which returns the values of the request header with a given name, in order.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// The port to which the peer has connected.
    pub port: Port,
    /// The address of the socket's other end, or the one in its PROXY header.
    pub address: Option<SocketAddr>,
    /// The connection's version of TLS; `None` if it is not encrypted.
    pub tls_version: Option<ProtocolVersion>,
    /// The connection began with the PROXY header of a trusted proxy.
    is_relayed: bool,
}

impl Peer {
    /// Describes a connection that has sent nothing yet.
    pub const fn new(port: Port, address: Option<SocketAddr>) -> Peer {
        Peer {
            port,
            address,
            tls_version: None,
            is_relayed: false,
        }
    }

    /// Whether the peer may send a PROXY header, and report its client's address in the headers of a request.
    pub fn is_trusted(&self, proxies: &TrustedProxies) -> bool {
        self.address
            .is_some_and(|address| proxies.is_trusted(address.ip()))
    }

    /// Adopts the client address from the PROXY header of a trusted peer.
    pub fn take_proxy_header(&mut self, client: Option<SocketAddr>) {
        self.address = client.or(self.address);
        self.is_relayed = true;
    }

    /// Returns the client address of a request for use in logs and limits: the nearest address that is not a trusted
    /// proxy. Only a trusted proxy could forge this address, but it may belong to a proxy that the operator has not
    /// declared.
    pub fn client<'a, I: Iterator<Item = &'a [u8]>>(
        &self,
        proxies: &TrustedProxies,
        headers: impl Fn(&'static str) -> I,
    ) -> Option<SocketAddr> {
        Some(proxies.client(self.address?, headers("x-forwarded-for")))
    }

    /// Returns the client address of a request for use in policies.
    ///
    /// # Errors
    /// Fails if there is any sign that [`Peer::client`] is a proxy, which only forwards the request for someone else.
    pub fn source_ip<'a, I: Iterator<Item = &'a [u8]>>(
        &self,
        proxies: &TrustedProxies,
        headers: impl Fn(&'static str) -> I,
    ) -> Result<IpAddr, UnknownSource> {
        let client = self
            .client(proxies, &headers)
            .map(|client| client.ip().to_canonical())
            .filter(|client| !proxies.is_trusted(*client))
            .ok_or(UnknownSource::Unnamed)?;

        if self.is_relayed || self.is_trusted(proxies) {
            let is_accounted_for =
                |address: IpAddr| address == client || proxies.is_trusted(address);
            if !named_addresses(&headers).all(|address| address.is_some_and(is_accounted_for)) {
                return Err(UnknownSource::Ambiguous);
            }
        } else {
            let mut names = ADDRESS_HEADERS.into_iter().chain(PROXY_HEADERS);
            if names.any(|name| headers(name).next().is_some()) {
                return Err(UnknownSource::Untrusted);
            }
        }

        Ok(client)
    }
}

/// Returns each address in the [`ADDRESS_HEADERS`], or `None` for an entry that is not an address.
fn named_addresses<'a, I: Iterator<Item = &'a [u8]>>(
    headers: impl Fn(&'static str) -> I,
) -> impl Iterator<Item = Option<IpAddr>> {
    let [forwarded_for, real_ip, forwarded] = ADDRESS_HEADERS.map(headers);
    let listed = forwarded_for
        .chain(real_ip)
        .flat_map(|value| value.split(|byte| *byte == b','));
    // RFC 7239: `for=192.0.2.1;proto=https, for="[2001:db8::1]"`.
    let parameters = forwarded
        .flat_map(|value| value.split(|byte| b",;".contains(byte)))
        .filter_map(|pair| pair.trim_ascii().split_at_checked("for=".len()))
        .filter(|(name, _)| name.eq_ignore_ascii_case(b"for="))
        .map(|(_, value)| unquoted(value));
    listed
        .chain(parameters)
        .map(|entry| Some(forwarded_address(entry)?.ip().to_canonical()))
}

fn unquoted(value: &[u8]) -> &[u8] {
    match value {
        [b'"', inner @ .., b'"'] => inner,
        _ => value,
    }
}

/// Returns the number under which limits count an address. An IPv6 client can use any address of its /64, so only that
/// prefix counts.
pub fn network(address: Option<SocketAddr>) -> u64 {
    match address.map(|address| address.ip().to_canonical()) {
        None => 0,
        Some(IpAddr::V4(address)) => u64::from(address.to_bits()),
        Some(IpAddr::V6(address)) => (address.to_bits() >> 64) as u64,
    }
}

/// Returns a hash that distinguishes the clients at one address. It covers their software, the address that the nearest
/// proxy has seen, and the random id that the console gives a browser.
///
/// A client can choose its own fingerprint, so no limit may grow with the number of fingerprints.
pub fn fingerprint<'a, I: Iterator<Item = &'a [u8]>>(headers: impl Fn(&'static str) -> I) -> u64 {
    let agent = headers("user-agent").next().unwrap_or_default();
    // After " m/", AWS's SDKs list the features that the request has used, which differ between the requests of one
    // client.
    let software_bytes = memchr::memmem::find(agent, b" m/").unwrap_or(agent.len());

    let forwarded = ["x-forwarded-for", "x-real-ip"].map(|name| {
        let entry = headers(name).last()?.rsplit(|byte| *byte == b',').next()?;
        Some(forwarded_address(entry)?.ip())
    });
    let device = headers("x-hamster-device").next();

    FixedState.hash_one((&agent[..software_bytes], forwarded, device))
}

#[cfg(test)]
mod tests;
