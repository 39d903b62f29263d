//! The end of a run: a client deletes everything, the nodes crash while they reclaim it, and the space must return.
//!
//! Only versions under a COMPLIANCE retention may stay.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use engine::drives::reserve_for;
use engine::io::sim::{Random, control};
use engine::io::{now, sleep};
use hamster_node::admin::api::{CancelRequest, CancelRewind, ChangeHistory, HistoryRequest};
use raft::state::key::{self, RowKey};
use raft::state::record::{BucketRecord, Record};

use crate::check::blobs::{self, StopState};
use crate::check::{self, each_row, space};
use crate::client::{Request, element, elements, text_of};
use crate::drive::Loss;
use crate::machine::Machine;
use crate::workload::SHARING_BUCKET;
use crate::{metadata, operator};

/// The virtual time within which nodes without faults must reach any expected state.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Takes all nodes of a cluster, which are stopped and have no faults, and leaves them stopped.
///
/// # Errors
/// Something cannot be deleted, or its space does not return.
pub async fn run(machines: &[Rc<Machine>], random: &mut Random) -> Result<(), String> {
    let failed = |why| format!("after everything was deleted: {why}");
    start(machines).await?;
    let locked = delete_everything(&machines[random.index(machines.len())]).await?;

    sleep(Duration::from_millis(random.below(2500))).await;
    for machine in machines {
        machine.power_off(random);
    }
    start(machines).await?;

    for machine in machines {
        eventually(async || check_reclaimed(machine, &locked))
            .await
            .map_err(failed)?;
    }
    wait_for_space(machines).await.map_err(failed)?;

    for machine in machines {
        if !machine.shut_down(CONVERGE_TIMEOUT).await {
            return Err(failed(format!(
                "node {} does not shut down",
                machine.number
            )));
        }
    }
    for machine in machines {
        let left = StopState {
            settled: true,
            clean: true,
        };
        check::stopped_node(machine, None, left)
            .await
            .map_err(failed)?;
    }
    Ok(())
}

/// Ends all that would change a bucket with a history, or its shared blobs, after the clients have stopped: its
/// lifecycle rules, its rewind, and the views that this holds.
///
/// # Errors
/// The node refuses, or a rewind does not end.
pub async fn calm_down(at: &Machine) -> Result<(), String> {
    for (bucket, record) in buckets(at)? {
        if record.history_window_s > 0 || bucket == SHARING_BUCKET {
            let request = || Request::new("DELETE", format!("/{bucket}")).query("lifecycle", "");
            insist(at, &[204], request).await?;
        }
        if record.history_window_s > 0 {
            eventually(async || release_views(at, &bucket).await).await?;
        }
    }
    Ok(())
}

/// Fails until a bucket's rewind has ended by itself, and then gives up its views.
async fn release_views(at: &Machine, bucket: &str) -> Result<(), String> {
    let failed = |error| format!("liveness: the views of {bucket} are not released: {error}");
    let request = HistoryRequest {
        bucket: bucket.to_owned(),
        ..HistoryRequest::default()
    };
    let report = operator::call::<ChangeHistory>(at, &request).await;
    let report = report.map_err(failed)?;
    if let Some(rewind) = report.rewind.filter(|rewind| rewind.is_running) {
        return Err(format!("liveness: a rewind does not end: {rewind:?}"));
    }

    if !report.held_views.is_empty() {
        let request = CancelRequest {
            name: bucket.to_owned(),
            gives_up: true,
        };
        let cancelled = operator::call::<CancelRewind>(at, &request).await;
        cancelled.map_err(failed)?;
    }
    Ok(())
}

fn buckets(at: &Machine) -> Result<Vec<(String, BucketRecord)>, String> {
    let mut buckets = Vec::new();
    each_row(&at.kv(), |row, value| {
        if let RowKey::Bucket(name) = key::decode(row)? {
            buckets.push((name.to_owned(), BucketRecord::from_row(value)?));
        }
        Ok(())
    })?;
    Ok(buckets)
}

/// Repeats an attempt until it succeeds, for as long as nodes without faults may take.
pub async fn eventually<T>(
    mut attempt: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, String> {
    let began = now();
    loop {
        match attempt().await {
            Err(_) if began.elapsed() < CONVERGE_TIMEOUT => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

async fn start(machines: &[Rc<Machine>]) -> Result<(), String> {
    for machine in machines {
        machine.start();
    }
    eventually(
        async || match machines.iter().find(|machine| !machine.is_ready()) {
            Some(machine) => Err(format!(
                "liveness: node {} does not serve: {:?}",
                machine.number,
                control::exit_message(machine.id)
            )),
            None => Ok(()),
        },
    )
    .await
}

/// Repeats a request until it gets one of the `expected` statuses. Returns that, and the body.
async fn insist(
    at: &Machine,
    expected: &[u16],
    request: impl Fn() -> Request,
) -> Result<(u16, String), String> {
    eventually(async || match metadata::call(at, request()).await {
        Some((status, body)) if expected.contains(&status) => Ok((status, body)),
        other => {
            let Request { method, path, .. } = request();
            Err(format!("liveness: {method} {path} gets {other:?}"))
        }
    })
    .await
}

/// Deletes all histories, uploads and versions. Returns the buckets and keys of the versions that are locked.
async fn delete_everything(at: &Machine) -> Result<BTreeSet<(String, String)>, String> {
    let mut locked = BTreeSet::new();
    for (bucket, record) in buckets(at)? {
        if record.history_window_s > 0 {
            end_history(at, &bucket).await?;
        }

        for (key, id) in list(at, &bucket, "uploads", &["Upload"], "UploadId").await? {
            let abort =
                || Request::new("DELETE", format!("/{bucket}/{key}")).query("uploadId", &id);
            insist(at, &[204, 404], abort).await?;
        }

        let kinds = ["Version", "DeleteMarker"];
        for (key, id) in list(at, &bucket, "versions", &kinds, "VersionId").await? {
            if !delete_version(at, &format!("/{bucket}/{key}"), &id).await? {
                locked.insert((bucket.clone(), key));
            }
        }
    }
    Ok(locked)
}

async fn end_history(at: &Machine, bucket: &str) -> Result<(), String> {
    let request = HistoryRequest {
        bucket: bucket.to_owned(),
        window_s: Some(0),
        limit_bytes: None,
        confirmed: true,
    };
    eventually(async || {
        let changed = operator::call::<ChangeHistory>(at, &request).await;
        changed
            .map(drop)
            .map_err(|error| format!("liveness: the history of {bucket} does not end: {error:?}"))
    })
    .await
}

/// Lists the uploads or the versions of a bucket. Returns the key and the element `id` of each entry of these `kinds`.
async fn list(
    at: &Machine,
    bucket: &str,
    listing: &str,
    kinds: &[&str],
    id: &str,
) -> Result<Vec<(String, String)>, String> {
    let id_marker = format!("{}-id-marker", listing.trim_end_matches('s'));
    let mut entries = Vec::new();
    let mut markers: Option<(String, String)> = None;
    loop {
        let request = || {
            let request = Request::new("GET", format!("/{bucket}")).query(listing, "");
            match &markers {
                Some((key, id)) => request.query("key-marker", key).query(&id_marker, id),
                None => request,
            }
        };
        let (_, page) = insist(at, &[200], request).await?;
        for entry in kinds.iter().flat_map(|kind| elements(&page, kind)) {
            entries.extend(text_of(entry, "Key").zip(text_of(entry, id)));
        }

        if element(&page, "IsTruncated") != Some("true") {
            return Ok(entries);
        }
        markers = text_of(&page, "NextKeyMarker").zip(text_of(&page, &format!("Next{id}Marker")));
        if markers.is_none() {
            return Err(format!("a truncated listing has no markers: {page}"));
        }
    }
}

/// Returns false if a retention that nobody can bypass protects the version.
async fn delete_version(at: &Machine, path: &str, id: &str) -> Result<bool, String> {
    let request = |method| Request::new(method, path.to_owned()).query("versionId", id);
    let (status, _) = insist(at, &[204, 403], || request("DELETE")).await?;
    if status == 204 {
        return Ok(true);
    }

    let lift_hold = || {
        let body = b"<LegalHold><Status>OFF</Status></LegalHold>";
        let request = Request {
            body: Rc::from(*body),
            ..request("PUT")
        };
        request.query("legal-hold", "").with_md5()
    };
    insist(at, &[200], lift_hold).await?;
    let bypass = || request("DELETE").header("x-amz-bypass-governance-retention", "true");
    let (status, _) = insist(at, &[204, 403], bypass).await?;
    Ok(status == 204)
}

/// Checks that a node's rows have no blobs but those of `locked` keys, and that it has nothing left to delete.
fn check_reclaimed(machine: &Machine, locked: &BTreeSet<(String, String)>) -> Result<(), String> {
    let kv = machine.kv();
    let mut left = None;
    each_row(&kv, |row, _| {
        let name = key::object_name(row);
        let name = name.map(|name| (name.bucket().to_owned(), name.key().to_owned()));
        left = left.take().or(name.filter(|name| !locked.contains(name)));
        Ok(())
    })?;
    if let Some((bucket, key)) = left {
        return Err(format!("rows of {bucket}/{key} are left"));
    }

    if let Some(blob) = blobs::released(&kv)?.first() {
        return Err(format!("{blob:?} stays in the reclaim queue"));
    }
    if !machine.has_collected_orphans() {
        return Err(format!(
            "node {} does not finish collecting orphans",
            machine.number
        ));
    }
    Ok(())
}

/// Waits until the space of all drives has returned. A store keeps free extents allocated until its disk runs short, so
/// another program takes whatever is free.
async fn wait_for_space(machines: &[Rc<Machine>]) -> Result<(), String> {
    let returned = eventually(async || {
        let mut result = Ok(());
        for machine in machines {
            // A damaged segment stays for the operator.
            let drives = machine.drives().into_iter();
            for drive in drives.filter(|drive| drive.loss.get() == Loss::None) {
                let checked = space::check(&machine.kv(), &drive);
                let left_bytes = reserve_for(machine.setup.disk_bytes);
                control::fill_disk(drive.disk, checked.is_err().then_some(left_bytes));
                result =
                    result.and(checked.map_err(|why| format!("node {}: {why}", machine.number)));
            }
        }
        result
    });
    returned.await
}
