//! The error response of the admin API.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use hamster_node::admin::api::MALFORMED_REQUEST;
use hamster_node::cluster::{ErrorCode, RpcError};
use schemars::JsonSchema;
use serde::Serialize;

/// The body of an error response.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(super) struct ErrorBody {
    /// The class of the error, such as `NotFound`.
    pub code: String,
    /// One line with the cause and the next step.
    pub message: String,
}

/// A refused or failed request.
#[derive(Clone, Debug)]
pub(super) struct ApiError {
    pub(super) status: StatusCode,
    pub(super) body: ErrorBody,
}

pub(super) type ApiResult<T> = Result<T, ApiError>;

impl ApiError {
    pub(super) fn new(status: StatusCode, code: &str, message: impl Into<String>) -> ApiError {
        ApiError {
            status,
            body: ErrorBody {
                code: code.to_owned(),
                message: message.into(),
            },
        }
    }

    pub(super) fn unauthenticated(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::UNAUTHORIZED, "Unauthenticated", message)
    }

    pub(super) fn session_ended() -> ApiError {
        ApiError::unauthenticated("the session has ended: sign in again")
    }

    pub(super) fn too_many_attempts() -> ApiError {
        ApiError::new(
            StatusCode::TOO_MANY_REQUESTS,
            "TooManyAttempts",
            "your address has sent too many wrong credentials: check yours, and try again in a minute",
        )
    }

    pub(super) fn denied(message: impl Into<String>) -> ApiError {
        ErrorCode::Denied.with(message).into()
    }

    pub(super) fn invalid(why: impl std::fmt::Display) -> ApiError {
        ErrorCode::InvalidRequest
            .with(format!("{MALFORMED_REQUEST}: {why}"))
            .into()
    }

    pub(super) fn unavailable(message: impl Into<String>) -> ApiError {
        ErrorCode::Unavailable.with(message).into()
    }
}

impl From<RpcError> for ApiError {
    fn from(error: RpcError) -> ApiError {
        let (status, code) = match error.code() {
            ErrorCode::InvalidRequest => (StatusCode::BAD_REQUEST, "InvalidRequest"),
            ErrorCode::Denied => (StatusCode::FORBIDDEN, "Denied"),
            ErrorCode::NotFound
            | ErrorCode::NoSuchMinioUser
            | ErrorCode::NoSuchServiceAccount
            | ErrorCode::NoSuchMinioPolicy => (StatusCode::NOT_FOUND, "NotFound"),
            ErrorCode::FailedPrecondition => (StatusCode::CONFLICT, "FailedPrecondition"),
            ErrorCode::DataLoss => (StatusCode::CONFLICT, "DataLoss"),
            ErrorCode::NameTaken => (StatusCode::CONFLICT, "NameTaken"),
            ErrorCode::InUse => (StatusCode::CONFLICT, "InUse"),
            ErrorCode::LimitExceeded => (StatusCode::CONFLICT, "LimitExceeded"),
            ErrorCode::InvalidPolicy => (StatusCode::BAD_REQUEST, "InvalidPolicy"),
            ErrorCode::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "Unavailable"),
            ErrorCode::Removed => (StatusCode::SERVICE_UNAVAILABLE, "Removed"),
            ErrorCode::Internal => (StatusCode::INTERNAL_SERVER_ERROR, "Internal"),
        };
        ApiError::new(status, code, error.message)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let challenge = (self.status == StatusCode::UNAUTHORIZED)
            .then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        let body = serde_json::json!(self.body).to_string();
        (
            self.status,
            challenge,
            [(header::CONTENT_TYPE, "application/json")],
            body,
        )
            .into_response()
    }
}
