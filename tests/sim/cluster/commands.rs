//! An operator who uses the admin operations at any node and at any moment, also during faults: drains, undrains and
//! removes nodes and drives, and changes the profile and the settings. The monitor destroys whatever the cluster has
//! removed.

use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Fault, Random, control};
use engine::io::{now, sleep};
use hamster_node::admin::api::{
    ChangeProfile, ChangeRequest, Drain, DriveClassRequest, GetRemovalProgress, JobAction,
    JobRequest, Operation, Optimize, ProfileRequest, ProgressState, Remove, Scrub, SetDriveClass,
    Target, Tune, TuneRequest, Undrain,
};
use hamster_node::cluster::{ErrorCode, RpcResult};
use raft::state::record::{DriveState, MemberState};

use super::faults::up_to;
use super::{CONVERGE_TIMEOUT, Cluster, FAST_REPAIR, Node, monitor, promises};
use crate::check::placement::{self, Topology};
use crate::check::voters;
use crate::operator;

/// After this long, an operator who waits for a drain raises the repair rate.
const PATIENCE: Duration = Duration::from_secs(10);

impl Cluster {
    /// Calls an operation at any node, until one answers or refuses.
    pub(super) async fn insist<O: Operation>(
        &self,
        request: &O::Request,
    ) -> Result<RpcResult<O::Response>, String> {
        let began = now();
        let mut random = control::random();
        loop {
            match operator::call::<O>(&self.victim(&mut random), request).await {
                Err(error)
                    if matches!(error.code(), ErrorCode::Unavailable | ErrorCode::Removed) =>
                {
                    if began.elapsed() > CONVERGE_TIMEOUT || self.has_failed() {
                        return Err(format!("liveness: no node answers {}: {error}", O::NAME));
                    }
                    sleep(up_to(&[100, 2000], &mut random)).await;
                }
                Err(error) if error.code() == ErrorCode::Internal => {
                    return Err(format!("{}: {error}", O::NAME));
                }
                answer => return Ok(answer),
            }
        }
    }

    /// Calls an operation that the cluster has no reason to refuse.
    pub(super) async fn demand<O: Operation>(
        &self,
        request: &O::Request,
    ) -> Result<O::Response, String> {
        self.insist::<O>(request)
            .await?
            .map_err(|error| format!("{} is refused: {error}", O::NAME))
    }

    /// Makes repair so fast that it delays nothing.
    pub(super) async fn hurry(&self) -> Result<(), String> {
        let request = TuneRequest {
            repair_rate: Some(FAST_REPAIR),
            scrub_rate: Some(0),
            ..TuneRequest::default()
        };
        self.demand::<Tune>(&request).await.map(drop)
    }

    /// Whether the rows show a node or a drive as removed.
    fn is_removed(&self, Target { node, drive }: Target) -> bool {
        let members = placement::members(&self.rows());
        let Some(member) = members
            .iter()
            .find(|member| u32::from(member.number) == node)
        else {
            return false;
        };
        let is_drive_removed =
            member.record.drives.iter().any(|record| {
                Some(record.number) == drive && record.state() == DriveState::Removed
            });
        member.record.state() == MemberState::Removed || is_drive_removed
    }
}

/// Names a node, or a drive of it.
pub fn target(node: u16, drive: Option<u16>) -> Target {
    Target {
        node: node.into(),
        drive: drive.map(u32::from),
    }
}

fn change(target: Target) -> ChangeRequest {
    let drive = target.drive.map(|number| number.to_string());
    ChangeRequest {
        node: format!("node-{}", target.node),
        drive,
        confirmed: true,
        ..ChangeRequest::default()
    }
}

/// Builds the request that starts or cancels a job.
pub fn job(action: JobAction) -> JobRequest {
    JobRequest {
        action,
        confirmed: true,
    }
}

/// Uses one command, and returns when a drain that it began has ended.
pub async fn act(cluster: &Cluster, node: Rc<Node>, random: &mut Random) -> Result<(), String> {
    let action = job(if random.one_in(4) {
        JobAction::Cancel
    } else {
        JobAction::Start
    });
    match (random.index(12), cluster.lost.get()) {
        (0..4, _) => promises::take_at_its_word(cluster, random).await,
        (4..8, Some(lost)) if !cluster.is_growing.get() => remove_lost(cluster, lost, random).await,
        // The drives that are left may have no room for the shards.
        (4..8, Some(_)) => Ok(()),
        (4 | 5, None) => {
            let more = if random.one_in(4) {
                cluster.others(&node, random)
            } else {
                Vec::new()
            };
            for node in [node].into_iter().chain(more) {
                drain_node(cluster, &node, random).await?;
            }
            Ok(())
        }
        (6 | 7, None) => drain_drive(cluster, &node, random).await,
        (8, _) => {
            let profile =
                ["auto", "1+1", "2+1", "1+2", "2+2", "3+1", "3+2", "4+2"][random.index(8)];
            control::record_fault(Fault::Operator, &format!("profile {profile}"));
            let request = ProfileRequest {
                profile: Some(profile.to_owned()),
                confirmed: true,
            };
            cluster.insist::<ChangeProfile>(&request).await.map(drop)
        }
        (9, _) => cluster.insist::<Optimize>(&action).await.map(drop),
        (10, _) => cluster.insist::<Scrub>(&action).await.map(drop),
        _ if cluster.setup.class_seed.is_some() && random.one_in(2) => {
            change_class(&node, random).await;
            Ok(())
        }
        _ => tune(cluster, &node, random).await,
    }
}

/// Asks for another class of a drive, and turns classes on. The checks read from the rows whether that has happened.
async fn change_class(node: &Node, random: &mut Random) {
    let request = DriveClassRequest {
        drive: node.any_drive(random).id.number().to_string(),
        class: ["ssd", "hdd", "auto"][random.index(3)].to_owned(),
        confirmed: true,
    };
    let turn_on = TuneRequest {
        drive_classes: Some(true),
        ..TuneRequest::default()
    };
    control::record_fault(Fault::Operator, &format!("{request:?}"));
    let changed = operator::call::<SetDriveClass>(node, &request).await;
    let tuned = operator::call::<Tune>(node, &turn_on).await;
    control::trace(|| format!("{changed:?}, {:?}", tuned.map(drop)));
}

async fn tune(cluster: &Cluster, node: &Node, random: &mut Random) -> Result<(), String> {
    let mut request = TuneRequest::default();
    match random.index(5) {
        0 | 1 => request.out_delay_ms = Some([0, 2000, 8000][random.index(3)]),
        2 => request.scrub_interval_ms = Some([0, 60_000][random.index(2)]),
        _ => {
            let (zone, host) = cluster.draw_labels(random);
            request.zone = Some(zone);
            request.host = Some(host);
            request.capacity_bytes = random.one_in(2).then(|| random.below(4) << 40);
            request.node = Some(node.number.to_string());
            request.confirmed = true;
        }
    }
    control::record_fault(Fault::Operator, &format!("{request:?}"));
    match cluster.insist::<Tune>(&request).await? {
        Err(error) if error.code() != ErrorCode::NotFound => {
            Err(format!("{request:?} is refused: {error}"))
        }
        _ => Ok(()),
    }
}

/// Whether every drive that the test has created is on record.
fn knows_all_drives(cluster: &Cluster) -> bool {
    let sites = Topology::of(&cluster.rows()).sites;
    cluster
        .drives()
        .iter()
        .all(|drive| sites.iter().any(|site| site.id == drive.id))
}

async fn drain_node(cluster: &Cluster, node: &Node, random: &mut Random) -> Result<(), String> {
    if node.is_leaving.get() || cluster.may_be_alone() || !knows_all_drives(cluster) {
        return Ok(());
    }
    node.is_leaving.set(true);
    // The last node must neither lose data nor have a wrong clock.
    let is_unsafe =
        cluster.losing.get() > 0 || now() <= cluster.availability.wrong_clock_until.get();
    let mut has_left = false;
    if !(cluster.may_be_alone() && is_unsafe) {
        node.may_drain.set(true);
        has_left = drain(cluster, target(node.number, None), random).await?;
    }
    node.is_leaving.set(has_left);
    let is_settled = || node.is_gone.get() == has_left;
    cluster.wait_until(is_settled, "a removed node stays").await
}

async fn drain_drive(cluster: &Cluster, node: &Node, random: &mut Random) -> Result<(), String> {
    let drive = node.any_drive(random);
    let staying = node.drives().iter().filter(|drive| drive.stays()).count();
    if drive.stays() && staying > 1 && knows_all_drives(cluster) {
        drive.is_leaving.set(true);
        let target = target(node.number, Some(drive.id.number()));
        let has_left = drain(cluster, target, random).await?;
        drive.is_leaving.set(has_left);
    }
    Ok(())
}

/// Drains a node or a drive, and then undrains or removes it. Returns whether it was removed.
async fn drain(cluster: &Cluster, target: Target, random: &mut Random) -> Result<bool, String> {
    control::record_fault(Fault::Operator, &format!("{target:?} is drained"));
    let is_hasty = random.one_in(5);
    if is_hasty {
        let _refused = cluster.insist::<Remove>(&change(target)).await?;
    }
    // A drive goes with its node, which another operator may be removing.
    let answer = cluster.insist::<Drain>(&change(target)).await?;
    if !answer.as_ref().is_ok_and(|report| report.applied) && !is_leaving(cluster, target) {
        return Err(format!("the drain of {target:?} is refused: {answer:?}"));
    }
    // The monitor has to see the drain, since it changes the rules for new blobs.
    sleep(2 * monitor::INTERVAL + up_to(&[10, 1000, 5000], random)).await;
    if !is_hasty && random.one_in(3) {
        control::record_fault(Fault::Operator, &format!("{target:?} is undrained"));
        let _answer = cluster.insist::<Undrain>(&change(target)).await?;
        return Ok(false);
    }
    remove(cluster, target, Removal::Plain, random).await?;
    Ok(true)
}

/// Whether the rows show that a target is removed, or that its node is about to be.
fn is_leaving(cluster: &Cluster, target: Target) -> bool {
    cluster.is_removed(target)
        || voters::state(&cluster.rows(), target.node.into()) == Some(MemberState::Leaving)
}

/// How an operator asks for a removal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Removal {
    Plain,
    /// With `--force`, but without confirming a loss of data.
    Forced,
}

/// Tries to remove a node or a drive until the cluster agrees, and waits until it reports that this
/// is done.
async fn remove(
    cluster: &Cluster,
    target: Target,
    removal: Removal,
    random: &mut Random,
) -> Result<(), String> {
    let began = now();
    let mut has_hurried = false;
    let mut is_accepted = false;
    loop {
        let obstacle = if is_accepted {
            match cluster.demand::<GetRemovalProgress>(&target).await? {
                progress if progress.state == ProgressState::Done => break,
                progress => format!("{progress:?}"),
            }
        } else {
            let request = ChangeRequest {
                force: removal == Removal::Forced && !has_hurried,
                confirmed: true,
                ..change(target)
            };
            let answer = cluster.insist::<Remove>(&request).await?;
            is_accepted =
                answer.as_ref().is_ok_and(|report| report.applied) || is_leaving(cluster, target);
            format!("{answer:?}")
        };
        if began.elapsed() > CONVERGE_TIMEOUT || cluster.has_failed() {
            return Err(format!("liveness: {target:?} is not removed: {obstacle}"));
        }
        if began.elapsed() > PATIENCE && !has_hurried {
            has_hurried = true;
            cluster.hurry().await?;
        }
        sleep(up_to(&[100, 2000], random)).await;
    }
    if !cluster.is_removed(target) {
        return Err(format!(
            "the removal of {target:?} is reported as done too early"
        ));
    }
    Ok(())
}

/// Drains and removes the member that is lost.
pub async fn remove_lost(cluster: &Cluster, lost: u16, random: &mut Random) -> Result<(), String> {
    if cluster.is_removing_lost.replace(true) {
        return Ok(());
    }
    control::record_fault(
        Fault::Operator,
        &format!("the lost member {lost} is drained and removed"),
    );
    cluster.demand::<Drain>(&change(target(lost, None))).await?;
    let removal = if random.one_in(3) {
        Removal::Forced
    } else {
        Removal::Plain
    };
    remove(cluster, target(lost, None), removal, random).await?;
    cluster.lost.set(None);
    cluster.is_removing_lost.set(false);
    Ok(())
}

/// Undoes the drains whose commands arrived after their undrain, and removes the members that never started.
pub async fn tidy_up(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    for member in placement::members(&cluster.rows()) {
        let number = member.number;
        let record = member.record;
        let draining = record
            .drives
            .iter()
            .filter(|drive| drive.state() == DriveState::Draining && !drive.is_retired);
        let mut targets: Vec<Target> = draining
            .map(|drive| target(number, Some(drive.number as u16)))
            .collect();
        match record.state() {
            MemberState::Removed => continue,
            MemberState::Joining => {
                remove(cluster, target(number, None), Removal::Plain, random).await?
            }
            MemberState::Draining => targets.push(target(number, None)),
            _ => {}
        }
        for target in targets {
            cluster.demand::<Undrain>(&change(target)).await?;
        }
    }
    Ok(())
}
