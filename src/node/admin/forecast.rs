//! Forecasts what happens if some nodes fail, from a status report. Does no I/O.
//!
//! `can-stop`, the console's "What if it fails?" and the tolerated failures in `status` all use this
//! forecast, so they agree. It errs on the safe side: a bad link counts as the loss of one of its ends.

use std::fmt;

use engine::placement::DriveId;

use super::dependents::Dependents;
use crate::health::report::{Member, MemberState, Status};
use crate::health::{Links, bad_links, count_badly_linked, faulty_links};

/// The cluster without the nodes that fail.
pub struct Forecast<'a> {
    /// One entry for each set of voters. The sets differ while the voters are being changed, and each needs a quorum.
    pub electorates: Vec<Electorate<'a>>,
    /// The remaining links that are faulty, or that are down between two nodes whose shards count.
    pub bad_links: Links<'a>,
    /// The reasons why the remaining nodes may not serve every request.
    pub risks: Vec<Risk>,
}

/// The part of one set of voters that remains after the failure.
pub struct Electorate<'a> {
    /// The number of voters, including those that are down or out.
    size: usize,
    /// The remaining voters that are ready.
    pub ready: Vec<&'a Member>,
    /// The number of ready voters, minus the nodes that bad links cut off.
    votes: usize,
}

impl Electorate<'_> {
    /// Returns how many more voters can fail; `None` if there is no quorum.
    pub fn spare_votes(&self) -> Option<usize> {
        self.votes.checked_sub(self.size / 2 + 1)
    }
}

/// A reason why the cluster may not serve every request after a failure.
pub enum Risk {
    /// No other node has ever served.
    OnlyNode,
    /// A node that the cluster relies on is down.
    Down { node: String },
    /// A node has reserved the next stop.
    AboutToStop { node: String },
    /// A node whose shards count did not send its report.
    Silent { node: String },
    /// A node that the cluster relies on cannot serve.
    NotReady { node: String, needs: Vec<String> },
    /// A node may soon be unable to write its metadata.
    DataDirAlmostFull { node: String },
    /// Some shards that count as intact may be damaged.
    SuspectShards { node: String },
    /// A drive whose shards were counted is no longer verified.
    DriveChanged { node: String, drive: u32 },
    /// The link between two nodes is faulty or down.
    BadLink { ends: [String; 2] },
    /// Too few voters remain.
    NoQuorum { votes: usize, voters: usize },
    /// Objects need the shards of the node that fails.
    Unreadable {
        node: String,
        objects: Dependents,
        remedy: Remedy,
    },
    /// Too few of the remaining drives work and have room.
    NoRoom { remedy: Option<Remedy> },
}

/// The action after which objects no longer depend on a node.
pub enum Remedy {
    Readmission,
    WorkingLink,
    /// Replacing a dead drive. The string is the advice that names the drive and the command.
    NewDrive(String),
    OpenDrives,
    Repair,
}

/// Forecasts the failure of the members that `fails` selects. `counted_drives` are the drives whose
/// shards the caller has counted as readable.
pub fn without<'a>(
    status: &'a Status,
    fails: impl Fn(&Member) -> bool,
    counted_drives: &[DriveId],
) -> Forecast<'a> {
    let remains = |member: &&Member| !fails(member);
    let remaining: Vec<&Member> = status.members.iter().filter(remains).collect();
    // The *holders* are the nodes whose shards count. A node that is draining or out may be down without harm. While it
    // is up, however, it is a holder, so the other nodes must be able to reach it.
    let holders: Vec<&Member> = status.shard_holders().filter(remains).collect();

    let mut risks = Vec::new();
    for member in &remaining {
        let is_holder = holders.iter().any(|holder| holder.number == member.number);
        if is_holder && status.of(member).is_none() {
            let node = member.name.clone();
            risks.push(Risk::Silent { node });
        } else {
            risks.extend(member_risk(status, member, counted_drives));
        }
    }

    let has_remaining = |name: &&str| remaining.iter().any(|member| member.name == *name);
    let mut links = faulty_links(status);
    links.retain(|ends, _| ends.iter().all(has_remaining));
    links.extend(bad_links(status, &holders));
    for ends in links.keys() {
        let ends = ends.map(str::to_owned);
        risks.push(Risk::BadLink { ends });
    }

    let electorates = electorates(status, &remaining);
    let without_quorum = electorates.iter().find(|set| set.spare_votes().is_none());
    risks.extend(without_quorum.map(|set| Risk::NoQuorum {
        votes: set.votes,
        voters: set.size,
    }));

    Forecast {
        electorates,
        bad_links: links,
        risks,
    }
}

impl Forecast<'_> {
    /// Whether every set of voters keeps its quorum.
    pub fn has_quorum(&self) -> bool {
        let mut sets = self.electorates.iter();
        sets.all(|set| set.spare_votes().is_some())
    }
}

fn electorates<'a>(status: &'a Status, remaining: &[&'a Member]) -> Vec<Electorate<'a>> {
    let mut ready_members = remaining.to_vec();
    ready_members.retain(|member| status.is_ready(member));
    // The links of learners count too, because a learner needs the leader, whichever voter that is.
    let cut_off = count_badly_linked(status, &ready_members);

    let mut electorates = Vec::new();
    for voters in status.voter_sets() {
        let mut ready = ready_members.clone();
        ready.retain(|member| voters.contains(&member.number));
        electorates.push(Electorate {
            size: voters.len(),
            votes: ready.len().saturating_sub(cut_off),
            ready,
        });
    }
    electorates
}

/// Returns why the cluster cannot rely on one of the remaining members; `None` if it can.
fn member_risk(status: &Status, member: &Member, counted_drives: &[DriveId]) -> Option<Risk> {
    let node = member.name.clone();
    let own_counted_drives: Vec<u32> = counted_drives
        .iter()
        .filter(|drive| u32::from(drive.node()) == member.number)
        .map(|drive| drive.number().into())
        .collect();

    let is_needed = member.state() == MemberState::Active || !own_counted_drives.is_empty();
    if is_needed && !member.reachable {
        return Some(Risk::Down { node });
    }
    if let Some(report) = status.of(member) {
        if is_needed && !report.waits_for.is_empty() {
            let needs = report.waits_for.clone();
            return Some(Risk::NotReady { node, needs });
        }
        if is_needed && report.lacks_metadata_space {
            return Some(Risk::DataDirAlmostFull { node });
        }
        if report.suspect_shards > 0 {
            return Some(Risk::SuspectShards { node });
        }
    }

    let changed = member
        .drives
        .iter()
        .find(|drive| !drive.verified && own_counted_drives.contains(&drive.number))?;
    let drive = changed.number;
    Some(Risk::DriveChanged { node, drive })
}

impl fmt::Display for Risk {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Risk::OnlyNode => out.write_str("it is the only node"),
            Risk::Down { node } => write!(out, "{node} is down"),
            Risk::AboutToStop { node } => write!(out, "{node} is about to stop"),
            Risk::Silent { node } => write!(out, "{node} does not respond"),
            Risk::NotReady { node, needs } => {
                write!(
                    out,
                    "{node} is not ready: it waits for {}",
                    needs.join(", ")
                )
            }
            Risk::DataDirAlmostFull { node } => write!(
                out,
                "{node} may have to stop because the disk of its data directory is almost full; \
                 free some space"
            ),
            Risk::SuspectShards { node } => {
                write!(
                    out,
                    "{node} is verifying shards that may be damaged; try again"
                )
            }
            Risk::DriveChanged { node, drive } => {
                write!(
                    out,
                    "drive {drive} of {node} has just failed or restarted; try again"
                )
            }
            Risk::BadLink { ends: [one, other] } => write!(
                out,
                "the link between {one} and {other} is faulty or down; see `hamster status`"
            ),
            Risk::NoQuorum { votes, voters } => {
                write!(
                    out,
                    "{votes} of {voters} voters would be left, which is not a quorum"
                )
            }
            Risk::Unreadable {
                node,
                objects,
                remedy,
            } => {
                write!(out, "{objects} cannot be read without {node}; {remedy}")
            }
            Risk::NoRoom { remedy } => {
                out.write_str("too few drives with room would be left for new objects; ")?;
                match remedy {
                    Some(remedy) => write!(out, "{remedy}"),
                    None => out.write_str("`hamster status` shows which drives are full"),
                }
            }
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Remedy::Readmission => {
                "first readmit or remove the detached nodes: repair is paused until then"
            }
            Remedy::WorkingLink => "fix the failing link first",
            Remedy::NewDrive(advice) => advice.as_str(),
            Remedy::OpenDrives => "wait for the drives to open",
            Remedy::Repair => "wait for repair to finish",
        })
    }
}
