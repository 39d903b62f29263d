//! `hamster profile`: shows or pins the erasure-coding profile.

use hamster_node::admin::api::{ChangeProfile, ProfileReport, ProfileRequest};
use hamster_node::error::Result;

use crate::cli::Out;
use crate::cli::remote::Remote;

/// The flags of `profile`.
#[derive(clap::Args)]
pub struct Flags {
    /// Numbers of data and parity shards to pin, such as 4+2, or auto to choose them by the size of the cluster
    #[arg(value_name = "K+M|auto")]
    profile: Option<String>,
    #[command(flatten)]
    remote: Remote,
    /// Do not ask for confirmation, even if the profile has less parity or tolerates fewer failures
    #[arg(long)]
    yes: bool,
}

/// Changes the profile if one is given, and prints the profile that applies.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    let Flags {
        profile,
        remote,
        yes,
    } = flags;

    // The node applies a harmless change immediately, and returns a question for any other.
    let request = ProfileRequest {
        profile,
        confirmed: false,
    };
    let mut report = remote.call::<ChangeProfile>(&request)?;
    for fact in &report.facts {
        remote.say(out, fact)?;
    }

    if !report.applied {
        remote.confirm(out, &report, &report.question, yes)?;
        report = remote.call::<ChangeProfile>(&ProfileRequest {
            confirmed: true,
            ..request
        })?;
    }

    let ProfileReport {
        profile, pinned, ..
    } = &report;
    let origin = match pinned {
        None => "auto".to_owned(),
        Some(pinned) if pinned == profile => "pinned".to_owned(),
        Some(pinned) => {
            format!(
                "the pinned profile {pinned} no longer fits: add drives, or run `hamster profile \
                 auto`"
            )
        }
    };

    let mut text = format!("profile {profile} ({origin})");
    for (class, profile) in &report.classes {
        text += &format!("\nlarge objects of the class {class} use {profile}");
    }
    remote.print(out, &report, &text)
}
