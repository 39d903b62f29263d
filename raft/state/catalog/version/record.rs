//! The records of object versions: the version itself (`v/` row), and a pointer (`n/` row) to a version that clients
//! know as `null` or by an alias.

use crate::state::record::{
    BlobRecord, BucketRecord, Bytes16, Checksum, ChecksumSpec, ObjectHeaders, ObjectLock, Record,
    Tags, Versioning,
};

/// Whether a version is an object or a delete marker. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum VersionKind {
    /// Bytes and headers.
    Object = 0,
    /// Marks a key as deleted in a bucket that keeps versions. It has no bytes and no headers.
    DeleteMarker = 1,
}

/// One version of a key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct VersionRecord {
    /// The version's id, as in the row's key. Apply chooses it, so that the ids of a key ascend in the order of their
    /// commits; only a replica keeps the id from its source. If the version is null or has an alias, clients see this
    /// id only as a list marker.
    #[prost(message, required, tag = "1")]
    pub version_id: Bytes16,
    /// Whether clients know this version as `null`, because it was written while the bucket did not
    /// keep versions. Set by apply.
    #[prost(bool, tag = "2")]
    pub null_version: bool,
    /// The stored [`VersionKind`]; read it with `kind()`.
    #[prost(enumeration = "VersionKind", tag = "3")]
    pub kind: i32,
    /// When the version became visible, milliseconds since 1970. An imported version or a replica keeps the time from
    /// its source. Set by apply.
    #[prost(uint64, tag = "4")]
    pub modified_ms: u64,
    /// Bytes of the object: the sum of its blobs' sizes.
    #[prost(uint64, tag = "5")]
    pub size: u64,
    /// The body's MD5; for a multipart object the MD5 of its parts' MD5s. With SSE-C, a keyed hash replaces each MD5.
    #[prost(message, required, tag = "6")]
    pub md5: Bytes16,
    /// The number of parts in which the object was uploaded; 0 for a PUT.
    #[prost(uint32, tag = "7")]
    pub part_count: u32,
    /// The headers stored with the object.
    #[prost(message, optional, tag = "8")]
    pub headers: Option<ObjectHeaders>,
    /// The version's additional checksum.
    #[prost(message, optional, tag = "9")]
    pub checksum: Option<Checksum>,
    /// The version's blobs, in order. Empty for an empty object that was stored without a blob, and
    /// if `has_blob_list` is set.
    #[prost(message, repeated, tag = "10")]
    pub blobs: Vec<BlobRecord>,
    /// The storage class, if it is not STANDARD.
    #[prost(string, optional, tag = "11")]
    pub storage_class: Option<String>,
    // Tag 12 is reserved: it was the owner's id, always empty.
    // Tag 13 is reserved: it was the id that was proposed, if apply had to take a later one.
    /// The upload that created this version, so that a repeated Complete is recognised. `None` for
    /// a PUT, and for versions completed before this field existed.
    #[prost(message, optional, tag = "14")]
    pub upload_id: Option<Bytes16>,
    /// Set in the stored row if the version has several blobs. Each is then in a `w/` row, so that listings do not
    /// read them.
    #[prost(bool, tag = "15")]
    pub has_blob_list: bool,
    /// The version's retention and legal hold.
    #[prost(message, optional, tag = "16")]
    pub lock: Option<ObjectLock>,
    /// The version's tags.
    #[prost(message, optional, tag = "17")]
    pub tags: Option<Tags>,
    /// The id of the key's next older version, or all zeros if there is none, so that apply finds it without stepping
    /// over tombstones. `None` if the row was written in an unversioned bucket, or before this field existed.
    #[prost(message, optional, tag = "18")]
    pub older: Option<Bytes16>,
    /// The id of the next newer version. `None` for the newest, and in rows written before this field existed.
    #[prost(message, optional, tag = "19")]
    pub newer: Option<Bytes16>,
    /// The grants of the version's ACL; see [`crate::state::record::BucketRecord::grants`].
    #[prost(uint32, tag = "20")]
    pub grants: u32,
    /// The id of the last command that copied the version onto itself in place.
    #[prost(message, optional, tag = "21")]
    pub rewritten_by: Option<Bytes16>,
    /// The sequence number of the version's last event that replication must handle; 0 if there has been none. Set by
    /// apply.
    #[prost(uint64, tag = "22")]
    pub sequence: u64,
    /// If the version is a replica, the time of its arrival, milliseconds since 1970. Set by apply.
    #[prost(uint64, optional, tag = "23")]
    pub arrived_ms: Option<u64>,
    /// The version's *alias*: the id by which clients know it, if they were given an id before its commit. This field
    /// and the following ones exist since generation 9.
    #[prost(message, optional, tag = "24")]
    pub alias: Option<Bytes16>,
    /// Whether the version is a delete marker that a lifecycle rule added.
    #[prost(bool, tag = "25")]
    pub is_expiry: bool,
    /// When the version's tags were last changed, at any site, milliseconds since 1970; 0 if that is not known. Set by
    /// apply.
    #[prost(uint64, tag = "26")]
    pub tagged_ms: u64,
    /// Like `tagged_ms`, but for the legal hold.
    #[prost(uint64, tag = "27")]
    pub hold_changed_ms: u64,
    /// The second of the version's last undo record in its bucket's history; 0 if it has had none. Set by apply.
    #[prost(uint64, tag = "28")]
    pub undo_s: u64,
}

/// Distinguishes a version from all other versions that its key has ever had. The id alone is not enough, because a
/// deleted replica can arrive again with the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionIdentity {
    /// See [`VersionRecord::version_id`].
    pub id: Bytes16,
    /// See [`VersionRecord::arrived_ms`]; 0 unless the version is a replica.
    pub arrived_ms: u64,
}

impl VersionRecord {
    /// Returns the identity by which the bucket's history refers to the version.
    pub fn identity(&self) -> VersionIdentity {
        VersionIdentity {
            id: self.version_id,
            arrived_ms: self.arrived_ms.unwrap_or(0),
        }
    }

    /// The ETag's text, without quotes: the MD5 in hexadecimal, followed by `-N` for a multipart object.
    pub fn etag(&self) -> String {
        etag(self.md5, self.part_count)
    }

    /// When the version made its predecessor noncurrent in this cluster, milliseconds since 1970. For a replica, this
    /// is the time of its arrival. The time that the sender claims is ignored, because it could make lifecycle rules
    /// delete the predecessor early.
    pub fn supersedes_ms(&self) -> u64 {
        self.arrived_ms.unwrap_or(self.modified_ms)
    }

    /// When the version became noncurrent, given the [`Self::supersedes_ms`] of its successor. A replica that arrives
    /// after its successor is noncurrent only from its arrival.
    pub fn noncurrent_since_ms(&self, superseded_ms: u64) -> u64 {
        superseded_ms.max(self.arrived_ms.unwrap_or(0))
    }

    /// The id by which clients know the version, in a bucket that keeps or kept versions.
    pub fn public_id(&self) -> String {
        public_id(self.known_id(), self.null_version)
    }

    /// The id by which clients know the version, unless it is the null version.
    pub fn known_id(&self) -> Bytes16 {
        self.alias.unwrap_or(self.version_id)
    }

    /// Whether a request with this version id selects the version.
    pub fn is_known_as(&self, id: Bytes16) -> bool {
        !self.null_version && self.known_id() == id
    }

    /// Identifies the write that produced the version, or that last replaced its metadata in place. Concurrent writes
    /// compare this id to detect a conflict.
    pub fn write_id(&self) -> Bytes16 {
        self.rewritten_by.unwrap_or(self.version_id)
    }

    /// Whether a write to the version's key would replace it, rather than keep it as an older version.
    pub fn is_replaced_by_writes(&self, bucket: &BucketRecord) -> bool {
        self.null_version && bucket.versioning() != Versioning::Enabled
    }

    /// Whether the version is a delete marker.
    pub fn is_delete_marker(&self) -> bool {
        self.kind() == VersionKind::DeleteMarker
    }
}

/// The fields of a [`VersionRecord`] that a listing of objects shows. Decoding a `v/` row into this type skips the
/// other fields.
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[allow(missing_docs)]
pub struct ListedFields {
    #[prost(enumeration = "VersionKind", tag = "3")]
    pub kind: i32,
    #[prost(uint64, tag = "4")]
    pub modified_ms: u64,
    #[prost(uint64, tag = "5")]
    pub size: u64,
    #[prost(message, required, tag = "6")]
    pub md5: Bytes16,
    #[prost(uint32, tag = "7")]
    pub part_count: u32,
    /// A [`Checksum`] without its value.
    #[prost(message, optional, tag = "9")]
    pub checksum: Option<ChecksumSpec>,
    #[prost(string, optional, tag = "11")]
    pub storage_class: Option<String>,
}

impl ListedFields {
    /// Whether the version is a delete marker.
    pub fn is_delete_marker(&self) -> bool {
        self.kind() == VersionKind::DeleteMarker
    }
}

impl Record for ListedFields {
    const NAME: &'static str = VersionRecord::NAME;

    fn check(&self) -> Result<(), &'static str> {
        VersionKind::try_from(self.kind).map_err(|_| "unknown version kind")?;
        self.checksum.map_or(Ok(()), ChecksumSpec::check)
    }
}

/// An `n/` row. It points to a version that has an alias, or to a null version that is not the newest.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct VersionPointer {
    /// The version's id, which gives the key of the `v/` row.
    #[prost(message, required, tag = "1")]
    pub version_id: Bytes16,
}

impl Record for VersionPointer {
    const NAME: &'static str = "version pointer";
}

impl Record for VersionRecord {
    const NAME: &'static str = "version record";

    fn check(&self) -> Result<(), &'static str> {
        VersionKind::try_from(self.kind).map_err(|_| "unknown version kind")?;
        self.checksum.as_ref().map_or(Ok(()), Checksum::check)?;
        self.lock.as_ref().map_or(Ok(()), ObjectLock::check)?;
        for blob in &self.blobs {
            blob.check()?;
        }

        let bytes = self
            .blobs
            .iter()
            .try_fold(0u64, |sum, blob| sum.checked_add(blob.size));
        let expected = if self.has_blob_list { 0 } else { self.size };
        if bytes != Some(expected) {
            return Err("the blobs' sizes do not add up to the object's");
        }
        Ok(())
    }
}

/// The id by which clients know a version.
pub fn public_id(version_id: Bytes16, null_version: bool) -> String {
    if null_version {
        "null".to_owned()
    } else {
        version_id.to_hex()
    }
}

/// See [`VersionRecord::etag`].
pub(crate) fn etag(md5: Bytes16, part_count: u32) -> String {
    let mut text = Vec::new();
    write_etag(md5, part_count, &mut text);
    text.into_iter().map(char::from).collect()
}

/// Appends the text of [`VersionRecord::etag`], which needs no escaping in a header or in XML.
pub fn write_etag(md5: Bytes16, part_count: u32, out: &mut Vec<u8>) {
    out.extend_from_slice(&md5.hex_digits());
    if part_count > 0 {
        out.push(b'-');
        out.extend_from_slice(part_count.to_string().as_bytes());
    }
}
