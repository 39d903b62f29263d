//! Computes the failures that new blobs and the Raft quorum tolerate. Does no I/O.

use engine::placement::layout::DriveClass;
use std::collections::BTreeMap;

use engine::placement::group::{BlobCount, Group};
use engine::placement::plan::{Condition, Topology};
use engine::placement::redundancy::Redundancy;
use engine::placement::{DriveId, PARTITIONS};

use crate::admin::forecast;
use crate::health::report::{Member, Status, Tolerates};

/// The number of partitions that are sampled. Partitions differ in tolerance only if the failure
/// domains have unequal sizes.
const SAMPLED_PARTITIONS: usize = 32;

/// Whether a write would be attempted at all. As a last resort, a write uses drives behind failing links, and drives
/// that corrupt shards.
pub fn attempts_writes(topology: &Topology) -> bool {
    let has_room = |drive| {
        matches!(
            topology.condition(drive),
            Condition::Up | Condition::FaultyLink | Condition::Corrupting
        )
    };
    topology
        .layout
        .place(0, topology.layout.profile(), has_room)
        .is_some()
}

/// Whether a new blob can be written without the `excluded` drives, and without drives behind
/// failing links.
pub fn accepts_writes(topology: &Topology, excluded: impl Fn(DriveId) -> bool) -> bool {
    topology
        .layout
        .place(0, topology.layout.profile(), |drive| {
            !excluded(drive) && topology.condition(drive) == Condition::Up
        })
        .is_some()
}

/// Returns the failures that a new large blob of the default class would tolerate.
pub fn of_new_blobs(topology: &Topology) -> Tolerates {
    of_new_blobs_in(topology, DriveClass::default_for(false))
}

/// Returns the failures that a new large blob of a class would tolerate.
pub fn of_new_blobs_in(topology: &Topology, class: DriveClass) -> Tolerates {
    let layout = topology.layout.for_class(class, false);
    let mut redundancy = Redundancy::default();
    for partition in (0..PARTITIONS).take(SAMPLED_PARTITIONS) {
        let placed = layout.place(partition, layout.profile(), |drive| {
            topology.condition(drive) == Condition::Up
        });
        if let Some((profile, drives)) = placed {
            let group = Group {
                profile,
                drives,
                ..Group::first_of(partition)
            };
            redundancy.add(&group, BlobCount::one(0), topology.assess(topology, &group));
        }
    }
    redundancy.tolerance.unwrap_or_default().into()
}

/// Lowers the tolerated failures of nodes, hosts and zones so that a quorum of ready voters
/// remains. No node can rely on the vote or the shards of a peer behind a bad link, so the figures
/// describe the node with the most such links.
pub fn with_quorum(status: &Status, mut tolerates: Tolerates) -> Tolerates {
    if !status.data.is_current {
        return Tolerates {
            drives: tolerates.drives,
            ..Tolerates::default()
        };
    }

    let forecast = forecast::without(status, |_| false, &[]);
    // A bad link to the leader makes a node unready, but its shards still count.
    let count_holders_cut_off = |member: &Member| {
        let name = member.name.as_str();
        let is_cut_off = |holder: &&Member| {
            let other = holder.name.as_str();
            let ends = [name.min(other), name.max(other)];
            forecast.bad_links.contains_key(&ends)
        };
        status.shard_holders().filter(is_cut_off).count()
    };
    let ready_members = status
        .members
        .iter()
        .filter(|member| status.is_ready(member));
    let most_cut_off = ready_members.map(count_holders_cut_off).max().unwrap_or(0);
    if most_cut_off > 0 {
        tolerates = tolerates.after_losing(most_cut_off as u32);
    }

    // An electorate is a set of voters that needs a majority. There are two while the voters are being changed.
    for electorate in &forecast.electorates {
        let ready_voters = &electorate.ready;
        let spare_voters = electorate.spare_votes().unwrap_or(0);
        tolerates.nodes = tolerates.nodes.min(spare_voters as u32);
        let spare_hosts =
            domains_within(ready_voters.iter().map(|voter| &voter.host), spare_voters);
        let spare_zones =
            domains_within(ready_voters.iter().map(|voter| &voter.zone), spare_voters);
        tolerates.hosts = tolerates.hosts.min(spare_hosts);
        tolerates.zones = tolerates.zones.min(spare_zones);
    }
    tolerates
}

/// In a cluster of one node, lowers the tolerated drive failures so that one copy of the metadata remains.
pub fn with_metadata(status: &Status, mut tolerates: Tolerates) -> Tolerates {
    let members = status.counted_members().filter(|member| !member.detached);
    if members.count() == 1
        && let Some(metadata) = &status.metadata
    {
        tolerates.drives = tolerates.drives.min(metadata.disks.saturating_sub(1));
    }
    tolerates
}

/// Returns how many domains can fail, largest first, without losing more than `spare` voters. `domains` yields the
/// domain of each voter.
fn domains_within<D: Ord>(domains: impl Iterator<Item = D>, mut spare: usize) -> u32 {
    let mut sizes = BTreeMap::new();
    for domain in domains {
        *sizes.entry(domain).or_insert(0) += 1;
    }
    let mut sizes: Vec<usize> = sizes.into_values().collect();
    sizes.sort_unstable();

    let mut count = 0;
    for size in sizes.into_iter().rev() {
        if size > spare {
            break;
        }
        spare -= size;
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use engine::placement::layout::{Layout, LayoutDrive, Policy};

    use super::*;
    use crate::health::report::examples::{cluster, report};

    /// Regression: `status` called writes impossible while they succeeded over a link that had just
    /// broken once.
    #[test]
    fn writes_are_attempted_over_failing_links_but_not_promised() {
        let drives = [1, 2].map(|node| LayoutDrive {
            id: DriveId::new(node, 0),
            weight: 1 << 40,
            host: format!("h{node}"),
            ..LayoutDrive::default()
        });
        let mut topology =
            Topology::healthy(Rc::new(Layout::new(drives.to_vec(), Policy::default())));
        topology.conditions[1] = Condition::FaultyLink;
        assert!(attempts_writes(&topology));
        assert!(!accepts_writes(&topology, |_| false));
        topology.conditions[1] = Condition::Faulty;
        assert!(!attempts_writes(&topology));
    }

    /// Regression: after one more failure, the voter at that link could not read the objects that
    /// needed the learner.
    #[test]
    fn a_faulty_link_to_a_learner_lowers_the_tolerated_failures_too() {
        let data = Tolerates {
            drives: 1,
            nodes: 1,
            hosts: 1,
            zones: 1,
        };
        let mut status = cluster(4);
        status.raft.as_mut().unwrap().voters.pop();
        assert_eq!(with_quorum(&status, data).nodes, 1);
        report(&mut status, 1).members[3].reachable = false;
        assert_eq!(with_quorum(&status, data).nodes, 0);
    }

    /// Regression: five voters had one to spare, so a failure was promised after which an end of
    /// the link lacked shards.
    #[test]
    fn a_faulty_link_costs_the_shards_of_one_node() {
        let mut status = cluster(5);
        report(&mut status, 1).members[3].reachable = false;
        let one = Tolerates {
            drives: 1,
            nodes: 1,
            hosts: 1,
            zones: 1,
        };
        assert_eq!(with_quorum(&status, one), Tolerates::default());
        let two = Tolerates {
            drives: 4,
            nodes: 2,
            hosts: 2,
            zones: 2,
        };
        assert_eq!(with_quorum(&status, two), one);
        report(&mut status, 3).members[1].reachable = false;
        assert_eq!(
            with_quorum(&status, two),
            one,
            "both ends report the same link"
        );
        report(&mut status, 1).members[4].reachable = false;
        assert_eq!(
            with_quorum(&status, two),
            Tolerates::default(),
            "one node lacks the shards of two"
        );
    }

    #[test]
    fn a_bad_link_counts_although_it_has_made_one_end_unready() {
        let mut status = cluster(5);
        let one = Tolerates {
            drives: 1,
            nodes: 1,
            hosts: 1,
            zones: 1,
        };
        report(&mut status, 3).waits_for.push("a quorum".to_owned());
        assert_eq!(with_quorum(&status, one), one);
        report(&mut status, 1).members[3].reachable = false;
        assert_eq!(with_quorum(&status, one), Tolerates::default());
    }

    #[test]
    fn failures_are_tolerated_only_if_they_leave_a_quorum() {
        let data = Tolerates {
            drives: 2,
            nodes: 2,
            hosts: 2,
            zones: 1,
        };
        let counts = |status: &Status| {
            with_quorum(status, data)
                .by_domain()
                .map(|(_, count)| count)
        };
        assert_eq!(counts(&cluster(2)), [2, 0, 0, 0]);
        assert_eq!(counts(&cluster(3)), [2, 1, 1, 1]);
        let mut five = cluster(5);
        assert_eq!(counts(&five), [2, 2, 2, 1]);
        five.members[..3]
            .iter_mut()
            .for_each(|member| member.zone = "a".to_owned());
        assert_eq!(
            counts(&five),
            [2, 2, 2, 0],
            "three of five voters share a zone"
        );
        five.members[1].host = five.members[0].host.clone();
        assert_eq!(counts(&five), [2, 2, 1, 0]);
        five.members[4].reachable = false;
        assert_eq!(counts(&five), [2, 1, 0, 0]);
        five.data.is_current = false;
        assert_eq!(counts(&five), [2, 0, 0, 0]);
    }
}
