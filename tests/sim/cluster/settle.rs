//! The final phase of a multi-node run. Without faults the cluster must converge: every key is readable at every node,
//! every blob is fully redundant, the voter set is correct, and no memory or disk space has leaked.

use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Fault, Random, control};
use engine::io::{now, sleep, unix_ms};
use engine::placement::DriveId;
use hamster_node::admin::api::{
    ChangeProfile, JobAction, Optimize, ProfileRequest, ProgressState, Scrub, ScrubReport,
};

use super::faults::SHUTDOWN_TIMEOUT;
use super::{
    CONVERGE_TIMEOUT, Cluster, Node, commands, consumers, drives, loss, promises, recovery,
    rotation, upgrade,
};
use crate::check::availability::DISK_RECOVERY;
use crate::check::blobs::StopState;
use crate::check::limits::NEXT_REPORT;
use crate::check::placement::{Profiles, Topology};
use crate::check::replicas::applied_state;
use crate::check::tolerance::{self, Level};
use crate::check::{self, placement, voters};
use crate::drive::Loss;
use crate::machine::Machine;
use crate::scenario::can_get;
use crate::workload::{Worker, change_owners, check_keys, race};
use crate::{operator, teardown};

/// The time within which an idle cluster deletes its unreferenced shards and reports that.
const SETTLE_TIME: Duration = Duration::from_secs(30);
/// The voters wait longer than this for a leader that has fallen silent.
const HANDOVER_TIME: Duration = Duration::from_millis(1000);
/// The number of bits that the corruption test flips on each drive of one node.
const FLIPPED_BITS: usize = 30;
/// The number of bad sectors of a drive that retries them, and the time for which it does.
const STALLING_SECTORS: usize = 3;
const SECTOR_RETRY_TIME: Duration = Duration::from_secs(30);
/// After this many scrubs, a minute apart, the shards on those sectors must be repaired.
const STALLING_PASSES_MAX: usize = 8;
/// After this many passes over all keys, reads must find no more corruption.
const READ_PASSES_MAX: usize = 8;

/// Checks a cluster whose faults and clients have ended, and shuts it down.
pub async fn run(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    cluster.wait_until_ready().await?;
    cluster.availability.wait_until_steady().await;
    cluster.hurry().await?;
    if let Some(lost) = cluster.lost.get()
        && random.one_in(3)
    {
        commands::remove_lost(cluster, lost, random).await?;
    }
    commands::tidy_up(cluster, random).await?;
    upgrade::finish(cluster).await?;
    let machines = cluster.machines();
    let lost = cluster.lost.get();
    if lost.is_none() {
        cluster
            .eventually(|| rotation::check_finished(cluster))
            .await?;
    }
    cluster
        .eventually(|| voters::check_settled(&cluster.rows(), &machines, lost))
        .await?;
    if Topology::of(&cluster.rows()).ignores_pin() {
        cluster.demand::<ChangeProfile>(&auto_profile()).await?;
    }
    consumers::settle(cluster, random).await?;
    teardown::calm_down(&cluster.victim(random)).await?;
    heal(cluster, random).await?;
    if random.one_in(2) && lost.is_none() {
        check_optimize(cluster, random).await?;
    }
    check_statuses(cluster, random).await?;
    check_reads(cluster).await?;
    check_new_blobs(cluster).await?;
    wait_for_redundancy(cluster).await?;
    if lost.is_none() && random.one_in(4) {
        loss::check_statement(cluster, random).await?;
        cluster.eventually(|| check_drives_used(cluster)).await?;
        wait_for_redundancy(cluster).await?;
        cluster.availability.wait_until_steady().await;
    }
    apply_load(cluster, random).await?;
    wait_for_redundancy(cluster).await?;
    let all_idle = || {
        cluster
            .nodes()
            .iter()
            .try_for_each(|node| check_idle(node, lost))
    };
    cluster.eventually(all_idle).await?;
    if lost.is_none() && operator::wait_for_rotation(&machines).await? {
        restart_without_old_key(cluster).await?;
    }
    if random.one_in(2) {
        check_handover(cluster).await?;
    }
    if let Some(node) = cluster.expendable(cluster.victim(random)) {
        match random.index(6) {
            5 => check_stalling_sectors(cluster, &node, random).await?,
            0 => check_read_repair(cluster, &node).await?,
            3 => check_scrub(cluster, &node, random).await?,
            1 | 2 if machines.len() >= 3 => check_node_loss(cluster, &node, random).await?,
            _ => promises::take_at_its_word(cluster, random).await?,
        }
    }
    if lost.is_none() && random.one_in(4) {
        // A shard that moves or expires in an entry which the survivor lacks would be lost, as it may be in a real
        // recovery.
        wait_for_expiry(cluster).await?;
        sleep(SETTLE_TIME).await;
        wait_for_redundancy(cluster).await?;
        recovery::run(cluster, random).await?;
        cluster
            .eventually(|| voters::check_settled(&cluster.rows(), &machines, None))
            .await?;
        check_reads(cluster).await?;
    } else if lost.is_none() && random.one_in(3) {
        super::divergence::run(cluster, random).await?;
    }
    check_final_state(cluster, &machines).await?;
    shut_down(cluster).await?;
    // The shards of a lost member stay in the reclaim queue.
    if lost.is_some() {
        return Ok(());
    }
    cluster.is_recovered.set(true);
    teardown::run(&cluster.machines(), random).await
}

/// Optimizes the cluster, sometimes after a detour through another profile.
async fn check_optimize(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    let has_detour = random.one_in(3) && pin_two_copies(cluster).await?;
    if has_detour {
        optimize(cluster).await?;
    }
    if has_detour || random.one_in(2) {
        cluster.demand::<ChangeProfile>(&auto_profile()).await?;
    }
    optimize(cluster).await
}

/// Runs one of the bursts of concurrent requests in half of the runs.
async fn apply_load(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    match random.index(6) {
        0 => {
            cluster.availability.is_flooded.set(true);
            race(&cluster.shared).await?;
            cluster.availability.is_flooded.set(false);
        }
        1 | 2 => cluster.probes.stampede().await?,
        _ => {}
    }
    Ok(())
}

/// Lets the cluster settle. Checks that no background work is left, and that all nodes have applied
/// the log.
async fn check_final_state(cluster: &Cluster, machines: &[Rc<Machine>]) -> Result<(), String> {
    wait_for_expiry(cluster).await?;
    sleep(SETTLE_TIME).await;
    cluster.eventually(|| check_drives_used(cluster)).await?;
    wait_for_redundancy(cluster).await?;
    cluster.eventually(|| check_collected(cluster)).await?;
    let newest = applied_state(&cluster.rows()).last;
    let all_applied = || {
        machines
            .iter()
            .all(|machine| applied_state(&machine.kv()).last >= newest)
    };
    cluster
        .wait_until(all_applied, "a node does not apply the log")
        .await?;
    cluster.check_data_ids()
}

/// Waits until nothing is left of the histories with a short window.
async fn wait_for_expiry(cluster: &Cluster) -> Result<(), String> {
    let has_expired = || check::history::check_expired(&cluster.rows(), unix_ms() / 1000);
    cluster.eventually(has_expired).await
}

/// Lets the cluster find and repair all damage without any client's read.
async fn heal(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    // Only recovery reads the records that say where shards lie, and finds a batch whose write was reported as failed.
    let had_fault = |node: &&Rc<Node>| {
        node.damaged.get()
            || node.may_exit_until.get() != Default::default()
            || node.drives().iter().any(|drive| drive.may_be_missing.get())
    };
    for node in cluster.nodes().iter().filter(had_fault) {
        cluster.stop(node, random);
        cluster.release(node);
    }
    cluster.eventually(|| check_drives_used(cluster)).await?;
    cluster.wait_until_ready().await?;
    cluster.availability.wait_until_steady().await;
    scrub(cluster).await?;
    wait_for_redundancy(cluster).await?;
    for node in cluster.nodes() {
        node.damaged.set(false);
        for drive in node.drives() {
            drive.loss.set(drive.loss.get().min(Loss::Repaired));
        }
    }
    Ok(())
}

/// Scrubs all nodes that are up, and returns the report.
pub(super) async fn scrub(cluster: &Cluster) -> Result<ScrubReport, String> {
    let mut report = cluster
        .demand::<Scrub>(&commands::job(JobAction::Start))
        .await?;
    retry(cluster, async || {
        report = cluster
            .demand::<Scrub>(&commands::job(JobAction::Show))
            .await?;
        let finished = report
            .nodes
            .iter()
            .filter(|node| node.finished && node.reachable)
            .count();
        let is_done = report.progress.state == ProgressState::Done || cluster.lost.get().is_some();
        if !is_done || finished != cluster.nodes().len() {
            return Err(format!("the scrub does not end: {report:?}"));
        }
        Ok(())
    })
    .await?;
    Ok(report)
}

/// Repeats a check that asks the cluster, until it passes.
pub(super) async fn retry(
    cluster: &Cluster,
    mut check: impl AsyncFnMut() -> Result<(), String>,
) -> Result<(), String> {
    let began = now();
    while let Err(what) = check().await {
        if began.elapsed() > CONVERGE_TIMEOUT || cluster.has_failed() {
            return Err(format!("liveness: {what}"));
        }
        sleep((began.elapsed() / 4).max(Duration::from_millis(500))).await;
    }
    Ok(())
}

/// Pins the profile 1+1, so that blobs are re-encoded twice on their way back to the default. Returns whether it fits.
async fn pin_two_copies(cluster: &Cluster) -> Result<bool, String> {
    control::record_fault(Fault::Operator, "profile 1+1");
    let request = ProfileRequest {
        profile: Some("1+1".to_owned()),
        confirmed: true,
    };
    Ok(cluster.insist::<ChangeProfile>(&request).await?.is_ok())
}

/// Re-encodes all blobs to the cluster's profile, and checks that they have it once the cluster says so.
async fn optimize(cluster: &Cluster) -> Result<(), String> {
    cluster
        .demand::<Optimize>(&commands::job(JobAction::Start))
        .await?;
    change_owners(&cluster.shared).await;
    retry(cluster, async || {
        let show = commands::job(JobAction::Show);
        let progress = cluster.demand::<Optimize>(&show).await?;
        if progress.state != ProgressState::Done {
            return Err(format!("optimize does not end: {progress:?}"));
        }
        Ok(())
    })
    .await?;
    let rows = cluster.rows();
    let topology = Topology::of(&rows);
    let blobs = placement::blobs(&rows);
    if let Some(blob) = blobs
        .values()
        .find(|blob| (blob.k, blob.m) != topology.profile_of(blob))
    {
        return Err(format!("optimize has left out {blob:?}"));
    }
    cluster
        .eventually(|| check_redundancy(cluster, Profiles::Current))
        .await
}

fn auto_profile() -> ProfileRequest {
    ProfileRequest {
        profile: Some("auto".to_owned()),
        confirmed: true,
    }
}

/// Checks that each node comes to report the true state of the cluster.
async fn check_statuses(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    for node in cluster.nodes() {
        let checked = retry(cluster, async || {
            promises::check_status(cluster, &node, random).await
        })
        .await;
        checked.map_err(|what| format!("{what}, at node {}", node.number))?;
    }
    Ok(())
}

fn check_drives_used(cluster: &Cluster) -> Result<(), String> {
    if cluster.working_drives(Loss::Silent).len() != cluster.drives().len() {
        return Err("a drive is not used".to_owned());
    }
    Ok(())
}

/// Waits until every blob is fully redundant, even if it has an earlier profile.
async fn wait_for_redundancy(cluster: &Cluster) -> Result<(), String> {
    cluster
        .eventually(|| check_redundancy(cluster, Profiles::AlsoEarlier))
        .await
}

fn check_redundancy(cluster: &Cluster, profiles: Profiles) -> Result<(), String> {
    let rows = cluster.rows();
    let live = live_drives(cluster);
    let topology = Topology::of(&rows);
    if let Some(site) = topology
        .sites
        .iter()
        .find(|site| site.is_draining && cluster.lost.get().is_none())
    {
        return Err(format!("{} is still draining", site.id));
    }
    placement::blobs(&rows)
        .values()
        .try_for_each(|blob| topology.check_settled(blob, &live, profiles))
}

fn live_drives(cluster: &Cluster) -> Vec<DriveId> {
    cluster.drives().iter().map(|drive| drive.id).collect()
}

/// Checks that only a lost member is left in the reclaim queue, and that no node knows of an orphan.
fn check_collected(cluster: &Cluster) -> Result<(), String> {
    let lost = cluster.lost.get();
    let released = check::blobs::released(&cluster.rows())?;
    if let Some(blob) = released
        .iter()
        .find(|blob| blob.drives().any(|drive| Some(drive.node()) != lost))
    {
        return Err(format!("{blob:?} stays in the reclaim queue"));
    }
    match cluster
        .nodes()
        .iter()
        .find(|node| lost.is_none() && !node.has_collected_orphans())
    {
        Some(node) => Err(format!(
            "node {} does not finish collecting orphans",
            node.number
        )),
        None => Ok(()),
    }
}

/// Checks that a node holds no resources, is ready, and reports no degraded blob unless a member is lost.
fn check_idle(node: &Node, lost: Option<u16>) -> Result<(), String> {
    check::limits::check_idle(node).map_err(|what| format!("node {}: {what}", node.number))?;
    let Some(registry) = node.registry() else {
        return Ok(());
    };
    let degraded: u64 = registry.redundancy().states[1..]
        .iter()
        .map(|count| count.blobs)
        .sum();
    let waits_for = node.needs().unwrap_or_default();
    if degraded > 0 && lost.is_none() || !waits_for.is_empty() {
        return Err(format!(
            "node {} reports {degraded} degraded blobs and waits for {waits_for:?}",
            node.number
        ));
    }
    Ok(())
}

/// Checks that every key can be read at every healthy node.
async fn check_reads(cluster: &Cluster) -> Result<(), String> {
    let shared = &cluster.shared;
    cluster.availability.wait_until_steady().await;
    shared.is_idle.set(true);
    let all = shared.addresses.take();
    for node in cluster.nodes().iter().filter(|node| node.is_healthy()) {
        shared.addresses.replace(vec![node.address()]);
        let mut worker = Worker::new(shared.clone(), 0, control::random());
        for key in shared.keys.clone() {
            if !can_get(&mut worker, key).await {
                return Err(format!(
                    "liveness: {key:?} can't be read at node {}",
                    node.number
                ));
            }
        }
        worker.check_versions().await;
        worker.check_owners().await;
        check_keys(shared, node.address()).await;
        cluster.probes.read_all(node.address()).await?;
    }
    shared.addresses.replace(all);
    shared.is_idle.set(false);
    Ok(())
}

/// Checks that new blobs are fully redundant immediately, and spread over the failure domains. One blob may lack shards
/// for each write that has left a slow shard behind.
async fn check_new_blobs(cluster: &Cluster) -> Result<(), String> {
    let before = placement::blobs(&cluster.rows());
    let early_commits = || {
        control::reach_count("committed-without-a-straggler")
            + control::reach_count("upload-leaves-a-straggler")
    };
    let early_before = early_commits();
    cluster.probes.write_some(5).await;
    let mut excused = early_commits() - early_before;
    let rows = cluster.rows();
    let live = live_drives(cluster);
    let topology = Topology::of(&rows);
    for (_, blob) in placement::blobs(&rows)
        .iter()
        .filter(|(id, _)| !before.contains_key(*id))
    {
        let lacks_shards = blob.shards().any(|shard| shard.drive == DriveId::NONE);
        if excused > 0 && lacks_shards && placement::shards_on(blob, &live) > blob.k {
            excused -= 1;
            continue;
        }
        topology
            .check_settled(blob, &live, Profiles::Current)
            .map_err(|what| format!("when it is new, {what}"))?;
    }
    Ok(())
}

/// Restarts all nodes with only the new master key, and reads every key.
async fn restart_without_old_key(cluster: &Cluster) -> Result<(), String> {
    for node in cluster.nodes() {
        cluster.hold(&node);
        node.shut_down(SHUTDOWN_TIMEOUT).await;
        node.lacks_old_key.set(true);
        cluster.release(&node);
        cluster.wait_until_ready().await?;
    }
    check_reads(cluster).await
}

/// Checks that every key can be read with as many nodes down as its shards and the voters allow. This reads parity and
/// rebuilt shards, which may be unread so far.
async fn check_node_loss(
    cluster: &Cluster,
    node: &Node,
    random: &mut Random,
) -> Result<(), String> {
    let others = cluster.others(node, random);
    let rows = cluster.rows();
    let domains = Level::Node.domains(&Topology::of(&rows));
    let tolerated = tolerance::tolerated(&placement::blobs(&rows), &domains, &live_drives(cluster));
    let count = tolerated
        .unwrap_or(1)
        .clamp(1, (voters::voter_count(others.len() + 1) - 1) / 2);
    let (victims, left) = others.split_at(count - 1);
    let victims: Vec<&Node> = victims
        .iter()
        .map(|victim| &**victim)
        .chain([node])
        .collect();
    control::record_fault(Fault::Crash, "as many nodes crash as the profile tolerates");
    for victim in &victims {
        cluster.stop(victim, random);
    }
    check_reads(cluster).await?;
    // A read must not give up on a slow shard that has no substitute.
    let latency = Duration::from_millis(random.between(10, 120));
    let duration = Duration::from_secs(3);
    for holder in &left[1..] {
        control::delay(holder.id, left[0].id, latency, duration);
    }
    cluster.probes.read_all(left[0].address()).await?;
    for victim in &victims {
        cluster.release(victim);
    }
    cluster.wait_until_ready().await
}

fn corrupt_large_blobs(victim: &Node) {
    for drive in victim.drives() {
        drives::corrupt(victim, &drive, FLIPPED_BITS, |path| {
            path.to_string_lossy().contains("extent-")
        });
    }
}

fn corrupt_reads(cluster: &Cluster) -> u64 {
    cluster
        .machines()
        .iter()
        .map(|machine| check::corruption::corrupt_reads(machine))
        .sum()
}

/// Corrupts large blobs at one node. Checks that a scrub and repair leave no corruption for clients to find.
async fn check_scrub(cluster: &Cluster, victim: &Node, random: &mut Random) -> Result<(), String> {
    corrupt_large_blobs(victim);
    heal(cluster, random).await?;
    sleep(NEXT_REPORT).await;
    let before = corrupt_reads(cluster);
    check_reads(cluster).await?;
    sleep(NEXT_REPORT).await;
    match corrupt_reads(cluster) - before {
        0 => Ok(()),
        found => Err(format!(
            "{found} reads find corruption after a scrub and repair"
        )),
    }
}

/// Gives a drive bad sectors that it retries for so long that it counts as hung. Checks that their shards are recorded
/// as damaged and rebuilt all the same, so that a scrub comes to skip nothing.
async fn check_stalling_sectors(
    cluster: &Cluster,
    victim: &Node,
    random: &mut Random,
) -> Result<(), String> {
    let drive = victim.any_drive(random);
    if drive.is_system() {
        return Ok(());
    }
    victim.note_loss(&drive, Loss::Silent);
    drive.impaired.update(|count| count + 1);
    cluster.availability.excuse(DISK_RECOVERY);
    control::set_retry_time(drive.disk, SECTOR_RETRY_TIME);
    for _ in 0..STALLING_SECTORS {
        control::spoil_page(drive.disk, |path| {
            path.to_string_lossy().contains("extent-")
        });
    }
    let mut passes = 0;
    loop {
        let report = scrub(cluster).await?;
        if report
            .nodes
            .iter()
            .all(|node| node.skipped + node.damaged == 0)
        {
            break;
        }
        passes += 1;
        if passes == STALLING_PASSES_MAX {
            return Err(format!(
                "liveness: shards on stalling sectors are not repaired: {report:?}"
            ));
        }
        sleep(2 * SETTLE_TIME).await;
    }
    control::set_retry_time(drive.disk, Duration::ZERO);
    cluster.impair_drive(&drive, SECTOR_RETRY_TIME).await;
    drive.impaired.update(|count| count - 1);
    heal(cluster, random).await
}

/// Corrupts large blobs at one node. Checks that every key stays readable, and that the corruption found by reads is
/// repaired.
async fn check_read_repair(cluster: &Cluster, victim: &Node) -> Result<(), String> {
    corrupt_large_blobs(victim);

    // Each pass may read from other nodes, and find more corruption.
    for _ in 0..READ_PASSES_MAX {
        let before = corrupt_reads(cluster);
        check_reads(cluster).await?;
        sleep(SETTLE_TIME / 2).await;
        if corrupt_reads(cluster) == before {
            return Ok(());
        }
    }
    Err("corruption found by reads is not repaired".to_owned())
}

/// Shuts the leader down, and checks that another node leads sooner than an election timeout would allow.
async fn check_handover(cluster: &Cluster) -> Result<(), String> {
    let old = cluster.leader();
    let leader = cluster
        .nodes()
        .into_iter()
        .find(|node| Some(node.number.into()) == old);
    let Some(leader) = leader else { return Ok(()) };
    if cluster.lost.get().is_some() || voters::sets(&cluster.rows())[0].len() < 3 {
        return Ok(());
    }
    cluster.hold(&leader);
    let began = now();
    leader.shut_down(SHUTDOWN_TIMEOUT).await;
    while cluster.leader() == old {
        if began.elapsed() > HANDOVER_TIME {
            return Err(format!(
                "the leader {} has stopped without handing over",
                leader.number
            ));
        }
        sleep(Duration::from_millis(20)).await;
    }
    cluster.release(&leader);
    cluster.wait_until_ready().await
}

/// Shuts all nodes down, and compares their segments and logs with their rows.
async fn shut_down(cluster: &Cluster) -> Result<(), String> {
    for node in cluster.nodes() {
        cluster.hold(&node);
        if !node.shut_down(SHUTDOWN_TIMEOUT).await {
            return Err(format!("liveness: node {} does not shut down", node.number));
        }
    }
    for node in cluster.nodes() {
        let failed = |what| format!("node {}: {what}", node.number);
        // A shard is known to be an orphan only if its writer confirms it or has been removed.
        let left = StopState {
            settled: true,
            clean: cluster.lost.get().is_none(),
        };
        check::stopped_node(&node, None, left)
            .await
            .map_err(failed)?;
        check::log::check(&node).await.map_err(failed)?;
    }
    Ok(())
}
