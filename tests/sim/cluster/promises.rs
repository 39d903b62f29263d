//! Takes the cluster at its word: stops the node that `can-stop` allows to stop, or takes down as many drives, nodes,
//! hosts or zones as `status` says are tolerated. Every blob that existed before the question must stay readable. Only
//! corruption that no node could have known of excuses a failure.

use std::cmp::Reverse;
use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::control::{self, Attachment};
use engine::io::sim::{Fault, Random};
use engine::io::{Instant, now, sleep, timeout};
use engine::placement::DriveId;
use hamster_node::admin::api::{CanStop, CanStopRequest, GetStatus, StatusRequest};
use hamster_node::health::report::Status;
use hamster_node::health::{Check, CheckKind, Severity};
use raft::state::record::BlobRecord;

use super::faults::up_to;
use super::{Cluster, Node};
use crate::check::availability::DISK_RECOVERY;
use crate::check::placement::{self, Blobs, Topology};
use crate::check::tolerance::{self, Level};
use crate::check::{census, voters};
use crate::drive::Loss;
use crate::operator;
use crate::workload::Worker;

/// How often an operator asks before giving up.
const QUESTIONS: usize = 12;
/// How long the drives stay down at most while other faults keep the cluster from serving.
const LONGEST_OUTAGE: Duration = Duration::from_secs(30);

/// What a node has said can fail.
struct Promise {
    /// The blobs that did not change while it was asked.
    blobs: Blobs,
    /// The drives that it may have counted on.
    available: Vec<DriveId>,
    /// The drives to take down.
    victims: Vec<DriveId>,
    /// Whether their nodes are to be stopped even if that costs the quorum.
    stops_nodes: bool,
}

fn tolerated(status: &Status, level: Level) -> usize {
    let tolerates = &status.data.tolerates;
    let count = match level {
        Level::Drive => tolerates.drives,
        Level::Node => tolerates.nodes,
        Level::Host => tolerates.hosts,
        Level::Zone => tolerates.zones,
    };
    count as usize
}

async fn can_stop(at: &Node, node: &Node) -> Option<bool> {
    let request = CanStopRequest {
        node: (at.id != node.id).then(|| node.number.to_string()),
        ..CanStopRequest::default()
    };
    operator::call::<CanStop>(at, &request)
        .await
        .ok()
        .map(|verdict| verdict.can_stop)
}

/// Whether the running voters are a quorum without the nodes of these drives.
fn keeps_quorum(cluster: &Cluster, victims: &[DriveId]) -> bool {
    let mut left = cluster.nodes();
    left.retain(|node| {
        control::is_running(node.id) && victims.iter().all(|victim| victim.node() != node.number)
    });
    voters::sets(&cluster.rows()).iter().all(|voters| {
        let running = left
            .iter()
            .filter(|node| voters.contains(&node.number.into()))
            .count();
        2 * running > voters.len()
    })
}

/// Returns how many domains may fail, whichever they are, without the loss of the quorum. A drive has no vote.
fn quorum_tolerates(cluster: &Cluster, level: Level, topology: &Topology) -> usize {
    let mut domains = level.domains(topology);
    let voters = voters::sets(&cluster.rows()).pop().unwrap_or_default();
    let votes = |drive: &&DriveId| {
        voters.contains(&drive.node().into()) && cluster.is_running(drive.node())
    };
    domains.sort_by_key(|domain| {
        let voting: Vec<DriveId> = domain.iter().filter(votes).copied().collect();
        Reverse(placement::node_count(&voting))
    });
    let keeps =
        |count: &usize| level == Level::Drive || keeps_quorum(cluster, &domains[..*count].concat());
    (1..=domains.len()).take_while(keeps).count()
}

/// Asks a node what can fail: the node `victim`, or else domains of a `level`. `None` if nothing can, or the answer
/// cannot be judged because the members changed meanwhile.
async fn ask(
    cluster: &Cluster,
    victim: Option<&Node>,
    level: Level,
    random: &mut Random,
) -> Result<Option<Promise>, String> {
    let at = cluster.victim(random);
    let before = cluster.rows();
    let asked = now();
    let count = match victim {
        Some(victim) => can_stop(&at, victim).await.map_or(0, usize::from),
        None => {
            let status = operator::call::<GetStatus>(&at, &StatusRequest::default())
                .await
                .ok();
            status
                .filter(|status| status.data.is_current)
                .map_or(0, |status| tolerated(&status, level))
        }
    };
    let after = cluster.rows();
    let has_changed = placement::members(&before) != placement::members(&after)
        || voters::sets(&before) != voters::sets(&after);
    if count == 0 || has_changed {
        return Ok(None);
    }
    let topology = Topology::of(&after);
    let mut blobs = placement::blobs(&before);
    let current = placement::blobs(&after);
    blobs.retain(|id, blob| current.get(id) == Some(blob));
    // A node needs some seconds to notice a failure.
    let has_noticed = cluster.availability.is_steady_since(asked) && at.is_healthy();
    let running = cluster
        .nodes()
        .into_iter()
        .filter(|node| control::is_running(node.id));
    let present: Vec<_> = running
        .flat_map(|node| node.drives())
        .filter(|drive| drive.detached.get() == 0)
        .collect();
    // A data directory that was replaced as a drive is empty, but present.
    let is_present = |id: &DriveId| {
        (id.number() == 0 && cluster.is_running(id.node()))
            || present.iter().any(|drive| drive.id == *id)
    };
    let available: Vec<_> = topology
        .sites
        .iter()
        .map(|site| site.id)
        .filter(|id| !has_noticed || is_present(id))
        .collect();
    let mut domains = level.domains(&topology);
    if let Some(victim) = victim {
        let victims: Vec<_> = topology
            .sites
            .iter()
            .map(|site| site.id)
            .filter(|id| id.node() == victim.number)
            .collect();
        blobs.retain(|_, blob| placement::shards_on(blob, &victims) > 0);
        if has_noticed && !keeps_quorum(cluster, &victims) {
            return Err(format!(
                "node {} says that node {} can stop, which costs the quorum",
                at.number, victim.number
            ));
        }
        return Ok(Some(Promise {
            blobs,
            available,
            victims,
            stops_nodes: true,
        }));
    }
    let Some(fatal) = tolerance::fatal_failures(&blobs, &domains, &available) else {
        return Ok(None);
    };
    if fatal.len() <= count {
        return Err(format!(
            "node {} tolerates {count} of {level:?}, but not the loss of {fatal:?}",
            at.number
        ));
    }
    if has_noticed && quorum_tolerates(cluster, level, &topology) < count {
        return Err(format!(
            "node {} tolerates {count} of {level:?}, which costs the quorum",
            at.number
        ));
    }
    domains.sort_by_cached_key(|_| random.number());
    let candidates = if random.one_in(3) { domains } else { fatal };
    let victims = candidates[..count].concat();
    let stops_nodes = level != Level::Drive && keeps_quorum(cluster, &victims);
    Ok(Some(Promise {
        blobs,
        available,
        victims,
        stops_nodes,
    }))
}

impl Promise {
    /// Checks that its blobs have k shards without the victims, less the shards that were found missing since from
    /// drives whose nodes could have known.
    fn check(&self, cluster: &Cluster) -> Result<(), String> {
        let current = placement::blobs(&cluster.rows());
        let mut left = self.available.clone();
        left.retain(|drive| !self.victims.contains(drive));
        let mut detectable = cluster.drives();
        detectable
            .retain(|drive| drive.loss.get() == Loss::Detectable && drive.detached.get() == 0);
        for (id, blob) in &self.blobs {
            let mut damaged = blob.damaged;
            let latest = current.get(id).unwrap_or(blob);
            for (at, (old, new)) in blob.shards().zip(latest.shards()).enumerate() {
                let was_lost =
                    new.is_damaged && (old.drive, old.stored_as) == (new.drive, new.stored_as);
                if was_lost && detectable.iter().any(|drive| drive.id == old.drive) {
                    damaged |= 1 << at;
                }
            }
            let blob = BlobRecord {
                damaged,
                ..blob.clone()
            };
            if placement::shards_on(&blob, &left) < blob.k {
                return Err(format!(
                    "{:?} were said to be dispensable, but {left:?} lack {blob:?}",
                    self.victims
                ));
            }
        }
        Ok(())
    }

    /// Takes the victims down, reads every key, and brings them back. The check of availability judges the reads.
    async fn test(&self, cluster: &Cluster, random: &mut Random) -> Result<(), String> {
        control::record_fault(
            Fault::Operator,
            &format!("{:?} are taken down, as the cluster allows", self.victims),
        );
        let mut stopped = cluster.nodes();
        let mut unplugged = cluster.drives();
        unplugged.retain(|drive| {
            self.victims.contains(&drive.id) && !drive.is_system() && !self.stops_nodes
        });
        let stops = |node: &Rc<Node>, id: &DriveId| {
            id.node() == node.number && (self.stops_nodes || id.number() == 0)
        };
        stopped.retain(|node| self.victims.iter().any(|id| stops(node, id)));
        for node in &stopped {
            cluster.stop(node, random);
        }
        for drive in &unplugged {
            drive.detach(Attachment::Unplugged);
            cluster.availability.excuse(DISK_RECOVERY);
        }
        let _ = timeout(LONGEST_OUTAGE, cluster.availability.wait_until_steady()).await;
        let mut healthy = cluster.nodes();
        healthy.retain(|node| node.is_healthy());
        if let Some(node) = healthy.get(random.index(healthy.len()))
            && keeps_quorum(cluster, &[])
        {
            let _judged = cluster.probes.read_all(node.address()).await;
            Worker::fetch_all(&cluster.shared, node.address()).await;
        }
        let kept = self.check(cluster);
        for drive in &unplugged {
            drive.attach();
            cluster.availability.excuse(DISK_RECOVERY);
        }
        for node in &stopped {
            cluster.release(node);
        }
        kept
    }
}

/// Asks until a node says that something can fail, and makes it fail.
pub async fn take_at_its_word(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    let victim = random.one_in(3).then(|| cluster.victim(random));
    cluster.promises.update(|count| count + 1);
    for _ in 0..QUESTIONS {
        let level = [
            Level::Drive,
            Level::Drive,
            Level::Node,
            Level::Node,
            Level::Host,
            Level::Zone,
        ][random.index(6)];
        if let Some(promise) = ask(cluster, victim.as_deref(), level, random).await? {
            promise.check(cluster)?;
            promise.test(cluster, random).await?;
            break;
        }
        sleep(up_to(&[30, 300], random)).await;
    }
    cluster.promises.update(|count| count - 1);
    Ok(())
}

/// Checks that a node of a settled cluster reports exactly what a scan of the records finds, and no problem unless a
/// member is lost.
pub async fn check_status(cluster: &Cluster, at: &Node, random: &mut Random) -> Result<(), String> {
    let status = operator::call::<GetStatus>(at, &StatusRequest::default())
        .await
        .map_err(|error| error.to_string())?;
    let victim = cluster.victim(random);
    let verdict = can_stop(at, &victim).await;
    let rows = cluster.rows();
    let data = &status.data;
    let topology = Topology::of(&rows);
    let blobs = placement::blobs(&rows);
    let totals = census::check(&rows)?.totals;
    let is_whole = cluster.lost.get().is_none();
    // Every node has the master keys, though only some runs encrypt.
    let mut expected = vec![CheckKind::EncryptionOff.name()];
    // Clients write during rewinds, which therefore skip keys.
    expected.push(CheckKind::RewindIncomplete.name());
    if cluster.availability.wrong_clock_until.get() != Instant::default() {
        expected.push(CheckKind::HistoryMisdated.name());
    }
    let is_problem =
        |check: &&Check| check.status() != Severity::Ok && !expected.contains(&check.name);
    let problem = status.health.checks.iter().find(is_problem);
    if is_whole != problem.is_none()
        || problem.is_some_and(|check| check.status() > status.health.status())
    {
        return Err(format!(
            "the status is {:?}: {problem:?}",
            status.health.status()
        ));
    }
    let (k, m) = topology.profile();
    let counted = [
        &data.healthy,
        &data.misplaced,
        &data.degraded,
        &data.critical,
    ]
    .map(|count| count.blobs);
    let is_exact = (data.buckets, data.objects, data.object_bytes)
        == (totals.buckets, totals.objects, totals.object_bytes)
        && data.cluster_profile == format!("{k}+{m}")
        && (data.profile == data.cluster_profile || !data.classes.is_empty())
        && counted[..if is_whole { 1 } else { 4 }].iter().sum::<u64>() == blobs.len() as u64;
    if !is_exact {
        return Err(format!(
            "the status has {data:?}, but a scan finds {} blobs at {k}+{m} and {totals:?}",
            blobs.len()
        ));
    }
    let available = cluster.working_drives(Loss::Silent);
    for level in Level::ALL {
        let said = tolerated(&status, level);
        let of_quorum = quorum_tolerates(cluster, level, &topology);
        let found = tolerance::tolerated(&blobs, &level.domains(&topology), &available)
            .map(|of_blobs| of_blobs.min(of_quorum));
        if found.is_some_and(|found| found != said) {
            return Err(format!(
                "the status tolerates {said} of {level:?}, but the records {found:?}"
            ));
        }
    }
    let (own, others): (Vec<DriveId>, Vec<DriveId>) = available
        .iter()
        .partition(|drive| drive.node() == victim.number);
    let is_safe = keeps_quorum(cluster, &own)
        && blobs
            .values()
            .all(|blob| placement::shards_on(blob, &others) >= blob.k);
    if verdict != Some(is_safe) {
        return Err(format!(
            "can-stop says {verdict:?} of node {}, but the records {is_safe}",
            victim.number
        ));
    }
    Ok(())
}
