//! `hamster drain`, `undrain` and `remove`: take a node or a drive out of the cluster, or back in.

use hamster_node::admin::api;
use hamster_node::admin::api::{ChangeReport, ChangeRequest, Operation, Progress, ProgressState};
use hamster_node::error::{Error, Result};
use serde::Serialize;

use crate::cli::Out;
use crate::cli::remote::Remote;

/// The flags that the three commands share.
#[derive(clap::Args)]
struct TargetFlags {
    #[command(flatten)]
    remote: Remote,
    /// Name, number or id of the node
    #[arg(long, value_name = "NODE", required_unless_present = "operand")]
    node: Option<String>,
    /// The same as --node
    #[arg(value_name = "NODE", conflicts_with = "node")]
    operand: Option<String>,
    /// Number or path of one of the node's drives [default: the whole node]
    #[arg(long, value_name = "DRIVE")]
    drive: Option<String>,
}

/// The flags of `drain`.
#[derive(clap::Args)]
pub struct DrainFlags {
    #[command(flatten)]
    target: TargetFlags,
    /// Do not ask for confirmation, even if the drain lowers the profile, reduces fault tolerance or leaves too little
    /// space
    #[arg(long, alias = "reencode")]
    yes: bool,
    /// Return immediately, without showing the progress
    #[arg(long)]
    no_wait: bool,
}

/// The flags of `undrain`.
#[derive(clap::Args)]
pub struct UndrainFlags {
    #[command(flatten)]
    target: TargetFlags,
    /// Do not ask for confirmation, even if the change reduces fault tolerance
    #[arg(long)]
    yes: bool,
}

/// The flags of `remove`.
#[derive(clap::Args)]
pub struct RemoveFlags {
    #[command(flatten)]
    target: TargetFlags,
    /// Remove the node or drive even if it still holds shards
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation, even if the removal loses objects, lowers the profile, reduces fault tolerance or
    /// prevents the rollback of an upgrade
    #[arg(long)]
    yes: bool,
}

/// The JSON result of a command that has waited for its change to complete.
#[derive(Serialize)]
struct Watched<'a> {
    #[serde(flatten)]
    report: &'a ChangeReport,
    progress: &'a Progress,
}

/// Starts a drain, and waits until the node or drive holds no shards.
pub fn drain(flags: DrainFlags, out: Out<'_>) -> Result<()> {
    let DrainFlags {
        target,
        yes,
        no_wait,
    } = flags;
    let report = target.change::<api::Drain>(out, target.request(), yes)?;

    let remote = &target.remote;
    let name = &report.name;
    let flags = target.to_flags();
    if no_wait {
        return remote.print(
            out,
            &report,
            &format!("{name} is draining: `hamster status` shows the progress"),
        );
    }

    remote.say(
        out,
        &format!("draining {name}; after Ctrl-C it continues in the background"),
    )?;
    let progress = &remote.watch(out, || remote.call::<api::GetDrainProgress>(&report.target))?;

    let success_text = format!("{name} is drained: remove it with `hamster remove {flags}`");
    remote.conclude(
        out,
        &Watched {
            report: &report,
            progress,
        },
        progress,
        &format!("the drain of {name}"),
        &success_text,
    )
}

/// Undoes a drain, or a removal that is not complete.
pub fn undrain(UndrainFlags { target, yes }: UndrainFlags, out: Out<'_>) -> Result<()> {
    let report = target.change::<api::Undrain>(out, target.request(), yes)?;
    target
        .remote
        .print(out, &report, &format!("{} is undrained", report.name))
}

/// Removes a node or drive, and waits until that is complete.
pub fn remove(RemoveFlags { target, force, yes }: RemoveFlags, out: Out<'_>) -> Result<()> {
    let request = ChangeRequest {
        force,
        ..target.request()
    };
    let report = target.change::<api::Remove>(out, request, yes)?;

    let remote = &target.remote;
    let poll = || match remote.call::<api::GetRemovalProgress>(&report.target) {
        // A node's process exits when the node is removed, so a stopped local node means success.
        Err(_) if report.is_local && remote.connection.is_stopped() => Ok(Progress {
            state: ProgressState::Done,
            ..Progress::default()
        }),
        Err(error) if report.is_local => Err(Error::refused(error.to_string())),
        polled => polled,
    };

    let name = &report.name;
    let progress = &remote.watch(out, poll)?;

    let next_step = match report.target.drive {
        Some(_) => "take it out of the node's --drive flags",
        None => {
            "its process exits if it is still running, and its data directory cannot be used again"
        }
    };
    let operation = format!("the removal of {name}");
    let success_text = format!("{name} was removed: {next_step}");
    remote.conclude(
        out,
        &Watched {
            report: &report,
            progress,
        },
        progress,
        &operation,
        &success_text,
    )
}

impl TargetFlags {
    fn node(&self) -> &str {
        self.node
            .as_deref()
            .or(self.operand.as_deref())
            .unwrap_or_default()
    }

    fn request(&self) -> ChangeRequest {
        ChangeRequest {
            node: self.node().to_owned(),
            drive: self.drive.clone(),
            ..ChangeRequest::default()
        }
    }

    /// Prints the consequences of a change, and makes the change. If the node requires a confirmation, asks the
    /// operator first.
    fn change<O>(&self, out: Out<'_>, request: ChangeRequest, yes: bool) -> Result<ChangeReport>
    where
        O: Operation<Request = ChangeRequest, Response = ChangeReport>,
    {
        let report = self.remote.call::<O>(&request)?;
        for fact in &report.facts {
            self.remote.say(out, fact)?;
        }

        if report.applied {
            return Ok(report);
        }

        self.remote.confirm(out, &report, &report.question, yes)?;
        self.remote.call::<O>(&ChangeRequest {
            confirmed: true,
            accepted_loss: report.lost.blobs,
            accepted_profile: Some(report.profile),
            accepted_tolerance: report.tolerance,
            ..request
        })
    }

    fn to_flags(&self) -> String {
        match &self.drive {
            Some(drive) => format!("--node {} --drive {drive}", self.node()),
            None => format!("--node {}", self.node()),
        }
    }
}
