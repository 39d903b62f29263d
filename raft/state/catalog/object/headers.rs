//! The HTTP headers and user metadata that are stored with an object and returned with it.

/// One entry of an object's user metadata.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct UserMetadata {
    /// The name, in lower case and without `x-amz-meta-`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The value, after RFC 2047 decoding.
    #[prost(string, tag = "2")]
    pub value: String,
}

/// The headers of a version or an upload, as the client sent them. A header that the client did not send is `None`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct ObjectHeaders {
    #[prost(string, optional, tag = "1")]
    pub content_type: Option<String>,
    #[prost(string, optional, tag = "2")]
    pub cache_control: Option<String>,
    #[prost(string, optional, tag = "3")]
    pub content_disposition: Option<String>,
    /// Content-Encoding, without `aws-chunked`.
    #[prost(string, optional, tag = "4")]
    pub content_encoding: Option<String>,
    #[prost(string, optional, tag = "5")]
    pub content_language: Option<String>,
    /// Expires, as text.
    #[prost(string, optional, tag = "6")]
    pub expires: Option<String>,
    // Tag 7 is reserved: it was x-amz-website-redirect-location, always absent.
    /// x-amz-meta-…, in the order given.
    #[prost(message, repeated, tag = "8")]
    pub user_metadata: Vec<UserMetadata>,
    /// x-amz-website-redirect-location. Since generation 8.
    #[prost(string, optional, tag = "9")]
    pub website_redirect: Option<String>,
}
