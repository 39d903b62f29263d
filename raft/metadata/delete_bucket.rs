//! DeleteBucket, whose emptiness check runs outside apply: an emptied bucket may hold millions of tombstones.
//!
//! The proposer commits a fence in the bucket's record, scans the bucket, and names the fence in its delete command. Any
//! new version or upload clears the fence, and apply then refuses the delete. A fence blocks nothing, so a proposer that
//! crashes leaves nothing to clean up.

use super::{ListQuery, Metadata};
use crate::Result;
use crate::state::command::{AbortUpload, ChangeBucket, DeleteBucket, Kind, Outcome, Setting};
use crate::state::list::Listed;

/// How often the check is repeated when concurrent writes clear the fence.
const ATTEMPTS: usize = 4;
/// Maximum number of uploads that the delete command names. Further ones are aborted before it.
const MAX_UPLOADS: usize = 256;

impl Metadata {
    /// Deletes a bucket that has no versions, with its open uploads.
    ///
    /// # Errors
    /// Those of [`Metadata::commit`], or the store can't be read.
    pub async fn delete_bucket(&self, name: &str) -> Result<Outcome> {
        for _ in 0..ATTEMPTS {
            match self.try_delete_bucket(name).await? {
                Outcome::Overtaken => {}
                outcome => return Ok(outcome),
            }
        }
        Ok(Outcome::Overtaken)
    }

    async fn try_delete_bucket(&self, name: &str) -> Result<Outcome> {
        let setting = Some(Setting::DeleteFence(self.new_data_id().0.into()));
        match self.commit(Kind::ChangeBucket(ChangeBucket { name: name.to_owned(), setting })).await? {
            Outcome::Done => {}
            refused => return Ok(refused),
        }
        // Concurrent deletes share the fence of the first.
        let Some(bucket) = self.bucket(name).await? else { return Ok(Outcome::NoSuchBucket) };
        let query = |max| ListQuery { bucket: name.to_owned(), max, ..ListQuery::default() };
        if !self.list_versions(query(1), None).await?.entries.is_empty() {
            return Ok(Outcome::BucketNotEmpty);
        }
        let fence @ Some(_) = bucket.delete_fence else { return Ok(Outcome::Overtaken) };
        let (mut marker, mut after) = (String::new(), None);
        loop {
            let page = self.list_uploads(ListQuery { marker, ..query(MAX_UPLOADS) }, after).await?;
            let uploads = page.entries.into_iter().filter_map(|entry| match entry {
                Listed::Row(row) => {
                    Some(AbortUpload { bucket: row.bucket, key: row.key, upload_id: row.upload_id })
                }
                Listed::CommonPrefix(_) => None,
            });
            let Some(next) = page.next else {
                let delete = DeleteBucket { name: name.to_owned(), fence, uploads: uploads.collect() };
                return self.commit(Kind::DeleteBucket(delete)).await;
            };
            for upload in uploads {
                if self.known_bucket(name).await?.is_none_or(|bucket| bucket.delete_fence != fence) {
                    return Ok(Outcome::Overtaken);
                }
                self.commit(Kind::AbortUpload(upload)).await?;
            }
            (marker, after) = next;
        }
    }
}
