//! Keeps the [address book](crate::cluster::address_book) current. Runs on the Raft core.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use engine::backoff::Backoff;
use engine::io::{Stream, now, sleep};
use raft::state::record::{MemberRecord, MemberState};

use super::PeerPool;
use crate::cluster::address_book::advertises_host_name;
use crate::cluster::{MemberList, RpcKind, encode};
use crate::limits::HEALTH_INTERVAL;

/// The pause between two queries while the same members stay unreachable. It may grow long, because a member that
/// restarts sends its own query immediately.
const QUESTION_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

impl PeerPool {
    /// Asks the connected members in turn where they see the members that this node cannot reach. Never returns.
    pub async fn ask_for_addresses(self: Rc<Self>) {
        let mut missing_before = Vec::new();
        let mut questions = 0;
        let mut ask_at = now();

        loop {
            sleep(HEALTH_INTERVAL).await;

            // Query immediately whenever the set of unreachable members changes.
            let missing = self.unreachable_with_host_name();
            if missing != missing_before {
                missing_before = missing;
                questions = 0;
                ask_at = now();
            }
            if missing_before.is_empty() || now() < ask_at {
                continue;
            }

            let Some(peer) = self.connected_member(questions as usize) else {
                continue;
            };
            if let Err(error) = self.copy_addresses_from(&peer).await {
                tracing::debug!("cannot ask {} for addresses: {error}", peer.name);
            }
            questions += 1;
            ask_at = now() + QUESTION_BACKOFF.pause(questions);
        }
    }

    /// Records the IP address at the other end of a member's new Raft link.
    pub(super) fn record_address(&self, member: u16, stream: &Stream) {
        if let Some(record) = self.known_members.borrow().members().get(&member)
            && let Ok(address) = stream.peer_addr()
        {
            self.address_book.record(record, address.ip());
        }
    }

    /// Returns the value of [`MemberList::ip_addresses`].
    pub(super) fn addresses_of_connected_members(&self) -> BTreeMap<u32, String> {
        let mut addresses = BTreeMap::new();
        for (number, record) in self.known_members.borrow().members() {
            if self.raft_links.link(*number).is_some()
                && let Some(address) = self.address_book.last_seen_at(record)
            {
                addresses.insert(u32::from(*number), address.ip().to_string());
            }
        }
        addresses
    }

    /// Returns the members that advertise a host name, and to which this node has no Raft link.
    fn unreachable_with_host_name(&self) -> Vec<u16> {
        let known_members = self.known_members.borrow();
        let missing = known_members.members().iter().filter(|(number, record)| {
            **number != self.number
                && record.state() != MemberState::Removed
                && advertises_host_name(record)
                && self.raft_links.link(**number).is_none()
        });
        missing.map(|(number, _)| *number).collect()
    }

    /// Returns one of the members that have a Raft link. Consecutive values of `turn` cycle through them.
    fn connected_member(&self, turn: usize) -> Option<MemberRecord> {
        let known_members = self.known_members.borrow();
        let connected = known_members
            .members()
            .iter()
            .filter(|(number, _)| self.raft_links.link(**number).is_some());
        let (_, record) = connected.cycle().nth(turn)?;
        Some(record.clone())
    }

    /// Asks `peer` for the addresses of the members that this node cannot reach, and records them.
    async fn copy_addresses_from(&self, peer: &MemberRecord) -> io::Result<()> {
        let request = encode(RpcKind::ListMembers, &());
        let list: MemberList = self
            .dialler
            .call(peer, &request, RpcKind::MemberList as u16)
            .await?;

        for number in self.unreachable_with_host_name() {
            let number = u32::from(number);
            if let Some(record) = list.members.get(&number)
                && let Some(ip) = list.ip_addresses.get(&number)
            {
                let ip = ip.parse().map_err(io::Error::other)?;
                self.address_book.record(record, ip);
            }
        }
        Ok(())
    }
}
