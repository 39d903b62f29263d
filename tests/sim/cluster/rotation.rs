//! Rotations of the CA during all other faults. Simulated TLS verifies nothing, so the stored certificates are compared
//! instead.

use std::rc::Rc;

use engine::io::sim::{Fault, control};
use engine::io::sleep;
use hamster_node::admin::api::{JobAction, RotateCa};
use raft::state::kv::Kv;
use raft::state::record::MemberState;

use super::faults::up_to;
use super::{Cluster, Node, commands};
use crate::check::placement;
use crate::operator;

/// The nodes that the newest rows do not show as removed.
pub fn members(cluster: &Cluster) -> Vec<Rc<Node>> {
    let mut nodes = cluster.nodes();
    let members = placement::members(&cluster.rows());
    for member in members {
        if member.record.state() == MemberState::Removed {
            nodes.retain(|node| node.number != member.number);
        }
    }
    nodes
}

/// Requests rotations at random times until the clients stop.
pub async fn rotate(cluster: Rc<Cluster>) {
    let random = &mut control::random();
    while !cluster.shared.stop.get() {
        if operator::call::<RotateCa>(&cluster.victim(random), &commands::job(JobAction::Start))
            .await
            .is_ok()
        {
            control::record_fault(Fault::Operator, "the CA is rotated");
        }
        sleep(up_to(&[5000, 30_000], random)).await;
    }
}

/// Checks that any two members could connect if they crashed now: each trusts the CA of the other's certificate.
pub fn check_trust(cluster: &Cluster) -> Result<(), String> {
    let identities: Vec<_> = members(cluster)
        .iter()
        .map(|node| node.identity())
        .collect();
    for one in &identities {
        for other in &identities {
            if !other.trusted().any(|ca| Some(ca) == one.trusted().next()) {
                return Err(format!(
                    "member {} does not trust the certificate of member {}",
                    other.record.number, one.record.number
                ));
            }
        }
    }
    Ok(())
}

/// Checks that no rotation runs, and that every member trusts only the latest CA and has its key.
pub fn check_finished(cluster: &Cluster) -> Result<(), String> {
    let ca =
        raft::state::read::ca(&cluster.rows().snapshot()).map_err(|error| error.to_string())?;
    let is_current = |node: &Rc<Node>| {
        let identity = node.identity();
        identity.ca_certificate == ca.certificate && identity.ca_of(&ca.certificate).is_some()
    };
    let is_finished = !ca.is_requested && (ca.round == 0 || cluster.nodes().iter().all(is_current));
    if !is_finished {
        return Err(format!("the rotation of the CA does not finish: {ca:?}"));
    }
    Ok(())
}
