//! `quickstart --apply`: applies files while the node starts.
//!
//! A mistake in a file ends the process. A conflict with the cluster does not, because a tenant can cause one, and only
//! a node that serves lets the operator resolve it. The node logs what it has skipped, and warns of it until its next
//! start.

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
/// How often the files are applied again if the node cannot answer, and the pause before each attempt.
const RETRIES: usize = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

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

    // Nobody else has changed a new cluster, so each conflict is a mistake.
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

/// Starts the thread that applies the files once the node can commit; `None` if there are none. A mistake in a file
/// ends the process.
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
        match apply_patiently(&files, &data_dir) {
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

/// Applies the files, again and again while that may help.
fn apply_patiently(files: &[File], data_dir: &Path) -> Result<Report> {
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

    // The node must not serve a secret or a right that the next start could take away.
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

/// The credentials that version 0.4 has set on this node. The cluster does not remember what was revoked under that
/// version, so a start never sets them again. This version only reads them.
#[derive(Default, Deserialize)]
pub struct SpentCredentials {
    /// The SHA-256 of all credentials that each key was given, by the key's name.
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
                "{} is damaged ({error}): remove revoked keys from the file of --apply, and delete it",
                path.display()
            ))
        })
    }
}
