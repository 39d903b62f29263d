//! The error response of the cluster port.

use std::io;

/// The class of a failed call. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum ErrorCode {
    /// An internal error of the node. Also stands for codes that this version does not know.
    Internal = 0,
    /// The request is malformed or ambiguous.
    InvalidRequest = 1,
    /// The caller is not allowed to make the call.
    Denied = 2,
    /// The request refers to something that does not exist.
    NotFound = 3,
    /// The state of the cluster forbids the operation until the operator changes that state.
    FailedPrecondition = 4,
    /// The operation cannot be completed now, and can be retried. It may have taken effect.
    Unavailable = 5,
    /// The caller was removed from the cluster, and must stop.
    Removed = 6,
    /// The operation would lose data. The message states the loss, and the caller adds the next step.
    DataLoss = 7,
    /// Another member has the name of the joining node or, if that node joins unattended, its address. Also returned if
    /// an access key has the name of a new IAM user.
    NameTaken = 8,
    /// An IAM user cannot be deleted while it has access keys or policies.
    InUse = 9,
    /// There would be too many IAM users, or a user would have too many access keys or exceed the limits on policies.
    LimitExceeded = 10,
    /// The policy of an IAM user is not valid.
    InvalidPolicy = 11,
    /// `mc admin` has no user with this access key id.
    NoSuchMinioUser = 20,
    /// `mc admin` has no service account with this access key id.
    NoSuchServiceAccount = 21,
    /// `mc admin` has no policy with this name.
    NoSuchMinioPolicy = 22,
}

impl ErrorCode {
    /// Creates an error of this class.
    pub fn with(self, message: impl Into<String>) -> RpcError {
        RpcError {
            message: message.into(),
            code: self.into(),
        }
    }
}

/// A failed call. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, thiserror::Error)]
#[error("{message}")]
pub struct RpcError {
    /// One line for the operator, with the cause and the next step.
    #[prost(string, tag = "1")]
    pub message: String,
    /// The class of the error.
    #[prost(enumeration = "ErrorCode", tag = "2")]
    pub code: i32,
}

/// The result of a call's handler.
pub type RpcResult<T> = Result<T, RpcError>;

impl RpcError {
    /// Returns the peer's error response if `error` carries one, and `None` if the connection itself failed.
    pub fn from_io(error: &io::Error) -> Option<&RpcError> {
        error.get_ref()?.downcast_ref()
    }
}

impl From<prost::DecodeError> for RpcError {
    fn from(error: prost::DecodeError) -> Self {
        ErrorCode::InvalidRequest.with(format!(
            "cannot decode the request ({error}): use the same version of hamster as the node"
        ))
    }
}

impl From<raft::Error> for RpcError {
    fn from(error: raft::Error) -> Self {
        match error {
            raft::Error::Unavailable(_)
            | raft::Error::OutcomeUnknown
            | raft::Error::OutcomeLost => ErrorCode::Unavailable.with(format!(
                "{error}; `hamster status` shows whether the cluster has a quorum"
            )),
            raft::Error::UpgradeIncomplete(_) | raft::Error::MetadataFull => {
                ErrorCode::FailedPrecondition.with(error.to_string())
            }
            _ => ErrorCode::Internal.with(format!("{error}; see the node's log")),
        }
    }
}
