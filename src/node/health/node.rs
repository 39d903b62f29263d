//! This node's readiness: the conditions that keep it from serving ([`Need`]), and the problems that do not
//! ([`Warning`]).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use engine::drives::DiskFault;
use engine::io::{Fallback, Instant, now};
use parking_lot::Mutex;
use raft::Unavailable;

use super::report::{Status, Wait};
use super::settling::Obstacle;
use super::{Check, CheckKind};
use crate::config::master_keys::format_fingerprint;
use crate::text::bytes;

/// The next step while the disk of a data directory is full.
pub(super) const FREE_DATA_DIR: &str = "delete objects or other files, or enlarge the disk. The node needs up to \
     256 MiB of free space on that disk, plus the size of the metadata store and of one checkpoint";

/// The stage of a node's process, from startup to exit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// The cores have not started yet.
    #[default]
    Starting,
    /// The cores are opening their segments.
    OpeningSegments,
    /// The node is joining the Raft group. Large drives may still be opening.
    OpeningMetadata,
    /// All cores are serving requests.
    Serving,
    /// The node is finishing its last requests.
    ShuttingDown,
}

impl Stage {
    fn needs(self) -> &'static [Need] {
        match self {
            Stage::Starting => &[Need::Start],
            Stage::OpeningSegments => &[Need::Segments, Need::Metadata],
            Stage::OpeningMetadata => &[Need::Metadata],
            Stage::Serving => &[],
            Stage::ShuttingDown => &[Need::Shutdown],
        }
    }
}

/// Something that a node waits for before it is ready. Its `Display` completes the sentence "the
/// node waits for ...", and includes the next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Need {
    /// The cores have not started yet.
    Start,
    /// The segments are not open yet.
    Segments,
    /// The metadata is not open yet.
    Metadata,
    /// The node is shutting down.
    Shutdown,
    /// The Raft group cannot serve requests at this node.
    Raft(Unavailable),
    /// The disk of the data directory accepts no writes.
    WorkingDisk(DiskFault),
    /// The node was not started with the cluster's root credential.
    RootCredential,
    /// The root credential was changed, and the node was not given the previous credential. The node needs it to
    /// decrypt the secret of the access key with this name, and perhaps the secrets of other keys.
    PreviousRootCredential(String),
    /// The node was started with a region other than the cluster's. The value is the cluster's region.
    Region(String),
    /// The node does not have the master key with this fingerprint.
    MasterKey(u64),
    /// The node's clock is so far off that the node rejects every valid signature.
    CorrectClock,
}

impl Need {
    pub(super) fn wait(&self) -> Wait {
        match self {
            Need::Start
            | Need::Segments
            | Need::Metadata
            | Need::Raft(Unavailable::Unconfirmed | Unavailable::Behind) => Wait::Start,
            Need::Raft(Unavailable::NoQuorum) => Wait::Quorum,
            Need::Shutdown
            | Need::Raft(Unavailable::Rebuilding | Unavailable::Inconsistent)
            | Need::WorkingDisk(_)
            | Need::RootCredential
            | Need::PreviousRootCredential(_)
            | Need::Region(_)
            | Need::MasterKey(_)
            | Need::CorrectClock => Wait::Fault,
        }
    }

    /// Names what the node waits for, without the cause and the next step.
    pub fn subject(&self) -> String {
        let subject = match self {
            Need::Start => "start",
            Need::Segments => "segments",
            Need::Metadata => "metadata",
            Need::Shutdown => "its shutdown",
            Need::Raft(Unavailable::Unconfirmed) => {
                "a quorum of the other voters to confirm its data directory"
            }
            Need::Raft(Unavailable::NoQuorum) => "a quorum",
            Need::Raft(Unavailable::Rebuilding) => "the rebuild of its metadata store",
            Need::Raft(Unavailable::Inconsistent) => "metadata that passes its check",
            Need::Raft(Unavailable::Behind) => "the Raft log",
            Need::WorkingDisk(_) => "a working disk",
            Need::RootCredential => "the cluster's root credential",
            Need::PreviousRootCredential(_) => "the previous root credential",
            Need::Region(_) => "the cluster's region",
            Need::MasterKey(key) => {
                return format!("the cluster's master key {}", format_fingerprint(*key));
            }
            Need::CorrectClock => "a correct clock",
        };
        subject.to_owned()
    }
}

impl fmt::Display for Need {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = self.subject();
        match self {
            Need::Start | Need::Segments | Need::Metadata | Need::Shutdown => {
                out.write_str(&subject)
            }
            Need::Raft(cause) => write!(out, "{cause}"),
            Need::WorkingDisk(fault) => write!(out, "{subject} ({fault})"),
            Need::RootCredential => write!(
                out,
                "{subject} (restart this node with the credentials that all members last shared, either as its root \
                 credential or in HAMSTER_OLD_ACCESS_KEY_ID and HAMSTER_OLD_SECRET_ACCESS_KEY; after a recovery, use \
                 the credentials of the recovered metadata; if the credentials are lost, restart every member with \
                 the same new credentials)"
            ),
            Need::PreviousRootCredential(key) => write!(
                out,
                "{subject} (it decrypts the secrets of access keys such as {key}. Restart this node with the \
                 previous credential in HAMSTER_OLD_ACCESS_KEY_ID and HAMSTER_OLD_SECRET_ACCESS_KEY, or correct \
                 these variables if they are already set. If the previous credential is lost, run `hamster key \
                 rotate` or `hamster key revoke` for each key that `hamster key list` shows as unusable. For an IAM \
                 user, replace the access keys through the IAM API instead)"
            ),
            Need::Region(region) => {
                write!(out, "{subject} (restart this node with --region {region})")
            }
            Need::MasterKey(_) => write!(out, "{subject} (restart this node with that key)"),
            Need::CorrectClock => write!(
                out,
                "{subject} (this node is over 15 minutes off the cluster's time: synchronise it \
                 with NTP)"
            ),
        }
    }
}

/// A problem that does not keep a node from serving. Its `Display` includes the next step.
///
/// A warning is logged again whenever its value changes, so its fields must not hold measurements that fluctuate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// This node's clock differs from a peer's clock.
    ClockSkew {
        /// The peer's name.
        peer: String,
        /// Whether this node's clock is behind the peer's clock.
        is_behind: bool,
        /// Whether the difference is over 15 minutes, rather than over 2 seconds.
        is_over_limit: bool,
    },
    /// A master key is loaded, but the cluster does not encrypt.
    EncryptionOff,
    /// The previous root credential is still accepted.
    OldCredentialAccepted,
    /// The members with these names have a different root credential, as during a rotation.
    CredentialDiffers(Vec<String>),
    /// The node's `--zone` differs from the zone that the cluster uses to place the node's shards.
    ZoneDiffers {
        /// The value of the flag.
        given: String,
        /// The zone in the member's record.
        recorded: String,
    },
    /// The disk of the data directory is full.
    DataDirFull,
    /// The disk of the data directory is too full to purge the Raft log.
    LogFull,
    /// The index of the shards uses most of its memory limit.
    IndexMemory {
        /// The largest index that fits in the memory budget, bytes.
        limit_bytes: u64,
        /// Whether the index already exceeds that limit.
        is_over_limit: bool,
    },
    /// A `--drive` or `--replaces-drive` flag is ignored. The value is a sentence that gives the reason.
    IgnoredDriveFlag(String),
    /// Startup skipped this many of the changes in the `--apply` files.
    SkippedChanges(u64),
    /// The node uses a slower way of doing I/O.
    Fallback {
        /// The slower mechanism.
        fallback: Fallback,
        /// The cause and the remedy.
        advice: String,
    },
}

impl Warning {
    /// Returns a warning once the index exceeds two thirds of its limit. The index grows by a quarter at a time, so the
    /// warning comes more than one step before the limit.
    pub(super) fn of_index(index_bytes: u64, limit_bytes: u64) -> Option<Warning> {
        (index_bytes > limit_bytes / 3 * 2).then_some(Warning::IndexMemory {
            limit_bytes,
            is_over_limit: index_bytes > limit_bytes,
        })
    }

    /// Returns the health check that reports this warning.
    pub fn check(&self) -> Check {
        let kind = match self {
            Warning::Fallback { .. } => CheckKind::Fallback,
            Warning::EncryptionOff => CheckKind::EncryptionOff,
            Warning::IndexMemory { .. } => CheckKind::IndexMemory,
            Warning::ClockSkew { .. }
            | Warning::OldCredentialAccepted
            | Warning::CredentialDiffers(_)
            | Warning::ZoneDiffers { .. }
            | Warning::DataDirFull
            | Warning::LogFull
            | Warning::SkippedChanges(_)
            | Warning::IgnoredDriveFlag(_) => CheckKind::NodeWarning,
        };
        Check::new(kind, self.problem(), self.next_step())
    }

    /// Says what is wrong, without the next step.
    pub fn problem(&self) -> String {
        match self {
            Warning::ClockSkew {
                peer,
                is_behind,
                is_over_limit,
            } => {
                let amount = if *is_over_limit { "15 minutes" } else { "2 s" };
                let direction = if *is_behind { "behind" } else { "ahead of" };
                format!("the clock is over {amount} {direction} that of {peer}")
            }
            Warning::EncryptionOff => "a master key is loaded, but encryption is off".to_owned(),
            Warning::OldCredentialAccepted => {
                "the previous root credential is still accepted".to_owned()
            }
            Warning::CredentialDiffers(peers) => {
                format!(
                    "the root credential differs from that of {}",
                    peers.join(", ")
                )
            }
            Warning::ZoneDiffers { given, recorded } => {
                format!(
                    "--zone is {given}, but shards are placed as if the node were in {recorded}"
                )
            }
            Warning::DataDirFull => "the disk of the data directory is full".to_owned(),
            Warning::LogFull => {
                "the disk of the data directory is too full for the Raft log, so deletes and the startup of other \
                 nodes may have to wait"
                    .to_owned()
            }
            Warning::IndexMemory {
                limit_bytes,
                is_over_limit,
            } => {
                let share = if *is_over_limit {
                    "more than"
                } else {
                    "over two thirds of"
                };
                let limit = bytes(*limit_bytes);
                format!(
                    "the index of the shards takes {share} the {limit} of memory that it may use"
                )
            }
            Warning::IgnoredDriveFlag(reason) => reason.clone(),
            Warning::SkippedChanges(count) => {
                format!(
                    "startup skipped {} from the --apply files",
                    crate::text::counted(*count, "change")
                )
            }
            Warning::Fallback { fallback, .. } => fallback.effect().to_owned(),
        }
    }

    fn next_step(&self) -> &str {
        match self {
            Warning::ClockSkew { .. } => "synchronise all clocks with NTP",
            Warning::EncryptionOff => "run `hamster encrypt`",
            Warning::OldCredentialAccepted => {
                "restart without HAMSTER_OLD_* once all clients use the new credential"
            }
            Warning::CredentialDiffers(_) => {
                "restart all nodes with the same credentials before clients use the new credentials"
            }
            Warning::ZoneDiffers { .. } => {
                "if the flag is right, run `hamster tune --node NODE --zone ZONE` with its value; otherwise correct \
                 the flag"
            }
            Warning::DataDirFull => FREE_DATA_DIR,
            Warning::LogFull => "delete other files on that disk, or enlarge it",
            Warning::IndexMemory { .. } => {
                "raise --memory, or add memory to the machine if the node runs without that flag. Alternatively, add \
                 nodes or delete objects"
            }
            Warning::IgnoredDriveFlag(_) => "fix the cause, or restart the node without that flag",
            Warning::SkippedChanges(_) => {
                "resolve the conflicts that the node's log lists as `not applied`, and restart the node"
            }
            Warning::Fallback { advice, .. } => advice,
        }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // Most of these sentences end with a remedy of their own.
            Warning::IgnoredDriveFlag(reason) => out.write_str(reason),
            _ => write!(out, "{} ({})", self.problem(), self.next_step()),
        }
    }
}

/// A planned stop of this node, as announced by `hamster can-stop --reserve`. An intent expires, because the operator
/// may never stop the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopIntent {
    /// The operator wants to stop the node, but `can-stop` answered no.
    Waiting,
    /// `can-stop` answered yes, or is confirming that answer. The other nodes must assume that this node will stop.
    Reserved,
}

impl StopIntent {
    fn lifetime(self) -> Duration {
        match self {
            // Each further query by `can-stop` renews the intent.
            StopIntent::Waiting => Duration::from_secs(15),
            StopIntent::Reserved => Duration::from_secs(60),
        }
    }
}

/// The result of one run of the node monitor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Problems {
    pub needs: Vec<Need>,
    pub warnings: Vec<Warning>,
}

/// The result of one run of the cluster monitor: the cluster as this node sees it without querying its peers.
pub struct LocalReport {
    /// The status report. It lists no cores.
    pub status: Status,
    /// When this node last completed a scrub pass, milliseconds since 1970.
    pub scrub_finished_ms: Option<u64>,
    /// The time that a pass of the continuous scrub should take.
    pub scrub_interval: Duration,
}

/// Decides whether this node is ready, and holds its latest problems and its latest report. All threads share it.
///
/// A node is ready if its stage is [`Stage::Serving`] and the node monitor has found no need.
#[derive(Default)]
pub struct NodeHealth(Mutex<Latest>);

struct Latest {
    stage: Stage,
    problems: Problems,
    obstacle: Option<Obstacle>,
    /// The intent, and when it expires.
    stop_intent: Option<(StopIntent, Instant)>,
    report: Option<Arc<LocalReport>>,
}

impl Default for Latest {
    fn default() -> Latest {
        Latest {
            stage: Stage::default(),
            problems: Problems::default(),
            obstacle: Some(Obstacle::FirstCheck),
            stop_intent: None,
            report: None,
        }
    }
}

impl NodeHealth {
    /// Whether the node can serve S3.
    pub fn is_ready(&self) -> bool {
        let latest = self.0.lock();
        latest.stage == Stage::Serving && latest.problems.needs.is_empty()
    }

    /// Whether the node has finished startup, even if it is not ready now.
    pub fn has_started(&self) -> bool {
        matches!(self.0.lock().stage, Stage::Serving | Stage::ShuttingDown)
    }

    /// Returns what the node waits for; empty if it is ready.
    pub fn needs(&self) -> Vec<Need> {
        let latest = self.0.lock();
        [latest.stage.needs(), &latest.problems.needs].concat()
    }

    /// Returns [`Self::needs`] as text.
    pub fn waits_for(&self) -> Vec<String> {
        self.needs().iter().map(Need::to_string).collect()
    }

    /// Returns the problems that do not keep the node from serving.
    pub fn warnings(&self) -> Vec<Warning> {
        self.0.lock().problems.warnings.clone()
    }

    /// Records the stage of startup or shutdown that the node has reached.
    pub fn set_stage(&self, stage: Stage) {
        self.0.lock().stage = stage;
    }

    /// Returns why the node has not [settled](super::settling); `None` if it has. The result is current only while the
    /// node is ready.
    pub fn obstacle(&self) -> Option<Obstacle> {
        self.0.lock().obstacle.clone()
    }

    pub(crate) fn set_obstacle(&self, obstacle: Option<Obstacle>) {
        self.0.lock().obstacle = obstacle;
    }

    /// Returns the announced stop of this node, unless it has expired.
    pub fn stop_intent(&self) -> Option<StopIntent> {
        let (intent, expires_at) = self.0.lock().stop_intent?;
        (now() < expires_at).then_some(intent)
    }

    pub(crate) fn announce_stop(&self, intent: StopIntent) {
        self.0.lock().stop_intent = Some((intent, now() + intent.lifetime()));
    }

    /// Returns the cluster monitor's latest report; `None` until it has made one.
    pub fn report(&self) -> Option<Arc<LocalReport>> {
        self.0.lock().report.clone()
    }

    pub(crate) fn set_report(&self, report: LocalReport) {
        let report = Arc::new(report);
        let previous = self.0.lock().report.replace(report);
        // A report is large, so free it only after the lock has been released.
        drop(previous);
    }

    pub(super) fn set_problems(&self, problems: Problems) {
        self.0.lock().problems = problems;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_is_reported_before_it_reaches_its_limit() {
        let problem = |mib: u64| Warning::of_index(mib << 20, 90 << 20).map(|it| it.problem());
        assert_eq!(problem(60), None);
        assert!(problem(61).is_some_and(|text| text.contains("over two thirds of the 90")));
        assert!(problem(91).is_some_and(|text| text.contains("more than the 90")));
    }

    #[test]
    fn a_node_is_ready_while_it_serves_and_needs_nothing() {
        let health = NodeHealth::default();
        assert!(!health.is_ready());
        assert_eq!(health.waits_for(), ["start"]);

        health.set_stage(Stage::Serving);
        assert!(health.is_ready());
        assert!(health.needs().is_empty());

        health.set_problems(Problems {
            needs: Vec::new(),
            warnings: vec![Warning::EncryptionOff],
        });
        assert!(health.is_ready());

        health.set_problems(Problems {
            needs: vec![Need::CorrectClock],
            warnings: Vec::new(),
        });
        assert!(!health.is_ready());

        health.set_stage(Stage::ShuttingDown);
        assert_eq!(health.needs(), [Need::Shutdown, Need::CorrectClock]);
    }
}
