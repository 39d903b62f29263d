//! Replicates to another Hamster cluster. A copy has its original's version id, so one request finds it, and the
//! replica rejects a second copy of the same version.

use hamster_client::copier::client::{Failure, Result, header};
use hamster_client::copier::copy_mode::CopyMode;
use hamster_client::copier::listing::Lister;
use hamster_client::copier::remote::{Absence, Head, RemoteBucket};
use hamster_node::changes::versions::{NULL, Version};
use hamster_node::limits::LARGE_COPY_BYTES;
use raft::state::record::VersionSummary;
use s3::REPLICA_HEADER;
use s3::http::time::parse_http_date;

use super::CopyTask;

/// What the replica has under a version's id.
#[derive(PartialEq, Eq)]
enum Found {
    Nothing,
    Copy,
    /// A different version with the same id, most likely the replica's own null version.
    Other,
}

fn find(
    replica: RemoteBucket<'_>,
    key: &str,
    version: &Version,
    absence: Absence,
) -> Result<Found> {
    let is_copy = match replica.head(key, Some(version), absence)? {
        Head::Object(headers) => {
            let etag = header(&headers, "etag")
                .unwrap_or_default()
                .trim_matches('"');

            // For a null version, compare the time too, because a different null version may have the same bytes. The
            // time of a deleted version is unknown, and is given as 0.
            let modified_s =
                header(&headers, "last-modified").and_then(|date| parse_http_date(date.as_bytes()));
            let has_same_time = version.id != NULL
                || version.modified_ms == 0
                || modified_s == Some(version.modified_ms / 1000);
            !version.is_marker && etag == version.etag && has_same_time
        }
        Head::Marker => version.is_marker,
        Head::Nothing => return Ok(Found::Nothing),
    };

    Ok(if is_copy { Found::Copy } else { Found::Other })
}

/// Copies a version or a delete marker, or updates its existing copy. Returns whether the replica was changed.
pub(super) fn copy(task: &CopyTask<'_>) -> Result<bool> {
    let version = &task.version;
    let replica = task.copier.target;

    // A new, small version is sent without looking for a copy first. If the replica already has its id, it answers 412.
    let is_worth_looking = !task.is_new || version.size >= LARGE_COPY_BYTES;
    let mut found = Found::Nothing;
    if is_worth_looking {
        found = find(replica, task.key, version, Absence::Presumed)?;
    }

    if found == Found::Nothing {
        let mode = CopyMode::Replica {
            original: task.record,
        };
        match task.send(&task.attributes, mode) {
            Ok(()) => return Ok(true),
            Err(failure) if failure.status() == Some(412) => {
                found = find(replica, task.key, version, Absence::Presumed)?
            }
            Err(failure) => return Err(failure),
        }
    }

    match found {
        Found::Copy if version.is_marker => Ok(false),
        Found::Copy => {
            let is_updated = task.update(version)?;
            // New tags or a restore can undo the expiry of a current version. Check any version that was ever retagged,
            // because an earlier attempt may have changed the copy's tags and then failed.
            let may_be_live_again = (is_updated || task.is_restored || task.record.tagged_ms > 0)
                && task.record.newer.is_none();
            Ok((may_be_live_again && undo_expiry(task)?) || is_updated)
        }
        Found::Other => Err(Failure::Invalid(format!(
            "the replica has another version with the id {}: delete it there",
            version.id
        ))),
        Found::Nothing => Err(Failure::Transport(
            "the replica has changed during the copy".to_owned(),
        )),
    }
}

/// Removes the delete marker with which the replica's own lifecycle rules expired the copy before the version was
/// restored or retagged. The rules add the marker again if the copy is still due to expire. Returns whether there was
/// such a marker.
fn undo_expiry(task: &CopyTask<'_>) -> Result<bool> {
    let replica = task.copier.target;
    if !matches!(
        replica.head(task.key, None, Absence::Confirmed)?,
        Head::Marker
    ) {
        return Ok(false);
    }

    let newest = Lister::new(replica.client, replica.name, true)
        .with_identity(replica.identity)
        .newest_of(task.key)?;
    let Some(marker) = newest
        .last()
        .filter(|last| last.expires(task.record.version_id))
    else {
        return Ok(false);
    };

    replica.delete((task.key, marker), Some((REPLICA_HEADER, "marker")))?;
    Ok(true)
}

/// Deletes the copy of a version. Returns whether there was one.
pub(super) fn delete(
    replica: RemoteBucket<'_>,
    key: &str,
    deleted: &VersionSummary,
    hold_as_of_ms: Option<u64>,
) -> Result<bool> {
    let version = Version::from(deleted);
    if find(replica, key, &version, Absence::Confirmed)? != Found::Copy {
        return Ok(false);
    }

    if deleted.is_hold_off {
        replica.release_hold((key, &version), hold_as_of_ms)?;
    }

    let is_marker = version.is_marker && version.id != NULL;
    match replica.delete((key, &version), is_marker.then_some((REPLICA_HEADER, "marker"))) {
        Ok(()) => Ok(true),
        Err(failure) if failure.status() == Some(403) && version.is_marker && version.id == NULL => {
            Err(Failure::Invalid(
                "a delete marker with the id null was removed, which replication may not do: remove it \
                 at the replica too"
                    .to_owned(),
            ))
        }
        Err(failure) => Err(failure),
    }
}
