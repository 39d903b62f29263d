//! `hamster optimize` and `hamster scrub`, which start and watch a job, and `hamster jobs`, which
//! shows all jobs.

use hamster_node::admin::api;
use hamster_node::admin::api::{JobAction, JobRequest, NodeScrub, ProgressState, StatusRequest};
use hamster_node::error::{Error, Result};
use hamster_node::text::{bytes, counted};

use super::status::table;
use crate::cli::Out;
use crate::cli::remote::Remote;

/// The flags of `scrub`, which `optimize` has too.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Stop the job instead of starting it
    #[arg(long)]
    cancel: bool,
    /// Return immediately, without showing the progress
    #[arg(long)]
    no_wait: bool,
}

impl Flags {
    fn request(&self) -> JobRequest {
        let action = if self.cancel {
            JobAction::Cancel
        } else {
            JobAction::Start
        };
        JobRequest {
            action,
            confirmed: false,
        }
    }
}

/// The flags of `optimize`.
#[derive(clap::Args)]
pub struct OptimizeFlags {
    #[command(flatten)]
    job: Flags,
    /// Proceed even if objects would tolerate fewer failures, or a node is still joining
    #[arg(long)]
    yes: bool,
}

/// The flags of `jobs`.
#[derive(clap::Args)]
pub struct ListFlags {
    #[command(flatten)]
    remote: Remote,
    /// Also list the jobs that are idle
    #[arg(long)]
    all: bool,
}

/// Shows the jobs of all nodes.
pub fn list(ListFlags { remote, all }: &ListFlags, out: Out<'_>) -> Result<()> {
    let status = remote.call::<api::GetStatus>(&StatusRequest::default())?;
    remote.print(
        out,
        &serde_json::json!({ "jobs": status.jobs }),
        &table::jobs(&status, *all),
    )
}

/// Re-encodes all blobs to the cluster's profile.
pub fn optimize(OptimizeFlags { job: flags, yes }: &OptimizeFlags, out: Out<'_>) -> Result<()> {
    const DONE: &str = "all objects have the cluster's profile";

    let remote = &flags.remote;
    let initial_progress = remote.call::<api::Optimize>(&JobRequest {
        confirmed: *yes,
        ..flags.request()
    })?;

    if initial_progress.state == ProgressState::Done {
        return remote.print(out, &initial_progress, DONE);
    } else if flags.cancel {
        return remote.print(
            out,
            &initial_progress,
            &format!("optimize is cancelled, with {} left", initial_progress.left),
        );
    } else if flags.no_wait {
        let mut text = format!(
            "re-encoding {}: `hamster jobs` shows the progress",
            initial_progress.left
        );
        if !initial_progress.obstacle.is_empty() {
            text.push_str(&format!("; waiting: {}", initial_progress.obstacle));
        }
        return remote.print(out, &initial_progress, &text);
    }

    remote.say(
        out,
        &format!(
            "re-encoding {}; after Ctrl-C it continues in the background",
            initial_progress.left
        ),
    )?;
    let progress = remote.watch(out, || remote.call::<api::Optimize>(&JobRequest::default()))?;
    remote.conclude(out, &progress, &progress, "optimize", DONE)
}

/// Reads and verifies every shard now. Fails if a shard is damaged or was not read.
pub fn scrub(flags: &Flags, out: Out<'_>) -> Result<()> {
    let remote = &flags.remote;
    let initial_report = remote.call::<api::Scrub>(&flags.request())?;

    if flags.cancel {
        return remote.print(
            out,
            &initial_report,
            "the scrub is cancelled; the continuous scrub keeps running",
        );
    } else if flags.no_wait {
        return remote.print(
            out,
            &initial_report,
            "the scrub has started: `hamster jobs` shows the progress",
        );
    }

    remote.say(
        out,
        "scrubbing all drives and the metadata; after Ctrl-C it continues in the background",
    )?;
    let report = remote.watch(out, || remote.call::<api::Scrub>(&JobRequest::default()))?;
    let lines: Vec<String> = report.nodes.iter().map(node_line).collect();
    remote.conclude(out, &report, &report, "the scrub", &lines.join("\n"))?;

    let problems = scrub_problems(&report.nodes);
    if !problems.is_empty() {
        return Err(Error::failed(format!(
            "{}: see `hamster status`",
            problems.join("; ")
        )));
    }

    let mut repairs = Vec::new();
    for node in &report.nodes {
        let name = &node.name;
        let Some(before) = initial_report
            .nodes
            .iter()
            .find(|before| before.name == *name)
        else {
            continue;
        };

        if before.rebuilds < node.rebuilds {
            repairs.push(format!(
                "the metadata store of {name} was damaged, and has been rebuilt: check its disk"
            ));
        }
        if before.damaged_copies < node.damaged_copies {
            repairs.push(format!(
                "a copy of the metadata of {name} was damaged, and is being rewritten: the node's log shows \
                 which drive holds it"
            ));
        }
    }

    if repairs.is_empty() {
        return remote.say(out, "the scrub found no damage");
    }
    remote.say(out, &repairs.join("\n"))
}

fn node_line(node: &NodeScrub) -> String {
    let NodeScrub {
        name,
        damaged,
        skipped,
        ..
    } = node;
    if !node.finished {
        return format!("{name}: down, not scrubbed");
    }
    let read = format!("{} ({})", counted(node.shards, "shard"), bytes(node.bytes));
    format!("{name}: {read} read, {damaged} damaged, {skipped} skipped")
}

fn scrub_problems(nodes: &[NodeScrub]) -> Vec<String> {
    let mut problems = Vec::new();
    let damaged: u64 = nodes.iter().map(|node| node.damaged).sum();
    if damaged > 0 {
        problems.push(format!(
            "the scrub found {}, which repair rebuilds where it can",
            counted(damaged, "damaged shard")
        ));
    }

    for node in nodes {
        let name = &node.name;
        if let Some(why) = &node.inconsistency {
            problems.push(format!("the metadata of {name} is inconsistent ({why})"));
        }
        if !node.finished {
            problems.push(format!(
                "{name} is down and will scrub its drives when it returns"
            ));
        } else if node.skipped > 0 {
            problems.push(format!(
                "{name} skipped {} because their drives are missing, faulty or not responding",
                counted(node.skipped, "shard")
            ));
        }
    }
    problems
}
