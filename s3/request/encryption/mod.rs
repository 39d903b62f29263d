//! Server-side encryption (SSE-S3 and SSE-C): parses and writes its headers, and creates and
//! unwraps data keys (AWS, "Protecting data with encryption", "Using server-side encryption with
//! customer-provided keys").
//!
//! Each blob (the bytes of one PUT or one part) is encrypted with its own data key. The data key is
//! wrapped either with the cluster's master key, or with a key that the client sends with each
//! request (SSE-C) and that the cluster never stores.

use std::sync::Arc;

use engine::crypto::{DataKey, Encryptor, KEY_BYTES, KeyRing, WrappingKey};
use engine::ids::DataId;
use md5::{Digest, Md5};
use raft::state::record::{BlobRecord, UploadRecord, VersionRecord, WrappedKey};
use zeroize::Zeroizing;

use super::checksum;
use crate::error::{Code, S3Error, S3Result};
use crate::http::head::RequestHead;
use crate::http::response::ResponseHead;

/// The header that names the method of encryption.
const METHOD: &str = "x-amz-server-side-encryption";
/// The only supported method.
const AES256: &str = "AES256";

/// The names of the three headers that carry an SSE-C key.
pub struct KeyHeaders {
    algorithm: &'static str,
    key: &'static str,
    md5: &'static str,
}

/// The SSE-C headers for the request's target object.
pub const OBJECT_KEY_HEADERS: KeyHeaders = KeyHeaders {
    algorithm: "x-amz-server-side-encryption-customer-algorithm",
    key: "x-amz-server-side-encryption-customer-key",
    md5: "x-amz-server-side-encryption-customer-key-MD5",
};

/// The SSE-C headers for the source of a copy.
pub const SOURCE_KEY_HEADERS: KeyHeaders = KeyHeaders {
    algorithm: "x-amz-copy-source-server-side-encryption-customer-algorithm",
    key: "x-amz-copy-source-server-side-encryption-customer-key",
    md5: "x-amz-copy-source-server-side-encryption-customer-key-MD5",
};

/// A customer-provided (SSE-C) key, sent with a request.
pub struct CustomerKey {
    /// Boxed, so that it does not enlarge the state of requests that have no such key.
    key: Box<WrappingKey>,
    /// The key's MD5 in base64, which responses echo.
    md5: String,
}

impl CustomerKey {
    /// Parses the key from a request's headers, if present. Rejects it unless `key_allowed` is set,
    /// because a key must not be sent over an insecure connection.
    pub fn from_head(
        head: &RequestHead,
        names: &KeyHeaders,
        key_allowed: bool,
    ) -> S3Result<Option<CustomerKey>> {
        let algorithm = head.header(names.algorithm);
        let key = head.header(names.key);
        let key_md5 = head.header(names.md5);
        if algorithm.is_none() && key.is_none() && key_md5.is_none() {
            return Ok(None);
        }

        let algorithm =
            algorithm.ok_or_else(|| missing_key_header("a valid encryption algorithm"))?;
        let key = key.ok_or_else(|| missing_key_header("an appropriate secret key"))?;
        let key_md5 = key_md5
            .ok_or_else(|| missing_key_header("the client calculated MD5 of the secret key"))?;

        if algorithm != AES256.as_bytes() {
            return Err(Code::InvalidEncryptionAlgorithmError
                .field("ArgumentName", METHOD)
                .field("ArgumentValue", String::from_utf8_lossy(algorithm)));
        }
        if !key_allowed {
            return Err(Code::InvalidRequest.with(
                "Requests specifying Server Side Encryption with Customer provided keys must \
                 be made over a secure connection.",
            ));
        }

        let key = decode(key).ok_or_else(|| {
            invalid_argument("The secret key was invalid for the specified algorithm.")
        })?;
        let md5: [u8; 16] = Md5::digest(key.as_slice()).into();
        if checksum::parse_content_md5(key_md5) != Ok(md5) {
            return Err(invalid_argument(
                "The calculated MD5 hash of the key did not match the hash that was provided.",
            ));
        }

        Ok(Some(CustomerKey {
            key: Box::new(WrappingKey::new(&key)),
            md5: checksum::base64_encode(&md5),
        }))
    }

    /// Derives the ETag of a body with this MD5. Listings show the ETag to callers who do not have the key, so it must
    /// not help them to guess the body. The ETag differs between objects, but a part that is uploaded twice gets the
    /// same ETag.
    pub fn etag(&self, bucket: &str, key: &str, md5: [u8; 16]) -> [u8; 16] {
        self.key
            .etag(&[&md5[..], bucket.as_bytes(), &[0], key.as_bytes()].concat())
    }

    /// Returns the fingerprint that identifies this key.
    pub fn fingerprint(&self) -> u64 {
        self.key.fingerprint()
    }
}

/// The error for a request that has only some of the SSE-C headers.
fn missing_key_header(what: &str) -> S3Error {
    invalid_argument(&format!(
        "Requests specifying Server Side Encryption with Customer provided keys must \
         provide {what}."
    ))
}

fn reject_method(message: &str) -> S3Result<()> {
    Err(invalid_argument(message))
}

/// Returns InvalidArgument. AWS reports the same argument name whichever encryption header is wrong.
fn invalid_argument(message: &str) -> S3Error {
    Code::InvalidArgument
        .with(message)
        .field("ArgumentName", METHOD)
}

/// Decodes a base64 key without leaving copies of it in memory.
fn decode(text: &[u8]) -> Option<Zeroizing<[u8; KEY_BYTES]>> {
    use base64::Engine;
    let mut bytes = Zeroizing::new([0; KEY_BYTES + 4]);
    let length = base64::engine::general_purpose::STANDARD
        .decode_slice(text, &mut bytes[..])
        .ok()?;
    if length != KEY_BYTES {
        return None;
    }
    Some(Zeroizing::new(*bytes.first_chunk()?))
}

/// Validates the encryption requested for a new object. `encrypts` is whether the cluster has
/// encryption enabled.
pub fn check_requested(head: &RequestHead, has_customer_key: bool, encrypts: bool) -> S3Result<()> {
    match head.header(METHOD) {
        Some(_) if has_customer_key => reject_method(
            "Server Side Encryption with Customer provided key is incompatible with the \
             encryption method specified",
        ),
        Some(b"aws:kms" | b"aws:kms:dsse") => Err(Code::NotImplemented
            .with("Encryption with KMS keys (SSE-KMS) is not implemented: use AES256.")),
        None | Some(b"AES256") if has_kms_headers(head) => reject_method(
            "Server Side Encryption with AWS KMS managed key requires HTTP header \
             x-amz-server-side-encryption : aws:kms",
        ),
        None => Ok(()),
        Some(b"AES256") if encrypts => Ok(()),
        Some(b"AES256") => Err(Code::NotImplemented.with(
            "Encryption is not enabled on this cluster. An operator can run `hamster encrypt`.",
        )),
        Some(_) => reject_method("The encryption method specified is not supported"),
    }
}

fn has_kms_headers(head: &RequestHead) -> bool {
    [
        "x-amz-server-side-encryption-aws-kms-key-id",
        "x-amz-server-side-encryption-context",
    ]
    .into_iter()
    .any(|name| head.header(name).is_some())
}

/// Whether a request names a method of encryption.
pub fn is_requested(head: &RequestHead) -> bool {
    head.header(METHOD).is_some()
}

/// Returns the wrapped key of an object's first part, or `None` if any part is unencrypted, as
/// happens when the upload began before encryption was enabled.
fn first_wrapped_key(version: &VersionRecord) -> Option<&WrappedKey> {
    if version.blobs.iter().any(|blob| blob.key.is_none()) {
        return None;
    }
    version.blobs.first()?.key.as_deref()
}

/// Checks that a request supplies the object's SSE-C key, or no key if the object does not use
/// SSE-C.
pub fn check_customer_key(
    version: &VersionRecord,
    request_key: Option<&CustomerKey>,
) -> S3Result<()> {
    match (
        first_wrapped_key(version).filter(|key| key.by_client),
        request_key,
    ) {
        (None, None) => Ok(()),
        (Some(required_key), Some(request_key)) if required_key.by == request_key.fingerprint() => {
            Ok(())
        }
        (Some(_), Some(_)) => Err(Code::AccessDenied.with(
            "Requests specifying Server Side Encryption with Customer provided keys must provide the correct \
             secret key.",
        )),
        (Some(_), None) => Err(Code::InvalidRequest.with(
            "The object was stored using a form of Server Side Encryption. The correct \
             parameters must be provided to retrieve the object.",
        )),
        (None, Some(_)) => Err(Code::InvalidRequest
            .with("The encryption parameters are not applicable to this object.")),
    }
}

/// Checks that a request supplies the SSE-C key with which its multipart upload began;
/// `required_key` is that key's fingerprint.
pub fn check_upload_key(
    required_key: Option<u64>,
    request_key: Option<&CustomerKey>,
) -> S3Result<()> {
    match (required_key, request_key.map(CustomerKey::fingerprint)) {
        (required_key, request_key) if required_key == request_key => Ok(()),
        (Some(_), None) => Err(Code::InvalidRequest.with(
            "The multipart upload initiate requested encryption. Subsequent part requests must \
             include the appropriate encryption parameters.",
        )),
        _ => Err(Code::InvalidRequest
            .with("The provided encryption parameters did not match the ones used originally.")),
    }
}

/// Like [`check_upload_key`], but for requests that need the key only if the upload has a checksum (AWS,
/// "CompleteMultipartUpload", "ListParts").
pub fn check_upload_key_if_needed(
    upload: &UploadRecord,
    request_key: Option<&CustomerKey>,
) -> S3Result<()> {
    match request_key {
        None if upload.checksum.is_none() => Ok(()),
        request_key => check_upload_key(upload.customer_key, request_key),
    }
}

/// Writes the encryption headers for a new or stored object. `key` is the wrapped key of one of its
/// blobs.
pub fn write_headers(
    key: Option<&WrappedKey>,
    request_key: Option<&CustomerKey>,
    response: &mut ResponseHead<'_>,
) {
    match (key, request_key) {
        (Some(key), _) if !key.by_client => {
            response.header(METHOD, AES256);
        }
        (Some(_), Some(request_key)) => write_customer_key(request_key, response),
        _ => {}
    }
}

/// Like [`write_headers`], but for a version.
pub fn write_version_headers(
    version: &VersionRecord,
    request_key: Option<&CustomerKey>,
    response: &mut ResponseHead<'_>,
) {
    write_headers(first_wrapped_key(version), request_key, response);
}

/// Writes the encryption headers for a copy or a new multipart upload. `encrypts` is whether the
/// cluster has encryption enabled.
pub fn write_upload_headers(
    encrypts: bool,
    request_key: Option<&CustomerKey>,
    response: &mut ResponseHead<'_>,
) {
    match request_key {
        Some(request_key) => write_customer_key(request_key, response),
        None if encrypts => {
            response.header(METHOD, AES256);
        }
        None => {}
    }
}

fn write_customer_key(request_key: &CustomerKey, response: &mut ResponseHead<'_>) {
    response
        .header(OBJECT_KEY_HEADERS.algorithm, AES256)
        .header(OBJECT_KEY_HEADERS.md5, &request_key.md5);
}

/// Generates a data key for a new blob and wraps it with the client's key, or else with the master
/// key whose fingerprint is `master`. Returns `None` if there is neither.
pub fn new_data_key(
    ring: &KeyRing,
    master: Option<u64>,
    client: Option<&CustomerKey>,
    blob: DataId,
) -> S3Result<Option<(Encryptor, Box<WrappedKey>)>> {
    let wrapping_key = match (client, master) {
        (Some(client), _) => &*client.key,
        (None, Some(master)) => master_key(ring, master)?,
        (None, None) => return Ok(None),
    };
    let (encryptor, bytes) = wrapping_key.new_data_key(blob);
    let wrapped = WrappedKey {
        bytes: bytes.to_vec(),
        by: wrapping_key.fingerprint(),
        by_client: client.is_some(),
        encrypted_as: None,
    };
    Ok(Some((encryptor, Box::new(wrapped))))
}

fn master_key(ring: &KeyRing, fingerprint: u64) -> S3Result<&WrappingKey> {
    ring.get(fingerprint).ok_or_else(|| {
        Code::ServiceUnavailable.with(format!(
            "This node does not have the master key {fingerprint:016x}. An operator must \
             restart it with that key."
        ))
    })
}

/// Rewraps a blob's data key with `master`, if a different master key wraps it and both keys are in
/// the ring.
pub fn rewrap(ring: &KeyRing, master: u64, blob: &mut BlobRecord) {
    let id = blob.encrypted_as();
    let Some(key) = &mut blob.key else {
        return;
    };
    if key.master().is_none_or(|current| current == master) {
        return;
    }

    if let (Some(old_master), Some(new_master)) = (ring.get(key.by), ring.get(master))
        && let Some(bytes) = old_master.rewrap(id, &key.bytes, new_master)
    {
        key.bytes = bytes.to_vec();
        key.by = master;
    }
}

/// Unwraps the data keys of one object's blobs.
pub struct KeyResolver {
    ring: Arc<KeyRing>,
    client: Option<Box<WrappingKey>>,
}

impl KeyResolver {
    /// Creates a resolver for the master keys in `ring` and the request's SSE-C key, if any.
    pub fn new(ring: &Arc<KeyRing>, client: Option<&CustomerKey>) -> KeyResolver {
        KeyResolver {
            ring: ring.clone(),
            client: client.map(|client| client.key.clone()),
        }
    }

    /// Returns a blob's data key, or `None` if the blob is not encrypted.
    pub fn data_key(&self, blob: &BlobRecord) -> S3Result<Option<DataKey>> {
        let Some(key) = &blob.key else {
            return Ok(None);
        };
        let wrapping_key = if key.by_client {
            self.client.as_deref().ok_or(Code::AccessDenied)?
        } else {
            master_key(&self.ring, key.by)?
        };
        let unwrapped = wrapping_key.unwrap(blob.encrypted_as(), &key.bytes);
        unwrapped
            .map(Some)
            .ok_or_else(|| Code::InternalError.with("The object's stored data key is corrupt."))
    }
}

#[cfg(test)]
mod tests;
