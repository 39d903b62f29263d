//! `hamster drive`: adds, replaces and lists the drives of a running node, and sets their class.

use std::path::{Path, PathBuf};

use hamster_node::admin::api::{
    AddDrive, AddDriveRequest, DETECTED_CLASS, DriveClassRequest, GetStatus, SetDriveClass,
    StatusRequest,
};
use hamster_node::error::{Error, Result};

use crate::cli::Out;
use crate::cli::cluster::status::table;
use crate::cli::remote::Remote;

/// The flags of `drive`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    #[command(subcommand)]
    action: Action,
    /// Do not ask for confirmation, even if the directory is small or shares a disk, objects
    /// will take more space, or shards will move out of the data directory
    #[arg(long, global = true)]
    yes: bool,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Add an empty directory as a drive, or reattach a drive that has moved, was replaced, or is marked as corrupting
    Add {
        /// Directory of the drive
        path: PathBuf,
    },
    /// Add an empty directory as a drive, and drain the drive that it replaces
    Replace {
        /// Number or path of the old drive
        old: String,
        /// Directory of the new drive; it may be the old drive's path if that drive is missing
        path: PathBuf,
    },
    /// List the drives of the node, with their devices and fault counts
    List,
    /// Set the class of a drive, if the node cannot detect it or detects it wrongly
    Class {
        /// Number or path of the drive
        drive: String,
        /// Class of the drive; auto restores the detected class
        #[arg(value_parser = ["ssd", "hdd", DETECTED_CLASS])]
        class: String,
    },
}

/// Runs an action.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    let Flags {
        remote,
        action,
        yes,
    } = flags;
    match action {
        Action::Add { path } => add(&remote, &path, None, yes, out),
        Action::Replace { old, path } => add(&remote, &path, Some(old), yes, out),
        Action::Class { drive, class } => {
            let mut request = DriveClassRequest {
                drive,
                class,
                confirmed: yes,
            };
            let mut report = remote.call::<SetDriveClass>(&request)?;
            if !report.question.is_empty() {
                remote.confirm(out, &report, &report.question, yes)?;
                request.confirmed = true;
                report = remote.call::<SetDriveClass>(&request)?;
            }

            let mut lines = vec![match &report.class {
                Some(class) => format!("drive {} is an {class}", report.number),
                None => format!(
                    "the class of drive {} cannot be detected, so it counts as an hdd",
                    report.number
                ),
            }];
            lines.extend_from_slice(&report.facts);
            remote.print(out, &report, &lines.join("\n"))
        }
        Action::List => {
            let status = remote.call::<GetStatus>(&StatusRequest { local_only: true })?;
            let own_member = status
                .member(status.number)
                .ok_or_else(|| Error::failed("the node does not know its drives yet: try again"))?;
            remote.print(out, &own_member.drives, &table::drives_of(own_member))
        }
    }
}

fn add(
    remote: &Remote,
    path: &Path,
    replaces: Option<String>,
    yes: bool,
    out: Out<'_>,
) -> Result<()> {
    let absolute = std::path::absolute(path)
        .ok()
        .and_then(|path| path.into_os_string().into_string().ok());
    let path = absolute
        .ok_or_else(|| Error::usage(format!("{} is not a valid UTF-8 path", path.display())))?;

    let request = AddDriveRequest {
        path: path.clone(),
        replaces,
        confirmed: yes,
    };
    let mut added = remote.call::<AddDrive>(&request)?;
    if !added.question.is_empty() {
        remote.confirm(out, &added, &added.question, yes)?;
        added = remote.call::<AddDrive>(&AddDriveRequest {
            confirmed: true,
            ..request
        })?;
    }

    let mut text = if added.is_new {
        format!(
            "{path} is drive {}; shards move to it in the background\n",
            added.number
        )
    } else {
        format!("drive {} is back, at {path}\n", added.number)
    };
    for number in &added.retired {
        text.push_str(&format!(
            "drive {number} is being drained: once it disappears from `hamster drive list`, remove its \
             --drive flag, unless the new drive has the same path\n"
        ));
    }
    remote.print(out, &added, &text)
}
