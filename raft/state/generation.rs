//! Generations: the versions of the commands, records and peer messages, which let a cluster be upgraded node by node.
//!
//! Each member reports the latest generation that its binary supports. Apply raises the cluster's generation to the lowest of
//! them, and never lowers it. Until then a newer binary must write and send only what the cluster's generation contains.
//!
//! To add a command, a field, a record, a file format or a peer message, or to change what apply or the repair planner does:
//! 1. Raise [`GENERATION`], unless that was done since the last release.
//! 2. Return it from [`CommandKind::generation`] for every command that uses the addition. `Metadata` then refuses the command
//!    until the upgrade is complete.
//! 3. Make any other use depend on `Metadata::generation`, or in apply on [`SettingsRecord::generation`].

use super::command::{
    ChangeBucket, CommandKind, Precondition, Setting, TopologyChange, VersionChange,
};
use super::record::SettingsRecord;
pub use crate::limits::GENERATION;
use crate::{Error, Result};

/// The generation of version 0.2, which every later version reads.
pub const FIRST_GENERATION: u32 = 5;
/// The generation that added access keys, policies, ACLs, CORS, lifecycle, usage and quotas.
pub const TENANCY_GENERATION: u32 = 6;
/// The generation that added imported versions.
pub const IMPORT_GENERATION: u32 = 7;
/// The generation that added the safeguards against late commands, revoked rights and hostile callers.
pub const SAFEGUARD_GENERATION: u32 = 8;

impl CommandKind {
    /// The generation that a member must support to execute this command.
    pub fn generation(&self) -> u32 {
        let needs_tenancy = |needs: bool| {
            if needs {
                TENANCY_GENERATION
            } else {
                FIRST_GENERATION
            }
        };
        let imports = |precondition: &Option<Precondition>| {
            Precondition::import_of(precondition.as_ref()).is_some()
        };
        match self {
            Self::Authorised(authorised) => authorised
                .kind
                .iter()
                .map(Self::generation)
                .fold(SAFEGUARD_GENERATION, u32::max),
            Self::ChangeBucket(ChangeBucket {
                setting: Some(Setting::Lifecycle(lifecycle)),
                ..
            }) if lifecycle.minimum_size_varies => SAFEGUARD_GENERATION,
            Self::ChangeTopology(change)
                if !change.expected_drives.is_empty()
                    || change.change() == TopologyChange::SaveOutage =>
            {
                SAFEGUARD_GENERATION
            }
            Self::ReportDrives(_) => SAFEGUARD_GENERATION,
            Self::SaveScrub(save) if !save.progress.drive_cursors.is_empty() => {
                SAFEGUARD_GENERATION
            }
            Self::CreateUpload(create)
                if create.upload.is_conditional || create.upload.policy_headers.is_some() =>
            {
                SAFEGUARD_GENERATION
            }
            Self::PutVersion(put) if imports(&put.precondition) => IMPORT_GENERATION,
            Self::DeleteVersion(delete) if imports(&delete.precondition) => IMPORT_GENERATION,
            Self::CompleteUpload(complete) if imports(&complete.precondition) => IMPORT_GENERATION,
            Self::ChangeKey(change)
                if change
                    .new
                    .as_ref()
                    .is_some_and(|key| key.is_read_only_admin) =>
            {
                SAFEGUARD_GENERATION
            }
            Self::ChangeKey(_)
            | Self::ChangeUsage(_)
            | Self::Expire(_)
            | Self::SaveLifecycle(_) => TENANCY_GENERATION,
            Self::CreateBucket(create) => {
                needs_tenancy(create.ownership.is_some() || create.grants != 0)
            }
            Self::PutVersion(put) => needs_tenancy(put.version.grants != 0),
            Self::CreateUpload(create) => needs_tenancy(create.upload.grants != 0),
            Self::ChangeSettings(change) => needs_tenancy(change.acls_by_default.is_some()),
            Self::ChangeVersion(change) => needs_tenancy(
                change.expected.is_some()
                    || matches!(change.change, Some(VersionChange::Grants(_))),
            ),
            Self::ChangeBucket(change) => needs_tenancy(!matches!(
                change.setting,
                Some(
                    Setting::Versioning(_)
                        | Setting::ObjectLock(_)
                        | Setting::Tags(_)
                        | Setting::EncryptionConfigured(_)
                        | Setting::DeleteFence(_)
                )
            )),
            Self::DeleteBucket(_)
            | Self::DeleteVersion(_)
            | Self::PutPart(_)
            | Self::AbortUpload(_)
            | Self::CompleteUpload(_)
            | Self::Reclaimed(_)
            | Self::StartIncarnation(_)
            | Self::Join(_)
            | Self::ChangeBlob(_)
            | Self::ChangeMember(_)
            | Self::Noop(_)
            | Self::ChangeEncryption(_)
            | Self::RewrapKeys(_)
            | Self::ChangeTopology(_)
            | Self::ChangeLabels(_)
            | Self::SaveScrub(_)
            | Self::ChangeCa(_) => FIRST_GENERATION,
        }
    }
}

impl SettingsRecord {
    /// The cluster's generation, which all members support.
    pub fn generation(&self) -> u32 {
        self.raised_generation.max(FIRST_GENERATION)
    }
}

/// Checks that a binary whose latest generation is `supported` can read data of the generation `needed`.
///
/// # Errors
/// [`Error::TooOld`].
pub fn require(needed: u32, supported: u32) -> Result<()> {
    if needed <= supported {
        Ok(())
    } else {
        Err(Error::TooOld { needed, supported })
    }
}
