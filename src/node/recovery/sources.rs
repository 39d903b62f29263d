//! Finds the remains of a node's metadata, in its data directory and on its drives, and builds the best store from them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine::io::block_on;
use prost::Message;
use raft::offline::{self, DriveMetadata, DriveSurvey, Findings, Sources};
use raft::state::kv::{DiskKv, Kv, legacy};

use super::plan::failed;
use super::store::offline_work;
use super::{RecoveryOptions, Summary};
use crate::data_dir::{DataDir, LOG_DIR, METADATA_DIR, drives, files};
use crate::error::{Error, Result, note};
use crate::identity::NodeRecord;
use crate::recovery::phase::Phase;
use crate::recovery::replaced::REPLACED_DIR;

/// The directory in which stores are built.
const SCRATCH_DIR: &str = "recovery.tmp";

/// Reads those of the directories that are drives of the node with this id. One that cannot be read counts as absent.
pub fn survey(paths: &[PathBuf], node: &[u8]) -> DriveSurvey {
    // An executor cannot end while a read hangs, so each drive gets its own, on a thread that can be left behind.
    let read = |path: &Path| {
        let result = block_on(DriveMetadata::read(path)).flatten();
        result.map_err(|error| error.to_string())
    };
    let drives = drives::of_node(paths, node);
    let results = drives::for_each(drives.values().cloned().collect(), read);
    let mut survey = DriveSurvey::default();
    for ((number, path), result) in drives.into_iter().zip(results) {
        match result {
            Ok(metadata) => survey.add(number, path, metadata),
            Err(cause) => tracing::warn!("cannot read the metadata on {}: {cause}", path.display()),
        }
    }
    survey
}

/// Returns the node's description of itself in its newest manifest.
pub fn node_record(survey: &DriveSurvey) -> Option<NodeRecord> {
    let record = NodeRecord::decode(&survey.manifest.as_ref()?.node[..]).ok()?;
    record.is_valid().then_some(record)
}

/// The directory in which stores are built. It is removed when this is dropped.
pub struct Scratch(PathBuf);

impl Scratch {
    pub fn create(data: &DataDir) -> Result<Scratch> {
        let path = data.path().join(SCRATCH_DIR);
        files::remove(&path)?;
        files::make_private_dir(&path)?;
        Ok(Scratch(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = files::remove(&self.0) {
            note(format_args!("{error}"));
        }
    }
}

/// A store that was built from the remains of one timeline.
#[derive(Default)]
pub struct Candidate {
    pub timeline: u64,
    pub path: PathBuf,
    pub summary: Summary,
    pub findings: Findings,
    /// See [`super::Recovery::divergent_timelines`].
    pub divergent_timelines: Vec<(u64, Summary)>,
}

/// Builds a store from each timeline, and returns that of the latest one. The data directory is of `own_timeline`.
pub fn best(
    data: &DataDir,
    own_timeline: u64,
    survey: &DriveSurvey,
    options: &RecoveryOptions<'_>,
    scratch: &Scratch,
) -> Result<Candidate> {
    let mut groups = BTreeMap::from([(own_timeline, Sources::default())]);
    let mut damage = Vec::new();
    if !options.discards_log {
        groups.insert(own_timeline, local_sources(data, scratch, &mut damage)?);
        for (timeline, directories) in survey.directories() {
            groups
                .entry(timeline)
                .or_default()
                .directories
                .extend(directories);
        }
    }
    if let Some(chosen) = options.timeline {
        groups.retain(|timeline, _| *timeline == chosen);
        if groups.is_empty() {
            return Err(Error::usage(format!(
                "these disks hold no timeline {chosen}: check --timeline, --data-dir and --drive"
            )));
        }
    }
    let mut candidates = Vec::new();
    for (timeline, mut sources) in groups {
        sources.backup = options.from.map(|file| file.rewound()).transpose()?;
        let path = scratch.0.join(format!("{timeline:016x}"));
        let kv = Arc::new(DiskKv::open(&path).map_err(failed)?);
        let findings = offline_work(offline::salvage(sources, &kv))?;
        let summary = Summary::of(&kv.snapshot())?;
        if summary.end.is_none() {
            damage.extend(findings.damage);
        } else {
            candidates.push(Candidate {
                timeline,
                path,
                summary,
                findings,
                divergent_timelines: Vec::new(),
            });
        }
    }
    // A member that was readmitted after a recovery of its own has left a timeline with a higher epoch behind.
    let is_in_use = |candidate: &Candidate| {
        survey.manifest.as_ref().is_some_and(|manifest| {
            [own_timeline, manifest.timeline].contains(&candidate.timeline)
                && candidate.summary.epoch >= manifest.epoch
        })
    };
    candidates.sort_by_key(|candidate| {
        let summary = &candidate.summary;
        (
            options.from.is_none() && is_in_use(candidate),
            summary.epoch,
            summary.end,
        )
    });
    let mut best = candidates.pop().unwrap_or_default();
    for other in candidates {
        if best
            .summary
            .position()
            .has_overlooked(&other.summary.position())
        {
            best.divergent_timelines
                .push((other.timeline, other.summary));
        }
    }
    best.findings.damage.extend(damage);
    Ok(best)
}

fn local_sources(data: &DataDir, scratch: &Scratch, damage: &mut Vec<String>) -> Result<Sources> {
    let mut sources = Sources::default();
    let mut stores = vec![data.before_resync(METADATA_DIR)?];
    sources.directories.push(data.before_resync(LOG_DIR)?);
    if Phase::read(data.path())?.is_recovery() {
        let replaced = data.path().join(REPLACED_DIR);
        stores.push(replaced.join(METADATA_DIR));
        sources.directories.push(replaced.join(LOG_DIR));
    }
    for (number, path) in stores.iter().filter(|path| path.exists()).enumerate() {
        let converted = scratch.0.join(format!("converted-{number}"));
        match add_store(path, &converted, &mut sources) {
            Err(error @ raft::Error::StoreDamaged(_)) => damage.push(error.to_string()),
            result => result.map_err(failed)?,
        }
    }
    Ok(sources)
}

/// Adds the store at `path`. If one of version 0.3 is there too, adds a copy of that, which it writes to `converted`.
fn add_store(path: &Path, converted: &Path, sources: &mut Sources) -> raft::Result<()> {
    let kv = DiskKv::open(path)?;
    sources.stores.push(Box::new(kv.long_snapshot()));
    sources.applied = offline::once_applied(&kv)?;
    if legacy::exists(path) {
        let kv = DiskKv::open(converted)?;
        legacy::convert(path, &kv)?;
        sources.stores.push(Box::new(kv.long_snapshot()));
    }
    Ok(())
}
