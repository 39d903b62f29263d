//! The ways in which a copy enters its key's history, and the headers and responses of each.

use hamster_node::changes::versions::{NULL, Version};
use raft::state::record::VersionRecord;
use s3::{IMPORT_HEADER, REPLICA_HEADER};
use ureq::http::HeaderMap;

use super::client::{Failure, Result, header};
use super::remote::RemoteBucket;

/// The metadata in which a [`CopyMode::Plain`] copy has its original's id.
pub const ORIGINAL_ID_HEADER: &str = "x-amz-meta-hamster-version-id";
/// The metadata of such a copy that was meant to be encrypted. Version 0.3 never asked for that.
pub const ENCRYPTED_HEADER: &str = "x-amz-meta-hamster-encrypted";
/// The first words of the user metadata that servers take as instructions, or as their own records.
const RESERVED_WORDS: [&str; 7] = [
    "hamster", "minio", "rgw", "rgwx", "rustfs", "seaweed", "snowball",
];

/// How a copy enters its key's history.
#[derive(Clone, Copy)]
pub enum CopyMode<'a> {
    /// In a Hamster, with the original's time, after the version with this id.
    Import { follows: Option<&'a str> },
    /// In a Hamster, with the original's time and with its id, which decides its place.
    Replica { original: &'a VersionRecord },
    /// In any server, as the key's current object. It gets only what all servers accept.
    Plain { original_id: &'a str },
}

impl CopyMode<'_> {
    /// Returns the header of the request that commits a copy.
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
                // The successor shortens the search for the copy's place.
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

    /// Returns the header that marks an upload; `None` if the server cannot mark uploads, so that none can be resumed.
    pub(super) fn mark_header(self) -> Option<&'static str> {
        match self {
            CopyMode::Import { .. } => Some(IMPORT_HEADER),
            CopyMode::Replica { .. } => Some(REPLICA_HEADER),
            CopyMode::Plain { .. } => None,
        }
    }

    /// Whether a later attempt may resume an upload after this failure. An import aborts the others at its end.
    pub(super) fn keeps_upload(self, failure: &Failure) -> bool {
        match self {
            CopyMode::Import { .. } => true,
            CopyMode::Replica { .. } => failure.is_transient(),
            CopyMode::Plain { .. } => false,
        }
    }

    /// Fails unless the response to a commit is that of the intended server. A proxy's maintenance page has the status 200 too.
    pub(super) fn check_response(
        self,
        target: RemoteBucket<'_>,
        version: &Version,
        headers: &HeaderMap,
    ) -> Result<()> {
        let is_confirmed = match self {
            CopyMode::Import { .. } => true,
            CopyMode::Replica { .. } => header(headers, "x-amz-version-id") == Some(&version.id),
            // Its versioning may have been suspended since the last probe.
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

/// Returns the name of a header of user metadata at a server other than Hamster. Servers act on some names: MinIO and RustFS
/// unpack an object with `snowball-auto-extract` over other objects, with the rights of replication's key.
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
