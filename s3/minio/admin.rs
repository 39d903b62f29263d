//! The operations of `mc admin` that init containers use, in the form in which the S3 port passes them to the node.

use futures_lite::future::BoxedLocal;
use raft::state::audit::Actor;

use crate::auth::sigv4::keys::Secret;
use crate::error::S3Result;
use crate::http::head::{Method, RequestHead};

/// Has the node run a request.
pub type Handler = Box<dyn Fn(Request) -> BoxedLocal<S3Result<Response>>>;

/// An operation of MinIO's admin API that Hamster serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of mc's commands")]
pub enum Call {
    Info,
    UserAdd,
    UserInfo,
    UserList,
    ServiceAccountAdd,
    PolicyCreate,
    PolicyRemove,
    PolicyInfo,
    PolicyList,
    PolicyAttach,
    PolicyDetach,
    PolicySet,
}

impl Call {
    /// Returns the operation that a request asks for; `None` if Hamster does not serve it.
    pub(crate) fn of(head: &RequestHead) -> Option<Call> {
        let name = head.path().strip_prefix(b"/minio/admin/v3/")?;
        Some(match (head.method(), name) {
            (Method::Get, b"info") => Call::Info,
            (Method::Put, b"add-user") => Call::UserAdd,
            (Method::Get, b"user-info") => Call::UserInfo,
            (Method::Get, b"list-users") => Call::UserList,
            (Method::Put, b"add-service-account") => Call::ServiceAccountAdd,
            (Method::Put, b"add-canned-policy") => Call::PolicyCreate,
            (Method::Delete, b"remove-canned-policy") => Call::PolicyRemove,
            (Method::Get, b"info-canned-policy") => Call::PolicyInfo,
            (Method::Get, b"list-canned-policies") => Call::PolicyList,
            (Method::Post, b"idp/builtin/policy/attach") => Call::PolicyAttach,
            (Method::Post, b"idp/builtin/policy/detach") => Call::PolicyDetach,
            (Method::Put, b"set-user-or-group-policy") => Call::PolicySet,
            _ => return None,
        })
    }
}

/// A request of an administrator.
pub struct Request {
    /// The operation.
    pub call: Call,
    /// The query, still encoded.
    pub query: Vec<u8>,
    /// The body, which the signature covers.
    pub body: Vec<u8>,
    /// Who the caller is, for the audit log.
    pub actor: Actor,
    /// The caller's access key id.
    pub access_key_id: String,
    /// The caller's secret, with which some bodies are encrypted.
    pub secret: Secret,
}

/// The node's answer.
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// JSON, which may be encrypted.
    pub body: Vec<u8>,
}
