//! Finds this node's problems at every interval, and logs once whenever the problems, the leader or
//! the members change. Runs on core 0, with the Raft node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use engine::crypto::KeyRing;
use engine::drives::NodeDrives;
use engine::io::{Fallback, Instant, now, sleep, spawn, timeout, unix_ms, yield_if_needed};
use engine::limits::LEAST_ROOM_BYTES;
use engine::transport::peer_health::LinkFault;
use raft::Metadata;
use raft::consensus::node::Stats;
use raft::state::generation::OLDEST_GENERATION;
use raft::state::record::{Member, MemberState, SigningRecord};
use s3::auth::secrets::RootKeys;

use super::node::Problems;
use super::{Need, NodeHealth, Warning};
use crate::cluster::peer_pool::PeerPool;
use crate::data_dir::drives::DriveSource;
use crate::data_dir::reserve;
use crate::limits::HEALTH_INTERVAL;
use crate::telemetry::stats::StatsRegistry;

/// The timeout of a metadata read.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// For this long after the monitor starts, a missing quorum and members that are not up yet are
/// not logged.
const START_GRACE: Duration = Duration::from_secs(3);
/// A purge frees space in a full Raft log within this time, unless the disk has no room to persist the metadata store,
/// which a purge must do first.
const PURGE_WAIT: Duration = Duration::from_secs(4);
/// The clock skew or jump above which a warning is logged, milliseconds.
const SKEW_WARNING_MS: u64 = 2000;
/// The clock skew above which a node rejects every valid signature (`RequestTimeTooSkewed`), milliseconds.
const SKEW_LIMIT_MS: u64 = 15 * 60_000;

/// What this node was started with, and where the monitor reports its findings.
pub struct NodeSetup {
    /// Whether the S3 port is on.
    pub serves_s3: bool,
    /// The keys of this node's root credentials, the current one first.
    pub root_keys: RootKeys,
    /// The region of the S3 port.
    pub region: String,
    /// The value of `--zone`, if it was given.
    pub zone: Option<String>,
    /// This node's master keys.
    pub master_keys: Arc<KeyRing>,
    /// The drives, and the disk of the data directory.
    pub drives: Arc<NodeDrives>,
    /// Reports which drive flags are ignored.
    pub drive_source: Arc<dyn DriveSource>,
    /// Receives the problems.
    pub health: Arc<NodeHealth>,
    /// Receives the state of the Raft group.
    pub registry: Arc<StatsRegistry>,
    /// Set while the cluster's root credential is not among `root_keys`.
    pub has_wrong_credential: Arc<AtomicBool>,
    /// The number of changes in the `--apply` files that startup skipped.
    pub skipped_changes: Arc<OnceLock<u64>>,
}

/// Checks this node's health.
pub struct NodeMonitor {
    setup: NodeSetup,
    node: raft::Node,
    metadata: Metadata,
    peer_pool: Rc<PeerPool>,
    members: Arc<Vec<Member>>,
    /// The cluster's credential and region, which change only with the members.
    signing: Option<SigningRecord>,
    undecryptable_keys: UndecryptableKeys,
    logged: Logged,
    started: Instant,
    full_log: Option<FullLog>,
}

/// The access keys that should work, but whose secrets this node cannot decrypt.
#[derive(Default)]
struct UndecryptableKeys {
    /// The version of the set of access keys when it was last examined.
    version: u64,
    /// The name of one such key.
    example: Option<String>,
}

/// A period in which the Raft log is full, and accepts no entries.
struct FullLog {
    since: Instant,
    /// When to free the next part of the data directory's reserve file.
    draw_at: Instant,
}

/// The state that was last logged.
#[derive(Default)]
struct Logged {
    problems: Problems,
    leader: Option<u64>,
    voters: Vec<u64>,
    generation: Option<u32>,
    peers: BTreeMap<u16, PeerCondition>,
    /// The wall clock in milliseconds since 1970, and the monotonic clock at the same moment.
    clock: Option<(u64, Instant)>,
}

impl NodeMonitor {
    /// Creates the monitor of this node.
    pub fn new(
        setup: NodeSetup,
        node: raft::Node,
        metadata: Metadata,
        peer_pool: Rc<PeerPool>,
    ) -> Self {
        NodeMonitor {
            setup,
            node,
            metadata,
            peer_pool,
            members: Arc::default(),
            signing: None,
            undecryptable_keys: UndecryptableKeys::default(),
            logged: Logged::default(),
            started: now(),
            full_log: None,
        }
    }

    /// Runs a check at every interval. Never returns.
    pub async fn run<T>(&mut self) -> T {
        loop {
            sleep(HEALTH_INTERVAL).await;
            self.check().await;
        }
    }

    /// Finds the node's problems once, logs what has changed, and publishes the result.
    pub async fn check(&mut self) {
        self.refresh_members().await;
        self.refresh_undecryptable_keys().await;
        self.setup
            .has_wrong_credential
            .store(self.has_wrong_credential(), Ordering::Relaxed);

        self.peer_pool.evict_guests();
        let stats = self.node.stats();
        self.peer_pool.cluster.check_metadata_space(&stats.voters);
        self.free_reserve_for_full_log(&stats);

        let problems = Problems {
            needs: self.needs(&stats),
            warnings: self.warnings(&stats),
        };

        self.log_peers();
        self.log_group(&stats);
        self.log_clock_jump();
        if !self.has_just_started() {
            self.log_problems(&problems);
        }

        self.setup.registry.publish_raft(stats);
        self.setup.health.set_problems(problems);
    }

    /// Frees a part of the data directory's reserve file after every [`PURGE_WAIT`] for which the Raft log stays full.
    fn free_reserve_for_full_log(&mut self, stats: &Stats) {
        if !stats.is_log_full {
            self.full_log = None;
            return;
        }

        let full_log = self.full_log.get_or_insert_with(|| FullLog {
            since: now(),
            draw_at: now() + PURGE_WAIT,
        });
        if now() >= full_log.draw_at {
            full_log.draw_at = now() + PURGE_WAIT;
            spawn(reserve::draw_for_log(
                self.setup.drives.system.path().to_owned(),
            ));
        }
    }

    /// Rereads the signing record if the members have changed. If the read fails, the old list of members is kept, so
    /// that the next check tries again.
    async fn refresh_members(&mut self) {
        let members = self.metadata.members();
        if Arc::ptr_eq(&members, &self.members) {
            return;
        }

        let signing = timeout(READ_TIMEOUT, self.node.signing()).await;
        match signing.unwrap_or(Err(raft::Error::Unavailable("the read timed out"))) {
            Ok(signing) => {
                self.members = members;
                self.signing = signing;
            }
            Err(error) => tracing::warn!(
                "cannot read the fingerprint of the cluster's root credential: {error}"
            ),
        }
    }

    /// Looks for an access key in use whose secret cannot be decrypted. Does nothing unless a key has changed.
    async fn refresh_undecryptable_keys(&mut self) {
        let version = self.metadata.keys().version();
        if !self.setup.serves_s3 || version == self.undecryptable_keys.version {
            return;
        }

        let mut example = None;
        for key in self.metadata.keys().all() {
            let is_in_use = !key.is_disabled && key.expires_ms.is_none_or(|ms| ms > unix_ms());
            let is_undecryptable = |pair| self.setup.root_keys.decrypt_pair(pair).is_none();
            if is_in_use && key.current_pairs().any(is_undecryptable) {
                example = Some(key.name.clone());
                break;
            }
            yield_if_needed().await;
        }
        self.undecryptable_keys = UndecryptableKeys { version, example };
    }

    fn has_just_started(&self) -> bool {
        self.started.elapsed() < START_GRACE
    }

    fn has_wrong_credential(&self) -> bool {
        self.signing
            .as_ref()
            .is_some_and(|signing| self.setup.root_keys.find(signing).is_none())
    }

    fn needs(&self, stats: &Stats) -> Vec<Need> {
        let mut needs = Vec::new();
        if let Some(cause) = stats.unavailable {
            needs.push(Need::Raft(cause));
        }
        if let Some(fault) = self.setup.drives.system.fault() {
            needs.push(Need::WorkingDisk(fault));
        }

        // The remaining conditions matter only to a node that serves S3.
        if !self.setup.serves_s3 {
            return needs;
        }

        if self.has_wrong_credential() {
            needs.push(Need::RootCredential);
        } else if let Some(name) = &self.undecryptable_keys.example {
            needs.push(Need::PreviousRootCredential(name.clone()));
        }
        if let Some(signing) = &self.signing
            && signing.region != self.setup.region
        {
            needs.push(Need::Region(signing.region.clone()));
        }

        if let Some(encryption) = self.metadata.encryption() {
            for key in std::iter::once(encryption.master).chain(encryption.retiring) {
                if self.setup.master_keys.get(key).is_none() {
                    needs.push(Need::MasterKey(key));
                }
            }
        }

        if stats.clock_skew_ms.unsigned_abs() > SKEW_LIMIT_MS {
            needs.push(Need::CorrectClock);
        }
        needs
    }

    fn warnings(&self, stats: &Stats) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for (member, offset_ms) in &stats.clock_offsets_ms {
            if offset_ms.unsigned_abs() > SKEW_WARNING_MS {
                warnings.push(Warning::ClockSkew {
                    peer: self.name(*member),
                    is_behind: *offset_ms > 0,
                    is_over_limit: offset_ms.unsigned_abs() > SKEW_LIMIT_MS,
                });
            }
        }

        let has_master_key = self.setup.master_keys.fingerprints().next().is_some();
        // A node that is behind may not know yet that encryption is on.
        let is_current = stats.unavailable.is_none();
        if has_master_key && is_current && self.metadata.encryption().is_none() {
            warnings.push(Warning::EncryptionOff);
        }

        if self.setup.root_keys.0.len() > 1 {
            warnings.push(Warning::OldCredentialAccepted);
        }
        let differing = self.peers_with_other_credential();
        if !differing.is_empty() {
            warnings.push(Warning::CredentialDiffers(differing));
        }

        if is_current {
            warnings.extend(self.zone_warning());
        }

        let disk = &self.setup.drives.system;
        let is_stuck = |log: &FullLog| log.since.elapsed() > 2 * PURGE_WAIT;
        if self.full_log.as_ref().is_some_and(is_stuck) {
            warnings.push(Warning::LogFull);
        } else if disk.room_bytes() < LEAST_ROOM_BYTES || disk.lacks_metadata_space() {
            warnings.push(Warning::DataDirFull);
        }

        let drives = &self.setup.drives;
        warnings.extend(Warning::of_index(
            drives.index_bytes(),
            drives.index_limit_bytes(),
        ));

        for flag in self.setup.drive_source.notes().ignored_flags {
            warnings.push(Warning::IgnoredDriveFlag(flag.to_string()));
        }
        let skipped_changes = self.setup.skipped_changes.get().copied();
        warnings.extend(skipped_changes.map(Warning::SkippedChanges));
        for (fallback, advice) in Fallback::all_enabled() {
            warnings.push(Warning::Fallback { fallback, advice });
        }
        warnings
    }

    fn zone_warning(&self) -> Option<Warning> {
        let given = self.setup.zone.as_ref()?;
        let mut members = self.members.iter();
        let own = members.find(|member| member.number == self.peer_pool.number())?;

        (own.record.zone != *given).then(|| Warning::ZoneDiffers {
            given: given.clone(),
            recorded: own.record.zone.clone(),
        })
    }

    /// Returns the names of the active peers whose root credential differs from this node's.
    fn peers_with_other_credential(&self) -> Vec<String> {
        let Some(own_root) = self.setup.root_keys.0.first() else {
            return Vec::new();
        };

        let mut names = Vec::new();
        for Member { number, record } in self.members.iter() {
            if *number != self.peer_pool.number()
                && record.state() == MemberState::Active
                && let Some(signing) = &record.signing
                && !own_root.matches(signing)
            {
                names.push(record.name.clone());
            }
        }
        names
    }

    fn name(&self, number: u64) -> String {
        let mut members = self.members.iter();
        match members.find(|member| u64::from(member.number) == number) {
            Some(member) => member.record.name.clone(),
            None => format!("member {number}"),
        }
    }

    fn log_problems(&mut self, problems: &Problems) {
        let before = std::mem::replace(&mut self.logged.problems, problems.clone());

        if problems.needs != before.needs {
            if problems.needs.is_empty() {
                let met_needs: Vec<String> = before.needs.iter().map(Need::subject).collect();
                tracing::info!("this node no longer waits for {}", met_needs.join(", and "));
            } else {
                let needs: Vec<String> = problems.needs.iter().map(Need::to_string).collect();
                tracing::error!(
                    "this node is not ready: it waits for {}",
                    needs.join(", and ")
                );
            }
        }

        for warning in &problems.warnings {
            if !before.warnings.contains(warning) {
                tracing::warn!("{warning}");
            }
        }
        for warning in &before.warnings {
            if !problems.warnings.contains(warning) {
                tracing::info!("warning cleared: {}", warning.problem());
            }
        }
    }

    fn log_group(&mut self, stats: &Stats) {
        if self.logged.leader != stats.leader {
            self.logged.leader = stats.leader;
            if let Some(leader) = stats.leader {
                tracing::info!("{} is the leader in term {}", self.name(leader), stats.term);
            }
        }

        if self.logged.voters != stats.voters {
            self.logged.voters.clone_from(&stats.voters);
            let names: Vec<String> = stats.voters.iter().map(|voter| self.name(*voter)).collect();
            tracing::info!("voters: {}", names.join(", "));
        }

        let generation = self.metadata.generation();
        let earlier = self.logged.generation.replace(generation);
        if earlier.is_some_and(|earlier| (OLDEST_GENERATION..generation).contains(&earlier)) {
            tracing::info!("the cluster has reached generation {generation}");
        }
    }

    fn log_peers(&mut self) {
        let connected: BTreeSet<u64> = self.peer_pool.peers().connected().into_iter().collect();
        for member in self.members.iter() {
            if member.number == self.peer_pool.number() {
                continue;
            }

            let condition = self.condition_of(member, &connected);
            // A member's first condition is not logged if the member was removed before startup, or is still being
            // dialled.
            let is_expected = condition == PeerCondition::Removed
                || (condition == PeerCondition::Down && self.has_just_started());
            let logged = self.logged.peers.get(&member.number);
            if logged == Some(&condition) || (logged.is_none() && is_expected) {
                continue;
            }

            self.logged.peers.insert(member.number, condition);
            if condition.is_fault() {
                tracing::warn!("member {} {condition}", member.record.name);
            } else {
                tracing::info!("member {} {condition}", member.record.name);
            }
        }
    }

    fn condition_of(&self, member: &Member, connected: &BTreeSet<u64>) -> PeerCondition {
        match member.record.state() {
            MemberState::Removed => PeerCondition::Removed,
            MemberState::Leaving => PeerCondition::Leaving,
            MemberState::Joining => PeerCondition::Joining,
            MemberState::Out => PeerCondition::Out,
            _ if !connected.contains(&member.number.into()) => PeerCondition::Down,
            _ => match self.peer_pool.cluster.link_fault(member.number) {
                Some(LinkFault::Unstable) => PeerCondition::UnstableLink,
                Some(LinkFault::Slow) => PeerCondition::SlowLink,
                None => PeerCondition::Up,
            },
        }
    }

    fn log_clock_jump(&mut self) {
        let wall_ms = unix_ms();
        let instant = now();
        let Some((previous_wall_ms, previous_instant)) =
            self.logged.clock.replace((wall_ms, instant))
        else {
            return;
        };

        let expected_ms = previous_wall_ms + (instant - previous_instant).as_millis() as u64;
        let jump_ms = wall_ms.wrapping_sub(expected_ms).cast_signed();
        if jump_ms.unsigned_abs() > SKEW_WARNING_MS {
            tracing::warn!("this node's clock jumped by {:+} s", jump_ms / 1000);
        }
    }
}

/// What the log says about a peer. Its `Display` completes the sentence "member NAME ...".
#[derive(Clone, Copy, PartialEq, Eq)]
enum PeerCondition {
    Joining,
    Up,
    UnstableLink,
    SlowLink,
    Down,
    Out,
    Leaving,
    Removed,
}

impl PeerCondition {
    fn is_fault(self) -> bool {
        matches!(
            self,
            Self::UnstableLink | Self::SlowLink | Self::Down | Self::Out
        )
    }
}

impl fmt::Display for PeerCondition {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Joining => "was admitted, but has not started serving yet",
            Self::Up => "is up",
            Self::UnstableLink => "has a faulty link: connections break or time out",
            Self::SlowLink => "has a faulty link: data moves slowly",
            Self::Down => "is down",
            Self::Out => "is out: its shards are rebuilt on other nodes",
            Self::Leaving => "is being removed",
            Self::Removed => "was removed",
        })
    }
}
