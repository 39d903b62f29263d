//! `quickstart --apply`: applies files while the node starts.
//!
//! A restart must not bring back credentials that the operator has revoked or rotated. So the data directory remembers
//! the credentials that each key has been given, by a start or by `hamster apply`. A start sets only those that are new, and
//! creates a key only once.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::thread::park_timeout;
use std::time::Duration;

use futures_lite::future::block_on;
use hamster_node::admin::api::Pair;
use hamster_node::config::Config;
use hamster_node::data_dir::drives;
use hamster_node::data_dir::files::{self, Secrecy};
use hamster_node::error::{Error, Result};
use hamster_node::latch::Latch;
use hamster_node::startup::{SetUp, signals};
use hamster_node::{fatal, identity};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::file::File;
use super::plan::{OtherKeys, plan};
use super::state::State;
use super::steps::{Action, Plan};
use super::{read_files, read_state};
use crate::cli::remote::Remote;

/// The file in the data directory with the [`Applied`] record, as JSON.
const APPLIED_FILE: &str = "applied-keys";
/// How often the files are applied again if the node cannot answer, and the pause before each attempt.
const RETRIES: usize = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What has been applied on this node.
#[derive(Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
struct Applied {
    /// The digests of the files of the last successful start.
    files: Vec<String>,
    /// The SHA-256 of all credentials that each key was given, oldest first, by the key's name.
    keys: BTreeMap<String, Vec<String>>,
    /// The record was lost with the data directory, so any declared key may have been revoked or rotated.
    is_lost: bool,
}

impl Applied {
    fn read(data_dir: &Path) -> Result<Applied> {
        let path = data_dir.join(APPLIED_FILE);
        let Some(json) = files::read_optional(&path, Secrecy::Secret)? else {
            return Ok(Applied {
                is_lost: identity::load(data_dir)?.record.timeline != 0,
                ..Applied::default()
            });
        };
        serde_json::from_slice(&json).map_err(|error| {
            Error::failed(format!(
                "{} is damaged ({error}): remove revoked keys from the file of --apply, and delete it",
                path.display()
            ))
        })
    }

    fn write(&self, data_dir: &Path) -> Result<()> {
        let path = data_dir.join(APPLIED_FILE);
        files::replace_secret(&path, serde_json::json!(self).to_string().as_bytes())?;
        // The node must be able to read what root's `hamster apply` has written.
        let handed_over = data_dir.metadata().and_then(|dir| {
            if rustix::process::geteuid().is_root() && dir.uid() != 0 {
                lchown(&path, Some(dir.uid()), Some(dir.gid()))?;
            }
            Ok(())
        });
        handed_over.map_err(|error| {
            Error::failed(format!(
                "cannot give {} to the node's user ({error}): run the command as that user",
                path.display()
            ))
        })
    }
}

fn digests(files: &[File]) -> Vec<String> {
    files.iter().map(File::digest).collect()
}

fn digest_of(pair: &Pair) -> String {
    let text = format!("{} {}", pair.access_key_id, pair.secret_access_key);
    hex::encode(Sha256::digest(text))
}

/// Records the credentials that `hamster apply` has set, so that a later start does not set them again.
///
/// # Errors
/// The record cannot be read or written.
pub(super) fn remember(data_dir: &Path, keys: &[(String, Pair)]) -> Result<()> {
    if keys.is_empty() {
        return Ok(());
    }
    let before = Applied::read(data_dir)?;
    let mut after = before.clone();
    for (name, pair) in keys {
        let digest = digest_of(pair);
        let given = after.keys.entry(name.clone()).or_default();
        given.retain(|other| *other != digest);
        given.push(digest);
    }
    if after == before {
        return Ok(());
    }
    after.write(data_dir)
}

/// The files of a node that has not started.
pub struct Declarations(Vec<File>);

/// Reads the files. If the cluster is yet to be created, checks all of their contents too.
///
/// # Errors
/// The first mistake, with its place.
pub fn read(paths: &[PathBuf], config: &Config) -> Result<Declarations> {
    let files = read_files(paths)?;
    let is_new = !files.is_empty()
        && !identity::exists(&config.data_dir)
        && drives::owner(&config.drives)?.is_none();
    if is_new {
        plan(&files, &State::default(), OtherKeys::Keep)?;
    }
    for file in &files {
        if file.contents.encrypt == Some(true) && config.keys.is_empty() {
            return Err(file
                .place("encrypt")
                .error("the node has no master key: give --master-key-file"));
        }
    }
    Ok(Declarations(files))
}

/// Starts the thread that applies the files once the node can commit; `None` if there are none. A failure ends the
/// process.
///
/// # Errors
/// No thread can be started.
pub fn spawn(Declarations(files): Declarations, data_dir: &Path) -> Result<Option<SetUp>> {
    if files.is_empty() {
        return Ok(None);
    }
    let set_up = SetUp {
        may_begin: Latch::closed(),
        done: Latch::closed(),
    };
    let SetUp { may_begin, done } = set_up.clone();
    let data_dir = data_dir.to_owned();
    let shutdown = signals::watch()?;
    let spawned = engine::io::spawn_thread("apply", move || {
        block_on(may_begin.wait());
        match apply_patiently(&files, &data_dir) {
            Ok(()) => done.open(),
            Err(error) if shutdown.is_open() => {
                tracing::info!(%error, "the next start applies the rest")
            }
            Err(error) => fatal::exit(&error),
        }
    });
    spawned.map_err(|error| {
        Error::refused(format!(
            "cannot start a thread ({error}): raise `ulimit -u`"
        ))
    })?;
    Ok(Some(set_up))
}

fn apply_patiently(files: &[File], data_dir: &Path) -> Result<()> {
    let before = Applied::read(data_dir)?;
    let mut result = apply(files, data_dir, &before);
    for _ in 0..RETRIES {
        let Err(Error::Refused(error)) = &result else {
            break;
        };
        tracing::warn!(error, "cannot apply the file yet");
        park_timeout(RETRY_DELAY);
        result = apply(files, data_dir, &before);
    }
    match result {
        // Someone has changed the cluster since, and only a node that serves lets them undo that.
        Err(Error::Failed(error)) if before.files == digests(files) => {
            tracing::error!(
                error,
                "the file is unchanged, but cannot be applied again, so the node starts without it"
            );
            Ok(())
        }
        result => result,
    }
}

fn apply(files: &[File], data_dir: &Path, before: &Applied) -> Result<()> {
    let remote = Remote::local(data_dir.to_owned());
    let state = read_state(&remote, files)?;
    let mut plan = plan(files, &state, OtherKeys::Keep)?;
    let after = Applied {
        files: digests(files),
        keys: skip_applied_credentials(&mut plan, &state, before),
        is_lost: false,
    };
    plan.preview(&remote, &state)?;
    for warning in &plan.warnings {
        tracing::warn!("{warning}");
    }
    for step in &plan.steps {
        step.run(&remote)?;
        tracing::info!("applied: {}", step.summary);
    }
    if after != *before {
        after.write(data_dir)?;
    }
    Ok(())
}

/// Takes the credentials out of a plan that have been set before. Returns what will have been set after this start.
fn skip_applied_credentials(
    plan: &mut Plan,
    state: &State,
    before: &Applied,
) -> BTreeMap<String, Vec<String>> {
    let mut after = before.keys.clone();
    plan.steps.retain_mut(|step| {
        let Action::Key(request) = &mut step.action else {
            return true;
        };
        let Some(pair) = &request.pair else {
            return true;
        };
        let name = &request.name;
        let digest = digest_of(pair);
        let given = after.entry(name.clone()).or_default();
        let is_unknown_key = given.is_empty();
        let is_latest = given.last() == Some(&digest);
        let is_new = !given.contains(&digest);
        if is_new {
            given.push(digest);
        }
        if is_unknown_key && !before.is_lost {
            return true;
        }
        let Some(stored) = state.keys.get(name) else {
            let why = if is_unknown_key {
                "is not created, because it may have been revoked before the data directory was restored"
            } else {
                "stays revoked"
            };
            plan.warnings.push(format!(
                "the key {name} {why}: remove it from the file, or create it with `hamster apply`"
            ));
            return false;
        };
        let has_same_id = stored.access_key_id.as_ref() == Some(&pair.access_key_id);
        // A rotation changes the id. Without the record, nothing else tells that there was one.
        if is_new && (has_same_id || !is_unknown_key) {
            return true;
        }
        if !has_same_id {
            plan.warnings.push(format!(
                "the key {name} keeps the credentials of its rotation: put them into the file"
            ));
        } else if !is_latest {
            plan.warnings.push(format!(
                "the key {name} keeps its secret, which has replaced the one in the file: put it into the file"
            ));
        }
        request.pair = None;
        true
    });
    after
}
