//! The behaviour that the cluster's setting `--minio-compat` changes, for MinIO clients that depend on MinIO's
//! differences from AWS. The table under "MinIO compatibility" in docs/reference/s3.md lists the same differences.
//!
//! The methods of `Dialect` decide what depends only on the setting, and [`admin`] lists the operations of `mc admin`.
//! Keys that begin with a slash need a lookup, so they are handled in `pipeline/minio_keys.rs`.
//!
//! Source: the answers of MinIO RELEASE.2025-01-20, with which tests/compat/clients/test_minio_sdks.py compares
//! Hamster's.

pub mod admin;

use raft::state::record::{Ownership, SettingsRecord};

use crate::accept::Port;
use crate::http::uri::Plus;

/// Whether a request gets AWS's or MinIO's behaviour where the two differ. The dialect is chosen once per request, so
/// that a change of the setting cannot affect a request halfway through.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    Aws,
    Minio,
}

impl Dialect {
    pub(crate) fn of(settings: &SettingsRecord, port: Port) -> Dialect {
        // Website visitors and this node's own replication are not MinIO clients.
        if settings.is_minio_compatible && matches!(port, Port::S3 | Port::Admin) {
            Dialect::Minio
        } else {
            Dialect::Aws
        }
    }

    /// Whether the ACL of a new object or bucket is accepted and ignored, as at MinIO, in a bucket with this ownership.
    /// A user who chooses any other ownership wants ACLs. A user who deletes the ownership controls, however, may not
    /// know that doing so enables ACLs.
    pub(crate) fn ignores_acl(self, ownership: Ownership) -> bool {
        self == Dialect::Minio
            && matches!(
                ownership,
                Ownership::BucketOwnerEnforced | Ownership::Deleted
            )
    }

    /// The meaning of `+` in the source of a copy. minio-js does not encode it.
    pub(crate) fn plus_in_copy_source(self) -> Plus {
        match self {
            Dialect::Aws => Plus::Space,
            Dialect::Minio => Plus::Literal,
        }
    }

    /// Whether a delete may ask to bypass governance mode in a bucket without Object Lock.
    pub(crate) fn allows_needless_bypass(self) -> bool {
        self == Dialect::Minio
    }

    /// Whether an empty version id in a DeleteObjects means the current object even in a bucket with versions. minio-js
    /// sends one for each object of a listing.
    pub(crate) fn ignores_empty_version_id(self) -> bool {
        self == Dialect::Minio
    }

    /// Whether the completion of an upload reports a checksum that the upload has not asked for. minio-java 8.5 cannot
    /// parse such a reply, and returns no ETag.
    pub(crate) fn reports_default_checksum(self) -> bool {
        self == Dialect::Aws
    }
}
