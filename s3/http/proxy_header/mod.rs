//! Parses the PROXY protocol header (HAProxy, "The PROXY protocol, versions 1 & 2"), which a proxy
//! sends at the start of a connection to report its client's address.
//!
//! Parsing is strict: a header that does not follow the specification exactly closes the
//! connection, since it could otherwise yield a different client than the proxy meant. Its length
//! is limited to [`PROXY_HEADER_BYTES_MAX`]. The caller decides whether a peer may send a header.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use engine::hash::{Checksum, ChecksumAlgorithm};

use crate::limits::PROXY_HEADER_BYTES_MAX;

/// The result of looking for a PROXY header in the first bytes of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyHeader {
    /// The bytes may be the start of a header; more are needed.
    Partial,
    /// There is no header: the bytes are the client's own.
    Absent,
    /// A complete header: its length in bytes, and the client's address. The address is `None` for
    /// the proxy's own connections (health checks) and for clients without an IP address.
    Complete(usize, Option<SocketAddr>),
}

/// The bytes begin with a PROXY signature but are not a valid header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Malformed;

const SIGNATURE_1: &[u8] = b"PROXY ";
const SIGNATURE_2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// The maximum length of a version 1 line, including CR LF.
const LINE_BYTES_MAX: usize = 107;
/// The length of version 2's fixed part: signature, version and command, family and transport,
/// length.
const FIXED_BYTES: usize = 16;
// The values of version 2's byte for the version and the command.
const COMMAND_LOCAL: u8 = 0x20;
const COMMAND_PROXY: u8 = 0x21;
// The values of version 2's byte for the address family and the transport.
const FAMILY_UNSPECIFIED: u8 = 0x00;
const FAMILY_TCP4: u8 = 0x11;
const FAMILY_TCP6: u8 = 0x21;
const FAMILY_UNIX_STREAM: u8 = 0x31;
/// The type of the extension (TLV) that holds a CRC-32C of the header.
const CHECKSUM: u8 = 0x03;

/// Parses the header at the start of `bytes`.
///
/// # Errors
/// Fails if the header is malformed or too long.
pub fn parse(bytes: &[u8]) -> Result<ProxyHeader, Malformed> {
    if bytes.starts_with(SIGNATURE_1) {
        parse_line(bytes)
    } else if bytes.starts_with(SIGNATURE_2) {
        parse_binary(bytes)
    } else if SIGNATURE_1.starts_with(bytes) || SIGNATURE_2.starts_with(bytes) {
        Ok(ProxyHeader::Partial)
    } else {
        Ok(ProxyHeader::Absent)
    }
}

/// Parses a version 1 header, such as `PROXY TCP4 192.0.2.1 192.0.2.2 50000 443\r\n`.
fn parse_line(bytes: &[u8]) -> Result<ProxyHeader, Malformed> {
    let Some(end) = memchr::memchr(b'\n', &bytes[..bytes.len().min(LINE_BYTES_MAX)]) else {
        return if bytes.len() < LINE_BYTES_MAX {
            Ok(ProxyHeader::Partial)
        } else {
            Err(Malformed)
        };
    };

    let line = bytes[SIGNATURE_1.len()..end]
        .strip_suffix(b"\r")
        .ok_or(Malformed)?;
    let line = std::str::from_utf8(line).map_err(|_| Malformed)?;
    if line.contains('\r') {
        return Err(Malformed);
    }

    let words: Vec<&str> = line.split(' ').collect();
    let client = match words[..] {
        // The specification says to ignore the rest of the line.
        ["UNKNOWN", ..] => None,
        ["TCP4", from, to, from_port, to_port] => Some(parse_endpoints::<Ipv4Addr>(
            [from, to],
            [from_port, to_port],
        )?),
        ["TCP6", from, to, from_port, to_port] => Some(parse_endpoints::<Ipv6Addr>(
            [from, to],
            [from_port, to_port],
        )?),
        _ => return Err(Malformed),
    };
    Ok(ProxyHeader::Complete(end + 1, client))
}

/// Validates both endpoints of a connection and returns the source, which is the client.
fn parse_endpoints<A: std::str::FromStr + Into<IpAddr>>(
    [from, to]: [&str; 2],
    [from_port, to_port]: [&str; 2],
) -> Result<SocketAddr, Malformed> {
    let client: A = from.parse().map_err(|_| Malformed)?;
    let _server: A = to.parse().map_err(|_| Malformed)?;
    let client_port = parse_port(from_port)?;
    let _server_port = parse_port(to_port)?;
    Ok(SocketAddr::new(client.into(), client_port))
}

/// Parses a port that has no sign and no leading zero.
fn parse_port(text: &str) -> Result<u16, Malformed> {
    match text.as_bytes() {
        [b'0'] => Ok(0),
        [b'1'..=b'9', ..] => text.parse().map_err(|_| Malformed),
        _ => Err(Malformed),
    }
}

/// Parses a version 2 header.
fn parse_binary(bytes: &[u8]) -> Result<ProxyHeader, Malformed> {
    let Some((fixed, rest)) = bytes.split_first_chunk::<FIXED_BYTES>() else {
        return Ok(ProxyHeader::Partial);
    };
    let [.., command, family, high, low] = *fixed;
    let length = usize::from(u16::from_be_bytes([high, low]));
    if !matches!(command, COMMAND_LOCAL | COMMAND_PROXY)
        || FIXED_BYTES + length > PROXY_HEADER_BYTES_MAX
    {
        return Err(Malformed);
    }

    // The source and the destination address come first. For TCP, the source and the destination port follow.
    let address_bytes = match (command, family) {
        // The proxy connected on its own behalf, for a health check: the rest must be ignored.
        (COMMAND_LOCAL, _) | (_, FAMILY_UNSPECIFIED) => 0,
        (_, FAMILY_TCP4) => 12,
        (_, FAMILY_TCP6) => 36,
        (_, FAMILY_UNIX_STREAM) => 216,
        // This includes the datagram transports, which cannot carry a request.
        _ => return Err(Malformed),
    };

    let Some(rest) = rest.get(..length) else {
        return Ok(ProxyHeader::Partial);
    };
    let header = &bytes[..FIXED_BYTES + length];
    if command == COMMAND_LOCAL {
        return Ok(ProxyHeader::Complete(header.len(), None));
    }

    let (addresses, extensions) = rest.split_at_checked(address_bytes).ok_or(Malformed)?;
    check_extensions(header, extensions)?;

    let port = |offset: usize| u16::from_be_bytes([addresses[offset], addresses[offset + 1]]);
    let client = match family {
        FAMILY_TCP4 => addresses
            .first_chunk()
            .map(|ip: &[u8; 4]| SocketAddr::from((*ip, port(8)))),
        FAMILY_TCP6 => addresses
            .first_chunk()
            .map(|ip: &[u8; 16]| SocketAddr::from((*ip, port(32)))),
        _ => None,
    };
    Ok(ProxyHeader::Complete(header.len(), client))
}

/// Checks that the extensions fill their space exactly, and verifies the checksum, if any. The
/// checksum is computed with its own field zeroed.
fn check_extensions(header: &[u8], mut extensions: &[u8]) -> Result<(), Malformed> {
    while let [kind, high, low, rest @ ..] = extensions {
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        let (value, next) = rest.split_at_checked(length).ok_or(Malformed)?;
        if *kind == CHECKSUM {
            let value_start = header.len() - next.len() - length;
            let mut zeroed = header.to_vec();
            zeroed[value_start..value_start + length].fill(0);
            if Checksum::of(ChecksumAlgorithm::Crc32c, &zeroed).as_bytes() != value {
                return Err(Malformed);
            }
        }
        extensions = next;
    }

    if extensions.is_empty() {
        Ok(())
    } else {
        Err(Malformed)
    }
}

#[cfg(test)]
mod tests;
