//! Tests of finding a request's client, and of the choice of the connections to close.

use std::sync::Arc;

use super::*;

fn address(text: &str) -> Option<SocketAddr> {
    Some(SocketAddr::new(text.parse().unwrap(), 4000))
}

/// Returns the values of one header, given lines of the form `name: value`.
fn values<'a>(lines: &'a str, name: &'static str) -> impl Iterator<Item = &'a [u8]> {
    lines
        .lines()
        .filter_map(move |line| line.strip_prefix(name)?.strip_prefix(": "))
        .map(str::as_bytes)
}

#[test]
fn an_address_is_known_only_if_no_undeclared_proxy_shows() {
    let proxies = TrustedProxies::new(vec!["10.0.0.0/8".parse().unwrap()]);
    let stranger = Peer::new(Port::S3, address("192.0.2.1"));
    let proxy = Peer::new(Port::S3, address("10.0.0.1"));
    let mut named = proxy;
    named.take_proxy_header(address("192.0.2.1"));
    let mut unnamed = proxy;
    unnamed.take_proxy_header(None);
    let long_chain = format!("x-forwarded-for: 192.0.2.1{}", ", 10.0.0.2".repeat(40));
    let client = Some("192.0.2.1");
    for (peer, lines, expected) in [
        (stranger, "", client),
        (stranger, "x-forwarded-for: 10.0.0.1", None),
        (stranger, "x-forwarded-for: 192.0.2.1", None),
        (stranger, "x-real-ip: 203.0.113.9", None),
        (stranger, "forwarded: for=203.0.113.9", None),
        (stranger, "x-forwarded-proto: https", None),
        (stranger, "via: 1.1 cache", None),
        (proxy, "", None),
        (proxy, "x-forwarded-for: 10.0.0.2", None),
        (proxy, "x-forwarded-for: 192.0.2.1, 10.0.0.2", client),
        (
            proxy,
            "x-forwarded-for: 192.0.2.1\nx-real-ip: 192.0.2.1",
            client,
        ),
        (proxy, "x-forwarded-for: 203.0.113.9, 192.0.2.1", None),
        (
            proxy,
            "x-forwarded-for: 192.0.2.1\nx-real-ip: 203.0.113.9",
            None,
        ),
        (proxy, "x-forwarded-for: unknown", None),
        (proxy, "x-real-ip: 192.0.2.1", None),
        (proxy, &long_chain, None),
        (named, "x-forwarded-proto: https", client),
        (named, "x-forwarded-for: 192.0.2.1", client),
        (named, "forwarded: proto=https;For=\"192.0.2.1:5\"", client),
        (named, "forwarded: proto=https;For=\"[2001:db8::1]\"", None),
        (named, "x-forwarded-for: 203.0.113.9", None),
        (unnamed, "", None),
        (unnamed, "x-forwarded-for: 192.0.2.1", client),
    ] {
        assert_eq!(
            peer.source_ip(&proxies, |name| values(lines, name)).ok(),
            expected.map(|text| text.parse().unwrap()),
            "{peer:?} {lines}"
        );
    }
}

#[test]
fn a_fingerprint_ignores_what_changes_between_the_requests_of_one_client() {
    let of = |lines: &str| fingerprint(|name| values(lines, name));
    let client = of("user-agent: Boto3/1.40 m/Z,b\nx-forwarded-for: 10.1.1.1, 192.0.2.1:5");
    assert_eq!(
        client,
        of("user-agent: Boto3/1.40 m/D\nx-forwarded-for: 192.0.2.1:6")
    );
    assert_ne!(
        client,
        of("user-agent: Boto3/1.40\nx-forwarded-for: 192.0.2.1, 192.0.2.2")
    );
    assert_ne!(
        client,
        of("user-agent: Boto3/1.41\nx-forwarded-for: 192.0.2.1")
    );
    assert_ne!(of("x-hamster-device: 1"), of("x-hamster-device: 2"));
    assert_eq!(
        network(address("2001:db8::1")),
        network(address("2001:db8::2"))
    );
}

/// A connection's group, the last byte of its address, and its fingerprint.
type Owner = (Group, u8, u64);

/// Opens three connections of the victim, and then 200 of the flood at a limit of ten. Returns how many the victim
/// keeps.
fn survivors(victim: Owner, flood: impl Fn(u8) -> Owner) -> usize {
    let mut connections = Connections::new("test", 10);
    let mut slots = Vec::new();
    let mut closed = Vec::new();
    let owners = [victim; 3].into_iter().chain((0..200).map(flood));
    for (number, (group, host, fingerprint)) in owners.enumerate() {
        let slot = Arc::<Slot>::default();
        slot.set_group(group);
        slot.set_address(Some(([10, 0, 0, host], 1).into()));
        slot.set_fingerprint(fingerprint);
        closed.extend(connections.add(&slot, number));
        slots.push(slot);
    }
    assert_eq!(closed.len(), slots.len() - 10);
    (0..3).filter(|number| !closed.contains(number)).count()
}

/// Regression: the oldest connection without a credential was closed, whoever had the others.
#[test]
fn a_flood_of_connections_displaces_only_its_own() {
    use Group::{Delegates, Key, Strangers, Visitors};
    let stranger = (Strangers, 255, 1);
    assert_eq!(survivors(stranger, |_| (Strangers, 1, 1)), 3);
    assert_eq!(
        survivors(stranger, |number| (Strangers, 1, number.into())),
        3
    );
    assert_eq!(survivors(stranger, |_| (Strangers, 255, 0)), 3);
    assert_eq!(survivors(stranger, |host| (Visitors, host, 0)), 3);
    assert_eq!(survivors(stranger, |host| (Key(host.into()), host, 0)), 3);
    let key = (Key(1), 255, 1);
    assert_eq!(survivors(key, |host| (Strangers, host, 0)), 3);
    assert_eq!(survivors(key, |host| (Key(2), host, 0)), 3);
    assert_eq!(survivors(key, |_| (Key(1), 1, 0)), 3);
    assert_eq!(survivors(key, |_| (Delegates(1), 255, 1)), 3);
}

#[test]
fn closed_connections_make_room() {
    let mut connections = Connections::new("test", 2);
    let open = Arc::<Slot>::default();
    assert!(connections.add(&open, ()).is_empty());
    for _ in 0..100 {
        assert!(connections.add(&Arc::default(), ()).is_empty());
    }
}
