//! Implements DeleteBucket. The emptiness check runs outside apply, because an emptied bucket may hold millions of
//! tombstones.
//!
//! The proposer commits a *fence*, a unique id, in the bucket's record. It then scans the bucket, and includes the
//! fence in its delete command. Any new version or upload clears the fence, and apply then refuses the delete. A fence
//! blocks nothing, so a proposer that crashes leaves nothing to clean up.

use engine::io::{now, sleep};

use super::{ListQuery, Metadata};
use crate::Result;
use crate::consensus::debts::Debtor;
use crate::state::audit::Actor;
use crate::state::catalog::list::Listed;
use crate::state::command::{
    AbortUpload, Authority, ChangeBucket, CommandKind, DeleteBucket, HistoryRefusal, Outcome,
    Setting,
};

/// Maximum number of attempts when concurrent writes clear the fence.
const ATTEMPTS: usize = 4;
/// Maximum number of uploads listed in the delete command. Any others are aborted beforehand.
const MAX_UPLOADS: usize = 256;

impl Metadata {
    /// Deletes a bucket that has no versions, together with its open uploads. Every command is submitted under
    /// `authority`, and the audit log attributes the deletion to `actor`.
    ///
    /// # Errors
    /// Fails as [`Metadata::commit`] does, or if the store cannot be read.
    pub async fn delete_bucket(
        &self,
        name: &str,
        authority: &Authority,
        actor: &Actor,
    ) -> Result<Outcome> {
        for _ in 0..ATTEMPTS {
            match self.try_delete_bucket(name, authority, actor).await? {
                Outcome::FenceCleared => {}
                outcome => return Ok(outcome),
            }
        }
        Ok(Outcome::FenceCleared)
    }

    async fn try_delete_bucket(
        &self,
        name: &str,
        authority: &Authority,
        actor: &Actor,
    ) -> Result<Outcome> {
        let setting = Some(Setting::DeleteFence(self.new_data_id().0.into()));
        let set_fence = CommandKind::ChangeBucket(ChangeBucket {
            name: name.to_owned(),
            setting,
        });
        match self.commit(set_fence.under(authority.clone())).await? {
            Outcome::Done => {}
            refused => return Ok(refused),
        }

        // Concurrent deletes share the fence that was set first.
        let Some(bucket) = self.bucket(name).await? else {
            return Ok(Outcome::NoSuchBucket);
        };
        // Apply would also refuse to delete the bucket, but by then some uploads might have been aborted.
        if bucket.keeps_history() {
            return Ok(Outcome::HistoryRefused(HistoryRefusal::HasHistory));
        }

        let query = |max| ListQuery {
            bucket: name.to_owned(),
            max,
            ..ListQuery::default()
        };
        if !self.list_versions(query(1), None).await?.entries.is_empty() {
            return Ok(Outcome::BucketNotEmpty);
        }

        let fence = bucket.delete_fence;
        if fence.is_none() {
            return Ok(Outcome::FenceCleared);
        }

        let mut marker = String::new();
        let mut after = None;
        loop {
            let page = self
                .list_uploads(
                    ListQuery {
                        marker,
                        ..query(MAX_UPLOADS)
                    },
                    after,
                )
                .await?;
            let uploads = page.entries.into_iter().filter_map(|entry| match entry {
                Listed::Row(row) => Some(AbortUpload {
                    bucket: row.bucket,
                    key: row.key,
                    upload_id: row.upload_id,
                }),
                Listed::CommonPrefix(_) => None,
            });
            let uploads: Vec<AbortUpload> = uploads.collect();

            if page.next.is_none() {
                let delete = DeleteBucket {
                    name: name.to_owned(),
                    fence,
                    uploads: uploads.clone(),
                };
                match self
                    .commit_as(
                        actor,
                        CommandKind::DeleteBucket(delete).under(authority.clone()),
                    )
                    .await?
                {
                    // The uploads have more parts than one command may delete. Apply had to read 20,000 rows to find
                    // that out, and a client must not be able to cause that repeatedly. So abort the uploads one by
                    // one, and then try again.
                    Outcome::BucketNotEmpty => {}
                    outcome => return Ok(outcome),
                }
            }

            for upload in uploads {
                // The request passed the throttle only once, but each abort may delete 10,000 parts. So before every
                // abort, wait if the access key has caused too much work in apply (see `Debts`).
                if let Some(key) = authority.keys.first()
                    && let Some(delay) = self.debts().delay(Debtor::named(Some(&key.name)), now())
                {
                    sleep(delay).await;
                }

                if self
                    .known_bucket(name)
                    .await?
                    .is_none_or(|bucket| bucket.delete_fence != fence)
                {
                    return Ok(Outcome::FenceCleared);
                }

                let aborted = self
                    .commit(CommandKind::AbortUpload(upload).under(authority.clone()))
                    .await?;
                if matches!(aborted, Outcome::Stale(_) | Outcome::CredentialsExpired) {
                    return Ok(aborted);
                }
            }

            (marker, after) = page.next.unwrap_or_default();
        }
    }
}
