//! The operations of `mc admin` that Hamster serves, in the form in which the S3 port passes them to the node.

use futures_lite::future::BoxedLocal;
use raft::metadata::KeyTable;
use raft::state::audit::Actor;
use raft::state::record::{MinioAccount, SelfService};

use crate::auth::sigv4::keys::Secret;
use crate::error::S3Result;
use crate::http::head::{Method, RequestHead};
use crate::iam::principal::Principal;

/// Passes a request to the node, which runs it.
pub type Handler = Box<dyn Fn(Request) -> BoxedLocal<S3Result<Response>>>;

/// An operation of MinIO's admin API that Hamster serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of mc's commands")]
pub enum Call {
    Info,
    UserAdd,
    UserInfo,
    UserList,
    UserRemove,
    UserStatus,
    ServiceAccountAdd,
    ServiceAccountEdit,
    ServiceAccountInfo,
    ServiceAccountList,
    ServiceAccountRemove,
    AccessKeyInfo,
    AccessKeyList,
    PolicyCreate,
    PolicyRemove,
    PolicyInfo,
    PolicyList,
    PolicyAttach,
    PolicyDetach,
    PolicySet,
    QuotaSet,
    QuotaInfo,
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
            (Method::Delete, b"remove-user") => Call::UserRemove,
            (Method::Put, b"set-user-status") => Call::UserStatus,
            (Method::Put, b"add-service-account") => Call::ServiceAccountAdd,
            (Method::Post, b"update-service-account") => Call::ServiceAccountEdit,
            (Method::Get, b"info-service-account") => Call::ServiceAccountInfo,
            (Method::Get, b"list-service-accounts") => Call::ServiceAccountList,
            (Method::Delete, b"delete-service-account") => Call::ServiceAccountRemove,
            (Method::Get, b"info-access-key") => Call::AccessKeyInfo,
            (Method::Get, b"list-access-keys-bulk") => Call::AccessKeyList,
            (Method::Put, b"add-canned-policy") => Call::PolicyCreate,
            (Method::Delete, b"remove-canned-policy") => Call::PolicyRemove,
            (Method::Get, b"info-canned-policy") => Call::PolicyInfo,
            (Method::Get, b"list-canned-policies") => Call::PolicyList,
            (Method::Post, b"idp/builtin/policy/attach") => Call::PolicyAttach,
            (Method::Post, b"idp/builtin/policy/detach") => Call::PolicyDetach,
            (Method::Put, b"set-user-or-group-policy") => Call::PolicySet,
            (Method::Put, b"set-bucket-quota") => Call::QuotaSet,
            (Method::Get, b"get-bucket-quota") => Call::QuotaInfo,
            _ => return None,
        })
    }

    /// Whether a caller who is not an administrator may make this call for its own service accounts.
    ///
    /// Only a user's current credentials may make such a call. A session may not, and neither may replaced credentials
    /// in their grace period, because a service account would outlive them.
    pub fn is_allowed_to_user(self, principal: &Principal, keys: &KeyTable) -> bool {
        let needed = match self {
            Call::ServiceAccountAdd => SelfService::Create,
            Call::ServiceAccountEdit => SelfService::Update,
            Call::ServiceAccountRemove => SelfService::Remove,
            Call::ServiceAccountInfo
            | Call::ServiceAccountList
            | Call::AccessKeyInfo
            | Call::AccessKeyList => SelfService::List,
            _ => return false,
        };

        let Some(caller) = principal.identity().filter(|it| it.session.is_none()) else {
            return false;
        };
        let Some(key) = keys.named(&caller.name) else {
            return false;
        };

        let is_current = key
            .current_pairs()
            .any(|pair| *pair.access_key_id == *caller.access_key);
        let mut allowed = key.minio.iter().flat_map(MinioAccount::self_service);
        is_current && allowed.any(|action| action == needed)
    }
}

/// A request of an administrator, or of a user about its own service accounts.
pub struct Request {
    /// The operation.
    pub call: Call,
    /// The query, still encoded.
    pub query: Vec<u8>,
    /// The body, which the signature covers.
    pub body: Vec<u8>,
    /// Who the caller is, for the audit log.
    pub actor: Actor,
    /// Whether the caller is an administrator.
    pub is_administrator: bool,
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
