//! The S3 front end of Hamster: the HTTP server, authentication, routing and the operation
//! handlers. The protocol parsers do no I/O: they take bytes and the current time as arguments.
#![forbid(unsafe_code)]

pub mod accept;
pub mod auth;
mod conn;
pub mod error;
pub mod events;
pub mod http;
pub mod iam;
pub mod iam_users;
pub mod limits;
pub mod minio;
pub mod name;
mod op;
pub mod operation;
mod pipeline;
pub mod replica;
pub mod request;
pub mod route;
mod server;
pub mod service;
#[cfg(test)]
mod test_support;
pub mod xml;

pub use iam::{ACCOUNT_ID, OWNER_ID};
pub use pipeline::outcome::to_result as outcome_to_result;
pub use pipeline::targets::check_replicas;
pub use pipeline::view_name::{view_name, view_name_with_stem, view_stem};
pub use server::{Forwarded, serve, serve_forwarded};
pub use service::{Balancer, Inbox};

/// The header with which an administrator imports a version from another server; see
/// `pipeline/import.rs`.
pub const IMPORT_HEADER: &str = "x-amz-hamster-import";

/// The header with which another cluster replicates a version; see `pipeline/import.rs`.
pub const REPLICA_HEADER: &str = "x-amz-hamster-replica";

/// The header in which replication sends the [identity](replica::ReplicaBucket::identity) of the bucket that it
/// expects. A bucket with a different identity rejects the request.
pub const BUCKET_IDENTITY_HEADER: &str = "x-hamster-bucket";

/// The header that distinguishes two writes of the same bytes. A HeadObject with this header gets the id of the write
/// that created the object. A DeleteObject with that id and `If-Match` then deletes the object only if it is still the
/// same write.
const WRITE_ID_HEADER: &str = "x-amz-hamster-write-id";

/// The parameter that makes ListObjectVersions report times in milliseconds. `hamster import` uses these times to
/// recognise the versions that it has already copied.
pub const MILLISECONDS_PARAMETER: &str = "hamster-milliseconds";

/// The parameter with which an administrator makes ListObjectVersions include each version's tags and lock. The tags
/// are in the element `UserTags`, encoded as a query string, and the lock is in `ObjectLock`. Import and replication
/// compare them.
pub const TAGS_PARAMETER: &str = "hamster-tags";

/// MinIO's parameter that adds headers and tags to a listing; see `op/list/metadata.rs`.
const METADATA_PARAMETER: &str = "metadata";

/// AWS's message for a preflight to a bucket without CORS rules.
pub const CORS_NOT_ENABLED: &str = "CORSResponse: CORS is not enabled for this bucket.";
