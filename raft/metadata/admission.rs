//! Decides which commands a cluster admits while the disks that hold its metadata are full.
//!
//! Such a cluster admits commands that remove data or revoke access, and its own housekeeping. Commands that add a blob
//! need no check here, because the cluster has already refused to place the blob.

use super::Metadata;
use crate::Result;
use crate::state::command::{
    Authority, ChangeKey, CommandKind, DeleteVersion, Precondition, Selector, Setting,
    VersionChange,
};
use crate::state::record::{CallerKind, StoredSetting, Versioning};

/// When a command is admitted while the metadata is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Admission {
    Always,
    /// The command adds a little metadata, or rewrites a row each time it is repeated, so ordinary clients may not send
    /// it. An administrator may need it to lock a client out, or to clean up after a client.
    ForAdministrators,
    Never,
}

impl Metadata {
    /// Whether a command may be proposed although the metadata is full.
    pub(super) async fn is_admitted_when_full(&self, command: &CommandKind) -> Result<bool> {
        let admission = match command.operation() {
            CommandKind::DeleteVersion(delete) if self.adds_marker(delete).await? => {
                Admission::Never
            }
            operation => admission_of(operation),
        };

        Ok(match (admission, command) {
            (Admission::ForAdministrators, CommandKind::Authorised(authorised)) => {
                self.is_administrator(&authorised.authority)
            }
            (admission, _) => admission != Admission::Never,
        })
    }

    /// Whether a deletion would add a delete marker instead of removing a version.
    async fn adds_marker(&self, delete: &DeleteVersion) -> Result<bool> {
        let is_import = Precondition::import_of(delete.precondition.as_ref()).is_some();
        if !is_import && !matches!(delete.selector, Some(Selector::Current(_))) {
            return Ok(false);
        }

        let bucket = self.local_bucket(&delete.bucket).await?;
        Ok(bucket.is_some_and(|bucket| bucket.versioning() != Versioning::Unversioned))
    }

    /// Whether a command comes from an administrator. The root credentials and an operator on a node both count,
    /// because their authority lists no keys.
    fn is_administrator(&self, authority: &Authority) -> bool {
        let caller = authority.caller.as_deref();
        let is_anonymous = caller.is_some_and(|caller| caller.kind() == CallerKind::Anonymous);
        if is_anonymous || authority.has_session_policy {
            return false;
        }

        let mut keys = authority.keys.iter();
        keys.all(|key| self.keys().named(&key.name).is_some_and(|it| it.is_admin))
    }
}

/// Classifies a command. The match lists every kind, so that a new command does not compile until it is classified.
fn admission_of(command: &CommandKind) -> Admission {
    use CommandKind as Kind;

    match command {
        Kind::CreateBucket(_)
        | Kind::CreateUpload(_)
        | Kind::CopyVersion(_)
        | Kind::CopyPart(_)
        | Kind::RewindKeys(_)
        | Kind::WatchBucket(_) => Admission::Never,
        Kind::ChangeMinioPolicy(_) => Admission::ForAdministrators,

        // An empty object or part has no shards that could be left behind.
        Kind::PutVersion(put) if put.version.size == 0 => Admission::Never,
        Kind::PutPart(put) if put.part.size == 0 => Admission::Never,

        Kind::ChangeBucket(change) => change
            .setting
            .as_ref()
            .map_or(Admission::Never, admission_of_setting),
        Kind::ChangeVersion(change) => match &change.change {
            Some(VersionChange::Grants(0)) => Admission::ForAdministrators,
            Some(VersionChange::Tags(tags)) if tags.all.is_empty() => Admission::ForAdministrators,
            // A lock must be lifted before its version can be deleted.
            Some(VersionChange::Retention(_) | VersionChange::LegalHold(_)) => {
                Admission::ForAdministrators
            }
            _ => Admission::Never,
        },
        Kind::ChangeKey(change) => admission_of_key(change),

        // The rows of the upload become those of the object.
        Kind::CompleteUpload(_)
        | Kind::PutVersion(_)
        | Kind::PutPart(_)
        | Kind::DeleteBucket(_)
        | Kind::DeleteVersion(_)
        | Kind::AbortUpload(_)
        | Kind::Expire(_)
        | Kind::Transition(_)
        | Kind::Reclaimed(_)
        | Kind::TrimLog(_)
        | Kind::ExpireHistory(_)
        | Kind::PurgeHistory(_)
        | Kind::DropHistory(_)
        | Kind::ChangeHistory(_)
        | Kind::SealHistory(_)
        | Kind::SaveRewind(_)
        | Kind::ChangeUsage(_)
        | Kind::ChangePrefix(_)
        | Kind::CountPrefix(_)
        | Kind::RecordOperation(_)
        | Kind::StartIncarnation(_)
        | Kind::Noop(_)
        | Kind::Join(_)
        | Kind::ChangeBlob(_)
        | Kind::ChangeMember(_)
        | Kind::ChangeEncryption(_)
        | Kind::RewrapKeys(_)
        | Kind::ConvertFingerprint(_)
        | Kind::EraseOldSecrets(_)
        | Kind::ChangeTopology(_)
        | Kind::ChangeLabels(_)
        | Kind::ChangeSettings(_)
        | Kind::ChangeDriveClasses(_)
        | Kind::ChangeCa(_)
        | Kind::ChangeTarget(_)
        | Kind::SaveScrub(_)
        | Kind::SaveLifecycle(_)
        | Kind::ReportDrives(_)
        | Kind::RecordKeyUse(_)
        | Kind::ClaimConsumer(_)
        | Kind::SaveConsumer(_)
        | Kind::SteerConsumer(_)
        | Kind::CheckRows(_)
        | Kind::Authorised(_) => Admission::Always,
    }
}

fn admission_of_setting(setting: &Setting) -> Admission {
    let removes_setting = match setting {
        Setting::Policy(policy) => policy.is_empty(),
        Setting::Lifecycle(lifecycle) => lifecycle.rules.is_empty(),
        Setting::Notifications(notifications) => notifications.rules.is_empty(),
        Setting::Replication(replication) => replication.rules.is_empty(),
        Setting::Plain(StoredSetting {
            setting: Some(plain),
        }) => plain.is_empty(),
        Setting::TagEdit(edit) => edit.added.is_empty(),
        Setting::DeleteFence(_) | Setting::Grants(0) => true,
        _ => false,
    };

    match setting {
        _ if removes_setting => Admission::ForAdministrators,
        Setting::Policy(_)
        | Setting::PublicAccessBlock(_)
        | Setting::Ownership(_)
        | Setting::Lifecycle(_) => Admission::ForAdministrators,
        _ => Admission::Never,
    }
}

/// Admits every change of an access key except its creation. Disabling, rotating or narrowing a key also revokes
/// access.
fn admission_of_key(change: &ChangeKey) -> Admission {
    if change.old.is_none() && change.new.is_some() {
        Admission::Never
    } else {
        Admission::Always
    }
}
