//! The checks that a write needs besides its operation's main IAM action. A handler makes them first, and
//! [`super::commit`] repeats them if permissions change before the write takes effect.

use std::fmt::Display;

use raft::state::command::{
    ChangeRetention, ChangeVersion, CommandKind, CreateBucket, Precondition, Selector, Setting,
    VersionChange,
};
use raft::state::record::{ObjectLock, Ownership};

use super::authorise::Check;
use super::context::Details;
use super::{Exchange, copy_source, headers, import, lookup, targets};
use crate::error::{Code, S3Error, S3Result};
use crate::iam::access::Object;
use crate::iam::acl::Acl;
use crate::iam::action::Action;
use crate::iam::policy::{Holder, Policy};
use crate::operation::Operation;

impl Exchange<'_, '_> {
    /// Repeats the checks that a write needs besides the action of its operation.
    pub(crate) async fn authorise_write(&mut self, write: &mut CommandKind) -> S3Result<()> {
        import::fields(self)?;
        copy_source::authorise_source_again(self).await?;

        match write {
            CommandKind::PutVersion(put) => {
                self.authorise_new_object(put.version.tags.as_ref(), put.version.lock)
                    .await?;
                self.authorise_condition(put.precondition.as_ref()).await
            }
            CommandKind::CopyVersion(copy) => {
                self.authorise_new_object(copy.version.tags.as_ref(), copy.version.lock)
                    .await?;
                self.authorise_condition(copy.precondition.as_ref()).await
            }
            CommandKind::CreateUpload(create) => {
                self.authorise_new_object(create.upload.tags.as_ref(), create.upload.lock)
                    .await?;
                self.authorise_condition(headers::parse_precondition(self).as_ref())
                    .await
            }
            CommandKind::CompleteUpload(complete) => {
                self.authorise_upload().await?;
                self.authorise_condition(complete.precondition.as_ref())
                    .await
            }
            CommandKind::DeleteVersion(delete) => {
                authorise_bypass(self, delete.bypasses_governance)?;
                if matches!(delete.selector, Some(Selector::Id(_))) && import::removes_marker(self)
                {
                    import::check_deny_of_removal(self)?;
                }
                self.authorise_condition(delete.precondition.as_ref()).await
            }
            CommandKind::ChangeVersion(change) => {
                let Some(VersionChange::Metadata(new)) = &change.change else {
                    return self.authorise_change(change).await;
                };
                self.authorise_new_object(new.tags.as_ref(), None).await?;
                self.authorise_condition(headers::parse_precondition(self).as_ref())
                    .await
            }
            CommandKind::CreateBucket(create) => {
                authorise_settings(self, create)?;
                Ok(())
            }
            CommandKind::ChangeBucket(change) => match &change.setting {
                Some(setting) => self.authorise_setting(setting).await,
                None => Ok(()),
            },
            // The action of the operation is all that these need.
            CommandKind::PutPart(_)
            | CommandKind::CopyPart(_)
            | CommandKind::AbortUpload(_)
            | CommandKind::DeleteBucket(_) => Ok(()),
            // No handler passes these to `commit`.
            CommandKind::Authorised(_)
            | CommandKind::ChangeBlob(_)
            | CommandKind::ChangeCa(_)
            | CommandKind::ChangeEncryption(_)
            | CommandKind::ChangeKey(_)
            | CommandKind::ChangeLabels(_)
            | CommandKind::ChangeMember(_)
            | CommandKind::ChangeMinioPolicy(_)
            | CommandKind::ChangeSettings(_)
            | CommandKind::ChangeTopology(_)
            | CommandKind::ChangeUsage(_)
            | CommandKind::ChangePrefix(_)
            | CommandKind::CountPrefix(_)
            | CommandKind::Expire(_)
            | CommandKind::Transition(_)
            | CommandKind::ChangeDriveClasses(_)
            | CommandKind::ChangeHistory(_)
            | CommandKind::SealHistory(_)
            | CommandKind::ExpireHistory(_)
            | CommandKind::PurgeHistory(_)
            | CommandKind::SaveRewind(_)
            | CommandKind::RewindKeys(_)
            | CommandKind::DropHistory(_)
            | CommandKind::Join(_)
            | CommandKind::RecordKeyUse(_)
            | CommandKind::RecordOperation(_)
            | CommandKind::ChangeTarget(_)
            | CommandKind::WatchBucket(_)
            | CommandKind::TrimLog(_)
            | CommandKind::ClaimConsumer(_)
            | CommandKind::SaveConsumer(_)
            | CommandKind::SteerConsumer(_)
            | CommandKind::Noop(_)
            | CommandKind::Reclaimed(_)
            | CommandKind::ReportDrives(_)
            | CommandKind::RewrapKeys(_)
            | CommandKind::ConvertFingerprint(_)
            | CommandKind::EraseOldSecrets(_)
            | CommandKind::SaveLifecycle(_)
            | CommandKind::SaveScrub(_)
            | CommandKind::CheckRows(_)
            | CommandKind::StartIncarnation(_) => Ok(()),
        }
    }

    /// Fails unless the request's bucket accepts a new setting. Every setting is listed, so that
    /// the author of a new one has to decide whether it needs a check.
    async fn authorise_setting(&self, setting: &Setting) -> S3Result<()> {
        match setting {
            // An empty text deletes the policy.
            Setting::Policy(text) if text.is_empty() => Ok(()),
            Setting::Policy(text) => check_policy(self, text).await.map(drop),
            Setting::Grants(grants) => self.authorise_grants(*grants).await,
            Setting::Notifications(new) => targets::authorise_notifications(self, &new.rules).await,
            Setting::Replication(_) => targets::authorise_replication(self),
            Setting::LegacyCors(_)
            | Setting::DeleteFence(_)
            | Setting::LegacyEncryption(_)
            | Setting::Lifecycle(_)
            | Setting::NoPublicAccessBlock(_)
            | Setting::ObjectLock(_)
            | Setting::Ownership(_)
            | Setting::Plain(_)
            | Setting::PublicAccessBlock(_)
            | Setting::LegacyTags(_)
            | Setting::TagEdit(_)
            | Setting::VersioningWithoutMfa(_)
            | Setting::Versioning(_) => Ok(()),
        }
    }

    /// Authorises a condition on the ETag against the current object.
    async fn authorise_condition(&self, precondition: Option<&Precondition>) -> S3Result<()> {
        if let Some(precondition) = precondition
            && headers::reveals_etag(precondition)
        {
            let current = self.current_object().await?;
            headers::authorise_precondition(self, precondition, current.as_deref())?;
        }
        Ok(())
    }

    /// Fails unless the request's bucket accepts an ACL with these grants.
    pub(crate) async fn authorise_grants(&self, grants: u32) -> S3Result<()> {
        let acl = Acl {
            grants,
            needs_acls: grants != 0,
        };
        self.accepted_grants(acl).await?;
        Ok(())
    }

    /// Authorises a change of the version that the request addresses. If the decision depends on that version, the
    /// command is bound to it, so that it cannot apply to another version.
    pub(crate) async fn authorise_change(&self, command: &mut ChangeVersion) -> S3Result<()> {
        // This lookup gives a more specific not-found error than the state machine does.
        let found = lookup::existing_object(self).await?.version;

        let mut details = Details::default();
        let mut bypasses = false;
        match &command.change {
            // DeleteObjectTagging sets no tags.
            Some(VersionChange::Tags(tags))
                if self.route.operation == Operation::PutObjectTagging =>
            {
                details.tags = Some(tags);
            }
            Some(VersionChange::Retention(ChangeRetention {
                retention,
                bypasses_governance,
            })) => {
                details.lock = Some(ObjectLock {
                    retention: *retention,
                    legal_hold: None,
                });
                bypasses = *bypasses_governance;
            }
            Some(VersionChange::LegalHold(on)) => {
                details.lock = Some(ObjectLock {
                    retention: None,
                    legal_hold: Some(*on),
                });
            }
            Some(VersionChange::Grants(grants)) => self.authorise_grants(*grants).await?,
            Some(VersionChange::Tags(_) | VersionChange::Metadata(_)) | None => {}
        }

        let depends_on_object = self.with_operation_check(Object::Found(&found), |own| {
            let check = Check {
                details: Details {
                    version_id: own.details.version_id,
                    ..details
                },
                ..own
            };
            self.require(&check)?;
            if bypasses {
                self.require(&Check {
                    action: Action::BYPASS_GOVERNANCE_RETENTION,
                    ..check
                })?;
            }
            Ok::<_, S3Error>(self.decide(&check).depends_on_object)
        })?;
        command.expected = depends_on_object.then_some(found.write_id());
        Ok(())
    }
}

/// Authorises the governance bypass of a DeleteObject, if it asks for one.
pub(crate) fn authorise_bypass(ex: &Exchange<'_, '_>, bypasses_governance: bool) -> S3Result<()> {
    if !bypasses_governance {
        return Ok(());
    }
    ex.with_operation_check(Object::Missing, |own| {
        ex.require(&Check {
            action: Action::BYPASS_GOVERNANCE_RETENTION,
            ..own
        })
    })
}

/// Authorises each setting of a new bucket that needs an action of its own. Returns whether the bucket has any such
/// setting.
pub(crate) fn authorise_settings(ex: &Exchange<'_, '_>, create: &CreateBucket) -> S3Result<bool> {
    let has_acls = create
        .ownership
        .is_some_and(|ownership| ownership != i32::from(Ownership::BucketOwnerEnforced));

    let mut has_settings = false;
    for (action, is_needed) in [
        (
            Action::PUT_BUCKET_OBJECT_LOCK_CONFIGURATION,
            create.object_lock,
        ),
        (Action::PUT_BUCKET_VERSIONING, create.object_lock),
        (Action::TAG_RESOURCE, create.tags.is_some()),
        (Action::PUT_BUCKET_OWNERSHIP_CONTROLS, has_acls),
        (Action::PUT_BUCKET_ACL, create.grants != 0),
    ] {
        if is_needed {
            ex.require(&ex.check(action))?;
            has_settings = true;
        }
    }
    Ok(has_settings)
}

/// Fails unless the request's bucket accepts this policy.
pub(crate) async fn check_policy(ex: &Exchange<'_, '_>, text: &str) -> S3Result<Policy> {
    let bucket = ex.bucket_record().await?;
    if !text.trim_start().starts_with('{') {
        return Err(Code::MalformedPolicy.into());
    }

    let policy = Policy::parse(text, Holder::Bucket(&bucket.name)).map_err(malformed_policy)?;
    policy
        .check_generation(ex.service.metadata.generation())
        .map_err(malformed_policy)?;

    for name in policy.key_names() {
        if ex.service.metadata.keys().named(name).is_none() {
            return Err(malformed_policy(format!(
                "it has the principal \"{name}\", but no access key has that name"
            )));
        }
    }

    let blocks_public_policies = bucket
        .public_access_block
        .is_some_and(|block| block.block_policy);
    if blocks_public_policies && policy.is_public() {
        return Err(Code::AccessDenied.with(
            "The bucket's public access block refuses public policies (BlockPublicPolicy).",
        ));
    }
    Ok(policy)
}

pub(crate) fn malformed_policy(why: impl Display) -> S3Error {
    Code::MalformedPolicy.with(format!("The policy is not valid: {why}."))
}
