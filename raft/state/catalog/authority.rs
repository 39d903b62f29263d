//! The *authority* of a client's write or an operator's change: the versions of the records that permitted it.
//!
//! A node authorises a request when it arrives, but the write takes effect later, at its position in the Raft log. If
//! one of the records has changed in between, apply returns [`Outcome::Stale`], and the node authorises the write
//! again.
//!
//! The *access version* of a key or a bucket is the id of the command that last changed its permissions. Ids are never
//! reused, so a record that is deleted and created again has a different version. A record has no access version until
//! it changes in generation 8 or later.

use crate::limits::FREE_WORK_BYTES;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{Authorised, CommandKind, Outcome, Scope};
use crate::state::generation::{
    ADMIN_AUTHORITY_GENERATION, CALLER_GENERATION, OLDEST_GENERATION, is_legacy,
};
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{BlobRecord, Bytes16, Caller, CallerKind, ROOT_NAME, Requester};
use crate::{Error, Result};

impl Authorised {
    pub(crate) fn generation(&self) -> u32 {
        let of_write = match &self.kind {
            Some(write) if write.is_s3_write() && self.authority.member_key.is_none() => {
                write.generation()
            }
            Some(change) => change.generation().max(ADMIN_AUTHORITY_GENERATION),
            None => OLDEST_GENERATION,
        };

        match self.authority.caller {
            Some(_) => of_write.max(CALLER_GENERATION),
            None => of_write,
        }
    }

    pub(crate) fn scope(&self) -> Scope<'_> {
        self.kind
            .as_ref()
            .map_or(Scope::Cluster, CommandKind::scope)
    }

    pub(crate) fn describe(&self) -> Option<String> {
        self.kind.as_ref()?.describe()
    }

    /// Whether this release knows every value in the command, and can therefore execute it.
    pub(crate) fn is_known(&self) -> bool {
        self.kind
            .as_ref()
            .is_some_and(|write| !matches!(write, CommandKind::Authorised(_)) && write.is_known())
    }

    pub(crate) fn new_blob(&self) -> Option<&BlobRecord> {
        self.kind.as_ref()?.new_blob()
    }

    pub(crate) fn new_blob_mut(&mut self) -> Option<&mut BlobRecord> {
        self.kind.as_mut()?.new_blob_mut()
    }
}

/// The records on which the authorisation of a write depended.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Authority {
    /// The caller's access key. For a session, the list has both the assumed key and the key that assumed it. The root
    /// credentials have no record, so they are not listed.
    #[prost(message, repeated, tag = "1")]
    pub keys: Vec<AccessVersion>,
    /// The access version of the write's bucket.
    #[prost(message, optional, tag = "2")]
    pub bucket: Option<Bytes16>,
    /// The source bucket of a CopyObject or an UploadPartCopy.
    #[prost(message, optional, tag = "3")]
    pub source: Option<AccessVersion>,
    /// When the caller's credentials expire, milliseconds since 1970.
    #[prost(uint64, optional, tag = "4")]
    pub expires_ms: Option<u64>,
    /// The request, which apply records in the write's event. It is set only if the bucket logs changes.
    #[prost(message, optional, boxed, tag = "5")]
    pub requester: Option<Box<Requester>>,
    /// If another member requested this admin operation, that member's public key. Since generation 9.
    #[prost(bytes = "vec", optional, tag = "6")]
    pub member_key: Option<Vec<u8>>,
    /// The caller that makes the change. It is set only if the bucket keeps a history, the write changes one of the
    /// bucket's settings, or the client is anonymous. Since generation 10.
    #[prost(message, optional, boxed, tag = "7")]
    pub caller: Option<Box<Caller>>,
    /// Whether a session policy limits the rights of the keys. Only the proposer reads this.
    #[prost(bool, tag = "8")]
    pub has_session_policy: bool,
}

/// The access version of an access key or a bucket at the time when a node authorised the request.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct AccessVersion {
    /// The record's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The record's access version.
    #[prost(message, optional, tag = "2")]
    pub version: Option<Bytes16>,
}

impl CommandKind {
    /// Wraps a write in an [`Authorised`] command with this authority. The write must not be wrapped already.
    pub fn under(self, authority: Authority) -> CommandKind {
        assert!(
            !matches!(self, CommandKind::Authorised(_)),
            "a write has only one authority"
        );
        CommandKind::Authorised(Box::new(Authorised {
            authority,
            kind: Some(self),
        }))
    }

    /// Returns the write inside an [`Authorised`] command, or `self` for any other command.
    pub fn operation(&self) -> &CommandKind {
        match self {
            CommandKind::Authorised(authorised) => authorised.kind.as_ref().unwrap_or(self),
            _ => self,
        }
    }
}

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn execute_authorised(
        &mut self,
        command: Authorised,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Authorised {
            mut authority,
            kind: Some(kind),
        } = command
        else {
            return Err(Error::later_version());
        };

        // Only S3 writes are charged for their work. Background jobs and operators pace their own commands.
        let is_charged = kind.is_s3_write();
        let caller_kind = authority.caller.as_deref().map(Caller::kind);
        let outcome = self.execute_if_current(&mut authority, kind, changes);

        let work_bytes = self.rows.work_bytes() - self.work_bytes_before_command;
        if is_charged && work_bytes > FREE_WORK_BYTES {
            let key = match authority.keys.into_iter().next() {
                Some(key) => Some(key.name),
                None if caller_kind == Some(CallerKind::Anonymous) => None,
                None => Some(ROOT_NAME.to_owned()),
            };
            self.applier
                .work
                .excess_bytes
                .push((key, work_bytes - FREE_WORK_BYTES));
        }
        outcome
    }

    fn execute_if_current(
        &mut self,
        authority: &mut Authority,
        kind: CommandKind,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        if !self.is_current(authority, &kind)? {
            return Ok(Outcome::Stale(Box::new(kind)));
        }

        // Like a retention, credentials expire only once a quorum of clocks has passed their expiry.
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

        self.requester = authority.requester.take().map(|requester| *requester);
        self.caller = authority.caller.take();
        kind.apply(self, changes)
    }

    /// Returns the access version for a record that the current command changes. Returns `None`
    /// before generation 8, because older members would not store it.
    pub(crate) fn new_access_version(&self) -> Option<Bytes16> {
        (!is_legacy(self.applier.derived.generation)).then_some(self.command_id)
    }

    /// Whether all records that permitted the write are unchanged.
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

        // A bucket's policy applies neither to admin operations nor to the writes of a rewind.
        if !write.is_s3_write() || authority.caller.as_deref().is_some_and(Caller::is_rewind) {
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
