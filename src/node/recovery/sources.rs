//! Finds the remains of a node's metadata, in its data directory and on its drives, and builds the best store from
//! them. The [parent module](super) defines the terms. In addition, an *archive* is a log in `replaced/`, `replaced.1/`
//! and so on.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine::crypto::KeyRing;
use engine::io::block_on;
use prost::Message;
use raft::offline::{
    self, DriveMetadata, DriveSurvey, LogTip, MirrorManifest, SalvageReport, Sources,
    TimelineHistory,
};
use raft::state::kv::{DiskKv, Kv, legacy};

use super::plan::refused_by_store;
use super::ranking::{LogGroup, rank};
use super::store::offline_work;
use super::{BackupFile, RecoveryOptions, Summary};
use crate::data_dir::{DataDir, LOG_DIR, METADATA_DIR, drives, files};
use crate::error::{Error, Result, note};
use crate::identity::NodeRecord;

/// The directory in which stores are built.
const SCRATCH_DIR: &str = "recovery.tmp";

/// Reads the metadata in those `paths` that hold a drive of the node with this id. An unreadable drive counts as
/// absent.
pub fn survey(paths: &[PathBuf], node: &[u8]) -> DriveSurvey {
    let mut distinct: Vec<PathBuf> = Vec::new();
    for path in paths {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
        if !distinct.contains(&path) {
            distinct.push(path);
        }
    }

    let node = node.to_vec();
    let results = drives::for_each(distinct.clone(), move |path| {
        let number = drives::number_at(path, &node)?;
        number.map(|number| read_drive(number, path)).transpose()
    });

    let mut survey = DriveSurvey::default();
    for (path, result) in distinct.iter().zip(results) {
        match result {
            Ok(metadata) => survey.drives.extend(metadata),
            Err(cause) => tracing::warn!("cannot read the metadata on {}: {cause}", path.display()),
        }
    }
    survey
}

/// Reads the metadata on one drive. This blocks while the drive hangs, so call it on a thread that can be abandoned.
pub fn read_drive(number: u32, path: &Path) -> std::result::Result<DriveMetadata, String> {
    let result = block_on(DriveMetadata::read(number, path)).flatten();
    result.map_err(|error| error.to_string())
}

/// Returns the node record in the newest manifest on the drives.
pub fn node_record(survey: &DriveSurvey) -> Option<NodeRecord> {
    let record = NodeRecord::decode(&survey.manifest()?.node[..]).ok()?;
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

    /// Returns a path in the directory that is not used yet.
    fn new_path(&self) -> PathBuf {
        self.0.join(format!("{:016x}", engine::io::random_u64()))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = files::remove(&self.0) {
            note(format_args!("{error}"));
        }
    }
}

/// A store that was built from one group of logs.
#[derive(Default)]
pub struct Candidate {
    /// The value of `--timeline` that chooses this store.
    pub id: u64,
    /// Where the store's entries end.
    pub tip: LogTip,
    /// The directory of the store.
    pub path: PathBuf,
    pub summary: Summary,
    pub findings: SalvageReport,
    /// See [`OtherTimeline::found_in`].
    pub found_in: PathBuf,
}

/// A timeline with entries that are missing from the chosen metadata.
pub struct OtherTimeline {
    /// The value of `--timeline` that chooses it.
    pub id: u64,
    /// What it holds.
    pub summary: Summary,
    /// Whether an earlier recovery has already abandoned this timeline.
    pub is_abandoned: bool,
    /// The directory of its longest log.
    pub found_in: PathBuf,
}

/// The metadata to recover, and what else the disks hold.
#[derive(Default)]
pub struct Choice {
    /// The chosen store, which is empty if nothing could be salvaged.
    pub best: Candidate,
    pub others: Vec<OtherTimeline>,
    /// The tips of all logs outside `replaced/`, and the tips that the manifests record.
    pub seen: Vec<LogTip>,
}

/// What is left of the metadata in one place: a log, and the store beside it if there is one.
struct Remains {
    log: PathBuf,
    store: Option<PathBuf>,
    tip: LogTip,
}

/// Builds stores in a scratch directory.
struct Builder<'a> {
    scratch: &'a Scratch,
    backup: Option<&'a BackupFile>,
    master_keys: Arc<KeyRing>,
    /// The damage found in the stores that could not be opened, and in the groups from which nothing could be salvaged.
    damage: Vec<String>,
}

/// Builds the store that `options` select, or else the best one. `own_timeline` is the timeline in the node's identity.
pub fn choose(
    data: &DataDir,
    own_timeline: u64,
    survey: &DriveSurvey,
    options: &RecoveryOptions<'_>,
    master_keys: Arc<KeyRing>,
    scratch: &Scratch,
) -> Result<Choice> {
    let remains = find_remains(data, own_timeline, survey)?;
    let logs: Vec<LogTip> = remains.iter().map(|remains| remains.tip.clone()).collect();
    let manifests = survey.drives.iter().flat_map(|drive| &drive.manifest);
    let manifests: Vec<LogTip> = manifests.map(MirrorManifest::tip).collect();

    let members_of =
        |group: &LogGroup| Vec::from_iter(group.members.iter().map(|at| &remains[*at]));
    // Only the first of the `remains` is in the data directory. All others are mirrors.
    let ranked = rank(&logs, 1, &manifests);
    let groups = ranked.iter().map(|group| (&group.head, members_of(group)));

    let mut builder = Builder {
        scratch,
        backup: options.from,
        master_keys,
        damage: Vec::new(),
    };
    let mut choice = if options.discards_log {
        builder.continue_backup([(&LogTip::default(), Vec::new())].into_iter())?
    } else if options.from.is_some() {
        builder.continue_backup(groups)?
    } else {
        let archives = find_archives(data, &logs)?;
        builder.choose_timeline(groups.collect(), &archives, options.timeline)?
    };

    choice.best.findings.damage.extend(builder.damage);
    choice.seen = [logs, manifests].concat();
    Ok(choice)
}

impl Builder<'_> {
    /// Continues the backup with each group of logs, and chooses the result that reaches furthest.
    fn continue_backup<'a>(
        &mut self,
        groups: impl Iterator<Item = (&'a LogTip, Vec<&'a Remains>)>,
    ) -> Result<Choice> {
        let mut choice = Choice::default();
        for (head, members) in groups {
            if let Some(candidate) = self.build(head, &members)?
                && candidate.summary.end > choice.best.summary.end
            {
                choice.best = candidate;
            }
        }

        // A backup does not record which branch it was taken from. Give it a random timeline, which matches no log on
        // the disks.
        let last_index = choice.best.tip.last_index;
        let unknown = TimelineHistory::of_timeline(engine::io::random_u64());
        choice.best.tip = LogTip::new(unknown, last_index, last_index);
        Ok(choice)
    }

    /// Chooses the group or the archive with the `wanted` id, or else the first group that yields a store.
    fn choose_timeline<'a>(
        &mut self,
        mut groups: Vec<(&'a LogTip, Vec<&'a Remains>)>,
        archives: &'a [Remains],
        wanted: Option<u64>,
    ) -> Result<Choice> {
        // A log's id is that of its latest branch, so it changes at each startup. An id that was printed earlier may
        // therefore belong to an earlier branch now. If exactly one log continues that branch, choose that log.
        let heads = groups.iter().map(|(head, _)| *head);
        let heads = heads.chain(archives.iter().map(|archive| &archive.tip));
        let wanted = wanted.map(|id| {
            let continuing = heads.filter(|head| head.has_branch(id)).map(LogTip::id);
            let continuing = BTreeSet::from_iter(continuing);
            match continuing.first() {
                Some(only) if continuing.len() == 1 && id != 0 => *only,
                _ => id,
            }
        });

        // An archive can be chosen only by its id.
        let (chosen_archives, archives): (Vec<_>, Vec<_>) = archives
            .iter()
            .partition(|archive| Some(archive.tip.id()) == wanted);
        groups.extend(
            chosen_archives
                .into_iter()
                .map(|archive| (&archive.tip, vec![archive])),
        );

        let mut best = None;
        for (head, members) in &groups {
            if best.is_none() && wanted.is_none_or(|id| id == head.id()) {
                best = self.build(head, members)?;
            }
        }
        let best = match (best, wanted) {
            (Some(best), _) => best,
            (None, None) => return Ok(Choice::default()),
            (None, Some(id)) => {
                return Err(Error::usage(format!(
                    "these disks hold no usable timeline {id}: check --data-dir and --drive, or \
                     omit --timeline to list the timelines"
                )));
            }
        };

        // Offer the archives that an earlier recovery has abandoned, but only until that recovery is confirmed.
        if best.summary.position().is_unconfirmed() {
            let abandoned = archives
                .into_iter()
                .filter(|archive| best.tip.has_abandoned(&archive.tip));
            groups.extend(abandoned.map(|archive| (&archive.tip, vec![archive])));
        }

        // Build the other timelines too, so that the operator can see what each holds.
        let mut others = Vec::new();
        for (head, members) in &groups {
            // Skip the chosen log, any log that a longer one contains, and any log that is listed already.
            let is_continued =
                |(other, _): &(&LogTip, _)| other.contains(head) && !head.contains(other);
            let is_listed = |other: &OtherTimeline| other.id == head.id();
            if head.id() == best.id
                || best.tip.contains(head)
                || groups.iter().any(is_continued)
                || others.iter().any(is_listed)
            {
                continue;
            }

            if let Some(other) = self.build(head, members)? {
                others.push(OtherTimeline {
                    id: other.id,
                    summary: other.summary,
                    found_in: other.found_in,
                    is_abandoned: best.tip.has_abandoned(head),
                });
            }
        }

        Ok(Choice {
            best,
            others,
            seen: Vec::new(),
        })
    }

    /// Builds the store of one group; `None` if nothing can be salvaged.
    fn build(&mut self, head: &LogTip, members: &[&Remains]) -> Result<Option<Candidate>> {
        let mut sources = Sources {
            directories: members.iter().map(|member| member.log.clone()).collect(),
            backup: self.backup.map(BackupFile::rewound).transpose()?,
            master_keys: self.master_keys.clone(),
            ..Sources::default()
        };
        for store in members.iter().flat_map(|member| &member.store) {
            match add_store(store, &self.scratch.new_path(), &mut sources) {
                Err(error @ raft::Error::StoreDamaged(_)) => self.damage.push(error.to_string()),
                result => result.map_err(refused_by_store)?,
            }
        }

        let path = self.scratch.new_path();
        let kv = Arc::new(DiskKv::open(&path).map_err(refused_by_store)?);
        let findings = offline_work(offline::salvage(sources, &kv))?;
        let summary = Summary::of(&kv.snapshot())?;
        if summary.end.is_none() {
            self.damage.extend(findings.damage);
            return Ok(None);
        }

        // For a member of a larger cluster, and in version 0.4, the timeline history does not list the earlier
        // timelines. Record the index of the last recovery instead, so that any log of an unlisted timeline that ends
        // at or before that index counts as contained.
        let mut history = head.history.clone();
        if !history.has_ancestors() {
            history.unlisted_index = summary.recoveries.last().map_or(0, |last| last.index);
        }

        let longest = members.iter().rfind(|member| member.tip == *head);
        Ok(Some(Candidate {
            found_in: longest.map(|member| member.log.clone()).unwrap_or_default(),
            id: head.id(),
            tip: LogTip::new(history, findings.last_index, findings.last_index),
            path,
            summary,
            findings,
        }))
    }
}

/// Returns the tips of the data directory's log, and of the mirrors and manifests on these drives.
pub fn all_tips(data: &DataDir, own_timeline: u64, survey: &DriveSurvey) -> Result<Vec<LogTip>> {
    let own = read_tip(&data.before_replacement(LOG_DIR)?, own_timeline)?;
    Ok(own.into_iter().chain(survey.tips()).collect())
}

/// Returns the remains in the data directory, followed by the mirrors.
fn find_remains(data: &DataDir, own_timeline: u64, survey: &DriveSurvey) -> Result<Vec<Remains>> {
    let log = data.before_replacement(LOG_DIR)?;
    let store = data.before_replacement(METADATA_DIR)?;
    let without_log = || LogTip::new(TimelineHistory::of_timeline(own_timeline), 0, 0);
    let mut remains = vec![Remains {
        tip: read_tip(&log, own_timeline)?.unwrap_or_else(without_log),
        store: if_not_empty(store),
        log,
    }];

    remains.extend(survey.mirrors().map(|mirror| Remains {
        log: mirror.path.clone(),
        store: None,
        tip: mirror.tip.clone(),
    }));
    Ok(remains)
}

/// Returns the logs in `replaced/`, `replaced.1/` and so on, except those that one of the `logs` contains.
fn find_archives(data: &DataDir, logs: &[LogTip]) -> Result<Vec<Remains>> {
    let mut archives = Vec::new();
    for directory in data.replaced_directories() {
        let log = directory.join(LOG_DIR);
        // Without a timeline history, the timeline of the log is not known.
        let Some(history) = offline_work(async { Ok(TimelineHistory::read(&log).await) })? else {
            continue;
        };

        if let Some(tip) = read_tip(&log, history.timeline)?
            && !logs.iter().any(|other| other.contains(&tip))
        {
            let store = if_not_empty(directory.join(METADATA_DIR));
            archives.push(Remains { log, store, tip });
        }
    }
    Ok(archives)
}

/// Reads the tip of a log in the data directory; `None` if it is empty or unreadable. The salvage reports the cause.
fn read_tip(directory: &Path, timeline: u64) -> Result<Option<LogTip>> {
    offline_work(async {
        Ok(
            LogTip::read(directory, TimelineHistory::of_timeline(timeline))
                .await
                .unwrap_or(None),
        )
    })
}

/// Returns the directory of a store, unless it is missing or empty, in which case opening it would create files.
fn if_not_empty(store: PathBuf) -> Option<PathBuf> {
    let is_empty = std::fs::read_dir(&store).is_ok_and(|mut entries| entries.next().is_none());
    (store.exists() && !is_empty).then_some(store)
}

/// Adds the store at `path` to `sources`. If a store of version 0.3 is there too, converts it into a new store at
/// `converted`, and adds that as well.
fn add_store(path: &Path, converted: &Path, sources: &mut Sources) -> raft::Result<()> {
    let kv = DiskKv::open(path)?;
    sources.stores.push(Box::new(kv.snapshot()));
    sources.applied = offline::once_applied(&kv)?;

    if legacy::exists(path) {
        let kv = DiskKv::open(converted)?;
        legacy::convert(path, &kv)?;
        sources.stores.push(Box::new(kv.snapshot()));
    }
    Ok(())
}
