//! `hamster rotate-ca`: replaces the cluster's certificate authority.

use hamster_node::admin::api::{JobAction, JobRequest, Progress, RotateCa};
use hamster_node::error::Result;

use crate::cli::Out;
use crate::cli::remote::Remote;

/// The flags of `rotate-ca`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Start the rotation, and do not wait for it
    #[arg(long)]
    no_wait: bool,
}

fn send(remote: &Remote, action: JobAction) -> Result<Progress> {
    remote.call::<RotateCa>(&JobRequest {
        action,
        confirmed: false,
    })
}

/// Starts a rotation unless one is already running, and waits for it.
pub fn run(Flags { remote, no_wait }: &Flags, out: Out<'_>) -> Result<()> {
    let started = send(remote, JobAction::Start)?;
    if *no_wait {
        return remote.print(
            out,
            &started,
            "the rotation has begun: `hamster status` shows its progress",
        );
    }

    let progress = remote.watch(out, || send(remote, JobAction::Show))?;
    let done = "the CA was replaced: every member has a new certificate, and earlier join tokens are \
         invalid.\nAnyone who knows a member's HAMSTER_CLUSTER_SECRET can still join.";
    remote.conclude(out, &progress, &progress, "the rotation", done)
}
