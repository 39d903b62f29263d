//! How every listener treats those who connect to it. The S3 and website ports run on the cores, and the admin and metrics ports on
//! threads of their own, so each has its own loop around these parts:
//!
//! 1. [`Connections`] makes room for a new connection, at the cost of whoever holds the most.
//! 2. [`Peer`] takes the address in the PROXY header of a trusted proxy, and finds the client of each request.
//! 3. [`Throttle`] slows down the guessing of secrets.
//!
//! The cluster port has no proxies and no secrets to guess, and uses only the first.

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

/// The headers in which proxies name their clients. Only the first is believed.
const ADDRESS_HEADERS: [&str; 3] = ["x-forwarded-for", "x-real-ip", "forwarded"];
/// The other headers that show that a request has passed a proxy.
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
    /// The admin port or the metrics port. The cores get the S3 requests of its console sessions, over a socket pair.
    Admin,
    /// The reads of this node's replication, over a socket pair. They are not signed.
    Replication,
}

/// Why policies cannot use the address of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownSource {
    /// It has a proxy's headers, but has not come from a trusted proxy.
    Untrusted,
    /// The last address that is known is that of a trusted proxy.
    Unnamed,
    /// A trusted proxy has named the client, but the headers name someone else too.
    Ambiguous,
}

/// The other end of a connection.
///
/// The parameter `headers` of its methods returns the values of one header of a request, in order.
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

    /// Whether the peer may send a PROXY header, and name its client in the headers of a request.
    pub fn is_trusted(&self, proxies: &TrustedProxies) -> bool {
        self.address
            .is_some_and(|address| proxies.is_trusted(address.ip()))
    }

    /// Takes the client in a trusted peer's PROXY header.
    pub fn take_proxy_header(&mut self, client: Option<SocketAddr>) {
        self.address = client.or(self.address);
        self.is_relayed = true;
    }

    /// Returns the address of a request that logs and limits use: the first that is not a trusted proxy. Nobody else can forge it, but
    /// it may be that of an undeclared proxy.
    pub fn client<'a, I: Iterator<Item = &'a [u8]>>(
        &self,
        proxies: &TrustedProxies,
        headers: impl Fn(&'static str) -> I,
    ) -> Option<SocketAddr> {
        Some(proxies.client(self.address?, headers("x-forwarded-for")))
    }

    /// Returns the address of a request that policies use.
    ///
    /// # Errors
    /// If anything shows that [`Peer::client`] only forwards the request for someone else.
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

/// Returns the number under which an address is limited. One IPv6 client can use any address of its /64.
pub fn network(address: Option<SocketAddr>) -> u64 {
    match address.map(|address| address.ip().to_canonical()) {
        None => 0,
        Some(IpAddr::V4(address)) => u64::from(address.to_bits()),
        Some(IpAddr::V6(address)) => (address.to_bits() >> 64) as u64,
    }
}

/// Returns a hash of what tells the clients at one address apart: their software, the address that the nearest proxy has seen, and
/// the random id of a console's browser. A client chooses its own fingerprint, so no limit may grow with their number.
pub fn fingerprint<'a, I: Iterator<Item = &'a [u8]>>(headers: impl Fn(&'static str) -> I) -> u64 {
    let agent = headers("user-agent").next().unwrap_or_default();
    // From here on, AWS's SDKs list the features that this one request has used.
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
