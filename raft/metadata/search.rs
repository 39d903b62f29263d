//! Searches among the versions of one key. A request makes these searches before it proposes a command.
//!
//! A key may have any number of versions and tombstones. The searches therefore run in chunks on the scanning threads,
//! where they delay no write, and apply itself steps through at most
//! [`VERSIONS_WALKED_MAX`](crate::limits::VERSIONS_WALKED_MAX) versions.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::Metadata;
use crate::Result;
use crate::limits::VERSIONS_SEARCHED_MAX;
use crate::state::key::{self, Name, RowKey};
use crate::state::kv::{Reader, ScanBudget};
use crate::state::read::{self, UploadState};
use crate::state::record::{Bytes16, Record, VersionRecord};

impl Metadata {
    /// Finds the place of a replicated version with this `id` among a key's versions, and returns the id of the next
    /// newer version. Returns `None` if the next newer version is the key's newest, or if the key already has the
    /// replicated version. The search begins at `hint` if that version exists and is newer than `id`.
    ///
    /// # Errors
    /// Fails if the bucket name or the key is invalid, if no leader responds, or if the store cannot be read.
    pub async fn next_newer_version(
        &self,
        bucket: &str,
        key: &str,
        id: Bytes16,
        hint: Option<Bytes16>,
    ) -> Result<Option<Bytes16>> {
        let name = Name::new(bucket, key)?;
        let own_row = name.version(id);
        let mut hinted_row = hint
            .filter(|hint| *hint > id)
            .map(|hint| name.version(hint));
        let mut start = name.newest();
        let mut newer = None;

        self.scan_latest(move |view| {
            if view.get(&own_row)?.is_some() {
                return Ok(Some(None));
            }
            if let Some(row) = hinted_row.take()
                && view.get(&row)?.is_some()
            {
                start = row;
            }

            let resume = ScanBudget::default().scan(view, &start, &own_row, &mut |row, _| {
                if let RowKey::Version(_, id) = key::decode(row)? {
                    newer = Some(id);
                }
                Ok(ControlFlow::Continue(()))
            })?;
            let Some(resume) = resume else {
                return Ok(Some(newer));
            };
            start = resume;
            Ok(None)
        })
        .await
    }

    /// Returns the state of an upload. Returns `None` if the upload is not in progress, and none of the key's newest
    /// [`VERSIONS_SEARCHED_MAX`] versions resulted from completing it.
    ///
    /// # Errors
    /// Fails if the bucket name or the key is invalid, if no leader responds, or if the store cannot be read.
    pub async fn upload_state(
        &self,
        bucket: &str,
        key: &str,
        id: Bytes16,
    ) -> Result<Option<UploadState>> {
        if let Some(upload) = self.upload(bucket, key, id).await? {
            return Ok(Some(UploadState::Open(Arc::unwrap_or_clone(upload))));
        }

        let mut start = Name::new(bucket, key)?.newest();
        let end = key::prefix_end(&start);
        let bucket = bucket.to_owned();
        let key = key.to_owned();
        let mut versions_left = VERSIONS_SEARCHED_MAX;

        self.scan_latest(move |view| {
            let mut completed = None;
            let resume = ScanBudget::default().scan(view, &start, &end, &mut |_, value| {
                let version = VersionRecord::from_row(value)?;
                versions_left -= 1;
                if version.upload_id == Some(id) {
                    completed = Some(version);
                }
                if completed.is_some() || versions_left == 0 {
                    return Ok(ControlFlow::Break(()));
                }
                Ok(ControlFlow::Continue(()))
            })?;
            if let Some(resume) = resume {
                start = resume;
                return Ok(None);
            }

            let Some(row) = completed else {
                return Ok(Some(None));
            };
            let version = read::with_blobs(view, Name::new(&bucket, &key)?, row)?;
            Ok(Some(Some(UploadState::Completed(version))))
        })
        .await
    }
}
