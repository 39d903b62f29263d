//! Builds the status report from the census, this node's counters and the reports of its peers.
//! Reads no rows.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::drives::{DriveStatus, Integrity, IoSource};
use engine::ids::NodeId;
use engine::io::{Backend, spawn_urgent, timeout, unix_ms};
use engine::placement::layout::{Layout, LayoutDrive, Policy, Role};
use engine::placement::plan::{Condition, Reason, Topology};
use engine::placement::redundancy::{Redundancy, State};
use engine::placement::{DriveId, Profile};
use engine::transport::{peer_health, wire};
use futures_lite::future;
use prost::Message;
use raft::state::record;

use super::{classes, cores, tolerance};
use crate::admin::api::{GetStatus, ProtobufOperation, StatusRequest};
use crate::admin::{Admin, Monitoring};
use crate::cluster::RpcResult;
use crate::config::master_keys::format_fingerprint;
use crate::health::report::{
    ClassUse, Data, DiskFault, Drive, DriveCounts, DriveState, Encryption, HistoryTotals,
    IoBackend, Job, LinkFault, Member, MemberRole, MemberState, MetadataStatus, Pending, Raft,
    Rule, Status, TargetLoad, Tolerates, WritePath,
};
use crate::health::{StopIntent, dead_drive_step, verdict};
use crate::telemetry::stats::HistoryStats;
use crate::telemetry::stats::JobStats;
use crate::text::eta_seconds;

/// How long `status` waits for a quorum before it reports counts that may be stale.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Each peer's report about itself, by member number.
type Reports = BTreeMap<u16, Status>;

/// Handles [`GetStatus`].
pub async fn get(admin: &Admin, request: StatusRequest) -> RpcResult<Status> {
    let status = if request.local_only {
        local(admin)
    } else {
        with_current_counts(admin).await
    };
    Ok(Status {
        cores: cores::all(&admin.monitoring.stats),
        ..status
    })
}

/// Returns the report without querying other nodes. Its counts are about a second old, and it lists no cores.
pub fn local(admin: &Admin) -> Status {
    build(
        admin,
        &admin.peers.cluster.topology(),
        &admin.monitoring.stats.redundancy(),
        None,
        has_quorum(admin),
    )
}

/// Returns the report, with the report of each peer that responds in time. Its counts are about a second old.
pub async fn with_peers(admin: &Admin) -> Status {
    let reports = ask_peers(admin).await;
    build(
        admin,
        &admin.peers.cluster.topology(),
        &admin.monitoring.stats.redundancy(),
        Some(reports),
        has_quorum(admin),
    )
}

/// Returns the report, with the report of each peer that responds in time. If a quorum responds in time, its counts
/// include every acknowledged change.
pub async fn with_current_counts(admin: &Admin) -> Status {
    let current = async {
        if !admin.start.is_open() {
            return None;
        }
        timeout(BARRIER_TIMEOUT, admin.current_topology())
            .await
            .ok()?
            .ok()
    };
    let (current, reports) = future::zip(current, ask_peers(admin)).await;

    let is_current = current.is_some();
    // The layout, and with it the census, may have changed while the peers were being queried.
    let current = current.filter(|topology| admin.is_current(topology));
    let mut topology = current.unwrap_or_else(|| admin.peers.cluster.topology());

    apply_reports(&mut topology, &reports);
    let redundancy = admin.repair.calculator.assess(&topology).await;
    build(admin, &topology, &redundancy, Some(reports), is_current)
}

fn has_quorum(admin: &Admin) -> bool {
    admin.start.is_open() && admin.group.stats().unavailable.is_none()
}

async fn ask_peers(admin: &Admin) -> Reports {
    let peers = &admin.peers;
    let mut calls = Vec::new();
    for record::Member { number, record } in peers.members() {
        if number == peers.number() || !peers.cluster.is_reachable(number) {
            continue;
        }

        let dialler = peers.dialler();
        let request = StatusRequest { local_only: true };
        let message = wire::encode(GetStatus::KIND, |out| request.encode_raw(out));
        let call =
            spawn_urgent(async move { dialler.call(&record, &message, GetStatus::KIND + 1).await });
        calls.push((number, call));
    }

    let mut reports = Reports::new();
    for (number, call) in calls {
        if let Some(Ok(report)) = call.await {
            reports.insert(number, report);
        }
    }
    reports
}

/// Returns what a drive's own node has reported about the drive.
fn reported_drive(reports: &Reports, id: DriveId) -> Option<&Drive> {
    let owner = reports
        .get(&id.node())?
        .members
        .iter()
        .find(|member| member.number == u32::from(id.node()))?;
    owner
        .drives
        .iter()
        .find(|drive| drive.number == u32::from(id.number()))
}

/// Adds the faults that peers have reported about their drives, which this node may not have
/// received over the peer links yet.
fn apply_reports(topology: &mut Topology, reports: &Reports) {
    for (drive, condition) in topology
        .layout
        .drives()
        .iter()
        .zip(&mut topology.conditions)
    {
        if matches!(condition, Condition::Down | Condition::Faulty) {
            continue;
        }
        let Some(drive_report) = reported_drive(reports, drive.id) else {
            continue;
        };

        if drive_report.fault.is_some() {
            *condition = if drive_report.fault() == DiskFault::Missing {
                Condition::Down
            } else {
                Condition::Faulty
            };
        } else if drive_report.opening {
            *condition = Condition::Opening;
        } else if !drive_report.verified && !topology.unverified.contains(&drive.id) {
            topology.unverified.push(drive.id);
        }
    }
}

fn build(
    admin: &Admin,
    topology: &Topology,
    redundancy: &Redundancy,
    reports: Option<Reports>,
    is_current: bool,
) -> Status {
    let record = &admin.record;
    let Monitoring { stats, health, .. } = &admin.monitoring;
    let raft = admin.group.stats();
    let keys = stats.keys();
    let asked_peers = reports.is_some();
    let mut reports = reports.unwrap_or_default();

    let mut members = Vec::new();
    for stored_member in known_members(admin) {
        let number = u64::from(stored_member.number);
        let role = if raft.leader == Some(number) {
            MemberRole::Leader
        } else if raft.voters.contains(&number) {
            MemberRole::Voter
        } else {
            MemberRole::Learner
        };
        let drives = drives(admin, &stored_member, topology, redundancy, &reports);
        members.push(Member {
            role: role.into(),
            status: reports.remove(&stored_member.number).map(nested_report),
            ..member(admin, stored_member, drives)
        });
    }

    let mut status = Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: record.cluster_id().to_string(),
        cluster_name: record.cluster_name.clone(),
        number: record.number().into(),
        uptime_ms: stats.uptime().as_millis() as u64,
        lacks_metadata_space: admin.drives().system.lacks_metadata_space(),
        drive_notes: admin.drive_keeper.source.notes().shared_disks,
        suspect_shards: admin.drives().suspects_waiting() as u64,
        io: io_backend().into(),
        data: Data {
            is_current,
            ..data(admin, topology, redundancy, &members)
        },
        members,
        asked_peers,
        generation: admin.metadata.generation(),
        is_recovering: admin.metadata.settings().is_recovering,
        wants_to_stop: health.stop_intent().is_some(),
        has_reserved_stop: health.stop_intent() == Some(StopIntent::Reserved),
        ca: crate::admin::ca::status(admin),
        metadata: admin
            .start
            .is_open()
            .then(|| MetadataStatus::of(&raft.durability)),
        raft: Some(Raft {
            state: raft.state.into(),
            term: raft.term,
            last_log: raft.last_log,
            committed: raft.committed,
            applied: raft.applied,
            snapshot: raft.snapshot,
            voters: raft.voters.iter().map(|voter| *voter as u32).collect(),
            incoming_voters: raft
                .incoming_voters
                .iter()
                .map(|voter| *voter as u32)
                .collect(),
        }),
        encryption: keys
            .record
            .map(|record| Encryption::new(record, keys.pending_blobs)),
        master_keys: keys.held.into_iter().map(format_fingerprint).collect(),
        jobs: stats
            .jobs()
            .into_iter()
            .map(|stats| job(&record.node_name, stats))
            .collect(),
        ..Status::default()
    };

    let consumers = stats.consumers();
    status.targets = TargetLoad::all(&consumers, admin.moment());
    status.rules = Rule::worst(&consumers, admin.moment());
    status.set_needs(&health.needs());
    status.set_warnings(&health.warnings());
    if asked_peers {
        status.jobs = all_jobs(&status);
    }

    status.data.tolerates = with_quorum_and_metadata(&status, status.data.tolerates);
    let mut classes = std::mem::take(&mut status.data.classes);
    for class in &mut classes {
        class.tolerates = with_quorum_and_metadata(&status, class.tolerates);
    }
    status.data.classes = classes;

    add_drive_steps(&mut status);
    status.health = verdict(&status);
    status
}

/// Adds the recommended next step to each dead drive, for readers who look at the drive rather than at the verdict.
fn add_drive_steps(status: &mut Status) {
    let mut steps = Vec::new();
    for member in &status.members {
        steps.extend(
            member
                .drives
                .iter()
                .map(|drive| dead_drive_step(status, member, drive)),
        );
    }

    let drives = status
        .members
        .iter_mut()
        .flat_map(|member| &mut member.drives);
    for (drive, step) in drives.zip(steps) {
        drive.next_step = step;
    }
}

fn with_quorum_and_metadata(status: &Status, of_blobs: Tolerates) -> Tolerates {
    tolerance::with_metadata(status, tolerance::with_quorum(status, of_blobs))
}

fn io_backend() -> IoBackend {
    match Backend::current() {
        Backend::Glommio => IoBackend::Glommio,
        Backend::IoUring => IoBackend::IoUring,
        Backend::Epoll => IoBackend::Epoll,
    }
}

/// Trims a peer's report for nesting in the cluster's status. Only the peer's own drives are kept, because the status
/// would otherwise list every drive once for each member. Targets and rules are dropped, because all members have the
/// same ones.
fn nested_report(mut report: Status) -> Box<Status> {
    for member in &mut report.members {
        if member.number != report.number {
            member.drives.clear();
        }
    }
    report.targets.clear();
    report.rules.clear();
    Box::new(report)
}

/// Returns the members that have not been removed. Until this node has read its metadata, the list contains only this
/// node.
fn known_members(admin: &Admin) -> Vec<record::Member> {
    let mut members = admin.peers.members();
    let this_node = &admin.record;

    if !members
        .iter()
        .any(|member| member.number == this_node.number())
    {
        let record = record::MemberRecord {
            node_id: this_node.node_id().0.into(),
            name: this_node.node_name.clone(),
            address: this_node.listen.clone(),
            host: this_node.host.clone(),
            zone: this_node.zone.clone(),
            capacity_bytes: this_node.capacity_bytes,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            state: record::MemberState::Joining.into(),
            ..record::MemberRecord::default()
        };
        members.push(record::Member {
            number: this_node.number(),
            record,
        });
    }
    members
}

fn member(
    admin: &Admin,
    record::Member { number, record }: record::Member,
    drives: Vec<Drive>,
) -> Member {
    let state = match record.state() {
        record::MemberState::Joining => MemberState::Joining,
        record::MemberState::Active => MemberState::Active,
        record::MemberState::Out => MemberState::Out,
        record::MemberState::Draining => MemberState::Draining,
        record::MemberState::Leaving | record::MemberState::Removed => MemberState::Leaving,
    };
    let reachable = admin.peers.cluster.is_reachable(number);

    let current_drives = record
        .drives
        .iter()
        .filter(|drive| drive.state() != record::DriveState::Removed);
    let size_bytes = current_drives.map(|drive| record.share_of(drive)).sum();
    let silence = admin.monitoring.last_contacts.elapsed(number);
    let silence = silence.map(|time| time.as_millis() as u64);

    Member {
        node_id: NodeId(record.node_id.to_bytes()).to_string(),
        state: state.into(),
        public_key: hex::encode(&record.public_key),
        name: record.name,
        listen: record.address,
        host: record.host,
        zone: record.zone,
        capacity_bytes: match record.capacity_bytes {
            0 => size_bytes,
            chosen => chosen,
        },
        number: number.into(),
        version: record.version,
        generation: record.generation,
        detached: record.is_detached,
        reachable,
        last_contact_ms: if reachable { Some(0) } else { silence },
        disk_fault: admin.peers.cluster.disk_fault(number).map(fault_number),
        link_fault: admin
            .peers
            .cluster
            .link_fault(number)
            .map(link_fault_number),
        drives,
        ..Member::default()
    }
}

fn fault_number(fault: engine::drives::DiskFault) -> i32 {
    i32::from(match fault {
        engine::drives::DiskFault::Hung => DiskFault::Hung,
        engine::drives::DiskFault::Failing => DiskFault::Failing,
        engine::drives::DiskFault::Missing => DiskFault::Missing,
    })
}

fn write_path_number(path: engine::io::WritePath) -> i32 {
    i32::from(match path {
        engine::io::WritePath::Ring => WritePath::IoUring,
        engine::io::WritePath::Threads => WritePath::Threads,
    })
}

fn link_fault_number(fault: peer_health::LinkFault) -> i32 {
    i32::from(match fault {
        peer_health::LinkFault::Unstable => LinkFault::Unstable,
        peer_health::LinkFault::Slow => LinkFault::Slow,
    })
}

fn drives(
    admin: &Admin,
    member: &record::Member,
    topology: &Topology,
    redundancy: &Redundancy,
    reports: &Reports,
) -> Vec<Drive> {
    let has_both_classes = topology.layout.has_both_classes();
    let mut drives = Vec::new();
    for record in &member.record.drives {
        if record.state() == record::DriveState::Removed {
            continue;
        }

        let id = DriveId::new(member.number, record.number as u16);
        let status = admin.peers.cluster.drive_status(id).unwrap_or_default();
        let stored_shards = redundancy.drives.get(&id).copied().unwrap_or_default();
        let owner_report = match admin.drives().get(id) {
            Some(drive) => Drive {
                held_sweep: drive.held_sweep().map(Into::into),
                ..own_drive(&drive.disk, status)
            },
            None => reported_drive(reports, id).cloned().unwrap_or_default(),
        };

        let state = match topology.layout.drive(id).map(|drive| drive.role) {
            Some(Role::Active) => DriveState::Active,
            Some(Role::Out) => DriveState::Out,
            Some(Role::Draining) | None => DriveState::Draining,
        };

        // A faulty link hides a drive from this node, but does not undo its verification.
        let is_behind_faulty_link = topology.condition(id) == Condition::FaultyLink;
        let verified = topology.is_verified(id)
            || (is_behind_faulty_link && !topology.unverified.contains(&id));
        let class = if has_both_classes {
            topology.layout.drive(id).map(LayoutDrive::effective_class)
        } else {
            record.chosen_class().class()
        };

        // The last ping does not list a drive that was added after it, so such a drive would look missing.
        let is_reported = reported_drive(reports, id).is_some();
        let pinged_fault = status
            .fault
            .filter(|fault| !(is_reported && matches!(fault, engine::drives::DiskFault::Missing)));

        drives.push(Drive {
            number: record.number,
            path: record.path.clone(),
            state: state.into(),
            fault: owner_report.fault.or(pinged_fault.map(fault_number)),
            replaced: record.is_retired,
            verified,
            opening: status.is_opening || owner_report.opening,
            full: status.is_full || owner_report.full,
            slow: status.is_slow || owner_report.slow,
            unstable: status.is_unstable || owner_report.unstable,
            corrupting: status.is_corrupting || owner_report.corrupting,
            capacity_bytes: match owner_report.capacity_bytes {
                0 => member.record.share_of(record),
                measured => measured,
            },
            disk_group: record.file_system,
            class: class.map(|class| class.name().to_owned()),
            // The drive's own figure is up to a second old.
            used_bytes: stored_shards.bytes.max(owner_report.used_bytes),
            shards: stored_shards.blobs,
            ..owner_report
        });
    }
    drives
}

/// Returns the facts about one of this node's drives that no other node knows.
fn own_drive(disk: &engine::drives::Disk, status: DriveStatus) -> Drive {
    let faults = disk.fault_counts();
    let device = disk.device().cloned().unwrap_or_default();
    let micros = |source| {
        disk.latency(source)
            .map(|latency| latency.as_micros() as u64)
    };
    let free_bytes = if status.fault.is_none() {
        disk.free_bytes()
    } else {
        None
    };

    Drive {
        cause: disk.refusal().or(disk.missing_cause().map(str::to_owned)),
        used_bytes: if disk.missing_cause().is_some() {
            0
        } else {
            disk.usage().live_bytes
        },
        // The path of a missing drive may lead to another file system.
        capacity_bytes: if disk.missing_cause().is_some() {
            0
        } else {
            disk.total_bytes()
        },
        opened_percent: status.is_opening.then(|| disk.opened_percent()),
        free_bytes,
        room_bytes: free_bytes.and(status.room_bytes),
        // No file of a missing drive is open.
        write_path: match disk.missing_cause() {
            None => engine::io::write_path_of(disk.path()).map(write_path_number),
            Some(_) => None,
        },
        device: device.name,
        serial: device.serial,
        file_system_id: device.file_system_id,
        counts: Some(DriveCounts {
            read_errors: faults.read_errors,
            write_errors: faults.write_errors,
            corrupt_shards: faults.corrupt_shards,
            slow_operations: faults.slow_operations,
            hangs: faults.hangs,
            read_latency_us: micros(IoSource::Reads),
            write_latency_us: micros(IoSource::Segments),
            recently_corrupt: faults.integrity() != Integrity::Sound,
        }),
        ..Drive::default()
    }
}

fn data(admin: &Admin, topology: &Topology, redundancy: &Redundancy, members: &[Member]) -> Data {
    let totals = admin.metadata.census().totals();
    let settings = admin.metadata.settings();
    let [healthy, misplaced, degraded, critical, unavailable, lost] =
        State::ALL.map(|state| redundancy.count(state).into());
    let [repair, drain, spread, transition, optimize, rebalance] = redundancy.work.map(Into::into);

    let drives = members.iter().flat_map(|member| &member.drives);
    let classes = classes::of(topology, redundancy, members);
    let space = classes::total_space(&topology.layout, members, &classes);

    Data {
        is_current: false,
        // The layout is empty only before a new node has read its metadata.
        accepts_writes: !admin.drives().is_metadata_full()
            && (topology.layout.drives().is_empty() || tolerance::attempts_writes(topology)),
        skips_drives: topology.conditions.contains(&Condition::FaultyLink),
        profile: topology.layout.for_blob(None, None).profile().to_string(),
        cluster_profile: topology.layout.profile().to_string(),
        pinned_profile: settings
            .profile
            .and_then(|pinned| pinned.profile())
            .map(|pinned| pinned.to_string()),
        buckets: totals.buckets,
        objects: totals.objects,
        object_bytes: totals.object_bytes,
        used_bytes: drives.map(|drive| drive.used_bytes).sum(),
        free_bytes: space.free_bytes,
        usable_bytes: space.usable_bytes,
        healthy,
        misplaced,
        degraded,
        critical,
        unavailable,
        lost,
        other_profile: redundancy.other_profile.into(),
        too_narrow: redundancy.too_narrow.into(),
        stuck: redundancy.stuck.into(),
        awaiting_out_delay: redundancy.awaiting_out_delay.into(),
        weaker_default: weaker_default(&topology.layout).map(|profile| profile.to_string()),
        tolerates: redundancy
            .tolerance
            .map_or_else(|| tolerance::of_new_blobs(topology), Into::into),
        pending: Pending {
            repair,
            drain,
            spread,
            optimize,
            rebalance,
            transition,
        },
        classes,
        class_use: class_use(&topology.layout).into(),
        history: history(&admin.monitoring.stats.histories()),
        out_delay_ms: settings.out_delay().as_millis() as u64,
    }
}

fn history(histories: &[HistoryStats]) -> Option<HistoryTotals> {
    const NAMES_MAX: usize = 10;
    let now_s = engine::io::unix_ms() / 1000;
    let names = |applies: &dyn Fn(&HistoryStats) -> bool| {
        let affected = histories.iter().filter(|history| applies(history));
        Vec::from_iter(
            affected
                .take(NAMES_MAX)
                .map(|history| history.bucket.clone()),
        )
    };
    (!histories.is_empty()).then(|| HistoryTotals {
        buckets: histories.len() as u64,
        bytes: histories.iter().map(|history| history.record.bytes).sum(),
        full: names(&|history| history.record.is_full()),
        misdated: names(&|history| history.record.is_ahead_of(now_s)),
        incomplete_rewinds: names(&|history| history.has_incomplete_rewind),
    })
}

fn class_use(layout: &Layout) -> ClassUse {
    if layout.uses_classes() {
        ClassUse::On
    } else if !layout.has_both_classes() {
        ClassUse::OneClass
    } else if layout.policy().uses_classes {
        ClassUse::HostInSeveralZones
    } else {
        ClassUse::Off
    }
}

/// Returns the default profile if an earlier profile is kept in its place.
fn weaker_default(layout: &Layout) -> Option<Profile> {
    layout.policy().kept?;
    let default_policy = Policy {
        kept: None,
        ..layout.policy()
    };
    Some(Layout::new(layout.drives().to_vec(), default_policy).profile())
}

fn job(node: &str, stats: JobStats) -> Job {
    Job {
        name: stats.name.to_owned(),
        running: stats.is_busy,
        done_blobs: stats.done.blobs,
        done_bytes: stats.done.bytes,
        read_bytes: stats.read_bytes,
        written_bytes: stats.written_bytes,
        bytes_per_second: stats.bytes_per_second,
        eta_seconds: None,
        fraction: stats.fraction,
        errors: stats.errors,
        last_error_age_ms: stats
            .last_error
            .as_ref()
            .map(|(_, at_ms)| unix_ms().abs_diff(*at_ms)),
        last_error: stats
            .last_error
            .map(|(error, _)| format!("{node}: {error}")),
    }
}

fn empty_job(name: &str) -> Job {
    Job {
        name: name.to_owned(),
        ..Job::default()
    }
}

/// Sums the jobs of all nodes, and estimates when they will finish. The planner's jobs come first, in order of urgency.
fn all_jobs(status: &Status) -> Vec<Job> {
    let mut jobs = Vec::from(Reason::ALL.map(|reason| empty_job(reason.name())));
    for job in status.all().flat_map(|node| &node.jobs) {
        if let Some(sum) = jobs.iter_mut().find(|sum| sum.name == job.name) {
            sum.add(job);
        } else {
            let mut sum = empty_job(&job.name);
            sum.add(job);
            jobs.push(sum);
        }
    }

    for (job, (_, pending)) in jobs.iter_mut().zip(status.data.pending.by_reason()) {
        job.running |= pending.blobs > 0;
        job.eta_seconds = eta_seconds(pending.bytes, job.bytes_per_second);
    }

    for job in jobs.iter_mut().filter(|job| job.running) {
        if let Some(fraction) = job.fraction {
            let unread = status.data.used_bytes as f64 * (1.0 - fraction);
            job.eta_seconds = eta_seconds(unread as u64, job.bytes_per_second);
        }
    }

    if status.data.classes.is_empty() {
        jobs.retain(|job| job.name != Reason::Transition.name());
    }
    jobs
}

#[cfg(test)]
mod tests;
