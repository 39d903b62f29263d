//! Replicates to a server other than Hamster.
//!
//! Such a server chooses its own version ids, and the last copy to arrive becomes its current object. So each copy
//! carries its original's version id in its user metadata. Hamster's ids increase with time, which allows comparing
//! ages:
//!
//! - A version that is newer than the replica's last object is appended.
//! - An older version is appended only if the replica has no copy of it. The replicator then appends the current
//!   version again, so that it stays current.

use hamster_client::copier::client::{Failure, Result, header};
use hamster_client::copier::copy::ENCRYPTION;
use hamster_client::copier::copy_mode::{CopyMode, ENCRYPTED_HEADER, ORIGINAL_ID_HEADER};
use hamster_client::copier::listing::Lister;
use hamster_client::copier::remote::{Absence, Head, RemoteBucket};
use hamster_node::changes::versions::{NULL, Version};
use raft::state::record::{Bytes16, VersionSummary};
use s3::http::time::parse_http_date;
use ureq::http::HeaderMap;

use super::{CopyTask, IGNORES_ENCRYPTION, PAGES_MAX, not_encrypted};

/// An object of the replica.
struct Object {
    version: Version,
    /// The version id of the object's original; `None` if replication did not write the object.
    original: Option<Bytes16>,
    /// Whether the server ignored the request to encrypt the object.
    lacks_encryption: bool,
}

impl Object {
    /// Parses the response to a HEAD. Fails if the size or the time is missing, because guessing them could cause a
    /// newer object to be replaced.
    fn of(headers: &HeaderMap) -> Result<Object> {
        let text = |name| header(headers, name).unwrap_or_default();
        let size = text("content-length").parse().ok();
        let modified_s = parse_http_date(text("last-modified").as_bytes());
        let (Some(size), Some(modified_s)) = (size, modified_s) else {
            return Err(Failure::Invalid(
                "the replica has described an object without a valid Content-Length or \
                 Last-Modified: check any proxy in front of it"
                    .to_owned(),
            ));
        };

        Ok(Object {
            version: Version {
                id: header(headers, "x-amz-version-id")
                    .unwrap_or(NULL)
                    .to_owned(),
                modified_ms: modified_s * 1000,
                size,
                etag: text("etag").trim_matches('"').to_owned(),
                ..Version::default()
            },
            original: Bytes16::from_hex(text(ORIGINAL_ID_HEADER)),
            lacks_encryption: headers.contains_key(ENCRYPTED_HEADER)
                && !headers.contains_key(ENCRYPTION),
        })
    }

    fn is_copy_of(&self, original: &VersionSummary) -> bool {
        self.original == Some(original.version_id) && self.version.size == original.size
    }

    /// Whether the object has this version's bytes, but was written by another tool, for example to seed the replica.
    fn has_bytes_of(&self, original: &VersionSummary) -> bool {
        self.original.is_none()
            && self.version.size == original.size
            && self.version.etag == original.etag()
    }
}

/// Whether the headers of an object at the replica describe a copy of this version.
pub(super) fn describes_copy(headers: &HeaderMap, original: &VersionSummary) -> Result<bool> {
    let object = Object::of(headers)?;
    Ok(object.is_copy_of(original) || object.has_bytes_of(original))
}

/// The newest versions of a key at the replica.
#[derive(Default)]
struct NewestVersions {
    /// The last object.
    object: Option<Object>,
    /// The last delete marker, if it hides that object.
    marker: Option<Version>,
}

/// One key of the replica.
struct Key<'a> {
    replica: RemoteBucket<'a>,
    key: &'a str,
}

impl Key<'_> {
    fn lister(&self) -> Lister<'_> {
        Lister::new(self.replica.client, self.replica.name, true).within_pages(PAGES_MAX)
    }

    fn head(&self, version: &Version) -> Result<Object> {
        let Head::Object(headers) =
            self.replica
                .head(self.key, Some(version), Absence::Presumed)?
        else {
            return Err(Failure::Transport(
                "the replica has listed a version, but then reported that it does not exist"
                    .to_owned(),
            ));
        };
        Ok(Object {
            version: version.clone(),
            ..Object::of(&headers)?
        })
    }

    /// Returns the key's last object, and the marker that hides it. With [`Absence::Presumed`], a 404 counts as a key
    /// without versions, although it may be a delete marker that the server does not report as one.
    fn newest(&self, absence: Absence) -> Result<NewestVersions> {
        match self.replica.head(self.key, None, absence)? {
            Head::Object(headers) => {
                let object = Some(Object::of(&headers)?);
                return Ok(NewestVersions {
                    object,
                    marker: None,
                });
            }
            Head::Nothing if absence == Absence::Presumed => return Ok(NewestVersions::default()),
            _ if !self.replica.is_versioned => return Ok(NewestVersions::default()),
            Head::Nothing | Head::Marker => {}
        }

        // A HEAD does not show what a delete marker hides, so list the newest versions.
        let newest = self.lister().newest_of(self.key)?;
        let object = newest.iter().rfind(|version| !version.is_marker);
        Ok(NewestVersions {
            object: object.map(|version| self.head(version)).transpose()?,
            marker: newest.last().filter(|version| version.is_marker).cloned(),
        })
    }

    /// Returns the versions that may be copies of an original. Those with the original's ETag come first, and each
    /// group is ordered newest first.
    fn candidates(&self, original: &VersionSummary) -> Result<Vec<Version>> {
        let mut versions = self.lister().versions_of(self.key)?;
        versions.retain(|version| !version.is_marker && version.size == original.size);
        versions.reverse();
        let etag = original.etag();
        versions.sort_by_key(|version| version.etag != etag);
        Ok(versions)
    }

    fn search(&self, original: &VersionSummary) -> Result<Option<Object>> {
        for candidate in self.candidates(original)? {
            let object = self.head(&candidate)?;
            if object.is_copy_of(original) || object.has_bytes_of(original) {
                return Ok(Some(object));
            }
        }
        Ok(None)
    }
}

/// Copies a version or a delete marker, or updates its existing copy. Returns whether the replica was changed.
pub(super) fn copy(task: &CopyTask<'_>) -> Result<bool> {
    let replica = task.copier.target;
    let key = Key {
        replica,
        key: task.key,
    };
    let original = VersionSummary::from(task.record);

    let absence = if task.is_new && !original.is_delete_marker {
        Absence::Presumed
    } else {
        Absence::Confirmed
    };
    let NewestVersions { object, marker } = key.newest(absence)?;
    if original.is_delete_marker && (object.is_none() || marker.is_some()) {
        return Ok(false);
    }

    if let Some(last) = object {
        // The replica's last object may be newer than this version: either it is the copy of a later version, or it is
        // foreign, which means that replication did not write it.
        let is_late = last.original > Some(original.version_id);
        // A client may have written a foreign object at the replica during a failover.
        let is_foreign_and_newer =
            last.original.is_none() && last.version.modified_ms > task.version.modified_ms;
        let is_hidden_wrongly = task.is_restored && marker.is_some();
        let is_superseded = is_late || (is_foreign_and_newer && task.record.newer.is_some());
        if (original.is_delete_marker && is_superseded) || (is_late && !replica.is_versioned) {
            return Ok(false);
        }

        // If the replica already has a copy, as its last object or as an older version, only update that copy. An
        // object with which another tool has seeded the replica counts as a copy too.
        let is_visible_seed = marker.is_none() && last.has_bytes_of(&original);
        if !original.is_delete_marker
            && !is_hidden_wrongly
            && (last.is_copy_of(&original) || is_visible_seed)
        {
            return update(task, &last);
        }
        if (is_late || is_foreign_and_newer)
            && replica.is_versioned
            && !original.is_delete_marker
            && let Some(copy) = key.search(&original)?
        {
            return update(task, &copy);
        }

        if is_foreign_and_newer {
            return Err(Failure::Invalid(
                "its copy would replace a newer object that replication did not write: copy that object to this \
                 bucket, or delete it at the replica"
                    .to_owned(),
            ));
        }
    }

    // Servers other than Hamster reject a retention that has expired.
    let attributes = task.attributes.clone().without_ended_retention();
    let id = original.version_id.to_hex();
    task.send(&attributes, CopyMode::Plain { original_id: &id })?;
    Ok(true)
}

/// Like [`CopyTask::update`], but does not fail merely because the server does not support tags. Fails if the copy
/// should be encrypted but is not.
fn update(task: &CopyTask<'_>, copy: &Object) -> Result<bool> {
    let is_changed = match task.update(&copy.version) {
        Err(failure) if failure.status() == Some(501) && task.record.lock.is_none() => false,
        result => result?,
    };
    if task.needs_encryption && copy.lacks_encryption {
        return Err(not_encrypted(IGNORES_ENCRYPTION));
    }
    Ok(is_changed)
}

/// Deletes the copies of a version. Returns whether there were any.
pub(super) fn delete(
    replica: RemoteBucket<'_>,
    key: &str,
    deleted: &VersionSummary,
) -> Result<bool> {
    let key = Key { replica, key };
    let mut copies = Vec::new();
    if deleted.is_delete_marker {
        // A marker cannot carry its original's id, so it can be identified only if it is current and hides an older
        // object.
        let NewestVersions { object, marker } = key.newest(Absence::Confirmed)?;
        if object.is_some_and(|object| object.original < Some(deleted.version_id)) {
            copies.extend(marker);
        }
    } else if replica.is_versioned {
        for candidate in key.candidates(deleted)? {
            if key.head(&candidate)?.is_copy_of(deleted) {
                copies.push(candidate);
            }
        }
    } else if let Some(object) = key
        .newest(Absence::Confirmed)?
        .object
        .filter(|object| object.is_copy_of(deleted))
    {
        copies.push(object.version);
    }

    for copy in &copies {
        if deleted.is_hold_off {
            replica.release_hold((key.key, copy), None)?;
        }
        replica.delete((key.key, copy), None)?;
    }
    Ok(!copies.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_needs_a_size_and_a_time() {
        let mut headers = HeaderMap::new();
        headers.insert("content-length", "7".parse().unwrap());
        headers.insert(
            "last-modified",
            "Thu, 01 Jan 1970 00:00:05 GMT".parse().unwrap(),
        );
        let version = Object::of(&headers).unwrap().version;
        assert_eq!((version.size, version.modified_ms), (7, 5000));
        for name in ["content-length", "last-modified"] {
            let mut incomplete = headers.clone();
            incomplete.remove(name);
            assert!(Object::of(&incomplete).is_err(), "{name}");
        }
    }
}
