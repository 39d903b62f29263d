//! Detects the properties of a server that S3's bucket settings do not show: its software, its default CORS behaviour,
//! and MinIO's quotas and object counts.

use serde::Deserialize;
use serde_json::Value;
use ureq::http::HeaderMap;

use crate::copier::client::{Client, Result, header};
use crate::copier::listing::ServerKind;

/// MinIO gives all buckets this owner.
const MINIO_OWNER: &str = "02d6176db174dc93cb1b899f7c6078f08654445fe8cf1b6ce98d8855f66bdbf4";

/// Identifies a server's software. A proxy may replace the `Server` header, so MinIO is also recognised by the owner of
/// its buckets.
pub fn kind_of(client: &Client, bucket: &str) -> Result<ServerKind> {
    let (headers, listing) = client
        .call("GET", bucket, "", &[("max-keys", "1")])
        .fetch()?;
    let buckets = match client.call("GET", "", "", &[("max-buckets", "1")]).fetch() {
        Ok((_, document)) => document,
        Err(failure) if failure.is_transient() => return Err(failure),
        Err(_) => String::new(),
    };

    let server = header(&headers, "server").unwrap_or_default();
    let has_owner = |id: &str| {
        let element = format!("<ID>{id}</ID>");
        listing.contains(&element) || buckets.contains(&element)
    };
    Ok(if server.starts_with("MinIO") || has_owner(MINIO_OWNER) {
        ServerKind::Minio
    } else if server == "Hamster" {
        ServerKind::Hamster
    } else {
        ServerKind::Other
    })
}

/// Sends the CORS preflight request for an upload from an origin that nobody has configured.
fn preflight(client: &Client, bucket: &str) -> Result<HeaderMap> {
    let call = client.call("OPTIONS", bucket, "object", &[]).headers([
        ("origin", "https://any-origin.invalid"),
        ("access-control-request-method", "PUT"),
    ]);
    call.fetch_headers()
}

/// Whether Hamster has CORS rules for a bucket: its own, or the cluster's default.
pub fn has_cors_rules(hamster: &Client, bucket: &str) -> Result<bool> {
    match preflight(hamster, bucket) {
        Ok(_) => Ok(true),
        Err(failure) if failure.is_transient() => Err(failure),
        // S3 uses the same error code when there are no rules and when no rule matches, so only the message differs.
        Err(failure) => Ok(
            failure.is("AccessForbidden") && !failure.to_string().contains(s3::CORS_NOT_ENABLED)
        ),
    }
}

/// Whether a server lets pages from all origins upload to a bucket.
pub fn allows_any_origin(client: &Client, bucket: &str) -> Result<bool> {
    match preflight(client, bucket) {
        Ok(headers) => Ok(headers.contains_key("access-control-allow-origin")),
        Err(failure) if failure.is_transient() && failure.status().is_none() => Err(failure),
        Err(_) => Ok(false),
    }
}

#[derive(Deserialize)]
struct AccountInfo {
    #[serde(rename = "Buckets")]
    buckets: Option<Vec<BucketInfo>>,
}

/// The information about a bucket that MinIO's admin API reports.
#[derive(Deserialize)]
pub struct BucketInfo {
    name: String,
    /// The number of keys that MinIO's scanner last found, including the keys that no listing shows.
    pub objects: u64,
    #[serde(default)]
    details: Value,
}

impl BucketInfo {
    /// Returns the bucket's quota in bytes, or 0 if it has none.
    pub fn quota_bytes(&self) -> u64 {
        let quota = &self.details["quota"];
        // Earlier releases of MinIO use the second name.
        ["size", "quota"]
            .into_iter()
            .filter_map(|name| quota[name].as_u64())
            .max()
            .unwrap_or(0)
    }
}

/// Queries MinIO's admin API about a bucket.
pub fn bucket_info(client: &Client, bucket: &str) -> Result<BucketInfo, String> {
    // Every user may call this part of the admin API.
    let call = client.call("GET", "minio", "admin/v3/accountinfo", &[]);
    let (_, json) = call
        .send()
        .and_then(|response| call.read(response))
        .map_err(|failure| failure.to_string())?;

    let account: AccountInfo = serde_json::from_str(&json).map_err(|error| error.to_string())?;
    let found = account
        .buckets
        .into_iter()
        .flatten()
        .find(|info| info.name == bucket);
    found.ok_or_else(|| "it does not report on this bucket".to_owned())
}
