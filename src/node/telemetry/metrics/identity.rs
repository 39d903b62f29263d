//! The metrics from which the alert rules learn which node a scrape target is, and whom to blame for a failure.
//!
//! No label is called `node` or `cluster`. Many scrape configurations attach those, and Prometheus would rename ours.

use super::families::Families;

/// This node's place in its cluster.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    /// The id of the cluster.
    pub cluster_id: String,
    /// The name of the cluster.
    pub cluster_name: String,
    /// The name of this node.
    pub node_name: String,
    /// This node's number in the cluster.
    pub number: u32,
    /// Each kind of thing that a node can wait for, and whether this node does.
    pub waits: Vec<(&'static str, bool)>,
    /// The name of each other member, and whether this node's links to that member keep failing.
    pub links: Vec<(String, bool)>,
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
    for (kind, is_waiting) in identity.iter().flat_map(|own| &own.waits) {
        family.sample(&[kind], f64::from(*is_waiting));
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
