//! Re-creates a cluster on one stopped node, after its quorum or its data directory is permanently lost. The
//! metadata comes from what is left in the data directory and on the drives, or from a backup. [`Recovery::plan`]
//! builds the new store, and [`Recovery::run`] puts it in place.
//!
//! The recovered cluster keeps its id, on which the master keys depend, and begins a new timeline. The former members
//! are still on the old timeline, so they and the recovered cluster reject each other.
//!
//! The [parent module](super) defines the terms.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Seek;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine::crypto::KeyRing;
use engine::io::{random_u64, unix_ms};
use raft::AppliedState;
use raft::consensus::snapshot;
use raft::offline::{self, DriveSurvey, LogTip, PossibleLoss, RecoveryParams, SalvageReport};
use raft::state::cluster::census::Census;
use raft::state::generation::require_recent;
use raft::state::kv::{DiskKv, Kv, Reader};
use raft::state::read;
use raft::state::record::{
    BackupRecord, DriveState, Member, MemberRecord, MemberState, RecoveryRecord, Totals,
};

use super::sources::{self, OtherTimeline, Scratch};
use super::store::{log_at, offline_work};
use crate::checks;
use crate::config::master_keys::{self, KeySource};
use crate::config::{IoMode, LISTEN_ADDRESS};
use crate::data_dir::lock::FileLock;
use crate::data_dir::{DataDir, LOG_DIR, METADATA_DIR, access, drives, files};
use crate::error::{Error, Result, note};
use crate::identity::{self, Identity, NodeRecord};
use crate::recovery::phase::Phase;
use crate::recovery::position::{Fork, LogEntry, Position};

/// How long a node that has restored itself keeps the shards to which its metadata does not refer.
const ORPHAN_GRACE_MS: u64 = 24 * 60 * 60 * 1000;

/// The operator's choices.
#[derive(Default)]
pub struct RecoveryOptions<'a> {
    /// The backup to restore; `None` for the node's own metadata.
    pub from: Option<&'a BackupFile>,
    /// Whether to go back to the time of the backup, even if the node's log has later entries.
    pub discards_log: bool,
    /// The [id](OtherTimeline::id) of the timeline to recover; `None` for the one that `ranking` puts first.
    pub timeline: Option<u64>,
    /// The node's surviving drives, if its data directory is lost.
    pub drives: &'a [PathBuf],
    /// The member's name. It is needed only if neither an identity nor a drive identifies the node.
    pub node: Option<&'a str>,
    /// The master keys. They are needed only if the metadata comes from encrypted mirrors.
    pub master_keys: &'a [KeySource],
}

/// The origin of the metadata.
pub enum Source<'a> {
    /// The node's data directory and drives.
    Local,
    /// A backup, its description, and its position before any log is applied to it.
    Backup(&'a BackupFile, BackupRecord, Position),
}

/// Whether an operator must confirm a recovery before shards are deleted again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Confirmation {
    /// Acknowledged writes may be missing, and their shards would look like orphans.
    Required,
    /// The metadata is known to have every acknowledged write.
    Unnecessary,
}

/// The summary of a metadata store or a backup.
#[derive(Default)]
pub struct Summary {
    /// The term and the index of its last log entry; `None` if it is empty.
    pub end: Option<(u64, u64)>,
    /// The recovery at which its timeline forked from that of the other survivors: see [`Position::fork`].
    pub fork: Option<Fork>,
    /// Its latest recoveries, oldest first: see [`Position::recoveries`].
    pub recoveries: Vec<RecoveryRecord>,
    /// Its buckets and objects.
    pub totals: Totals,
    /// Its members that were not removed.
    pub members: Vec<Member>,
}

impl Summary {
    pub(super) fn of(rows: &impl Reader) -> Result<Summary> {
        Summary::read(rows).map_err(refused_by_store)
    }

    fn read(rows: &impl Reader) -> raft::Result<Summary> {
        let mut members = read::members(rows)?;
        members.retain(|member| member.record.state() != MemberState::Removed);
        let end = AppliedState::read(rows)?
            .last
            .map(|last| (last.leader_id.term, last.index));
        let settings = read::settings(rows)?;
        let fork = Fork::of(&settings);
        let recoveries = read::recoveries(rows)?;
        Ok(Summary {
            end,
            fork,
            recoveries,
            totals: Census::load(rows)?.totals,
            members,
        })
    }

    /// Returns the last log entry of the metadata, and the recoveries that led to that entry.
    pub fn position(&self) -> Position {
        let (term, index) = self.end.unwrap_or_default();
        Position {
            end: LogEntry { term, index },
            fork: self.fork,
            recoveries: self.recoveries.clone(),
        }
    }
}

/// A planned recovery. Its new store is built in a scratch directory, and nothing else has changed yet.
pub struct Recovery<'a> {
    data: &'a DataDir,
    pub(super) drives: &'a [PathBuf],
    /// The node's identity, if it has survived.
    pub identity: Option<Identity>,
    /// The manifests and the mirrors on the node's drives.
    survey: DriveSurvey,
    /// The directory of the new store, which is in `_scratch`.
    store: PathBuf,
    _scratch: Scratch,
    _drive_locks: Vec<FileLock>,
    /// Where the entries of the new store end.
    tip: LogTip,
    /// The tips of all logs outside `replaced/`, and the tips that the manifests record.
    known_tips: Vec<LogTip>,
    /// The timelines with entries that are missing from the new store, and whose loss nobody has confirmed.
    pub divergent_timelines: Vec<OtherTimeline>,
    /// The directory of the longest log of the chosen timeline.
    pub found_in: PathBuf,
    /// What the salvage found while it built the new store.
    pub findings: SalvageReport,
    /// The node's record.
    pub node: NodeRecord,
    /// The origin of the metadata.
    pub source: Source<'a>,
    /// The summary of the new store.
    pub summary: Summary,
    /// With a backup: the position of the node's own metadata, if it has any.
    pub own_position: Option<Position>,
    /// Whether an earlier recovery began in this directory and did not finish.
    pub was_interrupted: bool,
}

/// Converts an error of the store or the log to a refusal, which has exit code 3.
pub(super) fn refused_by_store(error: raft::Error) -> Error {
    Error::refused(error.to_string())
}

/// An open backup. It stays readable after the process has given up its privileges.
pub struct BackupFile {
    /// Its path.
    pub path: PathBuf,
    file: File,
}

impl BackupFile {
    /// Opens a backup, without reading it.
    pub fn open(path: &Path) -> Result<BackupFile> {
        let file = File::open(path).map_err(|error| files::cannot("read", path, &error))?;
        Ok(BackupFile {
            path: path.to_owned(),
            file,
        })
    }

    /// Verifies the backup, and returns its description and its summary.
    pub fn read(&self) -> Result<(BackupRecord, Summary)> {
        let rows = snapshot::summary(&mut self.rewound()?)
            .map_err(|error| self.unusable(&error))?
            .snapshot();
        let settings = read::settings(&rows).map_err(refused_by_store)?;
        require_recent(settings.raised_generation).map_err(|error| self.unusable(&error))?;

        let backup = read::backup(&rows)
            .map_err(refused_by_store)?
            .ok_or_else(|| self.unusable(&"it does not record which cluster it belongs to"))?;
        Ok((backup, Summary::of(&rows)?))
    }

    /// Returns a reader of the whole file. All readers of this backup share one file offset.
    pub(super) fn rewound(&self) -> Result<snapshot::Source> {
        let mut file = self
            .file
            .try_clone()
            .map_err(|error| self.unusable(&error))?;
        file.rewind().map_err(|error| self.unusable(&error))?;
        Ok(Box::new(file))
    }

    fn unusable(&self, cause: &dyn std::fmt::Display) -> Error {
        Error::refused(format!(
            "cannot use the backup {}: {cause}",
            self.path.display()
        ))
    }
}

/// What the disks of a stopped node hold.
pub struct LocalMetadata {
    /// The position of the best metadata.
    pub position: Position,
    /// The timeline of that metadata.
    pub timeline: u64,
    /// Whether another timeline has entries that are missing from that metadata, and no operator has chosen between the
    /// two.
    pub has_two_timelines: bool,
}

/// Returns what a stopped node's disks hold; `None` if they have no metadata that can be read.
///
/// # Errors
/// Fails if this user may not read the metadata, or if a master key is needed and not given. The metadata may still be
/// intact.
pub fn local_metadata(
    data: &DataDir,
    drives: &[PathBuf],
    master_keys: &[KeySource],
) -> Result<Option<LocalMetadata>> {
    let options = RecoveryOptions {
        drives,
        master_keys,
        ..RecoveryOptions::default()
    };
    let recovery = Recovery::gather(data, &options)?;

    Ok(recovery.summary.end.map(|_| LocalMetadata {
        position: recovery.summary.position(),
        timeline: recovery.tip.history.timeline,
        has_two_timelines: recovery.has_two_timelines(),
    }))
}

/// Returns the node's id from its identity or its drives, and checks that the two agree.
fn node_id(identity: Option<&Identity>, drives: &[PathBuf]) -> Result<Option<Vec<u8>>> {
    let identity_id = identity.map(|identity| identity.record.node.clone());
    let drive_owner_id = drives::owner(drives)?;
    if identity_id.is_some() && drive_owner_id.is_some() && identity_id != drive_owner_id {
        return Err(Error::usage(
            "--drive and --data-dir belong to different nodes",
        ));
    }
    Ok(identity_id.or(drive_owner_id))
}

impl<'a> Recovery<'a> {
    /// Builds the metadata, and checks that the recovery is possible.
    pub fn plan(data: &'a DataDir, options: &RecoveryOptions<'a>) -> Result<Recovery<'a>> {
        // With a backup, also read the node's own metadata, so that the operator can be warned if it is newer.
        let own_position = match options.from {
            Some(_) => local_metadata(data, options.drives, options.master_keys)
                .inspect_err(|error| note(format_args!("{error}")))
                .unwrap_or(None)
                .map(|local| local.position),
            None => None,
        };

        let mut recovery = Recovery::gather(data, options)?;
        recovery.own_position = own_position;
        if recovery.summary.end.is_none() {
            let damage = recovery.findings.damage.first().cloned();
            let loss = recovery.possible_data_loss_on_drives();
            let cause = loss.map(|loss| loss.to_string()).or(damage);
            return Err(recovery.needs_backup(cause.as_deref().unwrap_or("it holds no metadata")));
        }

        // Find this node among the members. A lost node record is rebuilt from the backup or from a checkpoint.
        if let Source::Backup(_, backup, _) = &recovery.source {
            recovery.identify(&backup.clone(), options.node)?;
        } else if !recovery.node.is_valid() {
            let description = recovery.findings.description.clone();
            let description = description.ok_or_else(|| {
                recovery.needs_backup("its identity/ directory is missing or damaged")
            })?;
            recovery.identify(&description, None)?;
        }

        // Refuse now, before anything is changed, if the metadata does not list this node.
        recovery.survivor()?;
        Ok(recovery)
    }

    /// Builds the best store possible from what is left of the node's metadata. The store may be empty.
    fn gather(data: &'a DataDir, options: &RecoveryOptions<'a>) -> Result<Recovery<'a>> {
        // The logs are read on a single core, so choose this process's I/O backend for one core.
        checks::choose_io(IoMode::Auto, 1)?;
        access::check_stored_files(data.path())?;

        // Lock the drives, identify the node, and find its mirrors.
        let paths = [options.drives, &data.drive_paths()].concat();
        let drive_locks = drives::lock_all(&paths)?;
        let identity = identity::salvage(data.path())?;
        let id = node_id(identity.as_ref(), options.drives)?.unwrap_or_default();
        let survey = sources::survey(&paths, &id);

        // If the identity is lost, the newest manifest still describes the node.
        let node = identity.as_ref().map(|identity| identity.record.clone());
        let node = node
            .or_else(|| sources::node_record(&survey))
            .unwrap_or_default();

        let mut source = Source::Local;
        if let Some(file) = options.from {
            let (backup, summary) = file.read()?;
            if node.is_valid() && node.cluster != backup.cluster {
                return Err(Error::refused(format!(
                    "{} is a backup of another cluster: check --from and --data-dir",
                    file.path.display()
                )));
            }
            source = Source::Backup(file, backup, summary.position());
        }

        let keys = Arc::new(load_master_keys(
            options.master_keys,
            &node,
            &source,
            &survey,
        )?);

        // Choose among the logs, and build the new store in a scratch directory.
        let scratch = Scratch::create(data)?;
        let choice = sources::choose(data, node.timeline, &survey, options, keys, &scratch)?;
        let best = choice.best;
        Ok(Recovery {
            data,
            drives: options.drives,
            identity,
            survey,
            store: best.path,
            _scratch: scratch,
            _drive_locks: drive_locks,
            tip: best.tip,
            found_in: best.found_in,
            known_tips: choice.seen,
            divergent_timelines: choice.others,
            findings: best.findings,
            node,
            source,
            summary: best.summary,
            own_position: None,
            was_interrupted: Phase::read(data.path())?.is_recovery(),
        })
    }

    /// Returns why acknowledged writes may be missing from the metadata; `None` if the drives prove that none is
    /// missing. With `may_trust_own_log`, the data directory's log also counts as proof if it is intact from a
    /// checkpoint to its end.
    pub fn possible_data_loss(&self, may_trust_own_log: bool) -> Option<PossibleLoss> {
        let has_metadata = |member: &MemberRecord| member.is_counted() && !member.is_detached;
        if self.others().iter().any(has_metadata) {
            return Some(PossibleLoss::OtherMembers);
        }
        if self.has_two_timelines() {
            return Some(PossibleLoss::DivergentTimelines);
        }

        if may_trust_own_log && self.is_own_log_complete() {
            return None;
        }
        self.survey.possible_data_loss(&self.tip, &self.findings)
    }

    /// Returns why the drives of a single-node cluster do not prove that the metadata is complete. Returns `None` if
    /// they do prove it, or if they belong to a member of a larger cluster.
    pub fn possible_data_loss_on_drives(&self) -> Option<PossibleLoss> {
        if !self.survey.is_of_only_voter() {
            return None;
        }
        self.survey.possible_data_loss(&self.tip, &self.findings)
    }

    /// Whether the data directory's log is intact, the new store is consistent, and that store's tip supersedes every
    /// other known tip.
    fn is_own_log_complete(&self) -> bool {
        let own_log = self.data.before_replacement(LOG_DIR);
        own_log.is_ok_and(|path| self.findings.complete.contains(&path))
            && self.findings.inconsistency.is_none()
            && self
                .known_tips
                .iter()
                .all(|other| self.tip.supersedes(other))
    }

    fn has_two_timelines(&self) -> bool {
        self.divergent_timelines
            .iter()
            .any(|other| !other.is_abandoned)
    }

    fn needs_backup(&self, cause: &str) -> Error {
        Error::refused(format!(
            "cannot recover from {}, because {cause}. If the cluster still has a quorum, run \
             `hamster join --readmit`. Otherwise, first mount all of the node's drives, and give each with \
             --drive. If that fails too, recover on another member. As a last resort, give a backup with --from",
            self.data.path().display()
        ))
    }

    /// Finds this node among the members: by its id if that is known, otherwise by `name`, and otherwise as the only
    /// member. If the node record is lost, rebuilds it for the cluster that `backup` describes. `backup` is the
    /// description of either a backup or a checkpoint.
    fn identify(&mut self, backup: &BackupRecord, name: Option<&str>) -> Result<()> {
        let id = self.node.is_valid().then(|| self.node.node.clone());
        let id = id.or(drives::owner(self.drives)?);
        let members = &self.summary.members;
        let member = members.iter().find(|member| match (&id, name) {
            (Some(id), _) => member.record.node_id.to_bytes()[..] == id[..],
            (None, Some(name)) => member.record.name == name,
            (None, None) => members.len() == 1,
        });

        let Some(member) = member else {
            let names: Vec<&str> = members
                .iter()
                .map(|member| member.record.name.as_str())
                .collect();
            let problem = match (&id, name) {
                (Some(_), _) => "the recovered metadata does not list this node",
                (None, Some(_)) => "the recovered metadata has no member with that name",
                (None, None) => "cannot tell which member this node is",
            };
            return Err(Error::refused(format!(
                "{problem} (members: {}): identify one of these members with its --data-dir or one of its drives \
                 (--drive). With --from, you can give its name instead (--node)",
                names.join(", ")
            )));
        };

        if name.is_some_and(|name| name != member.record.name) {
            return Err(Error::usage(format!(
                "the data belongs to the node {}: correct or omit --node",
                member.record.name
            )));
        }

        if !self.node.is_valid() {
            self.node = record_of(member, backup);
        }
        Ok(())
    }

    /// Returns this node's entry among the members of the new store.
    pub(super) fn survivor(&self) -> Result<Member> {
        let mut members = self.summary.members.iter();
        let own = members.find(|member| member.number == self.node.number());
        own.cloned().ok_or_else(|| {
            Error::refused(
                "this node was removed from the cluster, or the metadata is from before it joined: \
                 recover on another member, or give a backup with --from",
            )
        })
    }

    /// The directories of the drives that the recovered node [claims](DataDir::adopt_drives), and so uses even without
    /// a `--drive`. The data directory is not included.
    pub fn claimed_drives(&self) -> Vec<PathBuf> {
        let mut paths = self.data.drive_paths();
        for path in drives::of_node(self.drives, &self.node.node).into_values() {
            if !paths.contains(&path) {
                paths.push(path);
            }
        }
        paths
    }

    /// The directories of the node's unclaimed drives, which the recovered node does not use even if `serve` has a
    /// `--drive` for them.
    pub fn unclaimed_drives(&self) -> Vec<PathBuf> {
        let mut known_numbers = drives::numbers(self.drives);
        known_numbers.extend(self.data.claimed_numbers());

        // Drive 0 is the data directory, which needs no claim.
        let members = self.summary.members.iter();
        let own_member = members.filter(|member| member.number == self.node.number());
        own_member
            .flat_map(|member| &member.record.drives)
            .filter(|drive| drive.number != 0 && drive.state() != DriveState::Removed)
            .filter(|drive| !known_numbers.contains(&drive.number))
            .map(|drive| PathBuf::from(&drive.path))
            .collect()
    }

    /// The other members that were not removed, according to the metadata or the identity.
    pub fn others(&self) -> Vec<MemberRecord> {
        let mut others: BTreeMap<u32, MemberRecord> = self.node.members.clone();
        others.extend(NodeRecord::known_members(&self.summary.members));
        others.remove(&self.node.number().into());
        others
            .into_values()
            .filter(|member| member.state() != MemberState::Removed)
            .collect()
    }

    /// Carries the recovery out, and returns the summary of the result. After a crash, plan and run it again.
    pub fn run(self, confirmation: Confirmation) -> Result<Summary> {
        let mut survivor = self.survivor()?;
        let data = self.data;
        let is_lossless = confirmation == Confirmation::Unnecessary;

        // From here until `end_recovery`, the phase keeps the node from serving half-replaced files.
        data.begin_recovery(if is_lossless {
            Phase::Restoring
        } else {
            Phase::Recovering
        })?;
        data.move_log_and_store_to_replaced()?;

        // Begin a new timeline, on which this node is the only member. The number 0 belongs to the cluster's first
        // timeline.
        let timeline = random_u64().max(1);
        let record = NodeRecord {
            timeline,
            members: BTreeMap::new(),
            ..self.node
        };
        match self.identity {
            Some(identity) => identity::save(data.path(), &Identity { record, ..identity })?,
            None => _ = identity::create(data, record)?,
        }
        survivor.record.public_key = identity::load(data.path())?.public_key()?;
        data.adopt_drives(&survivor.record, self.drives)?;

        // Put the new store in place.
        let store = data.path().join(METADATA_DIR);
        files::rename(&self.store, &store)?;
        data.create_private_dirs()?;
        let kv = DiskKv::open(&store).map_err(refused_by_store)?;

        // Create the Raft group again, with a new log.
        let manifests = self.survey.drives.iter().flat_map(|drive| &drive.manifest);
        let params = RecoveryParams {
            is_lossless,
            epoch_of_drives: manifests.map(|manifest| manifest.epoch).max().unwrap_or(0),
            // A recovery that may have lost writes needs no deadline, because it keeps the orphans until the operator
            // confirms it.
            keeps_orphans_until_ms: if is_lossless {
                unix_ms() + ORPHAN_GRACE_MS
            } else {
                0
            },
        };
        let log = log_at(&data.path().join(LOG_DIR));
        let history = self.tip.history_after_recovery(timeline, &self.known_tips);
        offline_work(offline::recreate_group(
            &log, &kv, &survivor, params, &history,
        ))?;

        data.end_recovery()?;
        Summary::of(&kv.snapshot())
    }
}

/// Loads the master keys. A passphrase is salted with the cluster's id, which may have survived only in a backup or a
/// checkpoint.
fn load_master_keys(
    keys: &[KeySource],
    node: &NodeRecord,
    source: &Source<'_>,
    survey: &DriveSurvey,
) -> Result<KeyRing> {
    let mut cluster = match source {
        Source::Backup(_, backup, _) => backup.cluster.clone(),
        Source::Local => node.cluster.clone(),
    };

    // If the id is still unknown, take it from the first encrypted mirror that has it.
    for mirror in survey.mirrors() {
        if cluster.is_empty() && !keys.is_empty() {
            let found =
                offline_work(async { Ok(offline::cluster_of_encrypted(&mirror.path).await) })?;
            cluster = found.unwrap_or_default();
        }
    }

    // No recovery is possible without the cluster's id. [`Recovery::plan`] reports that.
    if cluster.is_empty() {
        return Ok(KeyRing::default());
    }
    master_keys::load(keys, &cluster)
}

/// Rebuilds the node record of a member whose identity is lost.
fn record_of(Member { number, record }: &Member, backup: &BackupRecord) -> NodeRecord {
    let address = record.address.parse::<SocketAddr>().ok();
    NodeRecord {
        cluster: backup.cluster.clone(),
        cluster_name: backup.cluster_name.clone(),
        node: record.node_id.to_bytes().to_vec(),
        number: (*number).into(),
        node_name: record.name.clone(),
        listen: address.unwrap_or(LISTEN_ADDRESS).to_string(),
        advertise: if address.is_some() {
            String::new()
        } else {
            record.address.clone()
        },
        host: record.host.clone(),
        zone: record.zone.clone(),
        capacity_bytes: record.capacity_bytes,
        created_unix_ms: record.joined_ms,
        ..NodeRecord::default()
    }
}
