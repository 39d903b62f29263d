//! `hamster apply`: gives a cluster the buckets, keys and targets that files declare. It fails closed:
//!
//! - If a file has a mistake, nothing is changed.
//! - New secrets and restrictions come first, and grants last. Wherever a run stops, every permission of a key or an
//!   anonymous caller on an existing bucket is one that the old state or the new state gives.
//! - A step that fails holds back only the steps that rely on it, and makes the command fail.
//!
//! The command keeps no state between runs. The next run therefore completes an interrupted one, and a run that finds
//! no difference commits nothing.

mod access;
pub(super) mod at_start;
mod buckets;
mod elements;
mod execute;
pub(super) mod export;
mod file;
mod keys;
mod plan;
mod quotas;
mod state;
mod steps;
#[cfg(test)]
mod tests;
mod words;

use std::path::PathBuf;

use execute::Run;
use file::File;
use hamster_node::admin::api::{GetStatus, StatusRequest};
use hamster_node::error::{Error, Result, note};
use hamster_node::health::report::Member;
use hamster_node::text::{counted, quoted};
use plan::Options;
use raft::state::generation::IAM_GENERATION;
use state::State;
use steps::Report;

use crate::cli::Out;
use crate::cli::remote::{Remote, admin_key};

/// The flags of `apply`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// File that declares buckets, keys and targets; several files are applied together
    #[arg(value_name = "FILE", required_unless_present = "export")]
    files: Vec<PathBuf>,
    /// Show the differences, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Revoke the keys and roles that no file declares, except those that the IAM API or `mc admin` manages
    #[arg(long)]
    prune: bool,
    /// Give this key the declared credentials even if they were revoked or replaced; repeatable
    #[arg(long, value_name = "KEY")]
    revive: Vec<String>,
    /// Print the cluster's current state in the format of such a file, without secrets
    #[arg(long, conflicts_with_all = ["files", "dry_run", "prune", "revive"])]
    export: bool,
}

/// Applies the files, and prints each change.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let remote = &flags.remote;
    if flags.export {
        let state = State::read(remote, |_| true)?;
        let contents = export::contents(&state)?;
        let comments: String = state.buckets.values().map(export::acl_comment).collect();
        return remote.print(out, &contents, &(comments + &export::text(&contents)?));
    }

    let files = read_files(&flags.files)?;
    let options = options(flags, &files)?;
    refuse_old_node(remote)?;

    let (report, warnings) = Run {
        remote,
        is_dry_run: flags.dry_run,
        renamed: Vec::new(),
        on_change: &mut |summary| remote.say(&mut *out, summary),
    }
    .apply(&files, &options)?;

    for warning in &warnings {
        note(format_args!("warning: {warning}"));
    }
    conclude(flags, &report, out)
}

/// Fails if the node runs version 0.4. That version rejects some of the requests, so a file would be applied in part.
fn refuse_old_node(remote: &Remote) -> Result<()> {
    let status = remote.call::<GetStatus>(&StatusRequest { local_only: true })?;
    let is_old =
        |member: &Member| member.number == status.number && member.generation < IAM_GENERATION;
    if status.members.iter().any(is_old) {
        return Err(Error::failed(format!(
            "cannot apply the files at a node of version {}, and nothing was changed: run the command \
             at an upgraded node, or use the same version of hamster as the node",
            status.version
        )));
    }
    Ok(())
}

fn read_files(paths: &[PathBuf]) -> Result<Vec<File>> {
    paths.iter().map(|path| File::read(path)).collect()
}

fn options(flags: &Flags, files: &[File]) -> Result<Options> {
    if flags.prune && files.iter().all(|file| file.contents.keys.is_empty()) {
        return Err(Error::failed(
            "--prune needs a file that declares the keys to keep: check the file, or use `hamster key revoke`",
        ));
    }

    let is_declared = |name: &str| {
        files
            .iter()
            .any(|file| file.contents.keys.contains_key(name))
    };
    if let Some(name) = flags.revive.iter().find(|name| !is_declared(name)) {
        return Err(Error::usage(format!(
            "cannot revive the key {}, because no file declares it: check the name",
            quoted(name)
        )));
    }

    let own_id = match flags.remote.connection.endpoint {
        Some(_) => Some(admin_key("--endpoint")?.access_key_id),
        None => None,
    };
    Ok(Options {
        prunes: flags.prune,
        revived_keys: flags.revive.clone(),
        own_id,
        ..Options::default()
    })
}

/// Prints the result, and fails if a step was skipped. The exit code is 3 if another attempt may help, and otherwise 1.
fn conclude(flags: &Flags, report: &Report, out: Out<'_>) -> Result<()> {
    let skipped = Vec::from_iter(report.skipped.iter().map(|(_, error)| error.to_string()));
    let json = serde_json::json!({"changes": report.changes, "skipped": skipped, "dry_run": flags.dry_run});
    let (make, skip) = if flags.dry_run {
        ("would make", "skip")
    } else {
        ("made", "skipped")
    };
    let made = format!("{make} {}", counted(report.changes.len() as u64, "change"));

    if skipped.is_empty() {
        let text = if report.changes.is_empty() {
            "nothing differs"
        } else {
            &made
        };
        return flags.remote.print(out, &json, text);
    }

    for cause in &skipped {
        note(format_args!("not applied: {cause}"));
    }
    if flags.remote.json {
        flags.remote.print(out, &json, "")?;
    }

    let message = format!(
        "{made}, but {skip} {}: fix the causes above, and run the command again",
        skipped.len()
    );
    Err(if report.may_succeed_later(|_| true) {
        Error::refused(message)
    } else {
        Error::failed(message)
    })
}
