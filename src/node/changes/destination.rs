//! The seam between the consumers, which run on a core, and the servers that they call.
//!
//! The binary implements it with threads and established clients, and the simulator with models. Every call ends within
//! a time limit, and is given up if its future is dropped. A call that has failed may still have taken effect.

use std::sync::Arc;

use futures_lite::future::BoxedLocal;
use raft::state::generation::FAILOVER_GENERATION;
use raft::state::record::{
    BucketRecord, Bytes16, ReplicationRule, TargetRecord, TargetServer, VersionRecord,
    VersionSummary,
};
use s3::auth::sigv4::keys::CredentialTable;
use serde::{Deserialize, Serialize};

use super::versions::{AsOf, History};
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
    /// Whether one client serves both. A change of the bandwidth must reach the copies that are in progress.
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

    /// Decrypts a target's secrets with any of a node's root credentials; `None` if none fits.
    pub(crate) fn unlock(record: TargetRecord, roots: &CredentialTable) -> Option<Target> {
        let secrets = TargetSecrets::decrypt(roots.root_keys(), &record)?;
        Some(Target { record, secrets })
    }
}

/// Makes the clients of targets. It does not block: a client connects when it is first used.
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
    /// Identifies the message among all that its target gets. A repeated message has the same id.
    pub id: String,
    /// An element of `Records`.
    pub record: String,
}

/// What a failed delivery says about its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// Nothing: no message could be delivered now.
    Unavailable,
    /// The receiver or its proxy says that it is down or busy, but one of them may still be the cause.
    Overloaded,
    /// The cause may be one of them, or may pass.
    Failed,
    /// The receiver objects to at least one of them.
    Refused,
}

/// Why a delivery has failed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SinkError {
    /// What that says about the messages.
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
    /// Delivers messages in order, and ends when the receiver has accepted all of them.
    fn deliver(&self, messages: Vec<Message>) -> BoxedLocal<Result<(), SinkError>>;

    /// Delivers a document that is not a notification.
    fn deliver_test(&self, document: String) -> BoxedLocal<Result<(), SinkError>>;
}

/// An S3 server that holds replicas.
pub trait Site {
    /// Finds out what a bucket is like. Without one, checks only that the server accepts the key.
    fn probe(&self, bucket: Option<String>) -> BoxedLocal<Result<Option<Replica>, SiteError>>;

    /// Brings one version up to date. It is safe to repeat. Returns whether the replica was changed.
    fn apply(&self, step: Step) -> BoxedLocal<Result<bool, SiteError>>;

    /// Lists some of the keys under a prefix that follow a key. If the target may not list versions, it has the current objects only.
    fn list(
        &self,
        replica: Replica,
        prefix: String,
        after: String,
    ) -> BoxedLocal<Result<KeyPage, SiteError>>;

    /// Whether the current object of a key is the copy of this version.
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
    /// Whether the same call may succeed soon. Otherwise someone has to change something.
    pub is_transient: bool,
    /// The cause, for the operator.
    pub text: String,
}

/// What a replica can keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaKind {
    /// Every version, with its id and its time, in any order of arrival.
    Hamster,
    /// Every version, in the order of arrival.
    Versioned,
    /// Only the last object of each key.
    Unversioned,
}

/// The program that serves a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Software {
    /// Another cluster.
    Hamster {
        /// That cluster's generation.
        generation: u32,
    },
    /// Amazon S3.
    Aws,
    /// MinIO.
    Minio,
    /// Any other.
    Other,
}

/// A bucket that receives copies.
#[derive(Clone, Debug)]
pub struct Replica {
    /// Its name at its site.
    pub name: String,
    /// Its server.
    pub software: Software,
    /// What it can keep.
    pub kind: ReplicaKind,
    /// Changes when the bucket may have lost its copies, as far as its server lets that be seen.
    pub identity: Bytes16,
    /// Whether it has Object Lock.
    pub has_lock: bool,
    /// The identities of the buckets that it replicates to, directly or not.
    pub downstream: Vec<Bytes16>,
}

impl Replica {
    /// Whether it is a Hamster that keeps aliases, and knows when its tags and legal holds were changed.
    pub fn is_current_hamster(&self) -> bool {
        matches!(self.software, Software::Hamster { generation } if generation >= FAILOVER_GENERATION)
    }

    /// Checks that a bucket with this identity may replicate here by this rule.
    ///
    /// # Errors
    /// The reason why it may not, with the next step.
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
            return Err("the replica replicates back to this bucket, which would be a loop: remove that rule first".to_owned());
        }
        if source.object_lock.is_some() && !self.has_lock {
            return Err(
                "the bucket has Object Lock, and the replica does not: enable it there".to_owned(),
            );
        }
        self.check_markers(rule)
    }

    /// Checks that the rule's delete markers destroy nothing that it has not asked to delete.
    pub(crate) fn check_markers(&self, rule: &ReplicationRule) -> Result<(), String> {
        if self.kind == ReplicaKind::Unversioned && rule.copies_markers && !rule.deletes_versions {
            return Err("the replica has no versioning, so a delete marker would destroy the copy: enable versioning there, or \
                        disable DeleteMarkerReplication"
                .to_owned());
        }
        Ok(())
    }
}

/// The work on one version.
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
    /// Copies a version or a delete marker unless the replica has it, and gives the copy its tags and its lock. A retention is
    /// never shortened.
    Copy(Box<CopyRequest>),
    /// Deletes the copy of a version, if the replica has one. If the version's legal hold is set to OFF, that of the copy is released:
    /// the step for the release may have come too late to find the version.
    Delete(VersionSummary),
}

/// The details of an [`Action::Copy`].
pub struct CopyRequest {
    /// The version, with its blobs.
    pub version: VersionRecord,
    /// The version was just created, so looking for a copy is rarely worth a request.
    pub is_new: bool,
    /// The version is current because a delete marker was removed, so no marker may hide its copy.
    pub is_restored: bool,
    /// Whether a legal hold of the copy may be released.
    pub releases_hold: bool,
    /// Whether the copy must be encrypted at rest.
    pub needs_encryption: bool,
    /// When the version had its tags and its legal hold; `None` during the upgrade from 0.3, which records no such times.
    pub as_of: Option<AsOf>,
}

/// Some keys of a replica.
pub struct KeyPage {
    /// The keys with their versions, in order.
    pub histories: Vec<History>,
    /// Whether no key followed them at the time.
    pub is_last: bool,
}
