//! The periodic health check: decides whether this node can serve S3, and logs each change of the cluster's state once.
//! Runs on core 0, with the Raft node.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::io::{Fallback, Instant, now, sleep, timeout, unix_ms};
use engine::transport::peer_health::LinkFault;
use raft::Metadata;
use raft::consensus::node::Stats;
use raft::state::record::{Member, MemberState, SigningRecord};

use crate::cluster::peer_pool::PeerPool;
use crate::config::master_keys::format_fingerprint;
use crate::limits::HEALTH_INTERVAL;
use crate::node::NodeContext;
use crate::telemetry::metrics::Health;

/// The timeout of a metadata read.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// For this long after the start, a missing quorum and members that are not up yet are not logged.
const START_GRACE: Duration = Duration::from_secs(3);
/// The clock skew or jump above which a warning is logged, milliseconds.
const SKEW_WARNING_MS: u64 = 2000;
/// The clock skew above which a node refuses every valid signature (`RequestTimeTooSkewed`), milliseconds.
const SKEW_LIMIT_MS: u64 = 15 * 60_000;

/// Checks this node's health, and publishes it in the stats registry.
pub struct HealthCheck {
    shared: Arc<NodeContext>,
    node: raft::Node,
    metadata: Metadata,
    peer_pool: Rc<PeerPool>,
    members: Arc<Vec<Member>>,
    /// The cluster's credential and region, which change only with the members.
    signing: Option<SigningRecord>,
    logged: Logged,
}

/// The state that was last logged.
#[derive(Default)]
struct Logged {
    health: Health,
    leader: Option<u64>,
    voters: Vec<u64>,
    members: BTreeMap<u16, &'static str>,
    clock: Option<(u64, Instant)>,
}

impl HealthCheck {
    /// Creates the health check of this node.
    pub fn new(
        shared: Arc<NodeContext>,
        node: raft::Node,
        metadata: Metadata,
        peer_pool: Rc<PeerPool>,
    ) -> Self {
        let (members, signing, logged) = Default::default();
        HealthCheck {
            shared,
            node,
            metadata,
            peer_pool,
            members,
            signing,
            logged,
        }
    }

    /// Checks at every interval. Never returns.
    pub async fn run<T>(&mut self) -> T {
        loop {
            sleep(HEALTH_INTERVAL).await;
            self.check().await;
        }
    }

    /// Checks once.
    pub async fn check(&mut self) {
        let members = self.metadata.members();
        if !Arc::ptr_eq(&members, &self.members) {
            let signing = timeout(READ_TIMEOUT, self.node.signing()).await;
            match signing.unwrap_or(Err(raft::Error::Unavailable("the read timed out"))) {
                Ok(signing) => (self.members, self.signing) = (members, signing),
                Err(error) => {
                    tracing::warn!(
                        "cannot read the fingerprint of the cluster's root credential: {error}"
                    )
                }
            }
        }
        self.shared
            .has_wrong_credential
            .store(self.has_wrong_credential(), Ordering::Relaxed);
        self.peer_pool.evict_guests();
        let stats = self.node.stats();
        let health = Health {
            waits_for: self.waits_for(&stats),
            warnings: self.warnings(&stats),
        };
        let is_in_grace = self.shared.plan.registry.uptime() < START_GRACE;
        self.log_members(is_in_grace);
        self.log_group(&stats);
        self.log_clock_jump();
        if !is_in_grace {
            self.log_health(&health);
        }
        self.shared.plan.registry.publish_raft(stats);
        self.shared.plan.registry.publish_health(health);
    }

    fn has_wrong_credential(&self) -> bool {
        let accepted = &self.shared.plan.identity.credentials;
        self.signing
            .as_ref()
            .is_some_and(|signing| !accepted.contains(&signing.credential))
    }

    fn waits_for(&self, stats: &Stats) -> Vec<String> {
        let plan = &self.shared.plan;
        let mut needs: Vec<String> = stats.unavailable.iter().map(ToString::to_string).collect();
        needs.extend(
            self.shared
                .drives
                .system
                .fault()
                .map(|fault| format!("a working disk ({fault})")),
        );
        if plan.credentials.is_none() {
            return needs;
        }
        if self.has_wrong_credential() {
            needs.push(
                "the cluster's root credential (restart this node with the pair that all members last shared, or after a recovery \
                 that of the recovered metadata, as its root credential or in HAMSTER_OLD_ACCESS_KEY_ID and HAMSTER_OLD_SECRET_ACCESS_KEY)"
                    .to_owned(),
            );
        }
        if let Some(SigningRecord { region, .. }) = &self.signing
            && *region != plan.config.settings.region
        {
            needs.push(format!(
                "the cluster's region (restart this node with --region {region})"
            ));
        }
        let keys = self
            .metadata
            .encryption()
            .into_iter()
            .flat_map(|keys| [Some(keys.master), keys.retiring]);
        for key in keys.flatten().filter(|key| plan.keys.get(*key).is_none()) {
            needs.push(format!(
                "the cluster's master key {} (restart this node with that key)",
                format_fingerprint(key)
            ));
        }
        if stats.clock_skew_ms.unsigned_abs() > SKEW_LIMIT_MS {
            needs.push(
                "a correct clock (it is over 15 minutes off the cluster's time: set it by NTP)"
                    .to_owned(),
            );
        }
        needs
    }

    fn warnings(&self, stats: &Stats) -> Vec<String> {
        let skewed = stats
            .clock_offsets_ms
            .iter()
            .filter(|(_, offset)| offset.unsigned_abs() > SKEW_WARNING_MS);
        let warning = |(member, offset): (&u64, &i64)| {
            let side = if *offset > 0 { "behind" } else { "ahead of" };
            let by = if offset.unsigned_abs() > SKEW_LIMIT_MS {
                "15 minutes"
            } else {
                "2 s"
            };
            format!(
                "the clock is over {by} {side} that of {} (set all clocks by NTP)",
                self.name(*member)
            )
        };
        let is_full = self.shared.drives.system.room_bytes() < engine::limits::LEAST_ROOM_BYTES;
        let full = is_full.then(|| {
            "the disk of the data directory is full (delete objects or other files, or enlarge it)".to_owned()
        });
        let plan = &self.shared.plan;
        let has_unused_key =
            plan.keys.fingerprints().next().is_some() && self.metadata.encryption().is_none();
        let unencrypted = (has_unused_key && stats.unavailable.is_none()).then(|| {
            "a master key is loaded, but encryption is off (run `hamster encrypt`)".to_owned()
        });
        let old_credential = (plan.identity.credentials.len() > 1).then(|| {
            "the previous root credential is still accepted (restart without HAMSTER_OLD_* once all clients have the new one)"
                .to_owned()
        });
        skewed
            .map(warning)
            .chain(unencrypted)
            .chain(old_credential)
            .chain(self.credential_warning())
            .chain(full)
            .chain(plan.drive_source.notes().skipped)
            .chain(Fallback::describe_all())
            .collect()
    }

    /// Returns a warning that names the members whose root credential differs from this node's, as during a rotation.
    fn credential_warning(&self) -> Option<String> {
        let own = self.shared.plan.identity.credentials.first()?;
        let differs = |member: &&Member| {
            member.number != self.peer_pool.number()
                && member.record.state() == MemberState::Active
                && member
                    .record
                    .signing
                    .as_ref()
                    .is_some_and(|signing| signing.credential != *own)
        };
        let names: Vec<&str> = self
            .members
            .iter()
            .filter(differs)
            .map(|member| &member.record.name[..])
            .collect();
        (!names.is_empty()).then(|| {
            format!(
                "the root credential differs from that of {} (restart all nodes with the same pair before clients use it)",
                names.join(", ")
            )
        })
    }

    fn name(&self, number: u64) -> String {
        let member = self
            .members
            .iter()
            .find(|member| u64::from(member.number) == number);
        member.map_or_else(
            || format!("member {number}"),
            |member| member.record.name.clone(),
        )
    }

    fn log_health(&mut self, health: &Health) {
        let before = std::mem::replace(&mut self.logged.health, health.clone());
        if health.waits_for != before.waits_for {
            match health.waits_for.as_slice() {
                [] => tracing::info!(
                    "this node no longer waits for {}",
                    without_advice(&before.waits_for)
                ),
                needs => tracing::error!(
                    "this node is not ready: it waits for {}",
                    needs.join(", and ")
                ),
            }
        }
        for warning in health
            .warnings
            .iter()
            .filter(|warning| !before.warnings.contains(warning))
        {
            tracing::warn!("{warning}");
        }
        for warning in before
            .warnings
            .iter()
            .filter(|warning| !health.warnings.contains(warning))
        {
            tracing::info!(
                "warning cleared: {}",
                without_advice(std::slice::from_ref(warning))
            );
        }
    }

    fn log_group(&mut self, stats: &Stats) {
        if std::mem::replace(&mut self.logged.leader, stats.leader) != stats.leader
            && let Some(leader) = stats.leader
        {
            tracing::info!("{} is the leader in term {}", self.name(leader), stats.term);
        }
        if self.logged.voters != stats.voters {
            self.logged.voters.clone_from(&stats.voters);
            let names: Vec<String> = stats.voters.iter().map(|voter| self.name(*voter)).collect();
            tracing::info!("voters: {}", names.join(", "));
        }
    }

    fn log_members(&mut self, is_in_grace: bool) {
        let connected: BTreeSet<u64> = self.peer_pool.peers().connected().into_iter().collect();
        for Member { number, record } in self
            .members
            .iter()
            .filter(|member| member.number != self.peer_pool.number())
        {
            let is_up = connected.contains(&(*number).into());
            let (state, is_fault) = match record.state() {
                MemberState::Removed if !self.logged.members.contains_key(number) => continue,
                MemberState::Removed => ("was removed", false),
                MemberState::Leaving => ("is being removed", false),
                MemberState::Joining => ("was admitted, and has not served yet", false),
                MemberState::Out => ("is out: its shards are rebuilt on other nodes", true),
                _ if is_up => match self.peer_pool.cluster.link_fault(*number) {
                    Some(LinkFault::Unstable) => {
                        ("has a faulty link: connections break or time out", true)
                    }
                    Some(LinkFault::Slow) => ("has a faulty link: data moves slowly", true),
                    None => ("is up", false),
                },
                _ if is_in_grace && !self.logged.members.contains_key(number) => continue,
                _ => ("is down", true),
            };
            if self.logged.members.insert(*number, state) == Some(state) {
                continue;
            }
            if is_fault {
                tracing::warn!("member {} {state}", record.name);
            } else {
                tracing::info!("member {} {state}", record.name);
            }
        }
    }

    fn log_clock_jump(&mut self) {
        let wall_ms = unix_ms();
        let at = now();
        let Some((before_ms, before)) = self.logged.clock.replace((wall_ms, at)) else {
            return;
        };
        let jump_ms = wall_ms
            .wrapping_sub(before_ms + (at - before).as_millis() as u64)
            .cast_signed();
        if jump_ms.unsigned_abs() > SKEW_WARNING_MS {
            tracing::warn!("this node's clock jumped by {:+} s", jump_ms / 1000);
        }
    }
}

/// Joins the problems into one phrase, without the advice in parentheses.
fn without_advice(needs: &[String]) -> String {
    needs
        .iter()
        .filter_map(|need| need.split(" (").next())
        .collect::<Vec<_>>()
        .join(", and ")
}
