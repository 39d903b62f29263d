//! Monitors a cluster throughout its run: restarts nodes, determines which nodes must serve, and checks the invariants
//! that hold at all times.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use engine::io::sim::{Random, control};
use engine::io::{Instant, now, sleep, timeout};
use engine::placement::DriveId;
use hamster_node::health::Need;
use raft::state::kv::MemoryKv;
use raft::state::record::{BlobRecord, DriveState, Member, MemberState};

use super::{CORES_MAX, Cluster, Node};
use crate::cause::ExitCause;
use crate::check::audit::CrashImage;
use crate::check::availability::{DISK_RECOVERY, RECOVERY};
use crate::check::placement::{self, Blobs, Topology};
use crate::check::{self, voters};
use crate::drive::Loss;
use crate::machine::Machine;
use crate::reach;

/// The time between two looks at the cluster.
pub const INTERVAL: Duration = Duration::from_millis(100);
/// A node that lags by more log entries than this is still catching up.
const FAR_BEHIND: u64 = 50;
/// A rebuild that began while a drive was out may still be committed this long after the drive has returned.
const REBUILD_IN_FLIGHT: Duration = Duration::from_secs(10);

/// A write that was placed by an earlier layout may be committed this long after the change.
const STALE_LAYOUT: Duration = Duration::from_secs(30);

/// The cluster's metadata at one moment.
struct View {
    rows: Arc<MemoryKv>,
    members: Vec<Member>,
    topology: Topology,
    blobs: Blobs,
}

impl View {
    fn of(rows: Arc<MemoryKv>) -> View {
        let members = placement::members(&rows);
        let blobs = placement::blobs(&rows);
        View {
            members,
            topology: Topology::of(&rows),
            blobs,
            rows,
        }
    }
}

/// Monitors the cluster until the run ends or finds a violation.
pub async fn run(cluster: Rc<Cluster>) {
    let mut view = View::of(cluster.rows());
    let mut random = control::random();
    let working = Rc::new(RefCell::new(Vec::new()));
    let check = check_for_newly_missing_drive(Rc::downgrade(&cluster), working.clone());
    let availability = &cluster.availability;
    availability.has_newly_missing_drive.replace(Some(check));
    // The number of intervals since several nodes have had drives.
    let mut several_for = 0;
    // When the profile last had no parity.
    let mut lacked_parity_at = now();
    // When each drive was last out, if that is recent.
    let mut was_out = BTreeMap::<DriveId, Instant>::new();
    while !cluster.has_failed() {
        sleep(INTERVAL).await;
        if cluster.is_recovered.get() {
            availability.has_newly_missing_drive.take();
            return;
        }
        cluster
            .shared
            .verify(super::rotation::check_trust(&cluster));
        was_out.retain(|_, at| now() - *at < REBUILD_IN_FLIGHT);
        was_out.extend(
            view.topology
                .sites
                .iter()
                .filter(|site| site.is_out)
                .map(|site| (site.id, now())),
        );
        let newest = cluster.rows();
        if !Arc::ptr_eq(&view.rows, &newest) {
            let before = std::mem::replace(&mut view, View::of(newest));
            if !before.topology.has_several_nodes() || !view.topology.has_several_nodes() {
                several_for = 0;
            }
            cluster
                .shared
                .verify(voters::check_change(&before.rows, &view.rows));
            // All replicas have the same rows at the same index.
            cluster.shared.verify(check::census::check(&view.rows));
            cluster.shared.verify(check::owners::check(&view.rows));
            cluster.shared.verify(check::usage::check(&view.rows));
            cluster
                .shared
                .verify(cluster.data_ids.borrow_mut().observe(&view.rows));
            cluster.shared.verify(
                view.topology
                    .check_parity_kept(&before.topology, replaced(&before, &view)),
            );
            let needs_parity =
                lacked_parity_at.elapsed() > STALE_LAYOUT && view.topology.profile().1 > 0;
            for (id, blob) in &view.blobs {
                if needs_parity && blob.m == 0 && !before.blobs.contains_key(id) {
                    cluster
                        .shared
                        .violation(format!("a blob was written without parity: {blob:?}"));
                }
                cluster.shared.verify(check_placed(
                    blob,
                    &before,
                    &view,
                    &was_out,
                    several_for > 10,
                ));
            }
            cluster
                .shared
                .verify(destroy_removed(&cluster, &view, &mut random));
        }
        several_for += 1;
        if view.topology.profile().1 == 0 {
            lacked_parity_at = now();
        }
        if cluster.is_loaded.get() && !view.topology.has_several_nodes() {
            cluster.was_alone.set(Some(now()));
        }
        for node in &cluster.nodes() {
            cluster
                .shared
                .verify(supervise(&cluster, node, &mut random));
        }
        cluster.shared.verify(watch_drives(
            &cluster,
            &mut working.borrow_mut(),
            &mut random,
        ));
        cluster.shared.verify(update_availability(&cluster, &view));
    }
}

/// Returns the member that a replacement, which has not served yet, has taken the place of between two views.
fn replaced(before: &View, after: &View) -> Option<u16> {
    if after.members.len() != before.members.len() + 1 {
        return None;
    }
    let newest = after.members.last()?;
    let is_pending = newest.record.state() == MemberState::Joining && newest.record.is_replacement;
    let mut pairs = before.members.iter().zip(&after.members);
    let (old, _) = pairs
        .find(|(old, new)| old.record.is_counted() && new.record.state() == MemberState::Removed)?;
    is_pending.then_some(old.number)
}

/// Checks a blob that was written or moved between two views.
fn check_placed(
    blob: &BlobRecord,
    before: &View,
    after: &View,
    was_out: &BTreeMap<DriveId, Instant>,
    has_several_nodes: bool,
) -> Result<(), String> {
    let old = before.blobs.get(&blob.data_id.to_bytes());
    if old.is_some_and(|old| old.drives == blob.drives) {
        return Ok(());
    }
    placement::check_distinct(blob)?;
    if old.is_none() {
        placement::check_write_quorum(blob)?;
    }
    let has_other_profile = |view: &View| !view.topology.has_usual_profile(blob);
    if old.is_none()
        && !blob.is_provisional
        && has_other_profile(before)
        && has_other_profile(after)
    {
        return Err(format!(
            "a blob with another profile than the cluster's is not provisional: {blob:?}"
        ));
    }
    // The node that gets a shard commits the move, so it is alive even if it is still marked out.
    let is_in = |drive| {
        old.is_some_and(|old| old.shards().all(|shard| shard.drive != drive))
            || after
                .topology
                .sites
                .iter()
                .all(|site| site.id != drive || !site.is_out)
    };
    let was_in = |drive| is_in(drive) && !was_out.contains_key(&drive);
    let is_unsafe = match old {
        Some(old) => {
            placement::survives_one_loss(old, was_in) && !placement::survives_one_loss(blob, is_in)
        }
        None => !placement::survives_one_loss(blob, |_| true),
    };
    if has_several_nodes && is_unsafe {
        return Err(format!(
            "a blob has its shards on too few nodes: {blob:?}, formerly {old:?}"
        ));
    }
    Ok(())
}

/// Destroys the nodes and drives that the cluster has removed after a drain. They must hold no shards.
fn destroy_removed(
    cluster: &Cluster,
    View { members, blobs, .. }: &View,
    random: &mut Random,
) -> Result<(), String> {
    let mut removed = Vec::new();
    for node in cluster.nodes() {
        let Some(Member { record, .. }) =
            members.iter().find(|member| member.number == node.number)
        else {
            continue;
        };
        if record.state() == MemberState::Removed && node.is_leaving.get() {
            control::trace(|| format!("the removed member {} is destroyed", node.number));
            cluster.stop(&node, random);
            node.is_gone.set(true);
            removed.extend(node.drives());
            cluster.set_nodes(cluster.others(&node, random));
        }
        let is_removed = |number: u16| {
            record.drives.iter().any(|drive| {
                drive.number == u32::from(number) && drive.state() == DriveState::Removed
            })
        };
        for drive in node
            .drives()
            .iter()
            .filter(|drive| is_removed(drive.id.number()))
        {
            control::trace(|| format!("the removed {} is destroyed", drive.id));
            drive.destroy();
            cluster.availability.removed_drive_at.set(now());
            removed.push(drive.clone());
        }
    }
    let is_removed = |drive: DriveId| removed.iter().any(|other| other.id == drive);
    let needed = blobs
        .values()
        .find(|blob| blob.shards().any(|shard| is_removed(shard.drive)));
    match needed {
        Some(blob) => Err(format!(
            "a drive was removed though it holds a shard of {blob:?}"
        )),
        None => Ok(()),
    }
}

/// Restarts the nodes that do not use a drive which works again, as an operator would. `working` lists the drives that
/// worked at the last call.
fn watch_drives(
    cluster: &Cluster,
    working: &mut Vec<DriveId>,
    random: &mut Random,
) -> Result<(), String> {
    let before = std::mem::replace(working, cluster.working_drives(Loss::Silent));
    for node in cluster.nodes().iter().filter(|node| node.is_healthy()) {
        for drive in node.drives().iter().filter(|drive| drive.is_healthy()) {
            let Some(cause) = node.missing_cause(drive) else {
                continue;
            };
            if !drive.may_be_missing.get() {
                return Err(format!(
                    "{} is not used though it had no fault: {cause}",
                    drive.id
                ));
            }
            if before.contains(&drive.id) {
                cluster.availability.excuse(DISK_RECOVERY);
            }
            if random.one_in(30) {
                control::trace(|| format!("member {} restarts to use {}", node.number, drive.id));
                cluster.stop(node, random);
                cluster.release(node);
            }
        }
    }
    Ok(())
}

/// Returns a function that tells whether a fault has made one of the `working` drives missing.
fn check_for_newly_missing_drive(
    cluster: Weak<Cluster>,
    working: Rc<RefCell<Vec<DriveId>>>,
) -> Box<dyn Fn() -> bool> {
    Box::new(move || {
        let Some(cluster) = cluster.upgrade() else {
            return false;
        };
        cluster.nodes().iter().any(|node| {
            node.drives().iter().any(|drive| {
                working.borrow().contains(&drive.id)
                    && drive.may_be_missing.get()
                    && node.missing_cause(drive).is_some()
            })
        })
    })
}

/// Checks a running node, or restarts a node that has exited.
fn supervise(cluster: &Cluster, node: &Node, random: &mut Random) -> Result<(), String> {
    // The time that a starting node needs grows with the log that it has to apply.
    let index = |kv: &MemoryKv| {
        check::replicas::applied_state(kv)
            .last
            .map_or(0, |last| last.index)
    };
    let applied = index(&node.kv());
    if node.applied.replace(applied) < applied
        && !node.is_ready()
        && applied + FAR_BEHIND < index(&cluster.rows())
    {
        cluster.availability.excuse(RECOVERY);
    }
    // Recovery reads a segment with read errors page by page.
    let waits_for = |need: Need| {
        control::is_running(node.id) && node.needs().is_some_and(|needs| needs.contains(&need))
    };
    if waits_for(Need::Segments)
        && node
            .drives()
            .iter()
            .any(|drive| drive.loss.get() != Loss::None || !drive.is_healthy())
    {
        cluster.availability.excuse(RECOVERY);
    }
    // A node that shuts down receives shards until its process ends, which slow clients can delay by 20 s.
    if waits_for(Need::Shutdown) {
        cluster.availability.excuse(RECOVERY);
    }
    if control::is_running(node.id) || node.held.get() > 0 {
        return check::limits::check_busy(node).and_then(|()| check::corruption::check(node));
    }
    let is_expected = |why: &String| {
        (node.is_leaving.get() && ExitCause::parse(why) == ExitCause::Removed)
            || super::upgrade::is_too_old(cluster, node, why)
    };
    let exit = control::exit_message(node.id).filter(|why| !is_expected(why));
    if let Some(why) = exit
        && now() > node.may_exit_until.get()
    {
        return Err(format!(
            "node {} exited without a disk fault: {why}",
            node.number
        ));
    }
    if node.impaired.get() == 0 {
        cluster.availability.excuse(RECOVERY);
    }
    if random.one_in(8) {
        node.restart(CORES_MAX);
    }
    Ok(())
}

/// Passes the nodes that must serve to the availability check, and checks the readiness that nodes report.
fn update_availability(cluster: &Cluster, view: &View) -> Result<(), String> {
    let mut healthy = cluster.nodes();
    let rows = &*view.rows;
    let members = healthy.len() + usize::from(cluster.lost.get().is_some());
    healthy.retain(|node| node.is_healthy());
    excuse_by_drives(cluster, view);
    // A change of the voters may be in force before any node has applied it, so any node that is down may be a voter.
    let down = members - healthy.len();
    let has_quorum = voters::sets(rows).iter().all(|voters| {
        let present = healthy
            .iter()
            .filter(|node| voters.contains(&node.number.into()))
            .count();
        2 * present > voters.len() && 2 * down < voters.len()
    });
    let runs = |voter: &&u64| {
        cluster
            .nodes()
            .iter()
            .any(|node| **voter == u64::from(node.number) && control::is_running(node.id))
    };
    let lacks_quorum = voters::sets(rows)
        .iter()
        .all(|voters| 2 * voters.iter().filter(runs).count() <= voters.len());
    let is_ready =
        |node: &Node| node.is_ready() && node.needs().is_some_and(|needs| needs.is_empty());
    if lacks_quorum
        && cluster.availability.is_steady_since(now())
        && let Some(node) = healthy.iter().find(|node| {
            is_ready(node)
                && cluster
                    .nodes()
                    .iter()
                    .all(|other| other.impaired.get() == 0)
        })
    {
        return Err(format!(
            "node {} reports that it is ready without a quorum",
            node.number
        ));
    }
    if !has_quorum {
        healthy.clear();
    }
    cluster
        .availability
        .set_servers(healthy.iter().map(|node| node.address()).collect());
    if !cluster.availability.is_steady_since(now()) {
        return Ok(());
    }
    for node in &healthy {
        let number = node.number;
        let state = voters::state(rows, node.number.into());
        let is_in = state == Some(MemberState::Active)
            || (node.may_drain.get() && state == Some(MemberState::Draining));
        // A node whose clock is far off serves, but asks load balancers to avoid it.
        let has_excuse = node.is_ready() && now() < cluster.availability.wrong_clock_until.get();
        if !(is_ready(node) || has_excuse) || !is_in {
            let waits_for = node.needs();
            return Err(format!(
                "availability: the healthy node {number} is {state:?} and waits for {waits_for:?}"
            ));
        }
    }
    Ok(())
}

/// Excuses failures while too few drives work to read or to write, and while a member gives up its vote.
fn excuse_by_drives(cluster: &Cluster, view: &View) {
    // A cluster that says what it tolerates has to know of every loss that it could detect.
    let intact = cluster.working_drives(if cluster.promises.get() > 0 {
        Loss::Detectable
    } else {
        Loss::Repaired
    });
    if view
        .blobs
        .values()
        .any(|blob| placement::shards_on(blob, &intact) < blob.k)
    {
        cluster.availability.lacked_shards_at.set(now());
    }
    if !view.topology.has_several_nodes() {
        cluster.availability.was_alone_at.set(now());
    }
    let mut writable = cluster.working_drives(Loss::Silent);
    writable.retain(|drive| view.topology.sites.iter().any(|site| site.id == *drive));
    let can_write = if view.topology.has_several_nodes() {
        placement::node_count(&writable) > 1
    } else {
        writable.len() > usize::from(view.topology.profile().1 > 0)
    };
    let is_whole = |node: &Rc<Node>| node.working_drives().len() == node.drives().len();
    // Without a quorum no node has to serve, but then none may report that it is ready.
    let lacks_drives = !can_write
        && !cluster
            .nodes()
            .iter()
            .filter(|node| node.is_healthy())
            .all(is_whole);
    if lacks_drives
        || view
            .members
            .iter()
            .any(|member| member.record.state() == MemberState::Leaving)
    {
        cluster.availability.excuse(RECOVERY);
    }
}

/// Runs durability audits at random times until the clients stop, mostly just after a write or a repair.
pub async fn audit(cluster: Rc<Cluster>) {
    let spare = Machine::new(cluster.setup, 0);
    let mut random = control::random();
    while !cluster.shared.stop.get() {
        sleep(Duration::from_millis(random.below(8000))).await;
        let repaired = control::reached(["shard-rebuilt", "blob-written-anew"][random.index(2)]);
        if timeout(Duration::from_secs(3), repaired).await.is_ok() {
            sleep(Duration::from_millis(random.below(50))).await;
        } else {
            let _ = timeout(
                Duration::from_secs(1),
                control::reached(reach::ACKNOWLEDGED),
            )
            .await;
        }
        let rows = cluster.rows();
        let nodes = cluster.nodes();
        let current = nodes.iter().filter(|node| !node.stale.get());
        let remains = current
            .map(|node| CrashImage::of(node, random.one_in(2)))
            .collect();
        cluster
            .shared
            .verify(check::audit::check(&spare, &rows, remains).await);
    }
}
