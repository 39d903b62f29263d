//! The settings that open a bucket to the public and to browsers: ACLs, the public access block and CORS rules.

/// A bucket's object ownership. One account owns every object, so this decides only whether ACLs apply. Numbers are
/// frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Ownership {
    /// ACLs are disabled.
    BucketOwnerEnforced = 0,
    /// ACLs apply.
    BucketOwnerPreferred = 1,
    /// ACLs apply.
    ObjectWriter = 2,
    /// The ownership controls were deleted. ACLs apply.
    Deleted = 3,
}

/// Limits public access to a bucket (AWS, "Blocking public access to your Amazon S3 storage").
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct PublicAccessBlock {
    /// Requests that set a public ACL are refused.
    #[prost(bool, tag = "1")]
    pub block_acls: bool,
    /// Public ACLs grant nothing.
    #[prost(bool, tag = "2")]
    pub ignore_acls: bool,
    /// Requests that set a public policy are refused.
    #[prost(bool, tag = "3")]
    pub block_policy: bool,
    /// A public policy grants nothing to anonymous callers.
    #[prost(bool, tag = "4")]
    pub restrict_policy: bool,
}

/// A bucket's CORS configuration.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct Cors {
    /// The rules. The first rule that matches a request applies.
    #[prost(message, repeated, tag = "1")]
    pub rules: Vec<CorsRule>,
}

/// A CORS rule (AWS, "Elements of a CORS configuration").
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct CorsRule {
    /// The rule's id.
    #[prost(string, optional, tag = "1")]
    pub id: Option<String>,
    /// The allowed origins, each with at most one `*`.
    #[prost(string, repeated, tag = "2")]
    pub origins: Vec<String>,
    /// The allowed methods.
    #[prost(string, repeated, tag = "3")]
    pub methods: Vec<String>,
    /// The allowed request headers, each with at most one `*`.
    #[prost(string, repeated, tag = "4")]
    pub headers: Vec<String>,
    /// The response headers that scripts may read.
    #[prost(string, repeated, tag = "5")]
    pub exposed: Vec<String>,
    /// How long a browser may cache a preflight, seconds.
    #[prost(uint32, optional, tag = "6")]
    pub max_age_s: Option<u32>,
}
