//! Sorts the Raft logs on a node's disks into groups that can be combined, and puts the best group first. Does no I/O.
//! The [parent module](super) defines the terms.
//!
//! Two logs can have different entries with the same term and index, unless one log contains the other. Each group
//! therefore has one log as its *head*, and its other members are the logs of the same timeline that the head contains.

use std::cmp::Reverse;

use raft::offline::LogTip;

/// Logs that can be combined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogGroup {
    /// The tip of the longest log.
    pub head: LogTip,
    /// The indexes of the group's logs in the argument of [`rank`].
    pub members: Vec<usize>,
}

/// Groups the `logs`, and returns the groups with the best first. The logs from index `first_mirror` onwards are
/// mirrors on drives. `manifests` are the tips that the drives' manifests record.
///
/// Groups that another log continues or has abandoned come last. Among the rest, groups that have a mirror on the
/// mounted drives come first, because their shards are on those drives. Ties go to the longest log.
pub fn rank(logs: &[LogTip], first_mirror: usize, manifests: &[LogTip]) -> Vec<LogGroup> {
    let mut longest_first: Vec<&LogTip> = logs.iter().collect();
    longest_first.sort_by_key(|tip| Reverse((tip.last_index, tip.history.has_nonce())));

    let mut groups: Vec<LogGroup> = Vec::new();
    for tip in longest_first {
        if !groups.iter().any(|group| can_combine(&group.head, tip)) {
            let members = (0..logs.len()).filter(|member| can_combine(tip, &logs[*member]));
            groups.push(LogGroup {
                head: tip.clone(),
                members: members.collect(),
            });
        }
    }

    // The sort is stable, so the order by length remains.
    groups.sort_by_key(|group| {
        let mut others = logs.iter().chain(manifests);
        let is_replaced = others.any(|other| is_replaced_by(&group.head, other));
        let is_on_drives = logs[first_mirror..]
            .iter()
            .any(|mirror| mirror.id() == group.head.id());
        (is_replaced, !is_on_drives)
    });
    groups
}

fn can_combine(head: &LogTip, other: &LogTip) -> bool {
    head.history.timeline == other.history.timeline && head.contains(other)
}

/// Whether `other` is on a later branch that continues or has abandoned `head`. A manifest that is merely further along
/// the same branch does not count.
fn is_replaced_by(head: &LogTip, other: &LogTip) -> bool {
    other.id() != head.id() && other.supersedes(head) && !head.contains(other)
}
