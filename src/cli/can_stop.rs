//! `hamster can-stop`: checks whether a node can be stopped, for example for an upgrade, without loss of availability.

use std::path::PathBuf;

use super::{Out, print_line};
use crate::admin::status::{Member, MemberRole, MemberState, Status};
use crate::admin::{api, client, find_member};
use crate::config;
use crate::error::{Error, Result};
use crate::jobs::dependents::Dependents;

/// The flags of `can-stop`.
#[derive(clap::Args)]
pub struct Flags {
    /// Data directory of a running node
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
    /// Name, number or id of the node to stop [default: the node of --data-dir]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

/// Prints YES or NO. Exit codes: 0 yes, 1 no, 2 wrong command line, 3 the node could not be queried.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let status = client::call::<api::GetStatus>(&flags.data_dir, &api::StatusRequest::default())
        .map_err(|error| Error::refused(error.to_string()))?;
    let own = status.members.iter().find(|member| member.number == status.number);
    let text = flags.node.as_ref().or(own.map(|member| &member.node_id)).map_or("", String::as_str);
    let node = find_member(text, &status.members, |member| {
        (&member.name, member.number, member.node_id.parse().ok())
    })
    .map_err(|error| Error::usage(error.message))?;
    let call = api::DependentsRequest { node: node.number };
    let scan = || client::call::<api::FindDependents>(&flags.data_dir, &call);
    match objection(&status, node).or_else(|| data_objection(scan(), node)) {
        None => print_line(out, format_args!("YES: {} can be stopped safely", node.name)),
        Some(why) => {
            print_line(out, format_args!("NO: {} cannot be stopped safely: {why}", node.name))?;
            Err(Error::No)
        }
    }
}

/// Returns the reason why the state of the other members does not allow stopping `node`, if there is one.
fn objection(status: &Status, node: &Member) -> Option<String> {
    let others = || status.members.iter().filter(|member| member.number != node.number);
    if others().all(|member| member.state() == MemberState::Joining) {
        return Some("it is the only node".to_owned());
    }
    // The scan does not rely on members that are out or have never served, so they need not be ready.
    for member in others().filter(|member| !matches!(member.state(), MemberState::Out | MemberState::Joining))
    {
        match status_of(status, member) {
            None => return Some(format!("{} is down", member.name)),
            Some(status) if !status.waits_for.is_empty() => {
                return Some(format!(
                    "{} is not ready: it waits for {}",
                    member.name,
                    status.waits_for.join(", ")
                ));
            }
            Some(_) => {}
        }
    }
    let votes = |member: &&Member| member.role() != MemberRole::Learner;
    // A voter that is out still counts towards the size of the quorum.
    let serves =
        |member: &&Member| status_of(status, member).is_some_and(|status| status.waits_for.is_empty());
    let all = status.members.iter().filter(votes).count();
    let left = others().filter(votes).filter(serves).count();
    if 2 * left <= all {
        return Some(format!("{left} of {all} voters would be left, which is not a quorum"));
    }
    None
}

/// Returns the reason why stored blobs need `node`, if they do. A failed scan is also a reason.
fn data_objection(scan: Result<Dependents>, node: &Member) -> Option<String> {
    let name = &node.name;
    match scan {
        Ok(found) if found.blobs == 0 => None,
        Ok(found) => Some(format!("{found} can't be read without {name}; wait for repair to finish")),
        Err(error) => Some(format!("cannot check which blobs need {name}: {error}; try again")),
    }
}

/// Returns a member's own status; `None` if it did not respond.
fn status_of<'a>(status: &'a Status, member: &'a Member) -> Option<&'a Status> {
    let is_local = member.number == status.number;
    if is_local { Some(status) } else { member.status.as_deref() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(count: u32) -> Status {
        let member = |number| Member {
            number,
            name: format!("n{number}"),
            role: if number == 1 { MemberRole::Leader } else { MemberRole::Voter }.into(),
            status: (number > 1).then(Box::default),
            ..Member::default()
        };
        Status { number: 1, members: (1..=count).map(member).collect(), ..Status::default() }
    }

    fn objection_to(status: &Status, number: usize) -> String {
        objection(status, &status.members[number - 1]).unwrap_or_default()
    }

    #[test]
    fn a_node_can_stop_if_the_others_are_ready_and_keep_a_quorum() {
        assert_eq!(objection_to(&cluster(3), 1), "");
        assert_eq!(objection_to(&cluster(3), 3), "");
        assert_eq!(objection_to(&cluster(1), 1), "it is the only node");
        assert_eq!(objection_to(&cluster(2), 2), "1 of 2 voters would be left, which is not a quorum");

        let mut status = cluster(3);
        status.members[2].status = None;
        assert_eq!(objection_to(&status, 1), "n3 is down");
        assert_eq!(objection_to(&status, 3), "", "it is down already");

        status.members[2].state = MemberState::Out.into();
        assert_eq!(objection_to(&status, 1), "1 of 3 voters would be left, which is not a quorum");
        status.members[2].role = MemberRole::Learner.into();
        assert_eq!(objection_to(&status, 1), "1 of 2 voters would be left, which is not a quorum");

        let mut status = cluster(4);
        status.members[3] = Member { number: 4, state: MemberState::Joining.into(), ..Member::default() };
        assert_eq!(objection_to(&status, 1), "", "a node that has never served");

        let mut status = cluster(3);
        let after = |scan| data_objection(scan, &status.members[2]).unwrap_or_default();
        assert_eq!(after(Ok(Dependents::default())), "");
        assert!(after(Ok(Dependents { blobs: 4, ..Dependents::default() })).starts_with("4 blobs"));
        assert!(after(Err(Error::failed("no leader"))).starts_with("cannot check"));
        status.members[1].status.as_mut().unwrap().waits_for.push("metadata".to_owned());
        assert_eq!(objection_to(&status, 3), "n2 is not ready: it waits for metadata");
    }
}
