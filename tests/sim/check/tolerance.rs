//! Computes which failures the stored blobs tolerate, from their records, to compare with what the cluster says. The
//! rule is implemented again here, so that a bug in the server's version cannot hide.

use std::collections::BTreeMap;

use engine::placement::DriveId;

use super::placement::{Blobs, Site, Topology, shards_on};

/// A kind of failure domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    Drive,
    Node,
    Host,
    Zone,
}

impl Level {
    pub const ALL: [Level; 4] = [Level::Drive, Level::Node, Level::Host, Level::Zone];

    /// Returns the drives of each domain of this kind.
    pub fn domains(self, topology: &Topology) -> Vec<Vec<DriveId>> {
        let mut domains: BTreeMap<String, Vec<DriveId>> = BTreeMap::new();
        for Site { id, zone, host, .. } in &topology.sites {
            let name = match self {
                Level::Drive => id.to_string(),
                Level::Node => id.node().to_string(),
                Level::Host => host.clone(),
                Level::Zone => zone.clone(),
            };
            domains.entry(name).or_default().push(*id);
        }
        domains.into_values().collect()
    }
}

/// Returns the fewest of the `domains` whose failure leaves a blob with fewer than k shards on the `available` drives,
/// those with the most of its shards first. `None` without blobs.
pub fn fatal_failures(
    blobs: &Blobs,
    domains: &[Vec<DriveId>],
    available: &[DriveId],
) -> Option<Vec<Vec<DriveId>>> {
    let fatal = blobs.values().map(|blob| {
        let mut left = available.to_vec();
        let mut failed = Vec::new();
        while shards_on(blob, &left) >= blob.k {
            let held = |domain: &&Vec<DriveId>| {
                let mut in_domain = left.clone();
                in_domain.retain(|drive| domain.contains(drive));
                shards_on(blob, &in_domain)
            };
            let Some(worst) = domains
                .iter()
                .max_by_key(held)
                .filter(|worst| held(worst) > 0)
            else {
                break;
            };
            left.retain(|drive| !worst.contains(drive));
            failed.push(worst.clone());
        }
        failed
    });
    fatal.min_by_key(Vec::len)
}

/// Returns how many of the `domains` may fail, whichever they are. `None` without blobs.
pub fn tolerated(blobs: &Blobs, domains: &[Vec<DriveId>], available: &[DriveId]) -> Option<usize> {
    fatal_failures(blobs, domains, available).map(|failures| failures.len().saturating_sub(1))
}
