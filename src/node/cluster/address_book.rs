//! The IP addresses at which the members were last seen.
//!
//! A container gets a new IP address whenever it starts, and DNS may keep returning the old address for half a minute.
//! Two members that have both restarted would then keep dialling each other's old address. A node therefore remembers
//! the IP address of each peer's link, and shares these addresses with any member that asks.
//!
//! An entry is only a hint. The advertised address is always tried first, and a peer must present its pinned key at
//! either address. A member that advertises an IP address is dialled only at that address.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use raft::state::record::{Bytes16, MemberRecord};

/// The last known IP address of each member, by node id. Its clones share the entries, also between cores.
#[derive(Clone, Default)]
pub struct AddressBook(Arc<Mutex<BTreeMap<Bytes16, IpAddr>>>);

impl AddressBook {
    /// Records that a member was seen at this IP address.
    pub fn record(&self, member: &MemberRecord, ip: IpAddr) {
        self.0.lock().insert(member.node_id, ip.to_canonical());
    }

    /// Returns a member's last known IP address, with its advertised port. Returns `None` if the member has not been
    /// seen, or does not advertise a host name.
    pub fn last_seen_at(&self, member: &MemberRecord) -> Option<SocketAddr> {
        let port = port_of_host_name(&member.address)?;
        let ip = *self.0.lock().get(&member.node_id)?;
        Some(SocketAddr::new(ip, port))
    }
}

/// Whether other nodes need DNS to reach a member at its advertised address.
pub fn advertises_host_name(member: &MemberRecord) -> bool {
    port_of_host_name(&member.address).is_some()
}

/// Returns the port of `HOST:PORT`, or `None` if the host is an IP address.
fn port_of_host_name(address: &str) -> Option<u16> {
    if address.parse::<SocketAddr>().is_ok() {
        return None;
    }
    let (_, port) = address.rsplit_once(':')?;
    port.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u8, address: &str) -> MemberRecord {
        MemberRecord {
            node_id: [id; 16].into(),
            address: address.to_owned(),
            ..MemberRecord::default()
        }
    }

    #[test]
    fn only_a_member_with_a_host_name_is_dialled_where_it_was_last_seen() {
        let book = AddressBook::default();
        let named = member(1, "pod-1.peers:7946");
        assert_eq!(book.last_seen_at(&named), None);

        book.record(&named, "10.0.0.5".parse().unwrap());
        book.record(&named, "::ffff:10.0.0.6".parse().unwrap());
        assert_eq!(book.last_seen_at(&named), "10.0.0.6:7946".parse().ok());

        for address in ["192.0.2.1:7946", "[2001:db8::1]:7946"] {
            let numeric = member(2, address);
            book.record(&numeric, "10.0.0.7".parse().unwrap());
            assert_eq!(book.last_seen_at(&numeric), None);
        }
    }
}
