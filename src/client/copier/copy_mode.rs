//! The ways in which a copy is added to the versions of its key at the target. Each mode has its own request headers,
//! and its own check of the response.

use hamster_node::changes::versions::{NULL, Version};
use raft::state::record::VersionRecord;
use s3::{IMPORT_HEADER, REPLICA_HEADER};
use ureq::http::HeaderMap;

use super::client::{Failure, Result, header};
use super::remote::RemoteBucket;

/// The user metadata in which a [`CopyMode::Plain`] copy stores the version id of its original.
pub const ORIGINAL_ID_HEADER: &str = "x-amz-meta-hamster-version-id";
/// The user metadata that marks a [`CopyMode::Plain`] copy for which encryption was requested. Hamster 0.3 never
/// requested it.
pub const ENCRYPTED_HEADER: &str = "x-amz-meta-hamster-encrypted";
/// Servers treat user metadata whose name starts with one of these words as an instruction, or as their own record.
const RESERVED_WORDS: [&str; 7] = [
    "hamster", "minio", "rgw", "rgwx", "rustfs", "seaweed", "snowball",
];

/// How a copy is added to the versions of its key at the target.
#[derive(Clone, Copy)]
pub enum CopyMode<'a> {
    /// The target is a Hamster. The copy keeps the original's time, and is placed after the version with the id
    /// `follows`.
    Import { follows: Option<&'a str> },
    /// The target is a Hamster. The copy keeps the original's time and id, and the id decides its position.
    Replica { original: &'a VersionRecord },
    /// The target is any server. The copy becomes the key's current object, and gets only the headers that all servers
    /// accept.
    Plain { original_id: &'a str },
}

impl CopyMode<'_> {
    /// Returns the header that describes the copy in the request that commits it.
    pub(super) fn commit_header(self, version: &Version) -> Option<(&'static str, String)> {
        let null = if version.id == NULL { "&null" } else { "" };
        let common = format!("modified={}{null}", version.modified_ms);

        match self {
            CopyMode::Import { follows: None } => Some((IMPORT_HEADER, common)),
            CopyMode::Import { follows: Some(id) } => {
                Some((IMPORT_HEADER, format!("{common}&follows={id}")))
            }
            CopyMode::Replica { original } => {
                let mut value = common;
                // The id of the next newer version shortens the target's search for the copy's position.
                for (name, id) in [
                    ("id", Some(original.version_id)),
                    ("alias", original.alias),
                    ("follows", original.newer),
                ] {
                    value.extend(id.map(|id| format!("&{name}={}", id.to_hex())));
                }
                Some((REPLICA_HEADER, value))
            }
            CopyMode::Plain { .. } => None,
        }
    }

    /// Returns the name of the header that gives an upload its *mark*, a hash by which a later run recognises the
    /// upload. Returns `None` if the server cannot mark uploads, in which case no upload can be resumed.
    pub(super) fn mark_header(self) -> Option<&'static str> {
        match self {
            CopyMode::Import { .. } => Some(IMPORT_HEADER),
            CopyMode::Replica { .. } => Some(REPLICA_HEADER),
            CopyMode::Plain { .. } => None,
        }
    }

    /// Whether to keep an upload open after this failure, so that a later attempt can resume it. An import keeps all
    /// its uploads, and aborts the unused ones when it finishes.
    pub(super) fn keeps_upload(self, failure: &Failure) -> bool {
        match self {
            CopyMode::Import { .. } => true,
            CopyMode::Replica { .. } => failure.is_transient(),
            CopyMode::Plain { .. } => false,
        }
    }

    /// Fails unless the response to a commit came from the intended server. The status is not enough, because a proxy's
    /// maintenance page also has the status 200.
    pub(super) fn check_response(
        self,
        target: RemoteBucket<'_>,
        version: &Version,
        headers: &HeaderMap,
    ) -> Result<()> {
        let is_confirmed = match self {
            CopyMode::Import { .. } => true,
            CopyMode::Replica { .. } => header(headers, "x-amz-version-id") == Some(&version.id),
            // The target's versioning may have been suspended since the last probe.
            CopyMode::Plain { .. } if target.is_versioned => version_id_of(headers) != NULL,
            CopyMode::Plain { .. } => !version.is_marker || is_from_s3(headers),
        };

        if !is_confirmed {
            return Err(Failure::Transport(
                "the target's response does not confirm the copy".to_owned(),
            ));
        }
        Ok(())
    }

    pub(super) fn is_plain(self) -> bool {
        matches!(self, CopyMode::Plain { .. })
    }
}

/// Whether a response has a header that only an S3 server sends.
pub(super) fn is_from_s3(headers: &HeaderMap) -> bool {
    headers
        .keys()
        .any(|name| name.as_str().starts_with("x-amz-"))
}

/// Returns the name to use for a header at a server other than Hamster. User metadata is renamed if a server might act
/// on it. For example, MinIO and RustFS unpack an object that has `snowball-auto-extract` over other objects, with the
/// permissions of the access key that replication uses.
pub(super) fn harmless_name(name: String) -> String {
    let Some(own) = name.strip_prefix("x-amz-meta-") else {
        return name;
    };
    let first_word = own.trim_start_matches("x-").split(['-', '_']).next();
    if first_word.is_some_and(|word| RESERVED_WORDS.contains(&word)) {
        return format!("x-amz-meta-hamster-escaped-{own}");
    }
    name
}

pub(super) fn version_id_of(headers: &HeaderMap) -> &str {
    header(headers, "x-amz-version-id").unwrap_or(NULL)
}
