//! Restores one key to its state in a view (the bucket as it was at an earlier second) by copying its bytes. It uses
//! the same commands as a client's CopyObject or DeleteObject.
//!
//! A rewind needs this only while the cluster is below generation 10, or for a blob that has too many owners or too few
//! intact shards. The blobs are copied in their stored form, part by part. The object therefore keeps its ETag and
//! checksum, and a client's encryption key is not needed.

use std::sync::Arc;

use engine::blob::read::BlobReader;
use engine::blob::write::BlobWriter;
use engine::crypto::KeyRing;
use engine::hash::Plan;
use engine::ids::IdGenerator;
use engine::io::{random_u128, unix_ms};
use engine::shard::Durable;
use raft::CancellationToken;
use raft::state::catalog::history::difference::{Difference, DifferenceKind};
use raft::state::command::{
    AbortUpload, Authority, ChangeVersion, CommandKind, CompleteUpload, CompletedPart,
    CreateUpload, DeleteVersion, Outcome, Precondition, PutPart, PutVersion, Selector,
    VersionChange,
};
use raft::state::generation::CALLER_GENERATION;
use raft::state::record::{
    BlobRecord, Bytes16, Checksum, PartRecord, RewindRecord, StorageClass, UploadRecord,
    VersionRecord, Versioning,
};
use s3::request::encryption::{KeyResolver, new_data_key, rewrap};

use crate::jobs::Context;

/// The cause of [`Failure::Refused`] while a bucket's versioning is suspended.
pub(super) const VERSIONING_SUSPENDED: &str = "versioning is suspended";

/// Why a key was not restored.
pub(super) enum Failure {
    /// A client has changed the key since the rewind began.
    Overtaken,
    /// The rewind has ended.
    Cancelled,
    /// The metadata is unavailable. This says nothing about the key, so the rewind must not advance past it.
    Interrupted(raft::Error),
    /// Another attempt may succeed.
    Transient(String),
    /// Apply has rejected the change.
    Refused(String),
}

impl From<raft::Error> for Failure {
    fn from(error: raft::Error) -> Failure {
        match error {
            raft::Error::NoView => Failure::Cancelled,
            raft::Error::Corrupt { .. } => Failure::Refused(error.to_string()),
            other => Failure::Interrupted(other),
        }
    }
}

impl From<engine::Error> for Failure {
    fn from(error: engine::Error) -> Failure {
        Failure::Transient(error.to_string())
    }
}

impl From<Outcome> for Failure {
    fn from(refusal: Outcome) -> Failure {
        match refusal {
            // A lifecycle rule may have caused a conflict, so the key must be compared with the view again.
            Outcome::Conflict
            | Outcome::LayoutChanged
            | Outcome::NotEncrypted
            | Outcome::NoSuchUpload => Failure::Transient(refusal.to_string()),
            _ => Failure::Refused(refusal.to_string()),
        }
    }
}

/// Returns the id for a new version, delete marker or upload.
pub(super) fn new_version_id() -> Bytes16 {
    IdGenerator::new().next(unix_ms(), random_u128()).into()
}

/// Copies the objects of one rewind.
pub(super) struct Copier {
    pub(super) context: Context,
    /// This node's master keys.
    pub(super) keys: Arc<KeyRing>,
    pub(super) bucket: String,
    pub(super) rewind: RewindRecord,
}

impl Copier {
    /// Undoes a difference, unless its key changes meanwhile.
    pub(super) async fn undo(&self, difference: &Difference) -> Result<(), Failure> {
        let key = difference.key.as_str();
        let metadata = &self.context.metadata;
        let bucket = metadata.local_bucket(&self.bucket).await?;
        let bucket = bucket.ok_or(Failure::Cancelled)?;

        // While versioning is suspended, a write replaces the key's null version. A view contains that version only
        // while it is the current version, so the write could not be undone.
        if bucket.versioning() == Versioning::Suspended {
            return Err(Failure::Refused(VERSIONING_SUSPENDED.to_owned()));
        }

        let precondition = Some(Precondition {
            base_version: Some(difference.base_version),
            ..Precondition::default()
        });
        if difference.kind == DifferenceKind::Created {
            let delete = DeleteVersion {
                bucket: self.bucket.clone(),
                key: key.to_owned(),
                selector: Some(Selector::Current(true)),
                marker_version_id: new_version_id(),
                precondition,
                bypasses_governance: false,
            };
            return self
                .commit(CommandKind::DeleteVersion(Box::new(delete)), None)
                .await;
        }

        let object = metadata.resolve_in_view(&self.bucket, key, self.rewind.to_s);
        // If the view no longer has the object, an operator has purged the key.
        let mut object = Arc::unwrap_or_clone(object.await?.ok_or(Failure::Overtaken)?);
        if !bucket.accepts_grants() {
            object.grants = 0;
        }
        if bucket.has_acls() && bucket.versioning() == Versioning::Enabled {
            self.restore_acl(key, &object).await?;
        }

        if object.blobs.len() <= 1 {
            return self.put(key, object, precondition).await;
        }

        // The upload id is derived from the rewind and the version, so that a retry after a crash reuses the upload
        // that the interrupted attempt left behind.
        let mut upload_id = self.rewind.id.to_bytes();
        upload_id[8..].copy_from_slice(&object.version_id.to_bytes()[8..]);
        let uploaded = self
            .upload(key, upload_id.into(), object, precondition)
            .await;
        if uploaded.is_err() {
            let abort = AbortUpload {
                bucket: self.bucket.clone(),
                key: key.to_owned(),
                upload_id: upload_id.into(),
            };
            metadata.commit(CommandKind::AbortUpload(abort)).await?;
        }
        uploaded
    }

    /// Restores the ACL of the original version, if that version still exists. The version could otherwise stay public
    /// under its version id.
    async fn restore_acl(&self, key: &str, object: &VersionRecord) -> Result<(), Failure> {
        let selector = if object.null_version {
            Selector::Null(true)
        } else {
            Selector::Id(object.version_id)
        };
        let metadata = &self.context.metadata;
        let original = metadata
            .resolve(&self.bucket, key, selector.clone())
            .await?;
        let has_changed = original.is_some_and(|original| {
            original.identity() == object.identity() && original.grants != object.grants
        });
        if !has_changed {
            return Ok(());
        }

        let change = ChangeVersion {
            bucket: self.bucket.clone(),
            key: key.to_owned(),
            selector: Some(selector),
            change: Some(VersionChange::Grants(object.grants)),
            ..ChangeVersion::default()
        };
        self.commit(CommandKind::ChangeVersion(Box::new(change)), None)
            .await
    }

    /// Commits a command unless the rewind has ended or must halt. `blob` is the blob that was written for the command,
    /// if any.
    async fn commit(&self, mut command: CommandKind, blob: Option<Durable>) -> Result<(), Failure> {
        let metadata = &self.context.metadata;
        let latest = metadata.local_history(&self.bucket).await?.rewind;
        let is_running = latest.is_some_and(|it| it.id == self.rewind.id && it.is_running());

        // While the bytes were being copied, a bucket setting may have been changed in a way that would harm the
        // restored object. The rewind must then halt.
        let bucket = metadata.local_bucket(&self.bucket).await?;
        let must_halt = bucket.is_some_and(|it| it.unaccepted_change(&self.rewind).is_some());
        if !is_running || must_halt {
            if let Some(blob) = blob {
                blob.discard().await;
            }
            return Err(Failure::Cancelled);
        }

        if metadata.generation() >= CALLER_GENERATION {
            command = command.under(Authority {
                caller: Some(Box::new(self.rewind.caller_of_changes())),
                ..Authority::default()
            });
        }
        let outcome = match blob {
            Some(blob) => {
                metadata
                    .commit_durable(blob, command, CancellationToken::NEVER)
                    .await?
            }
            None => metadata.commit(command).await?,
        };
        match outcome {
            Outcome::Done | Outcome::Written { .. } | Outcome::Deleted { .. } => Ok(()),
            refusal => Err(refusal.into()),
        }
    }

    /// Writes an object that has at most one blob.
    async fn put(
        &self,
        key: &str,
        object: VersionRecord,
        precondition: Option<Precondition>,
    ) -> Result<(), Failure> {
        let mut blobs = Vec::new();
        let mut durable = None;
        if let Some(old) = object.blobs.first() {
            let (new, stored) = self.copy_blob(old, object.storage_class.as_deref()).await?;
            blobs.push(new);
            durable = stored;
        }

        let version = VersionRecord {
            version_id: new_version_id(),
            size: object.size,
            md5: object.md5,
            part_count: object.part_count,
            headers: object.headers,
            checksum: object.checksum,
            blobs,
            storage_class: object.storage_class,
            tags: object.tags,
            grants: object.grants,
            ..VersionRecord::default()
        };
        let put = PutVersion {
            bucket: self.bucket.clone(),
            key: key.to_owned(),
            version,
            precondition,
        };
        self.commit(CommandKind::PutVersion(Box::new(put)), durable)
            .await
    }

    /// Writes an object that has several blobs.
    async fn upload(
        &self,
        key: &str,
        upload_id: Bytes16,
        object: VersionRecord,
        precondition: Option<Precondition>,
    ) -> Result<(), Failure> {
        engine::reach!("rewind-uploads-parts");
        let first_key = object.blobs.first().and_then(|blob| blob.key.as_deref());
        let upload = UploadRecord {
            upload_id,
            bucket: self.bucket.clone(),
            key: key.to_owned(),
            created_ms: unix_ms(),
            headers: object.headers,
            checksum: object.checksum.as_ref().map(Checksum::spec),
            storage_class: object.storage_class.clone(),
            tags: object.tags,
            customer_key: first_key.filter(|key| key.by_client).map(|key| key.by),
            grants: object.grants,
            ..UploadRecord::default()
        };
        let create = CommandKind::CreateUpload(Box::new(CreateUpload { upload }));
        self.commit(create, None).await?;

        let mut parts = Vec::new();
        for old in &object.blobs {
            let (blob, durable) = self.copy_blob(old, object.storage_class.as_deref()).await?;
            let part = PartRecord {
                number: old.part_number,
                size: old.size,
                md5: old.md5.unwrap_or_default(),
                modified_ms: unix_ms(),
                checksum: old.checksum.clone(),
                blob,
            };
            parts.push(CompletedPart {
                number: part.number,
                md5: part.md5,
                checksum: Vec::new(),
            });
            let put = PutPart {
                bucket: self.bucket.clone(),
                key: key.to_owned(),
                upload_id,
                part,
            };
            self.commit(CommandKind::PutPart(Box::new(put)), durable)
                .await?;
        }

        let complete = CompleteUpload {
            bucket: self.bucket.clone(),
            key: key.to_owned(),
            upload_id,
            parts,
            version_id: new_version_id(),
            precondition,
            expected_checksum: object.checksum,
            expected_size: Some(object.size),
        };
        self.commit(CommandKind::CompleteUpload(Box::new(complete)), None)
            .await
    }

    /// Copies a blob. Returns the record of the new blob, and its shards unless the blob is empty. The new blob is
    /// encrypted if the cluster currently encrypts.
    async fn copy_blob(
        &self,
        old: &BlobRecord,
        storage_class: Option<&str>,
    ) -> Result<(BlobRecord, Option<Durable>), Failure> {
        let Context {
            metadata,
            shards,
            cluster,
            ..
        } = &self.context;
        let source = old
            .to_ref()
            .ok_or(Failure::Refused("its record is out of range".to_owned()))?;

        let _permit = shards.copy_permit(old.size).await;
        let data_id = metadata.new_data_id();
        let class = StorageClass::from_stored(storage_class).drive_class();
        let mut writer = BlobWriter::new(
            shards,
            cluster.place(source.partition, Some(old.size), class)?,
            &shards.budget().background_holder(),
            source.partition,
            data_id,
            Some(old.size),
            Plan::default(),
        )?;

        let master = || metadata.encryption().map(|settings| settings.master);
        let mut new = BlobRecord {
            is_shared: false,
            ..old.clone()
        };
        if let Some(key) = &mut new.key {
            key.encrypted_as.get_or_insert(old.data_id);
        } else if let Some((encryptor, key)) = new_data_key(&self.keys, master(), None, data_id)
            .map_err(|error| Failure::Refused(error.message().to_owned()))?
        {
            writer.encrypt(encryptor);
            new.key = Some(key);
        }

        if old.size > 0 {
            let holders = cluster.holders(old.shards());
            let memory = shards.budget().background_holder();
            // The data key is needed only to verify the blocks. A client's key is not available here.
            let key = KeyResolver::new(&self.keys, None)
                .data_key(old)
                .ok()
                .flatten();
            let mut reader = BlobReader::new(shards, &holders, &memory, source, None, 0..old.size)
                .as_stored(key);
            while let Some((tag, block)) = reader.next_as_stored().await? {
                writer.write_as_stored(tag, block).await?;
            }
        }

        let (finished, _) = writer.finish().await?;
        let written = finished.blob_ref();
        new.data_id = data_id.0.into();
        new.k = written.profile.k.into();
        new.m = written.profile.m.into();
        new.codec = written.codec.into();
        new.set_drives(&finished.drives());

        let mut durable = None;
        if old.size > 0 {
            let stored = finished.store().await?;
            new.set_drives(stored.drives());
            durable = Some(stored);
        }
        if let Some(master) = master() {
            rewrap(&self.keys, master, &mut new);
        }
        Ok((new, durable))
    }
}
