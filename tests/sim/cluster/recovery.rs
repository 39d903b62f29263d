//! Recovers a settled cluster on one of its nodes, as after the loss of its quorum, and readmits the others with their
//! shards. Often that node lags: the others have restarted and stored objects, which the recovery forgets. Often it has
//! lost its log and its store too, and only one mirror on its drives is left.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::io::sim::{Fault, Random, control};
use engine::io::{sleep, timeout};
use hamster_node::admin::api::{ConfirmRecovery, ConfirmRequest};
use raft::offline::{self, DriveMetadata, RecoveryParams, Sources, TimelineHistory};
use raft::state::command::Join;
use raft::state::kv::{Kv, MemoryKv};
use raft::state::record::Member;

use super::faults::up_to;
use super::{CONVERGE_TIMEOUT, Cluster, Node, mistakes, propose};
use crate::check::availability::RECOVERY;
use crate::check::copies::{self, Listed};
use crate::check::{placement, voters};
use crate::machine::{IncarnationLogFate, Machine};
use crate::workload::write_to_be_lost;
use crate::{drive, metadata};

/// The survivor is not marked out within this time, so none of its shards is rebuilt.
const LAG_MAX: Duration = Duration::from_secs(12);

/// Leaves a cluster of the same nodes, all of which serve. The monitor has stopped.
pub async fn run(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    let survivor = cluster.victim(random);
    control::record_fault(
        Fault::Membership,
        &format!("the cluster is recovered on member {}", survivor.number),
    );
    let others = cluster.others(&survivor, random);
    let had_voters = voters::sets(&cluster.rows())[0].len();
    if had_voters >= 3 && !random.one_in(3) {
        leave_behind(cluster, &survivor, &others, random).await?;
    }
    cluster.is_recovered.set(true);
    cluster.availability.set_servers(Vec::new());
    for node in cluster.nodes() {
        node.power_off(random);
    }
    let mirror = lose_all_but_a_mirror(&survivor, random)?;
    let mut identity = survivor.identity();
    identity.record.timeline = random.number().max(1);
    identity.record.members = Default::default();
    survivor.set_identity(identity);
    if random.one_in(2) {
        let recovery = recreate_group(&survivor, mirror.as_ref());
        let _interrupted = timeout(up_to(&[1, 20, 200], random), recovery).await;
        survivor.power_off(random);
    }
    recreate_group(&survivor, mirror.as_ref()).await?;
    cluster.set_nodes(vec![survivor.clone()]);
    cluster.replicas.take();
    survivor.start();
    cluster.wait_until_ready().await?;
    if let Some(former) = others.first()
        && had_voters > 1
    {
        former.start();
        mistakes::never_serves(former, RECOVERY).await?;
        former.kill();
    }
    for node in others {
        readmit(cluster, &survivor, node).await?;
        cluster.check_data_ids()?;
    }
    let request = ConfirmRequest { confirmed: true };
    cluster.demand::<ConfirmRecovery>(&request).await?;
    cluster
        .availability
        .set_servers(cluster.nodes().iter().map(|node| node.address()).collect());
    cluster.probes.write_some(4).await;
    Ok(())
}

/// Stops the survivor, and lets the others commit entries that it will lack. Those only add objects: an entry that
/// releases or moves a shard would cost data, as it may in a real recovery.
async fn leave_behind(
    cluster: &Cluster,
    survivor: &Node,
    others: &[Rc<Node>],
    random: &mut Random,
) -> Result<(), String> {
    let restarted = &others[0];
    cluster.stop(survivor, random);
    cluster.stop(restarted, random);
    cluster.release(restarted);
    let _cut_short = timeout(
        LAG_MAX,
        write_to_be_lost(&cluster.shared, restarted.address()),
    )
    .await;
    survivor.held.update(|count| count - 1);
    cluster.check_data_ids()
}

/// Mostly deletes the log and the store of a stopped node that has intact mirrors, and then returns one of those.
fn lose_all_but_a_mirror(node: &Node, random: &mut Random) -> Result<Option<Listed>, String> {
    let mut mirrors = copies::listed(&node.drives())?;
    mirrors.retain(|mirror| !mirror.files().is_damaged());
    if mirrors.is_empty() || random.one_in(4) {
        return Ok(None);
    }

    control::record_fault(Fault::WrongDirectory, "only the survivor's drives are left");
    node.delete_log(IncarnationLogFate::Deleted);
    node.set_kv(MemoryKv::new());
    Ok(Some(mirrors.swap_remove(random.index(mirrors.len()))))
}

/// Takes the steps of `hamster recover` on a mirror, or else on the log and the store.
async fn recreate_group(node: &Rc<Node>, mirror: Option<&Listed>) -> Result<(), String> {
    let sources = match mirror {
        Some(mirror) => Sources {
            directories: vec![mirror.directory.clone()],
            master_keys: crate::operator::both_keys(),
            ..Sources::default()
        },
        // After an interruption the log may be gone, and the store has all of it.
        None => Sources {
            stores: vec![Box::new(node.kv().snapshot())],
            directories: vec![Machine::wal_dir()],
            master_keys: crate::operator::both_keys(),
            ..Sources::default()
        },
    };
    let kv = Arc::new(MemoryKv::new());
    let target = kv.clone();
    metadata::offline_step(
        node,
        async move { offline::salvage(sources, &target).await },
    )
    .await?;
    node.set_kv(kv.fork());
    node.delete_log(IncarnationLogFate::Deleted);
    let history = history_after_choice(node).await?;
    let params = RecoveryParams {
        epoch_of_drives: mirror.map_or(0, |mirror| mirror.epoch),
        ..RecoveryParams::default()
    };
    metadata::recreate_group(node, params, history).await
}

/// Returns the history that an operator's command gives a stopped node's new log. It abandons the timelines on the
/// drives.
async fn history_after_choice(node: &Node) -> Result<TimelineHistory, String> {
    let mut history = TimelineHistory::of_timeline(node.identity().record.timeline);
    let drives = Vec::from_iter(node.drives().iter().map(|drive| drive.id));

    metadata::offline_step(node, async move {
        for id in drives {
            // As in the real commands, a drive that cannot be read counts as absent.
            if let Ok(found) = DriveMetadata::read(id.number().into(), &drive::path(id)).await {
                history.abandon_all(found.tips());
            }
        }
        Ok(history)
    })
    .await
}

async fn readmit(cluster: &Cluster, issuer: &Node, node: Rc<Node>) -> Result<(), String> {
    let member = || {
        placement::members(&cluster.rows())
            .into_iter()
            .find(|member| member.number == node.number)
    };
    let token_id = (1000 + u128::from(node.number)).to_be_bytes().into();
    let record = member().map(|member| member.record);
    let join = Join {
        token_id,
        expires_ms: u64::MAX,
        member: record,
        readmit: true,
        ..Join::default()
    };
    let admitted = async {
        while member().is_some_and(|Member { record, .. }| record.is_detached) {
            let _retried = timeout(Duration::from_secs(5), propose(issuer, join.clone())).await;
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(CONVERGE_TIMEOUT, admitted)
        .await
        .map_err(|_| format!("liveness: node {} is not readmitted", node.number))?;
    node.resync(IncarnationLogFate::Deleted);
    node.enrol(issuer, &placement::members(&cluster.rows()));
    let history = history_after_choice(&node).await?;
    let save_history = async move {
        let written = history.write(&Machine::wal_dir()).await;
        written.map_err(|error| raft::Error::Store(error.to_string()))
    };
    metadata::offline_step(&node, save_history).await?;

    node.start();
    cluster.set_nodes([cluster.nodes(), vec![node]].concat());
    cluster.wait_until_ready().await
}
