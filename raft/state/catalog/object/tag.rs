//! Tags of objects and buckets.

/// The maximum number of tags on a bucket. Apply enforces this limit, so changing it requires a new generation.
pub const BUCKET_TAGS_MAX: usize = 50;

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
    /// The tags, sorted by key.
    #[prost(message, repeated, tag = "1")]
    pub all: Vec<Tag>,
}

/// Changes some tags of a bucket, and keeps the others.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct TagEdit {
    /// The tags to add. Each replaces a tag with the same key.
    #[prost(message, repeated, tag = "1")]
    pub added: Vec<Tag>,
    /// The keys of the tags to remove. Unknown keys are ignored.
    #[prost(string, repeated, tag = "2")]
    pub removed: Vec<String>,
}

impl TagEdit {
    /// Returns the tags that result from this edit.
    pub(crate) fn applied_to(&self, old: Option<&Tags>) -> Tags {
        let mut all = old.map(|tags| tags.all.clone()).unwrap_or_default();
        all.retain(|tag| {
            let is_replaced = self.added.iter().any(|added| added.key == tag.key);
            !is_replaced && !self.removed.contains(&tag.key)
        });

        all.extend_from_slice(&self.added);
        all.sort_by(|a, b| a.key.cmp(&b.key));
        Tags { all }
    }
}
