//! The interface between the consumers, which run on a core, and the servers that they call.
//!
//! The binary implements it with threads and real client libraries, and the simulator implements it with models. Every
//! call finishes within a time limit, and is abandoned if its future is dropped. A call that has failed may still have
//! taken effect.

use std::sync::Arc;

use futures_lite::future::BoxedLocal;
use raft::state::generation::FAILOVER_GENERATION;
use raft::state::record::{
    BucketRecord, Bytes16, ReplicationRule, TargetRecord, TargetServer, VersionRecord,
    VersionSummary,
};
use s3::auth::sigv4::keys::CredentialTable;
use serde::{Deserialize, Serialize};

use super::versions::{AsOf, KeyVersions};
pub use crate::target_secrets::TargetSecrets;

/// A target with its secrets.
#[derive(Clone)]
pub struct Target {
    /// The stored target.
    pub record: TargetRecord,
    /// Its decrypted secrets.
    pub secrets: TargetSecrets,
}

impl Target {
    /// Whether the same client can serve both definitions of a target. The bandwidth is ignored: the client is kept
    /// when it changes, so that the new limit applies to the copies in progress.
    pub(crate) fn has_same_client(&self, other: &Target) -> bool {
        let server = |target: &Target| {
            let mut server = target.record.server.clone();
            if let Some(TargetServer::S3(server)) = &mut server {
                server.bandwidth = 0;
            }
            server
        };
        server(self) == server(other)
            && self.record.ca == other.record.ca
            && self.secrets == other.secrets
    }

    /// Decrypts a target's secrets with any of the node's root credentials. Returns `None` if none of them works.
    pub(crate) fn decrypt(record: TargetRecord, roots: &CredentialTable) -> Option<Target> {
        let secrets = TargetSecrets::decrypt(roots.root_keys(), &record)?;
        Some(Target { record, secrets })
    }
}

/// Creates the clients of targets. Its methods do not block, because a client connects only when it is first used.
pub trait Connector: Send + Sync {
    /// Returns a client of a webhook or of Kafka.
    fn sink(&self, target: Target) -> Arc<dyn Sink>;

    /// Returns a client of an S3 server.
    fn site(&self, target: Target) -> Arc<dyn Site>;
}

/// One notification.
#[derive(Clone)]
pub struct Message {
    /// `BUCKET/KEY`. Messages with the same subject must stay in order.
    pub subject: String,
    /// Identifies the message among all messages to its target. A message that is sent again has the same id.
    pub id: String,
    /// The event as JSON: one element of the `Records` array.
    pub record: String,
}

/// What a failed delivery implies about the messages in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// The messages are not the cause: no message at all could be delivered now.
    Unavailable,
    /// The receiver or its proxy reports that it is down or busy, but one of the messages may still be the cause.
    Overloaded,
    /// One of the messages may be the cause, or the failure may be temporary.
    Failed,
    /// The receiver rejects at least one of the messages.
    Refused,
}

/// Why a delivery has failed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SinkError {
    /// What the failure implies about the messages.
    pub fault: Fault,
    /// The cause, for the operator.
    pub text: String,
}

impl From<String> for SinkError {
    fn from(text: String) -> SinkError {
        SinkError {
            fault: Fault::Unavailable,
            text,
        }
    }
}

/// A receiver of notifications.
pub trait Sink {
    /// Delivers messages in order, and completes when the receiver has accepted all of them.
    fn deliver(&self, messages: Vec<Message>) -> BoxedLocal<Result<(), SinkError>>;

    /// Delivers a test document, which is not a notification.
    fn deliver_test(&self, document: String) -> BoxedLocal<Result<(), SinkError>>;
}

/// An S3 server that holds replicas.
pub trait Site {
    /// Queries the properties of a bucket. If `bucket` is `None`, only checks that the server accepts the access key.
    fn probe(&self, bucket: Option<String>) -> BoxedLocal<Result<Option<Replica>, SiteError>>;

    /// Brings one version up to date at the replica. It is safe to repeat. Returns whether the replica was changed.
    fn apply(&self, step: Step) -> BoxedLocal<Result<bool, SiteError>>;

    /// Lists one page of the keys that start with `prefix` and sort after `after`. If the target's access key may not
    /// list versions, the page has only the current objects.
    fn list(
        &self,
        replica: Replica,
        prefix: String,
        after: String,
    ) -> BoxedLocal<Result<KeyPage, SiteError>>;

    /// Whether the replica's current object for a key is the copy of this version.
    fn shows(
        &self,
        replica: Replica,
        key: String,
        version: VersionSummary,
    ) -> BoxedLocal<Result<bool, SiteError>>;

    /// Limits the bytes per second that all calls of this client send; 0 for no limit.
    fn set_bandwidth(&self, bytes_per_second: u64);
}

/// Why a call to a [`Site`] has failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct SiteError {
    /// Whether the same call may succeed soon. Otherwise an operator has to fix something.
    pub is_transient: bool,
    /// The cause, for the operator.
    pub text: String,
}

/// Which versions a replica can keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaKind {
    /// Every version, with its id and its time, in any order of arrival.
    Hamster,
    /// Every version, in the order of arrival.
    Versioned,
    /// Only the last object of each key.
    Unversioned,
}

/// The software of the server that holds a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Software {
    /// Another Hamster cluster.
    Hamster {
        /// That cluster's generation.
        generation: u32,
    },
    /// Amazon S3.
    Aws,
    /// MinIO.
    Minio,
    /// Any other software.
    Other,
}

/// A bucket at another site that receives copies.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The bucket's name at its site.
    pub name: String,
    /// The software of its server.
    pub software: Software,
    /// Which versions it can keep.
    pub kind: ReplicaKind,
    /// Identifies the bucket. The identity changes when the bucket may have lost its copies, for example because it was
    /// recreated or its cluster was recovered. A server other than Hamster reveals no such event.
    pub identity: Bytes16,
    /// Whether it has Object Lock.
    pub has_lock: bool,
    /// The identities of the buckets that it replicates to, directly or indirectly.
    pub downstream: Vec<Bytes16>,
}

impl Replica {
    /// Whether the replica is a Hamster that is recent enough to keep a version's [alias](VersionRecord::alias), and to
    /// record when tags and legal holds were changed.
    pub fn is_current_hamster(&self) -> bool {
        matches!(self.software, Software::Hamster { generation } if generation >= FAILOVER_GENERATION)
    }

    /// Checks that the bucket `source`, which has this identity, may replicate to this replica with this rule.
    ///
    /// # Errors
    /// Returns the reason why it may not, with the operator's next step.
    pub(crate) fn check_source(
        &self,
        source: &BucketRecord,
        identity: Bytes16,
        rule: &ReplicationRule,
    ) -> Result<(), String> {
        if self.identity == identity {
            return Err("the replica is the bucket itself: choose another bucket".to_owned());
        }
        if self.downstream.contains(&identity) {
            return Err(
                "the replica replicates back to this bucket, which would be a loop: remove \
                 that rule first"
                    .to_owned(),
            );
        }
        if source.object_lock.is_some() && !self.has_lock {
            return Err(
                "the bucket has Object Lock, and the replica does not: enable it there".to_owned(),
            );
        }
        self.check_markers(rule)
    }

    /// Checks that replicating delete markers cannot destroy copies, unless the rule also asks for versions to be
    /// deleted.
    pub(crate) fn check_markers(&self, rule: &ReplicationRule) -> Result<(), String> {
        if self.kind == ReplicaKind::Unversioned && rule.copies_markers && !rule.deletes_versions {
            return Err(
                "the replica has no versioning, so a delete marker would destroy the copy: \
                 enable versioning there, or disable DeleteMarkerReplication"
                    .to_owned(),
            );
        }
        Ok(())
    }
}

/// The work that brings one version up to date at a replica.
pub struct Step {
    /// The bucket in this cluster.
    pub source: String,
    /// The bucket at the site.
    pub replica: Replica,
    /// The version's key.
    pub key: String,
    /// What to do.
    pub action: Action,
}

/// What a [`Step`] does.
pub enum Action {
    /// Copies a version or a delete marker unless the replica already has it, and gives the copy the version's tags and
    /// lock. A retention is never shortened.
    Copy(Box<CopyRequest>),
    /// Deletes the copy of a version, if the replica has one. If the version's legal hold was set to OFF, the copy's
    /// hold is released first. The earlier step for that release may have found the version already deleted, and so
    /// have done nothing.
    Delete(VersionSummary),
}

/// The details of an [`Action::Copy`].
pub struct CopyRequest {
    /// The version, with its blobs.
    pub version: VersionRecord,
    /// Whether the version was just created, in which case looking for an existing copy is rarely worth a request.
    pub is_new: bool,
    /// Whether the version became current because a delete marker was removed. If so, no marker may hide its copy.
    pub is_restored: bool,
    /// Whether a legal hold of the copy may be released.
    pub releases_hold: bool,
    /// Whether the copy must be encrypted at rest.
    pub needs_encryption: bool,
    /// The times as of which the version's tags and legal hold are valid. `None` during the upgrade from 0.3, which
    /// does not record such times.
    pub as_of: Option<AsOf>,
}

/// One page of a replica's listing.
pub struct KeyPage {
    /// The keys with their versions, in order.
    pub key_versions: Vec<KeyVersions>,
    /// Whether this was the last page at the time of the listing.
    pub is_last: bool,
}
