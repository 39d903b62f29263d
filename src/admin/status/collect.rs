//! Builds the status report from this node's counters and the reports of its peers.

use engine::ids::NodeId;
use engine::io::{self, Fallback, spawn};
use engine::transport::wire;
use hdrhistogram::Histogram;
use prost::Message;
use raft::state::record;

use super::{
    ClassLatency, Core, DiskFault, Encryption, IoBackend, Member, MemberRole, MemberState, NamedCount, Raft,
    Status,
};
use crate::admin::Admin;
use crate::admin::api::{GetStatus, Operation, StatusRequest};
use crate::cluster::RpcResult;
use crate::cluster::peer_pool::PeerPool;
use crate::config::master_keys::format_fingerprint;
use crate::identity::NodeRecord;
use crate::telemetry::metrics::{CoreStats, Latency, StatsRegistry, StatsWindow};

/// Handles [`GetStatus`].
pub async fn get(admin: &Admin, request: StatusRequest) -> RpcResult<Status> {
    Ok(gather(&admin.record, &admin.stats, members(&admin.peers, !request.local_only).await))
}

/// Returns the members as this node sees them. With `fetch`, includes the own status of each peer that responds in time.
pub async fn members(peers: &PeerPool, fetch: bool) -> Vec<Member> {
    let start_call = |member: record::Member| {
        let is_called = fetch && member.number != peers.number() && peers.cluster.is_reachable(member.number);
        let call = is_called.then(|| {
            let (dialler, record) = (peers.dialler(), member.record.clone());
            let request =
                wire::encode(GetStatus::KIND, |out| StatusRequest { local_only: true }.encode_raw(out));
            spawn(async move { dialler.call(&record, &request, GetStatus::KIND + 1).await })
        });
        (member, call)
    };
    let calls: Vec<_> = peers.members().into_iter().map(start_call).collect();
    let mut members = Vec::with_capacity(calls.len());
    for (record::Member { number, record }, call) in calls {
        let status = match call {
            Some(call) => call.await.and_then(Result::ok).map(Box::new),
            None => None,
        };
        let state = match record.state() {
            record::MemberState::Joining => MemberState::Joining,
            record::MemberState::Active => MemberState::Active,
            record::MemberState::Out => MemberState::Out,
            record::MemberState::Draining => MemberState::Draining,
            record::MemberState::Removed => continue,
        };
        let disk_fault = peers.cluster.disk_fault(number).map(|fault| match fault {
            io::DiskFault::Hung => DiskFault::Hung,
            io::DiskFault::Failing => DiskFault::Failing,
        });
        members.push(Member {
            node_id: NodeId(record.node_id.to_bytes()).to_string(),
            state: state.into(),
            public_key: hex::encode(&record.public_key),
            name: record.name,
            listen: record.address,
            host: record.host,
            zone: record.zone,
            capacity_bytes: record.capacity_bytes,
            role: MemberRole::Learner.into(),
            number: number.into(),
            version: record.version,
            reachable: peers.cluster.is_reachable(number),
            disk_fault: disk_fault.map(Into::into),
            status,
        });
    }
    members
}

/// Builds this node's status. `members` is empty until the Raft group has started; then only this node is listed.
fn gather(record: &NodeRecord, registry: &StatsRegistry, mut members: Vec<Member>) -> Status {
    let (raft, keys) = (registry.raft(), registry.keys());
    if members.is_empty() {
        members.push(Member {
            node_id: record.node_id().to_string(),
            name: record.node_name.clone(),
            listen: record.listen.clone(),
            host: record.host.clone(),
            zone: record.zone.clone(),
            capacity_bytes: record.capacity_bytes,
            number: record.number().into(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            reachable: true,
            ..Member::default()
        });
    }
    for member in &mut members {
        let number = Some(u64::from(member.number));
        let is_voter = raft.voters.iter().any(|voter| Some(*voter) == number);
        let follower = if is_voter { MemberRole::Voter } else { MemberRole::Learner };
        member.set_role(if raft.leader == number { MemberRole::Leader } else { follower });
    }
    Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: record.cluster_id().to_string(),
        cluster_name: record.cluster_name.clone(),
        number: record.number().into(),
        uptime_ms: registry.uptime().as_millis() as u64,
        waits_for: registry.waits_for(),
        warnings: registry.health().warnings,
        io: if Fallback::Epoll.is_enabled() { IoBackend::Epoll } else { IoBackend::IoUring }.into(),
        members,
        cores: (0..registry.cores())
            .filter_map(|core| registry.window(core).map(|span| core_status(core, &span)))
            .collect(),
        raft: Some(Raft {
            state: raft.state.into(),
            term: raft.term,
            last_log: raft.last_log,
            committed: raft.committed,
            applied: raft.applied,
            snapshot: raft.snapshot,
        }),
        encryption: keys.record.map(|record| Encryption::new(record, keys.pending_blobs)),
        master_keys: keys.held.into_iter().map(format_fingerprint).collect(),
    }
}

fn core_status(core: u16, snapshots: &StatsWindow) -> Core {
    let latest = &*snapshots.latest;
    let zero = CoreStats::default();
    let earlier = snapshots.earlier.as_deref().unwrap_or(&zero);
    // Without an earlier snapshot the window begins with the process.
    let window = snapshots.earlier.as_ref().map_or(latest.total, |earlier| latest.at - earlier.at);
    let seconds = window.as_secs_f64().max(1e-3);
    let rate = |now: u64, then: u64| now.saturating_sub(then) as f64 / seconds;

    let mut all: Option<Histogram<u64>> = None;
    let mut classes = Vec::new();
    for latency in &latest.latency {
        let recent = since(latency, earlier);
        classes.push(ClassLatency {
            class: latency.class.to_owned(),
            requests_per_second: recent.len() as f64 / seconds,
            p50_us: recent.value_at_quantile(0.5),
            p99_us: recent.value_at_quantile(0.99),
        });
        match &mut all {
            Some(all) => drop(all.add(&recent)),
            None => all = Some(recent),
        }
    }
    let quantile = |at: f64| all.as_ref().map_or(0, |all| all.value_at_quantile(at));
    let total = latest.total.saturating_sub(earlier.total).as_secs_f64();
    let busy = latest.busy.saturating_sub(earlier.busy).as_secs_f64();
    Core {
        core: u32::from(core),
        requests_per_second: rate(request_count(latest), request_count(earlier)),
        bytes_in_per_second: rate(latest.bytes_in, earlier.bytes_in),
        bytes_out_per_second: rate(latest.bytes_out, earlier.bytes_out),
        p50_us: quantile(0.5),
        p99_us: quantile(0.99),
        utilization: if total > 0.0 { (busy / total).min(1.0) } else { 0.0 },
        connections: latest.connections_open,
        queues: named(&latest.queues),
        segments: named(&latest.segments),
        live_bytes: latest.live_bytes,
        dead_bytes: latest.dead_bytes,
        requests_total: request_count(latest),
        repair_pending_blobs: latest.repair.pending.blobs,
        repair_pending_bytes: latest.repair.pending.bytes,
        repaired_bytes_per_second: rate(latest.repair.repaired.bytes, earlier.repair.repaired.bytes),
        degraded_blobs: latest.repair.degraded.blobs,
        degraded_bytes: latest.repair.degraded.bytes,
        critical_blobs: latest.repair.critical.blobs,
        critical_bytes: latest.repair.critical.bytes,
        classes,
    }
}

/// Returns the latencies that a class has recorded since an earlier snapshot.
fn since(latency: &Latency, earlier: &CoreStats) -> Histogram<u64> {
    let mut recent = latency.histogram.clone();
    if let Some(before) = earlier.latency.iter().find(|before| before.class == latency.class)
        && recent.subtract(&before.histogram).is_err()
    {
        // The histograms are incompatible: fall back to all latencies since the start.
        recent.clone_from(&latency.histogram);
    }
    recent
}

fn request_count(stats: &CoreStats) -> u64 {
    stats.requests.iter().map(|request| request.count).sum()
}

fn named(pairs: &[(&'static str, u64)]) -> Vec<NamedCount> {
    pairs.iter().map(|(name, count)| NamedCount { name: (*name).to_owned(), count: *count }).collect()
}

#[cfg(test)]
mod tests;
