//! A bucket's website configuration (AWS, "Hosting a static website using Amazon S3"). Field numbers are frozen.

/// How the website port serves a bucket. A configuration has either `redirect_all` or an `index_suffix`. Setting one
/// that has neither deletes the bucket's configuration.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct Website {
    /// The name that is appended to a path which ends with a slash, such as `index.html`.
    #[prost(string, optional, tag = "1")]
    pub index_suffix: Option<String>,
    /// The key of the page that is sent with a 4xx error.
    #[prost(string, optional, tag = "2")]
    pub error_key: Option<String>,
    /// If set, every request is redirected to this target, which has only a host and a protocol.
    #[prost(message, optional, tag = "3")]
    pub redirect_all: Option<Redirect>,
    /// The routing rules. The first that matches a request applies.
    #[prost(message, repeated, tag = "4")]
    pub rules: Vec<RoutingRule>,
}

/// A rule that redirects the requests which meet all of its conditions.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct RoutingRule {
    /// The prefix that the requested key must have.
    #[prost(string, optional, tag = "1")]
    pub prefix: Option<String>,
    /// The HTTP status with which the request would fail without this rule.
    #[prost(uint32, optional, tag = "2")]
    pub error_status: Option<u32>,
    /// Where the request is sent.
    #[prost(message, required, tag = "3")]
    pub redirect: Redirect,
}

/// The target of a redirect. Any part that is absent is taken from the request.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct Redirect {
    /// The host name.
    #[prost(string, optional, tag = "1")]
    pub host: Option<String>,
    /// `http` or `https`.
    #[prost(string, optional, tag = "2")]
    pub protocol: Option<String>,
    /// The text that replaces the rule's prefix.
    #[prost(string, optional, tag = "3")]
    pub new_prefix: Option<String>,
    /// The text that replaces the whole key.
    #[prost(string, optional, tag = "4")]
    pub new_key: Option<String>,
    /// The HTTP status of the redirect; by default 301.
    #[prost(uint32, optional, tag = "5")]
    pub status: Option<u32>,
}
