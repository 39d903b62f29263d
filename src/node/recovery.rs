//! Founds a cluster anew on one stopped member, after its quorum is lost for good: from that member's own log and store, or
//! from a backup. [`Recovery::plan`] finds out what that would do, and [`Recovery::run`] does it.
//!
//! The recovered cluster keeps its id, on which the master keys depend, and draws a new lineage. The former members do not know
//! that lineage, so they and the recovered cluster refuse each other.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Seek;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine::ids::NodeId;
use engine::io::random_u64;
use raft::AppliedState;
use raft::consensus::snapshot;
use raft::consensus::wal::WalConfig;
use raft::offline::{self, Damage, Tail};
use raft::state::cluster::census::Census;
use raft::state::command::CommandKind;
use raft::state::generation::require_recent;
use raft::state::kv::{FjallKv, Kv, MemoryKv, Reader};
use raft::state::read;
use raft::state::record::{
    BackupRecord, DriveState, Member, MemberRecord, MemberState, RecoveryRecord, Totals,
};

use super::checks;
use super::store::{log_at, offline_work, open_store};
use crate::cluster::client::{answers, key_at};
use crate::cluster::position::{Fork, LogEntry, Position};
use crate::config::{IoMode, LISTEN_ADDRESS};
use crate::data_dir::phase::Phase;
use crate::data_dir::{DataDir, LOG_DIR, METADATA_DIR, drives, files};
use crate::error::{Error, Result};
use crate::identity::{self, Identity, NodeRecord};
use crate::jobs::backup;

/// The operator's choices.
pub struct RecoveryOptions<'a> {
    /// The backup to restore; `None` for the node's own metadata.
    pub from: Option<&'a BackupFile>,
    /// The node's surviving drives, if its data directory is lost.
    pub drives: &'a [PathBuf],
    /// The member's name. It is needed only if neither an identity nor a drive identifies the node.
    pub node: Option<&'a str>,
}

/// The origin of the metadata.
pub enum Source<'a> {
    /// The node's own store and log.
    Local {
        /// Why the log, or the store, is not used.
        damage: Option<Damage>,
        /// The commands that take effect although the node did not know them to be committed.
        revived: Vec<CommandKind>,
    },
    /// A backup.
    Backup(&'a BackupFile, BackupRecord),
}

/// The summary of a copy of the metadata.
#[derive(Default)]
pub struct Summary {
    /// The term and the index of its last log entry; `None` if it is empty.
    pub end: Option<(u64, u64)>,
    /// See [`Position::fork`].
    pub fork: Option<Fork>,
    /// See [`Position::recoveries`].
    pub recoveries: Vec<RecoveryRecord>,
    /// Its buckets and objects.
    pub totals: Totals,
    /// Its members that were not removed.
    pub members: Vec<Member>,
}

impl Summary {
    fn of(rows: &impl Reader) -> Result<Summary> {
        Summary::read(rows).map_err(failed)
    }

    fn read(rows: &impl Reader) -> raft::Result<Summary> {
        let mut members = read::members(rows)?;
        members.retain(|member| member.record.state() != MemberState::Removed);
        let end = AppliedState::read(rows)?
            .last
            .map(|last| (last.leader_id.term, last.index));
        let fork = Fork::of(&read::settings(rows)?);
        let recoveries = read::recoveries(rows)?;
        Ok(Summary {
            end,
            fork,
            recoveries,
            totals: Census::load(rows)?.totals,
            members,
        })
    }

    /// Returns how far the copy reaches.
    pub fn position(&self) -> Position {
        let (term, index) = self.end.unwrap_or_default();
        Position {
            end: LogEntry { term, index },
            fork: self.fork,
            recoveries: self.recoveries.clone(),
        }
    }
}

/// A recovery that has changed nothing yet.
pub struct Recovery<'a> {
    data: &'a DataDir,
    drives: &'a [PathBuf],
    identity: Option<Identity>,
    tail: Tail,
    /// The store cannot be opened, and the log has all entries.
    replaces_store: bool,
    /// The node's record.
    pub node: NodeRecord,
    /// The origin of the metadata.
    pub source: Source<'a>,
    /// That metadata. The totals lack the entries that the node has yet to apply.
    pub summary: Summary,
    /// With a backup: how far the node's own metadata reaches, if it has any.
    pub own_position: Option<Position>,
    /// Whether an earlier recovery began in this directory and did not finish.
    pub was_interrupted: bool,
}

fn failed(error: raft::Error) -> Error {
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
        let settings = read::settings(&rows).map_err(failed)?;
        require_recent(settings.raised_generation).map_err(|error| self.unusable(&error))?;
        let backup = read::backup(&rows)
            .map_err(failed)?
            .ok_or_else(|| self.unusable(&"it does not name its cluster"))?;
        Ok((backup, Summary::of(&rows)?))
    }

    /// Returns a reader of the whole file. All readers of this backup share one file offset.
    fn rewound(&self) -> Result<snapshot::Source> {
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

/// Returns how far a stopped node's metadata reaches; `None` if it has none that can be read.
///
/// # Errors
/// This user may not read the metadata, which can still be intact.
pub fn local_position(data: &DataDir) -> Result<Option<Position>> {
    checks::file_access(data.path())?;
    let recovery = Recovery::plan(
        data,
        &RecoveryOptions {
            from: None,
            drives: &[],
            node: None,
        },
    );
    Ok(recovery.ok().map(|recovery| recovery.summary.position()))
}

impl<'a> Recovery<'a> {
    /// Reads the metadata, and checks that the recovery is possible.
    pub fn plan(data: &'a DataDir, options: &RecoveryOptions<'a>) -> Result<Recovery<'a>> {
        checks::choose_io(IoMode::Auto, 1)?;
        checks::file_access(data.path())?;
        let identity = identity::salvage(data.path())?;
        let mut recovery = Recovery {
            data,
            drives: options.drives,
            node: identity
                .as_ref()
                .map(|identity| identity.record.clone())
                .unwrap_or_default(),
            identity,
            tail: Tail::default(),
            replaces_store: false,
            was_interrupted: Phase::read(data.path())? == Phase::Recovering,
            source: Source::Local {
                damage: None,
                revived: Vec::new(),
            },
            summary: Summary::default(),
            own_position: if options.from.is_some() {
                local_position(data)?
            } else {
                None
            },
        };
        match options.from {
            Some(file) => recovery.read_backup(file, options.node)?,
            None => recovery.read_local()?,
        }
        Ok(recovery)
    }

    /// Returns the node's id as its identity or its drives give it, and checks that they agree.
    fn node_id(&self) -> Result<Option<Vec<u8>>> {
        let identity_id = self
            .identity
            .as_ref()
            .map(|identity| identity.record.node.clone());
        let drive_owner_id = drives::owner(self.drives)?;
        if identity_id.is_some() && drive_owner_id.is_some() && identity_id != drive_owner_id {
            return Err(Error::usage(
                "--drive and --data-dir belong to different nodes",
            ));
        }
        Ok(identity_id.or(drive_owner_id))
    }

    fn read_local(&mut self) -> Result<()> {
        if self.identity.is_none() {
            return Err(self.needs_backup("it has no identity"));
        }
        self.node_id()?;
        let log = log_at(&self.data.before_resync(LOG_DIR)?);
        let id = self.node.number().into();
        let store = open_store(&self.data.before_resync(METADATA_DIR)?, Default::default())?;
        let tail = match &store {
            Ok(kv) => offline_work(offline::read_tail(&log, kv, id))?,
            Err(_) => offline_work(offline::read_tail(&log, &MemoryKv::new(), id))?,
        };
        self.summary = match &store {
            Ok(kv) => Summary::of(&kv.snapshot())?,
            Err(_) => Summary::default(),
        };
        self.replaces_store = store.is_err();
        let damage = store.as_ref().err().or(tail.as_ref().err()).cloned();
        let rest_of_log = WalConfig {
            accepts_lost_end: true,
            ..log
        };
        self.tail = match (tail, &store) {
            (Ok(tail), _) => tail,
            // If only the end of the log is lost, the entries before it are still worth more than the store alone.
            (Err(_), Ok(kv)) => {
                offline_work(offline::read_tail(&rest_of_log, kv, id))?.unwrap_or_default()
            }
            (Err(_), Err(_)) => Tail::default(),
        };
        self.summary.end = self.tail.end().or(self.summary.end);
        if self.summary.end.is_none() {
            return Err(self.needs_backup(
                damage
                    .as_deref()
                    .unwrap_or("its log and its metadata store are empty"),
            ));
        }
        self.source = Source::Local {
            damage,
            revived: self.tail.uncommitted().map_err(failed)?,
        };
        Ok(())
    }

    fn needs_backup(&self, cause: &str) -> Error {
        let directories = [
            self.drives,
            &self.data.drive_paths(),
            &[self.data.path().to_owned()],
        ]
        .concat();
        let backup_hint = match backup::list(&directories).pop() {
            Some((_, latest)) => {
                format!(
                    "the latest backup on this node's drives is {}",
                    latest.display()
                )
            }
            None => "look in `backups/` on the drives of every node".to_owned(),
        };
        Error::refused(format!(
            "cannot recover from {}, because {cause}. If the cluster still has a quorum, run \
             `hamster join --readmit`. Otherwise use another member, or give a backup with --from: \
             {backup_hint}",
            self.data.path().display()
        ))
    }

    fn read_backup(&mut self, file: &'a BackupFile, name: Option<&str>) -> Result<()> {
        let (backup, summary) = file.read()?;
        self.summary = summary;
        if self.identity.is_some() && self.node.cluster != backup.cluster {
            return Err(Error::refused(format!(
                "{} is a backup of another cluster: check --from and --data-dir",
                file.path.display()
            )));
        }
        let id = self.node_id()?;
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
            return Err(Error::refused(format!(
                "this node is not in the backup (members: {}); pass the --data-dir, a --drive or \
                 the --node name of one of them",
                names.join(", ")
            )));
        };
        if name.is_some_and(|name| name != member.record.name) {
            return Err(Error::usage(format!(
                "the data belongs to the node {}: correct or omit --node",
                member.record.name
            )));
        }
        if self.identity.is_none() {
            self.node = record_of(member, &backup);
        }
        self.source = Source::Backup(file, backup);
        Ok(())
    }

    /// The directories of the drives that the recovered node uses even without a `--drive`, except for the data directory.
    pub fn claimed_drives(&self) -> Vec<PathBuf> {
        let mut paths = self.data.drive_paths();
        for path in self.drives {
            if !paths.contains(path) {
                paths.push(path.clone());
            }
        }
        paths
    }

    /// The directories of the node's further drives, which the recovered node does not use even with a `--drive`.
    pub fn unclaimed_drives(&self) -> Vec<PathBuf> {
        let unclaimed = if self.data.has_started() {
            self.data.unclaimed_drives()
        } else {
            let own_member = self
                .summary
                .members
                .iter()
                .filter(|member| member.number == self.node.number());
            own_member
                .flat_map(|member| &member.record.drives)
                .filter(|drive| drive.number != 0 && drive.state() != DriveState::Removed)
                .map(|drive| (drive.number, PathBuf::from(&drive.path)))
                .collect()
        };
        let given_numbers = drives::numbers(self.drives);
        unclaimed
            .into_iter()
            .filter(|(number, _)| !given_numbers.contains(number))
            .map(|(_, path)| path)
            .collect()
    }

    /// The other members, as the metadata or the identity knows them.
    pub fn others(&self) -> Vec<MemberRecord> {
        let mut others: BTreeMap<u32, MemberRecord> = self.node.members.clone();
        others.extend(NodeRecord::roster(&self.summary.members));
        others.remove(&self.node.number().into());
        others
            .into_values()
            .filter(|member| member.state() != MemberState::Removed)
            .collect()
    }

    /// The names of the other members that are running, and have the recorded key or a trusted certificate. Blocks.
    pub fn running(&self) -> Vec<String> {
        self.others()
            .into_iter()
            .filter(|member| self.is_running(member))
            .map(|member| member.name)
            .collect()
    }

    fn is_running(&self, member: &MemberRecord) -> bool {
        let Some(key) = key_at(&member.address) else {
            return false;
        };
        if key == member.public_key {
            return true;
        }
        let id = NodeId(member.node_id.to_bytes());
        self.identity
            .as_ref()
            .is_some_and(|identity| answers(identity, &member.address, id))
    }

    /// Carries the recovery out, and returns the summary of the result. After a crash, plan and run it again.
    pub fn run(self) -> Result<Summary> {
        let data = self.data;
        let store = self.data.path().join(METADATA_DIR);
        data.begin_recovery()?;
        let record = NodeRecord {
            lineage: random_u64().max(1),
            members: BTreeMap::new(),
            ..self.node
        };
        match self.identity {
            Some(identity) => identity::save(data.path(), &Identity { record, ..identity })?,
            None => {
                identity::create(data, record)?;
            }
        }
        if self.replaces_store || matches!(self.source, Source::Backup(..)) {
            data.set_aside(METADATA_DIR)?;
        }
        data.create_private_dirs()?;
        let kv = Arc::new(FjallKv::open(&store).map_err(failed)?);
        match &self.source {
            Source::Backup(file, _) => {
                snapshot::install(&*kv, file.rewound()?, |_| Ok(())).map_err(failed)?;
            }
            Source::Local { .. } => offline_work(self.tail.apply(&kv))?,
        }
        kv.persist().map_err(failed)?;
        let identity = identity::load(data.path())?;
        let members = Summary::of(&kv.snapshot())?.members;
        let number = identity.record.number();
        let Some(mut survivor) = members.into_iter().find(|member| member.number == number) else {
            return Err(Error::refused(
                "this node was removed, or its metadata is older than its join: recover on another \
                 member",
            ));
        };
        survivor.record.public_key = identity.public_key()?;
        data.adopt_drives(&survivor.record, self.drives)?;
        data.set_aside(LOG_DIR)?;
        data.create_private_dirs()?;
        offline_work(offline::refound(
            &log_at(&data.path().join(LOG_DIR)),
            &*kv,
            &survivor,
        ))?;
        data.end_recovery()?;
        Summary::of(&kv.snapshot())
    }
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
