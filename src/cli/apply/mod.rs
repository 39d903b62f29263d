//! `hamster apply`: gives a cluster the buckets, keys and targets that files declare.
//!
//! It reads the files and the cluster's state, plans the steps, has the node check them, and only then runs them. It
//! depends on no record of its own, so a run that was interrupted is completed by the next, and a run without a difference
//! commits nothing.

pub(super) mod at_start;
mod buckets;
mod elements;
pub(super) mod export;
mod file;
mod plan;
mod quotas;
mod state;
mod steps;

use std::path::PathBuf;

use file::File;
use hamster_node::error::{Error, Result, note};
use hamster_node::text::counted;
use plan::OtherKeys;
use state::State;
use steps::{Action, Plan};

use crate::cli::Out;
use crate::cli::remote::{Remote, admin_key};

/// The flags of `apply`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// File that declares buckets, keys and targets; several are applied as one
    #[arg(value_name = "FILE", required_unless_present = "export")]
    files: Vec<PathBuf>,
    /// Show the differences, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Revoke all keys and roles that no file declares
    #[arg(long)]
    prune: bool,
    /// Print the cluster's present state as such a file, without secrets
    #[arg(long, conflicts_with_all = ["files", "dry_run", "prune"])]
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
    if flags.prune && files.iter().all(|file| file.contents.keys.is_empty()) {
        return Err(Error::failed(
            "--prune would revoke every key, because the file declares none: check the file, or use `hamster key revoke`",
        ));
    }
    let state = read_state(remote, &files)?;
    let other_keys = if flags.prune {
        OtherKeys::Revoke
    } else {
        OtherKeys::Keep
    };
    let mut plan = plan::plan(&files, &state, other_keys)?;
    let credentials = plan.credentials();
    plan.preview(remote, &state)?;
    if remote.connection.endpoint.is_some() {
        protect_own_key(&plan, &state)?;
    }
    for warning in &plan.warnings {
        note(format_args!("warning: {warning}"));
    }
    for step in &plan.steps {
        if !flags.dry_run {
            step.run(remote)?;
        }
        remote.say(out, &step.summary)?;
    }
    if !flags.dry_run && remote.connection.endpoint.is_none() {
        let remembered = at_start::remember(&remote.connection.data_dir, &credentials);
        if let Err(error) = remembered {
            note(format_args!(
                "warning: `quickstart --apply` may restore these keys after you have revoked them: {error}"
            ));
        }
    }
    let changes: Vec<&String> = plan.steps.iter().map(|step| &step.summary).collect();
    let count = counted(changes.len() as u64, "change");
    let text = if changes.is_empty() {
        "nothing differs".to_owned()
    } else if flags.dry_run {
        format!("would make {count}")
    } else {
        format!("made {count}")
    };
    let report = serde_json::json!({"changes": changes, "dry_run": flags.dry_run});
    remote.print(out, &report, &text)
}

fn read_files(paths: &[PathBuf]) -> Result<Vec<File>> {
    paths.iter().map(|path| File::read(path)).collect()
}

/// Reads the state with the buckets that the files declare.
fn read_state(remote: &Remote, files: &[File]) -> Result<State> {
    State::read(remote, |name| {
        files
            .iter()
            .any(|file| file.contents.buckets.contains_key(name))
    })
}

/// Refuses to change the key that signs the requests, because it could then neither finish this run nor repeat it.
fn protect_own_key(plan: &Plan, state: &State) -> Result<()> {
    let own_id = Some(admin_key("--endpoint")?.access_key_id);
    for step in &plan.steps {
        let name = match &step.action {
            Action::Key(request) => &request.name,
            Action::Revoke(name) => name,
            _ => continue,
        };
        if state
            .keys
            .get(name)
            .is_some_and(|key| key.access_key_id == own_id)
        {
            return Err(Error::failed(format!(
                "cannot change or revoke the key {name} with its own credentials: declare it as it is, or use others"
            )));
        }
    }
    Ok(())
}
