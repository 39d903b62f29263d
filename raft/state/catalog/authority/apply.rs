//! Executes a client's write only if the records that allowed it are unchanged at its place in the log.

use crate::state::apply::{Change, Transaction};
use crate::state::command::{Authorised, Authority, CommandKind, Outcome};
use crate::state::generation::is_legacy;
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::Bytes16;
use crate::{Error, Result};

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn execute_authorised(
        &mut self,
        command: Authorised,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Authorised {
            authority,
            kind: Some(kind),
        } = command
        else {
            return Err(Error::later_version());
        };
        if !self.is_current(&authority, &kind)? {
            return Ok(Outcome::Stale(Box::new(kind)));
        }
        // As for a retention, a quorum of clocks must have passed the expiry.
        if authority
            .expires_ms
            .is_some_and(|expires_ms| expires_ms <= self.passed_ms)
        {
            let new_blobs = kind
                .new_blob()
                .map(std::slice::from_ref)
                .unwrap_or_default();
            return Ok(self.refuse(Outcome::CredentialsExpired, new_blobs, changes));
        }
        self.requester = authority.requester.map(|requester| *requester);
        kind.apply(self, changes)
    }

    /// Returns the access version for a record that the current command changes. Returns `None`
    /// before generation 8, because older members would not store it.
    pub(crate) fn new_access_version(&self) -> Option<Bytes16> {
        (!is_legacy(self.applier.derived.generation)).then_some(self.command_id)
    }

    fn is_current(&mut self, authority: &Authority, write: &CommandKind) -> Result<bool> {
        for key in &authority.keys {
            if !self.key_index()?.has(key) {
                return Ok(false);
            }
        }
        if let Some(key) = &authority.member_key {
            let members = read::members(&self.rows)?;
            if !members.iter().any(|member| member.record.admits(key)) {
                return Ok(false);
            }
        }
        if let Some(source) = &authority.source
            && self.has_changed(&source.name, source.version)?
        {
            return Ok(false);
        }
        // No policy of a bucket applies to an admin operation.
        if !write.is_s3_write() {
            return Ok(true);
        }
        let Some(bucket) = write.scope().bucket() else {
            return Ok(true);
        };
        Ok(!self.has_changed(bucket, authority.bucket)?)
    }

    /// Whether a bucket's access version differs from `version`. False if the bucket does not
    /// exist, because a write to it is refused anyway.
    fn has_changed(&mut self, bucket: &str, version: Option<Bytes16>) -> Result<bool> {
        Ok(self
            .bucket_record(bucket)?
            .is_some_and(|record| record.access_version != version))
    }
}
