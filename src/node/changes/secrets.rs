//! Keeps the secrets of targets encrypted with the root credential that all members have, by encrypting them again when
//! that credential changes.

use std::sync::Arc;

use raft::Metadata;
use raft::state::changes::read;
use raft::state::command::{ChangeTarget, CommandKind, EraseOldSecrets};
use raft::state::record::{Member, TargetRecord};

use super::destination::{Target, TargetSecrets};
use crate::jobs::access_keys::Roots;
use crate::jobs::{Job, JobError, Next};
use crate::telemetry::stats::JobProgress;

/// The job that encrypts the secrets of targets again. It runs on core 0.
pub struct TargetSecretsUpdater {
    metadata: Metadata,
    roots: Roots,
    /// The list of members at the last step that left no work. The credential that all members have can change only
    /// when that list changes.
    idle_at: Option<Arc<Vec<Member>>>,
}

impl TargetSecretsUpdater {
    /// Creates the job.
    pub fn new(metadata: Metadata, roots: Roots) -> TargetSecretsUpdater {
        TargetSecretsUpdater {
            metadata,
            roots,
            idle_at: None,
        }
    }

    /// Encrypts the secrets of these targets again where necessary. Returns the names of the targets whose secrets none
    /// of this node's credentials can decrypt.
    async fn update(&self, targets: Vec<TargetRecord>) -> raft::Result<Vec<String>> {
        let mut unusable = Vec::new();
        let Some(writer) = self.roots.writer_for_agreed_root().await? else {
            return Ok(unusable);
        };

        let mut has_replaced_secrets = false;
        for record in targets {
            if TargetSecrets::is_up_to_date(&writer, &record) {
                continue;
            }

            let name = record.name.clone();
            let Some(Target {
                mut record,
                secrets,
            }) = Target::decrypt(record, &self.roots.table())
            else {
                unusable.push(name);
                continue;
            };

            record.encrypted_secrets = secrets.encrypt(&writer, &name);
            let change = ChangeTarget {
                name,
                revision: Some(record.revision),
                new: Some(record),
            };
            // If the target has changed meanwhile, the command has no effect, and the next step checks the target
            // again.
            self.metadata
                .commit(CommandKind::ChangeTarget(Box::new(change)))
                .await?;
            has_replaced_secrets = true;
        }

        // Erase the old ciphertexts. While secrets are being converted after an upgrade, leave that to the job that
        // converts the secrets of access keys, which requests the erasure once it has finished.
        if has_replaced_secrets
            && writer.is_stretching()
            && !self.metadata.settings().is_converting_secrets
        {
            self.metadata
                .commit(CommandKind::EraseOldSecrets(EraseOldSecrets {}))
                .await?;
        }
        Ok(unusable)
    }
}

impl Job for TargetSecretsUpdater {
    const NAME: &'static str = "target-secrets";

    async fn step(&mut self, _: &Arc<JobProgress>) -> Result<Next, JobError> {
        let members = self.metadata.members();
        // While the credential or its key derivation is being changed, a node may store a target with the old
        // encryption at any time, so keep checking.
        let is_changing = self.roots.table().root_keys().0.len() > 1
            || self.metadata.settings().is_converting_secrets;
        if !is_changing
            && self
                .idle_at
                .as_ref()
                .is_some_and(|known| Arc::ptr_eq(known, &members))
        {
            return Ok(Next::Idle);
        }

        let targets = self
            .metadata
            .read_applied(|rows| read::targets(rows))
            .await?;
        if !targets.is_empty()
            && let Some(name) = self.update(targets).await?.first()
        {
            return Err(format!(
                "cannot decrypt the secrets of the target {name}, because the root credential has \
                 changed: restart a node with the previous credential in HAMSTER_OLD_ACCESS_KEY_ID \
                 and HAMSTER_OLD_SECRET_ACCESS_KEY, or give the secrets again with `hamster target \
                 update`"
            )
            .into());
        }

        self.idle_at = Some(members);
        Ok(Next::Idle)
    }
}
