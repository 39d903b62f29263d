//! The metrics from which the alert rules learn which node a scrape target is, and whom to blame for a failure.
//!
//! No label is called `node` or `cluster`. Many scrape configurations attach those, and Prometheus would rename ours.

use super::families::Families;
use crate::health::report::{Status, Wait};

/// This node's place in its cluster.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    cluster_id: String,
    cluster_name: String,
    node_name: String,
    number: u32,
    /// What the node waits for; `None` if it is ready.
    wait: Option<Wait>,
    /// The name of each other member, and whether this node's links to that member keep failing.
    links: Vec<(String, bool)>,
}

impl Identity {
    /// Takes the identity from this node's own report.
    pub fn of(status: &Status) -> Identity {
        let mut node_name = String::new();
        let mut links = Vec::new();
        for member in &status.members {
            if member.number == status.number {
                node_name.clone_from(&member.name);
            } else {
                links.push((member.name.clone(), member.link_fault.is_some()));
            }
        }

        Identity {
            cluster_id: status.cluster_id.clone(),
            cluster_name: status.cluster_name.clone(),
            node_name,
            number: status.number,
            wait: (!status.waits_for.is_empty()).then(|| status.wait()),
            links,
        }
    }
}

/// Adds the families of this module. `identity` is `None` until the node has made its first report.
pub(super) fn gather(out: &mut Families, identity: Option<&Identity>) {
    let help = "1, with the name of this node, and the id and the name of its cluster";
    let labels = &["cluster_id", "cluster_name", "node_name"];
    let family = out.gauge("hamster_node_info", help, labels);
    if let Some(own) = identity {
        family.sample(&[&own.cluster_id, &own.cluster_name, &own.node_name], 1.0);
    }

    let help = "This node's number in its cluster";
    let family = out.gauge("hamster_node_number", help, &[]);
    family.sample_if_known(&[], identity.map(|own| own.number.into()));

    let help =
        "1 for what keeps this node from being ready: its start, a quorum, or a fault of its own";
    let family = out.gauge("hamster_waits_for", help, &["kind"]);
    for (wait, kind) in [
        (Wait::Start, "start"),
        (Wait::Quorum, "quorum"),
        (Wait::Fault, "fault"),
    ] {
        let is_waiting = identity.map(|own| own.wait == Some(wait));
        family.sample_if_known(&[kind], is_waiting.map(f64::from));
    }

    let help = "1 when the links to the peer keep breaking or are very slow";
    let family = out.gauge("hamster_peer_link_faulty", help, &["peer"]);
    for (peer, is_faulty) in identity.iter().flat_map(|own| &own.links) {
        family.sample(&[peer], f64::from(*is_faulty));
    }

    let help = "This node's clock, in seconds since 1970";
    let family = out.gauge("hamster_clock_seconds", help, &[]);
    family.sample(&[], engine::io::unix_ms() as f64 / 1e3);
}
