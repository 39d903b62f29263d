//! Server-side encryption: its headers, and the keys of objects (AWS, "Protecting data with encryption", "Using server-side
//! encryption with customer-provided keys").
//!
//! An object is encrypted with the cluster's master key, or with a key that its client sends with each request (SSE-C) and
//! that the cluster does not keep.

use std::sync::Arc;

use engine::crypto::{BlobKey, KEY_BYTES, KeyRing, Sealer, WrappingKey};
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
/// The only method.
const AES256: &str = "AES256";

/// The headers of a client's key.
pub struct KeyHeaders {
    algorithm: &'static str,
    key: &'static str,
    md5: &'static str,
}

/// The key of the object that a request is about.
pub const OF_OBJECT: KeyHeaders = KeyHeaders {
    algorithm: "x-amz-server-side-encryption-customer-algorithm",
    key: "x-amz-server-side-encryption-customer-key",
    md5: "x-amz-server-side-encryption-customer-key-MD5",
};

/// The key of the object that is copied.
pub const OF_SOURCE: KeyHeaders = KeyHeaders {
    algorithm: "x-amz-copy-source-server-side-encryption-customer-algorithm",
    key: "x-amz-copy-source-server-side-encryption-customer-key",
    md5: "x-amz-copy-source-server-side-encryption-customer-key-MD5",
};

/// A key that came with a request.
pub struct ClientKey {
    key: WrappingKey,
    /// The MD5 of the key as the client sent it, which replies repeat.
    md5: String,
}

impl ClientKey {
    /// The key in a request's headers, if there is one. It must not travel in plain text.
    pub fn from_head(
        head: &RequestHead,
        names: &KeyHeaders,
        may_travel: bool,
    ) -> S3Result<Option<ClientKey>> {
        let sent = [names.algorithm, names.key, names.md5].map(|name| head.header(name));
        if sent == [None; 3] {
            return Ok(None);
        }
        let incomplete = |what: &str| {
            Code::InvalidArgument.with(format!(
                "Requests specifying Server Side Encryption with Customer provided keys must provide {what}."
            ))
        };
        let [algorithm, key, sum] = sent;
        let algorithm = algorithm.ok_or_else(|| incomplete("a valid encryption algorithm"))?;
        let key = key.ok_or_else(|| incomplete("an appropriate secret key"))?;
        let sum = sum.ok_or_else(|| incomplete("the client calculated MD5 of the secret key"))?;
        if algorithm != AES256.as_bytes() {
            return Err(Code::InvalidEncryptionAlgorithmError.into());
        }
        if !may_travel {
            return Err(Code::InvalidRequest.with(
                "Requests specifying Server Side Encryption with Customer provided keys must be made over a secure connection.",
            ));
        }
        let key = decode(key).ok_or_else(|| {
            Code::InvalidArgument.with("The secret key was invalid for the specified algorithm.")
        })?;
        let md5: [u8; 16] = Md5::digest(key.as_slice()).into();
        if checksum::parse_content_md5(sum) != Ok(md5) {
            return Err(Code::InvalidArgument
                .with("The calculated MD5 hash of the key did not match the hash that was provided."));
        }
        Ok(Some(ClientKey { key: WrappingKey::new(&key), md5: checksum::base64_encode(&md5) }))
    }

    /// The ETag of a body with this MD5. Listings show it without the key, so it must not help to guess the body. It
    /// differs between objects, but a part that is sent twice gets the same one.
    pub fn etag(&self, bucket: &str, key: &str, md5: [u8; 16]) -> [u8; 16] {
        self.key.etag(&[&md5[..], bucket.as_bytes(), &[0], key.as_bytes()].concat())
    }

    /// Tells it from other keys.
    pub fn fingerprint(&self) -> u64 {
        self.key.fingerprint()
    }
}

/// Decodes a key in base64, without leaving copies of it.
fn decode(text: &[u8]) -> Option<Zeroizing<[u8; KEY_BYTES]>> {
    use base64::Engine;
    let mut bytes = Zeroizing::new([0; KEY_BYTES + 4]);
    let length = base64::engine::general_purpose::STANDARD.decode_slice(text, &mut bytes[..]).ok()?;
    (length == KEY_BYTES).then(|| Zeroizing::new(*bytes.first_chunk().unwrap_or(&[0; KEY_BYTES])))
}

/// Checks which encryption a request asks for its new object. `encrypts`: the cluster encrypts.
pub fn check_wanted(head: &RequestHead, has_client_key: bool, encrypts: bool) -> S3Result<()> {
    let invalid = |why: &str| Err(Code::InvalidArgument.with(why).field("ArgumentName", METHOD));
    match head.header(METHOD) {
        Some(_) if has_client_key => invalid(
            "Server Side Encryption with Customer provided key is incompatible with the encryption method specified",
        ),
        Some(b"aws:kms" | b"aws:kms:dsse") => {
            Err(Code::NotImplemented
                .with("Keys of a key management service are not implemented: use AES256."))
        }
        None | Some(b"AES256") if has_kms_headers(head) => invalid(
            "Server Side Encryption with AWS KMS managed key requires HTTP header x-amz-server-side-encryption : aws:kms",
        ),
        None => Ok(()),
        Some(b"AES256") if encrypts => Ok(()),
        Some(b"AES256") => Err(Code::NotImplemented
            .with("The cluster does not encrypt. Its operator can run `hamster encrypt`.")),
        Some(_) => invalid("The encryption method specified is not supported"),
    }
}

fn has_kms_headers(head: &RequestHead) -> bool {
    ["x-amz-server-side-encryption-aws-kms-key-id", "x-amz-server-side-encryption-context"]
        .into_iter()
        .any(|name| head.header(name).is_some())
}

/// Whether a request names a method of encryption.
pub fn is_wanted(head: &RequestHead) -> bool {
    head.header(METHOD).is_some()
}

/// The key of an object's first part; `None` if some part is not encrypted. That is so if its upload had begun before the cluster
/// encrypted.
fn key_of(version: &VersionRecord) -> Option<&WrappedKey> {
    let is_encrypted = version.blobs.iter().all(|blob| blob.key.is_some());
    version.blobs.first()?.key.as_deref().filter(|_| is_encrypted)
}

/// Checks that a request brings the key that its object needs, and no other.
pub fn check_client_key(version: &VersionRecord, sent: Option<&ClientKey>) -> S3Result<()> {
    match (key_of(version).filter(|key| key.by_client), sent) {
        (None, None) => Ok(()),
        (Some(needed), Some(sent)) if needed.by == sent.fingerprint() => Ok(()),
        (Some(_), Some(_)) => Err(Code::AccessDenied.into()),
        (Some(_), None) => Err(Code::InvalidRequest.with(
            "The object was stored using a form of Server Side Encryption. The correct parameters must be provided to \
             retrieve the object.",
        )),
        (None, Some(_)) => {
            Err(Code::InvalidRequest.with("The encryption parameters are not applicable to this object."))
        }
    }
}

/// Checks that a request brings the key with which its upload began: `needed` is its fingerprint.
pub fn check_upload_key(needed: Option<u64>, sent: Option<&ClientKey>) -> S3Result<()> {
    match (needed, sent.map(ClientKey::fingerprint)) {
        (needed, sent) if needed == sent => Ok(()),
        (Some(_), None) => Err(Code::InvalidRequest.with(
            "The multipart upload initiate requested encryption. Subsequent part requests must include the appropriate \
             encryption parameters.",
        )),
        _ => Err(Code::InvalidRequest
            .with("The provided encryption parameters did not match the ones used originally.")),
    }
}

/// [`check_upload_key`] for requests that need the key only if the upload has a checksum (AWS, "CompleteMultipartUpload",
/// "ListParts").
pub fn check_upload_key_if_needed(upload: &UploadRecord, sent: Option<&ClientKey>) -> S3Result<()> {
    match sent {
        None if upload.checksum.is_none() => Ok(()),
        sent => check_upload_key(upload.client_key, sent),
    }
}

/// Writes how a new or a stored object is encrypted. `key` is that of one of its blobs.
pub fn write_headers(key: Option<&WrappedKey>, sent: Option<&ClientKey>, response: &mut ResponseHead<'_>) {
    match (key, sent) {
        (Some(key), _) if !key.by_client => drop(response.header(METHOD, AES256)),
        (Some(_), Some(sent)) => write_client_key(sent, response),
        _ => {}
    }
}

/// [`write_headers`] for a version.
pub fn write_headers_of(version: &VersionRecord, sent: Option<&ClientKey>, response: &mut ResponseHead<'_>) {
    write_headers(key_of(version), sent, response);
}

/// Writes how a copy or the parts of a new upload will be encrypted. `encrypts`: the cluster encrypts.
pub fn write_headers_of_upload(encrypts: bool, sent: Option<&ClientKey>, response: &mut ResponseHead<'_>) {
    match sent {
        Some(sent) => write_client_key(sent, response),
        None if encrypts => drop(response.header(METHOD, AES256)),
        None => {}
    }
}

fn write_client_key(sent: &ClientKey, response: &mut ResponseHead<'_>) {
    response.header(OF_OBJECT.algorithm, AES256).header(OF_OBJECT.md5, &sent.md5);
}

/// Draws a key for a new blob, and encrypts it: with the client's key, or the master key with this fingerprint. `None` if
/// there is neither.
pub fn new_blob_key(
    ring: &KeyRing,
    master: Option<u64>,
    client: Option<&ClientKey>,
    blob: DataId,
) -> S3Result<Option<(Sealer, Box<WrappedKey>)>> {
    let wrapping = match (client, master) {
        (Some(client), _) => &client.key,
        (None, Some(master)) => master_key(ring, master)?,
        (None, None) => return Ok(None),
    };
    let (sealer, bytes) = wrapping.new_blob_key(blob);
    let (bytes, by, by_client) = (bytes.to_vec(), wrapping.fingerprint(), client.is_some());
    Ok(Some((sealer, Box::new(WrappedKey { bytes, by, by_client, encrypted_as: None }))))
}

fn master_key(ring: &KeyRing, fingerprint: u64) -> S3Result<&WrappingKey> {
    ring.get(fingerprint).ok_or_else(|| {
        Code::ServiceUnavailable.with(format!(
            "This node does not have the master key {fingerprint:016x}. Its operator has to start it with that key."
        ))
    })
}

/// Encrypts a blob's key with another master key, if another one encrypts it and both are known.
pub fn rewrap(ring: &KeyRing, master: u64, blob: &mut BlobRecord) {
    let id = blob.encrypted_as();
    let Some(key) = blob.key.as_mut().filter(|key| key.master().is_some_and(|by| by != master)) else {
        return;
    };
    if let (Some(old), Some(new)) = (ring.get(key.by), ring.get(master))
        && let Some(bytes) = old.rewrap(id, &key.bytes, new)
    {
        (key.bytes, key.by) = (bytes.to_vec(), master);
    }
}

/// Finds the keys of the blobs of one object.
pub struct Opener {
    ring: Arc<KeyRing>,
    client: Option<WrappingKey>,
}

impl Opener {
    /// For the requests of a client that has sent this key.
    pub fn new(ring: &Arc<KeyRing>, client: Option<&ClientKey>) -> Opener {
        Opener { ring: ring.clone(), client: client.map(|client| client.key.clone()) }
    }

    /// The key of a blob; `None` if it is not encrypted.
    pub fn key_of(&self, blob: &BlobRecord) -> S3Result<Option<BlobKey>> {
        let Some(key) = &blob.key else { return Ok(None) };
        let wrapping = match (key.by_client, &self.client) {
            (true, client) => client.as_ref().ok_or_else(|| S3Error::from(Code::AccessDenied))?,
            (false, _) => master_key(&self.ring, key.by)?,
        };
        let opened = wrapping.unwrap(blob.encrypted_as(), &key.bytes);
        opened.map(Some).ok_or_else(|| Code::InternalError.with("The key in the object's record is damaged."))
    }
}

#[cfg(test)]
mod tests;
