//! The phase of a data directory: what the next startup must do about the Raft log and the metadata store.
//!
//! A directory is in exactly one phase. The phase is stored as a marker file, so that every version since 0.2
//! understands it, even when an upgrade is rolled back. Phases that share a marker differ in its contents. Only this
//! module knows the names of the markers.
//!
//! A change of phase writes the new marker, and then removes the others. If a crash leaves two markers, the one that
//! comes first in `MARKERS` takes precedence, and its step is safe to repeat.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::path::Path;

use engine::io::{self, file_identity};

use crate::data_dir::DataDir;
use crate::data_dir::files::{self, Secrecy};
use crate::error::{Error, Result};
use crate::identity::{self, NodeRecord};

const RECOVERING: &str = "recovering";
const RESYNC_REQUESTED: &str = "resync.begin";
const RESYNCING: &str = "resync";
/// This marker is outside `identity/`, so that restoring an identity cannot create a second Raft group. The marker
/// contains its own [`file_identity`], which changes when a file is copied. A copy of the whole directory is therefore
/// recognised, and cannot create a second group either.
const FOUNDING: &str = "founding";
const MARKERS: [&str; 4] = [RECOVERING, RESYNC_REQUESTED, RESYNCING, FOUNDING];
/// The contents of [`RESYNC_REQUESTED`] for [`IncarnationLogFate::Keep`].
const KEEPS_INCARNATION_LOG: &[u8] = b"keep the history\n";
/// The contents of [`RECOVERING`] for [`Phase::Restoring`].
const AUTOMATIC: &[u8] = b"automatic\n";

/// The phase of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The node starts with its log and its store as they are.
    Normal,
    /// `init` ran in this directory, not in one from which it was copied. The next startup may create the Raft group.
    Founding,
    /// The next startup moves the log and the store to `replaced/`.
    ResyncRequested(IncarnationLogFate),
    /// The log and the store have been moved, and the node is fetching the metadata from the leader again.
    Resyncing,
    /// `recover` has begun and not finished. The node must not start.
    Recovering,
    /// The node has begun to restore itself from its drives. The next startup repeats the restore.
    Restoring,
}

/// What a resynchronisation does with the *incarnation log*, the file in which a node lists its own startups. The node
/// detects that its directory is stale if the other members know of a startup that is not in this file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IncarnationLogFate {
    /// The incarnation log is copied into the new log directory.
    Keep,
    /// The incarnation log stays in `replaced/`, because an operator has vouched for the directory.
    Discard,
}

impl Phase {
    /// Reads the phase of a data directory.
    pub fn read(data_dir: &Path) -> Result<Phase> {
        let recovering = data_dir.join(RECOVERING);
        if recovering.exists() {
            if read_marker(&recovering)?.as_deref() == Some(AUTOMATIC) {
                return Ok(Phase::Restoring);
            }
            return Ok(Phase::Recovering);
        }

        let request = data_dir.join(RESYNC_REQUESTED);
        if request.exists() {
            // Only an empty marker means `Discard`, so that a damaged marker is not taken for an operator's consent.
            let fate = match read_marker(&request)? {
                Some(contents) if contents.is_empty() => IncarnationLogFate::Discard,
                _ => IncarnationLogFate::Keep,
            };
            return Ok(Phase::ResyncRequested(fate));
        }

        if data_dir.join(RESYNCING).exists() {
            return Ok(Phase::Resyncing);
        }
        if holds_own_identity(&data_dir.join(FOUNDING))? {
            return Ok(Phase::Founding);
        }
        Ok(Phase::Normal)
    }

    /// Durably puts a data directory into this phase.
    pub fn write(self, data_dir: &Path) -> Result<()> {
        let marker = self.marker();
        if let Some(name) = marker {
            let path = data_dir.join(name);
            let contents = match self {
                Phase::ResyncRequested(IncarnationLogFate::Keep) => KEEPS_INCARNATION_LOG,
                Phase::Restoring => AUTOMATIC,
                _ => b"",
            };
            files::replace_atomically(&path, contents)?;
            if self == Phase::Founding {
                write_own_identity(&path).map_err(|error| files::cannot("write", &path, &error))?;
            }
        }

        // Remove the marker with the highest precedence last, so that a crash cannot leave an outdated marker in
        // effect.
        for name in MARKERS.into_iter().rev() {
            if Some(name) != marker {
                files::remove(&data_dir.join(name))?;
            }
        }
        Ok(())
    }

    /// Whether the log and the store may be half replaced.
    pub fn is_recovery(self) -> bool {
        matches!(self, Phase::Recovering | Phase::Restoring)
    }

    fn marker(self) -> Option<&'static str> {
        match self {
            Phase::Normal => None,
            Phase::Founding => Some(FOUNDING),
            Phase::ResyncRequested(_) => Some(RESYNC_REQUESTED),
            Phase::Resyncing => Some(RESYNCING),
            Phase::Recovering | Phase::Restoring => Some(RECOVERING),
        }
    }
}

/// Creates a one-node cluster in a data directory. The next startup founds the Raft group. `record` is as for
/// [`identity::prepare_founder`].
///
/// # Errors
/// Fails if the directory already holds a node, or cannot be written.
pub fn init(data: &DataDir, record: &NodeRecord) -> Result<NodeRecord> {
    let record = identity::prepare_founder(data, record)?;
    Phase::Founding.write(data.path())?;
    identity::create(data, record)
}

/// Leaves the founding or resynchronising phase once the node has joined its Raft group. Runs on a core. If new damage
/// has led to another request for a resynchronisation meanwhile, that request is kept.
pub async fn complete_start(data_dir: &Path) -> Result<()> {
    for name in [FOUNDING, RESYNCING] {
        let marker = data_dir.join(name);
        if io::file_exists(&marker) {
            let removed = remove_durably(&marker, data_dir).await;
            removed.map_err(|error| files::cannot("remove", &marker, &error))?;
        }
    }
    Ok(())
}

async fn remove_durably(file: &Path, directory: &Path) -> std::io::Result<()> {
    io::remove_file(file).await?;
    io::sync_dir(directory).await
}

fn write_own_identity(path: &Path) -> std::io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.write_all(&file_identity(path)?.to_be_bytes())?;
    file.sync_all()
}

/// Returns the contents of a marker; `None` if the disk has lost them.
fn read_marker(path: &Path) -> Result<Option<Vec<u8>>> {
    match files::read(path, Secrecy::Public) {
        Err(Error::Damaged(damage)) => {
            tracing::warn!("{damage}");
            Ok(None)
        }
        other => other.map(Some),
    }
}

/// Whether a file contains its own [`file_identity`]. Returns false if the file is missing, damaged or a copy.
fn holds_own_identity(path: &Path) -> Result<bool> {
    match file_identity(path) {
        Ok(identity) => {
            Ok(read_marker(path)?.is_some_and(|contents| contents == identity.to_be_bytes()))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(files::cannot("read", path, &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PHASES: [Phase; 7] = [
        Phase::Normal,
        Phase::Founding,
        Phase::ResyncRequested(IncarnationLogFate::Keep),
        Phase::ResyncRequested(IncarnationLogFate::Discard),
        Phase::Resyncing,
        Phase::Recovering,
        Phase::Restoring,
    ];

    #[test]
    fn each_phase_replaces_every_other() {
        let dir = tempfile::tempdir().unwrap();
        for from in PHASES {
            for to in PHASES {
                from.write(dir.path()).unwrap();
                to.write(dir.path()).unwrap();
                assert_eq!(Phase::read(dir.path()), Ok(to));
                let files = std::fs::read_dir(dir.path()).unwrap().count();
                assert_eq!(files, usize::from(to != Phase::Normal));
            }
        }
    }

    #[test]
    fn the_markers_of_version_0_2_are_read_and_a_copy_does_not_found() {
        let dir = tempfile::tempdir().unwrap();
        let original = tempfile::tempdir().unwrap();
        Phase::Founding.write(original.path()).unwrap();
        let copy = std::fs::read(original.path().join("founding")).unwrap();
        // Each marker is added to the earlier ones, as a crash might leave them.
        for (name, contents, phase) in [
            ("founding", &copy[..], Phase::Normal),
            ("resync", b"", Phase::Resyncing),
            (
                "resync.begin",
                b"keep the history\n",
                Phase::ResyncRequested(IncarnationLogFate::Keep),
            ),
            (
                "resync.begin",
                b"keep the hist\0\0",
                Phase::ResyncRequested(IncarnationLogFate::Keep),
            ),
            ("recovering", b"", Phase::Recovering),
        ] {
            std::fs::write(dir.path().join(name), contents).unwrap();
            assert_eq!(Phase::read(dir.path()), Ok(phase));
        }
    }
}
