//! Trusted proxies: determines the client's address when a request arrives through reverse proxies.
//!
//! A proxy reports the address of its own peer, through the PROXY protocol
//! ([`super::proxy_header`]) or as the last entry of `X-Forwarded-For`. The report is accepted only
//! if the proxy's own address is in a configured network. The client is therefore the first
//! address, counting outwards from this server, that is not a trusted proxy. Entries written by an
//! untrusted peer are never read.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use smallvec::SmallVec;

use crate::limits::PROXY_HOPS_MAX;

/// A network in CIDR notation: an address and a prefix length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cidr(IpNet);

impl Cidr {
    /// Whether the network contains an address. A dual-stack listener sees an IPv4 address in its IPv6-mapped form,
    /// which also counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }

    /// Parses a network from a policy. Unlike a network of trusted proxies, it may have host bits or the prefix length
    /// 0.
    pub(crate) fn parse_any(text: &str) -> Option<Cidr> {
        let (address, bits) = split_prefix(text);
        let address: IpAddr = address.parse().ok()?;
        if address != address.to_canonical() {
            return None;
        }
        let prefix = match bits {
            Some(bits) => bits.parse().ok()?,
            None => address_bits(address),
        };
        Some(Cidr(IpNet::new(address, prefix).ok()?.trunc()))
    }

    /// Whether the network is small enough that AWS regards a policy that is limited to it as not public.
    pub(crate) fn is_narrow(&self) -> bool {
        self.0.prefix_len() >= if self.0.addr().is_ipv4() { 8 } else { 32 }
    }
}

/// Why a string is not a valid network of trusted proxies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CidrError {
    /// The text is not in CIDR notation.
    #[error("expected a network in CIDR notation, such as 10.0.0.0/8 or 2001:db8::/32")]
    Malformed,
    /// The prefix length is 0, so the network contains every address.
    #[error("/0 would let every client spoof its address: give the network of the proxies")]
    MatchesEveryone,
    /// The address has bits set beyond the prefix.
    #[error("{address} has host bits set for /{}: use {network}", .network.0.prefix_len())]
    HostBits {
        /// The address as given.
        address: IpAddr,
        /// The network that contains the address.
        network: Cidr,
    },
}

/// Splits `address/bits`. The prefix length is optional.
fn split_prefix(text: &str) -> (&str, Option<&str>) {
    match text.split_once('/') {
        Some((address, bits)) => (address, Some(bits)),
        None => (text, None),
    }
}

/// The length of an address in bits.
fn address_bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Parses a prefix length that has no sign and no leading zero.
fn parse_prefix(bits: &str) -> Option<u8> {
    let has_leading_zero = bits.len() > 1 && bits.starts_with('0');
    if has_leading_zero || !bits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    bits.parse().ok()
}

impl FromStr for Cidr {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Cidr, CidrError> {
        let (address, bits) = split_prefix(text);
        let mut address: IpAddr = address.parse().map_err(|_| CidrError::Malformed)?;
        let mut prefix = match bits {
            Some(bits) => parse_prefix(bits).ok_or(CidrError::Malformed)?,
            None => address_bits(address),
        };

        // `contains` compares an IPv4-mapped address as IPv4, so store such a network as IPv4 too. The first 96 bits of
        // a mapped address are the fixed prefix `::ffff:`.
        if address.is_ipv6() && address.to_canonical().is_ipv4() && prefix >= 96 {
            address = address.to_canonical();
            prefix -= 96;
        }

        if prefix == 0 {
            return Err(CidrError::MatchesEveryone);
        }
        let given = IpNet::new(address, prefix).map_err(|_| CidrError::Malformed)?;
        let network = Cidr(given.trunc());
        if network.0 != given {
            return Err(CidrError::HostBits { address, network });
        }
        Ok(network)
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The networks of the trusted proxies; empty by default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustedProxies(Vec<Cidr>);

impl TrustedProxies {
    /// Trusts the proxies of these networks.
    pub fn new(networks: Vec<Cidr>) -> TrustedProxies {
        TrustedProxies(networks)
    }

    /// Whether an address belongs to a trusted proxy.
    pub fn is_trusted(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(address))
    }

    /// Returns the client behind `peer`, given the request's `X-Forwarded-For` values in order. The
    /// port is 0 if the header gives none.
    pub fn client<'a>(
        &self,
        peer: SocketAddr,
        forwarded: impl Iterator<Item = &'a [u8]>,
    ) -> SocketAddr {
        let mut client = peer;
        if !self.is_trusted(peer.ip()) {
            return client;
        }

        let values: SmallVec<&[u8], 4> = forwarded.collect();
        let entries = values
            .iter()
            .rev()
            .flat_map(|value| value.rsplit(|byte| *byte == b','));
        for entry in entries.take(PROXY_HOPS_MAX) {
            if !self.is_trusted(client.ip()) {
                break;
            }
            // If an entry is not an address (such as `unknown`), the proxy that wrote it counts as the client.
            let Some(address) = forwarded_address(entry) else {
                break;
            };
            client = address;
        }
        client
    }
}

/// Parses an entry of `X-Forwarded-For`: an address, with or without a port.
pub(crate) fn forwarded_address(entry: &[u8]) -> Option<SocketAddr> {
    let text = std::str::from_utf8(entry).ok()?.trim_matches([' ', '\t']);
    if text.contains('%') {
        // An IPv6 zone refers to an interface of the machine that wrote it, and means nothing here (RFC 4007, 11).
        return None;
    }
    if let Ok(with_port) = text.parse() {
        return Some(with_port);
    }
    let bare = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'))
        .unwrap_or(text);
    Some(SocketAddr::new(bare.parse().ok()?, 0))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn proxies(networks: &[&str]) -> TrustedProxies {
        TrustedProxies::new(
            networks
                .iter()
                .map(|network| network.parse().unwrap())
                .collect(),
        )
    }

    fn client(proxies: &TrustedProxies, peer: &str, forwarded: &[&str]) -> String {
        let peer = SocketAddr::new(peer.parse().unwrap(), 4000);
        proxies
            .client(peer, forwarded.iter().map(|value| value.as_bytes()))
            .to_string()
    }

    #[test]
    fn networks_are_parsed_strictly() {
        for (text, shown) in [
            ("10.0.0.0/8", "10.0.0.0/8"),
            ("192.0.2.7", "192.0.2.7/32"),
            ("2001:db8::/32", "2001:db8::/32"),
            ("::1", "::1/128"),
            ("::ffff:10.0.0.0/104", "10.0.0.0/8"),
            ("128.0.0.0/1", "128.0.0.0/1"),
        ] {
            assert_eq!(text.parse::<Cidr>().unwrap().to_string(), shown);
        }
        let bad = [
            "",
            "/8",
            "10.0.0.0/",
            "10.0.0.0/33",
            "::/129",
            "10.0.0.0/08",
            "10.0.0.0/+8",
            "10.0.0/8",
            "10.0.0.0/8/8",
        ];
        for text in bad.into_iter().chain([
            "0.0.0.0/0",
            "::/0",
            "::ffff:0:0/96",
            "::ffff:10.0.0.0/96",
            "proxy.example.com",
        ]) {
            assert!(text.parse::<Cidr>().is_err(), "{text}");
        }
        assert!(
            "10.1.2.3/8"
                .parse::<Cidr>()
                .unwrap_err()
                .to_string()
                .contains("10.0.0.0/8")
        );
    }

    #[test]
    fn an_ipv4_peer_of_a_dual_stack_listener_belongs_to_its_ipv4_network() {
        let proxies = proxies(&["10.0.0.0/8"]);
        assert!(proxies.is_trusted("::ffff:10.1.2.3".parse().unwrap()));
        assert!(
            !proxies.is_trusted("::ffff:11.1.2.3".parse().unwrap())
                && !proxies.is_trusted("::10.1.2.3".parse().unwrap())
        );
    }

    #[test]
    fn the_client_is_the_last_address_that_is_no_trusted_proxy() {
        let trusted = proxies(&["10.0.0.0/8", "fd00::/8"]);
        for (peer, forwarded, expected) in [
            ("10.0.0.1", &["203.0.113.9"][..], "203.0.113.9:0"),
            ("10.0.0.1", &["203.0.113.9:77"], "203.0.113.9:77"),
            ("10.0.0.1", &["2001:db8::1"], "[2001:db8::1]:0"),
            ("10.0.0.1", &["[2001:db8::1]:5"], "[2001:db8::1]:5"),
            // Each proxy appends its own peer; an untrusted client may have forged any entry before
            // its own address.
            (
                "10.0.0.1",
                &["198.51.100.1, 203.0.113.9, 10.0.0.2"],
                "203.0.113.9:0",
            ),
            (
                "10.0.0.1",
                &["198.51.100.1", "203.0.113.9", "fd00::1"],
                "203.0.113.9:0",
            ),
            ("10.0.0.1", &["10.0.0.3,10.0.0.2"], "10.0.0.3:0"),
            ("10.0.0.1", &[], "10.0.0.1:4000"),
            ("10.0.0.1", &["203.0.113.9, unknown"], "10.0.0.1:4000"),
            ("10.0.0.1", &["[2001:db8::1%2]:5"], "10.0.0.1:4000"),
            ("10.0.0.1", &["unknown, 10.0.0.2"], "10.0.0.2:0"),
            ("10.0.0.1", &["", "203.0.113.9,"], "10.0.0.1:4000"),
        ] {
            assert_eq!(
                client(&trusted, peer, forwarded),
                expected,
                "{peer} {forwarded:?}"
            );
        }
    }

    #[test]
    fn the_number_of_hops_is_bounded() {
        let chain = format!("203.0.113.9{}", ", 10.0.0.2".repeat(100_000));
        assert_eq!(
            client(&proxies(&["10.0.0.0/8"]), "10.0.0.1", &[&chain]),
            "10.0.0.2:0"
        );
    }

    proptest! {
        #[test]
        fn untrusted_peers_cannot_spoof_their_address(peer in any::<u32>(), forwarded in ".{0,60}") {
            let peer = std::net::Ipv4Addr::from(peer | 0x8000_0000).to_string();
            prop_assert_eq!(client(&proxies(&["10.0.0.0/8"]), &peer, &[&forwarded]), format!("{peer}:4000"));
        }

        #[test]
        fn a_network_contains_what_agrees_in_its_leading_bits(
            network in any::<u32>(),
            prefix in 1_u32..=32,
            other in any::<u32>(),
        ) {
            let mask = u32::MAX << (32 - prefix);
            let cidr: Cidr = format!("{}/{prefix}", std::net::Ipv4Addr::from(network & mask)).parse().unwrap();
            prop_assert_eq!(cidr.contains(IpAddr::V4(other.into())), other & mask == network & mask);
            prop_assert!(cidr.contains(IpAddr::V4((network & mask | other & !mask).into())));
        }
    }
}
