//! Tags of objects and buckets.

/// A tag.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct Tag {
    /// The tag's key, unique among the tags of an object or a bucket.
    #[prost(string, tag = "1")]
    pub key: String,
    /// The tag's value.
    #[prost(string, tag = "2")]
    pub value: String,
}

/// All tags of an object or a bucket, as clients set them.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Tags {
    /// Sorted by key.
    #[prost(message, repeated, tag = "1")]
    pub all: Vec<Tag>,
}
