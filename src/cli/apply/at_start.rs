//! `quickstart --apply`: applies files during the node's startup.
//!
//! A mistake in a file terminates the process. A conflict with the cluster's state does not, because a tenant can cause
//! a conflict, and the operator needs a running node to resolve it. The node logs the changes that it has skipped, and
//! warns about them until it is restarted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::park_timeout;
use std::time::Duration;

use futures_lite::future::block_on;
use hamster_node::admin::api::KeyCredentials;
use hamster_node::config::Config;
use hamster_node::data_dir::drives;
use hamster_node::data_dir::files::{self, Secrecy};
use hamster_node::error::{Error, Result};
use hamster_node::latch::Latch;
use hamster_node::startup::{SetUp, signals};
use hamster_node::{fatal, identity};
use serde::Deserialize;
use sha2::{Digest, Sha256};

use super::execute::Run;
use super::file::File;
use super::plan::{Options, plan};
use super::read_files;
use super::state::State;
use super::steps::{Phase, Report};
use crate::cli::remote::Remote;

/// The file in the data directory with the [`SpentCredentials`], as JSON.
const SPENT_FILE: &str = "applied-keys";
/// The number of times that the files are applied again after a temporary failure, and the pause before each retry.
const RETRIES: usize = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The parsed files, which are read before the node starts.
pub struct Declarations(Vec<File>);

/// Reads the files. If the cluster does not exist yet, also checks all of their contents.
///
/// # Errors
/// Returns the first mistake, with its file and line.
pub fn read(paths: &[PathBuf], config: &Config) -> Result<Declarations> {
    let files = read_files(paths)?;
    let is_new = !files.is_empty()
        && !identity::exists(&config.data_dir)
        && drives::owner(&config.drives)?.is_none();

    // Nobody can have changed a new cluster, so any conflict is a mistake in the files.
    if is_new
        && let Some(conflict) =
            plan(&files, &State::default(), &Options::default())?.first_conflict()
    {
        return Err(conflict);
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

/// Starts the thread that applies the files once the node can commit. Returns `None` if there are no files. A mistake
/// in a file terminates the process.
pub fn spawn(Declarations(files): Declarations, data_dir: &Path) -> Result<Option<SetUp>> {
    if files.is_empty() {
        return Ok(None);
    }

    let set_up = SetUp {
        may_begin: Latch::closed(),
        done: Latch::closed(),
        skipped_changes: Arc::default(),
    };
    let SetUp {
        may_begin,
        done,
        skipped_changes,
    } = set_up.clone();

    let data_dir = data_dir.to_owned();
    let shutdown = signals::watch()?;
    let spawned = engine::io::spawn_thread("apply", move || {
        block_on(may_begin.wait());
        match apply_with_retries(&files, &data_dir) {
            Ok(report) => {
                for (_, cause) in &report.skipped {
                    tracing::error!("not applied: {cause}");
                }
                if !report.skipped.is_empty() {
                    skipped_changes.get_or_init(|| report.skipped.len() as u64);
                }
                done.open();
            }
            Err(error) if shutdown.is_open() => {
                tracing::info!(%error, "the rest of the file will be applied at the next startup")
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

/// Applies the files, and retries up to [`RETRIES`] times after a temporary failure.
fn apply_with_retries(files: &[File], data_dir: &Path) -> Result<Report> {
    let mut result = apply(files, data_dir);
    for _ in 0..RETRIES {
        match &result {
            Err(Error::Refused(error)) => tracing::warn!(error, "cannot apply the file yet"),
            Ok(report) if report.may_succeed_later(|_| true) => {
                tracing::warn!("cannot apply all of the file yet")
            }
            _ => break,
        }
        park_timeout(RETRY_DELAY);
        result = apply(files, data_dir);
    }

    // Fail if a step that [locks out a stolen key](Phase::locks_out) has failed temporarily. The node would otherwise
    // serve with a secret or a permission that the files remove.
    let report = result?;
    if report.may_succeed_later(Phase::locks_out) {
        let causes = Vec::from_iter(report.skipped.iter().map(|(_, error)| error.to_string()));
        return Err(Error::refused(causes.join("; ")));
    }
    Ok(report)
}

fn apply(files: &[File], data_dir: &Path) -> Result<Report> {
    let options = Options {
        spent: SpentCredentials::read(data_dir)?,
        ..Options::default()
    };
    let (report, warnings) = Run {
        remote: &Remote::local(data_dir.to_owned()),
        is_dry_run: false,
        renamed: Vec::new(),
        on_change: &mut |summary| {
            tracing::info!("applied: {summary}");
            Ok(())
        },
    }
    .apply(files, &options)?;

    for warning in &warnings {
        tracing::warn!("{warning}");
    }
    Ok(report)
}

/// The credentials that version 0.4 set on this node. The cluster has no record of the credentials that were revoked
/// under that version, so startup never sets any of these again. This version reads the file, but never writes it.
#[derive(Default, Deserialize)]
pub struct SpentCredentials {
    /// The SHA-256 digests of all credentials that each key was given, by the key's name.
    keys: BTreeMap<String, Vec<String>>,
}

impl SpentCredentials {
    /// Whether the key with this name was given these credentials.
    pub fn contains(&self, name: &str, pair: &KeyCredentials) -> bool {
        let text = format!("{} {}", pair.access_key_id, pair.secret_access_key.expose());
        let digest = hex::encode(Sha256::digest(text));
        self.keys
            .get(name)
            .is_some_and(|digests| digests.contains(&digest))
    }

    fn read(data_dir: &Path) -> Result<SpentCredentials> {
        let path = data_dir.join(SPENT_FILE);
        let Some(json) = files::read_optional(&path, Secrecy::Secret)? else {
            return Ok(SpentCredentials::default());
        };
        serde_json::from_slice(&json).map_err(|error| {
            Error::failed(format!(
                "{} is damaged ({error}): remove all revoked keys from the file of --apply, and then delete the \
                 damaged file",
                path.display()
            ))
        })
    }
}
