//! Finds the links between nodes that are faulty or down, from the reports of both ends.

use std::collections::BTreeMap;

use super::report::{LinkFault, Member, Status};

/// A node that has been unreachable for longer than this many milliseconds counts as down, rather than as having a
/// faulty link.
const FLAPPING_GAP_MS: u64 = 10_000;

/// Links and their faults, keyed by the sorted names of their two ends.
pub type Links<'a> = BTreeMap<[&'a str; 2], LinkFault>;

/// Returns the faulty links that any node reports.
pub fn faulty_links(status: &Status) -> Links<'_> {
    let mut links = Links::new();
    for from in &status.members {
        let Some(report) = status.of(from) else {
            continue;
        };
        for to in &report.members {
            let is_down = to.last_contact_ms.is_none_or(|ms| ms > FLAPPING_GAP_MS);
            if to.link_fault.is_some() && !is_down {
                links.insert(ends(from, to), to.link_fault());
            }
        }
    }
    links
}

/// Returns the links between these members that are faulty or down.
pub fn bad_links<'a>(status: &'a Status, members: &[&'a Member]) -> Links<'a> {
    let mut links = faulty_links(status);
    for from in members {
        let Some(report) = status.of(from) else {
            continue;
        };
        for to in report.members.iter().filter(|to| !to.reachable) {
            links.insert(ends(from, to), LinkFault::Unstable);
        }
    }

    let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    links.retain(|ends, _| ends.iter().all(|end| names.contains(end)));
    links
}

/// Returns how many of these members must be excluded so that all links between the remaining members work. The choice
/// is greedy: the member with the most bad links is excluded first.
pub fn count_badly_linked(status: &Status, members: &[&Member]) -> usize {
    let mut links = bad_links(status, members);
    let mut count = 0;
    while let Some(node) = most_frequent_end(&links) {
        links.retain(|ends, _| !ends.contains(&node));
        count += 1;
    }
    count
}

/// Returns the node that is an end of the most links. On a tie, returns the name that sorts first.
pub(super) fn most_frequent_end<'a>(links: &Links<'a>) -> Option<&'a str> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for end in links.keys().flatten() {
        *counts.entry(end).or_default() += 1;
    }
    let (node, _) = counts.into_iter().rev().max_by_key(|(_, count)| *count)?;
    Some(node)
}

fn ends<'a>(one: &'a Member, other: &'a Member) -> [&'a str; 2] {
    let mut ends = [one.name.as_str(), other.name.as_str()];
    ends.sort_unstable();
    ends
}
