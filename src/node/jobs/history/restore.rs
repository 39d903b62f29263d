//! Undoes a batch of a rewind's *differences*, the keys whose current state differs from the view. Normally one command
//! undoes the whole batch, by making the restored objects *share* the blobs of the earlier ones, so no bytes are
//! copied. Any key that the command cannot restore is then retried individually.

use std::time::Duration;

use engine::io::sleep;
use engine::placement::redundancy::State;
use raft::state::catalog::copy::OwnedBlob;
use raft::state::catalog::history::difference::Difference;
use raft::state::catalog::history::rewind::KeyOutcome;
use raft::state::command::{
    BlobSource, CommandKind, KeyToRewind, Outcome, RewindKeys, RewrapKeys, RewrappedKey,
};
use raft::state::generation::SHARING_GENERATION;
use s3::request::encryption::rewrap;

use super::copy::{Copier, Failure, VERSIONING_SUSPENDED, new_version_id};

/// The pauses between the attempts at a key whose bytes cannot be read or written, or whose records keep changing.
const RETRY_DELAYS: [Duration; 3] = [
    Duration::from_millis(100),
    Duration::from_secs(2),
    Duration::from_secs(8),
];

/// The result for a key that has not failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyStatus {
    /// The difference was undone.
    Undone,
    /// The key no longer differs from the view.
    Unchanged,
    /// The key needs a copy of its bytes.
    MustCopy,
}

/// Restores the keys of one rewind.
pub(super) struct Restorer(pub(super) Copier);

impl Restorer {
    /// Undoes as many of the differences as possible with one command. Returns a result for each of them, in order.
    pub(super) async fn share_all(
        &self,
        differences: &[Difference],
    ) -> raft::Result<Vec<Result<KeyStatus, Failure>>> {
        let Copier {
            context, bucket, ..
        } = &self.0;
        let mut results = Vec::from_iter(differences.iter().map(|_| Ok(KeyStatus::MustCopy)));
        if context.metadata.generation() < SHARING_GENERATION {
            return Ok(results);
        }

        let source_of = |difference: &Difference| match &difference.earlier {
            Some(earlier) => BlobSource::all_of(bucket, &difference.key, earlier),
            None => BlobSource::default(),
        };
        let sources: Vec<_> = differences.iter().map(source_of).collect();
        let blobs: Vec<_> = context
            .metadata
            .read_in_background(move |rows| {
                sources.iter().map(|source| source.read(rows)).collect()
            })
            .await?;

        // Do not share a blob that seems unreadable, because the rewind would report success. Only copying the blob
        // shows whether it really is unreadable.
        let topology = context.cluster.topology();
        let is_unreadable = |owned: &OwnedBlob| {
            let state = owned.blob.group().and_then(|it| topology.availability(&it));
            matches!(state, Some(State::Lost | State::Unavailable))
        };
        let mut shareable = Vec::from_iter(0..differences.len());
        shareable.retain(|index| !blobs[*index].iter().any(is_unreadable));

        for owned in shareable.iter().flat_map(|index| &blobs[*index]) {
            self.rewrap_if_retiring(owned).await?;
        }

        let keys = shareable.iter().map(|index| &differences[*index].key);
        for (index, result) in shareable.iter().zip(self.commit(keys).await?) {
            results[*index] = result;
        }
        Ok(results)
    }

    /// Completes the restoration of a key for which [`Restorer::share_all`] returned `result`.
    pub(super) async fn finish(
        &self,
        key: &str,
        mut result: Result<KeyStatus, Failure>,
    ) -> Result<KeyStatus, Failure> {
        if matches!(result, Ok(KeyStatus::MustCopy)) {
            result = self.attempt(key).await;
        }

        for delay in RETRY_DELAYS {
            if !matches!(result, Err(Failure::Transient(_))) {
                break;
            }
            sleep(delay).await;
            result = self.attempt(key).await;
        }
        result
    }

    /// Compares a key with the view again, and undoes the difference in whichever way is possible.
    async fn attempt(&self, key: &str) -> Result<KeyStatus, Failure> {
        let Copier {
            context,
            bucket,
            rewind,
            ..
        } = &self.0;
        let Some(difference) = context.metadata.difference(bucket, key, rewind).await? else {
            return Ok(KeyStatus::Unchanged);
        };
        if difference.overtaken_by.is_some() {
            return Err(Failure::Overtaken);
        }

        let mut results = self.share_all(std::slice::from_ref(&difference)).await?;
        match results.remove(0) {
            Ok(KeyStatus::MustCopy) => {
                engine::reach!("rewind-copies-bytes");
                self.0.undo(&difference).await?;
                Ok(KeyStatus::Undone)
            }
            result => result,
        }
    }

    /// Commits the command for some keys, and returns their results.
    async fn commit(
        &self,
        keys: impl ExactSizeIterator<Item = &String>,
    ) -> raft::Result<Vec<Result<KeyStatus, Failure>>> {
        let count = keys.len();
        if count == 0 {
            return Ok(Vec::new());
        }

        let keys = keys.map(|key| KeyToRewind {
            key: key.clone(),
            version_id: new_version_id(),
        });
        let command = CommandKind::RewindKeys(RewindKeys {
            bucket: self.0.bucket.clone(),
            rewind_id: self.0.rewind.id,
            keys: keys.collect(),
        });

        // If apply rejects the command, the rewind has ended or must halt.
        let Outcome::Rewound(outcomes) = self.0.context.metadata.commit(command).await? else {
            return Ok((0..count).map(|_| Err(Failure::Cancelled)).collect());
        };
        let result_of = |outcome| match outcome {
            KeyOutcome::Restored | KeyOutcome::Deleted => Ok(KeyStatus::Undone),
            KeyOutcome::Unchanged => Ok(KeyStatus::Unchanged),
            KeyOutcome::Refused(Outcome::CannotShare) => Ok(KeyStatus::MustCopy),
            KeyOutcome::Refused(refusal) => Err(refusal.into()),
            KeyOutcome::Overtaken => Err(Failure::Overtaken),
            KeyOutcome::VersioningSuspended => {
                Err(Failure::Refused(VERSIONING_SUSPENDED.to_owned()))
            }
        };
        Ok(outcomes.into_iter().map(result_of).collect())
    }

    /// Rewraps a blob's data key if the retiring master key still wraps it. The key rotation would do this later, but
    /// apply shares a blob only if its key is current.
    async fn rewrap_if_retiring(&self, owned: &OwnedBlob) -> raft::Result<()> {
        let metadata = &self.0.context.metadata;
        let Some(settings) = metadata.encryption() else {
            return Ok(());
        };
        let wrapped_by = owned.blob.key.as_ref().and_then(|key| key.master());
        let Some(retiring) = settings.retiring.filter(|old| wrapped_by == Some(*old)) else {
            return Ok(());
        };

        // If this node is missing a master key, the blob is not rewrapped. Apply then refuses to restore the object,
        // and the rewind reports that.
        let mut blob = owned.blob.clone();
        rewrap(&self.0.keys, settings.master, &mut blob);
        let key = blob.key.filter(|key| key.master() == Some(settings.master));
        let (Some(key), Some(name)) = (key, raft::state::key::object_name(&owned.row)) else {
            return Ok(());
        };

        engine::reach!("rewind-rewraps-a-key");
        let command = RewrapKeys {
            bucket: name.bucket().to_owned(),
            key: name.key().to_owned(),
            row: owned.row.clone(),
            retiring,
            new: RewrappedKey {
                data_id: blob.data_id,
                key: *key,
            },
        };
        let command = CommandKind::RewrapKeys(Box::new(command));
        metadata.commit(command).await.map(drop)
    }
}
