//! One request of `mc admin`: its caller, its parameters, its body, and the forms of its response. A [`Session`] lasts
//! for that one request, and has nothing to do with the sessions of STS or of the console.

use std::time::Duration;

use s3::http::uri::{Plus, Query, decode_str, name_is};
use s3::iam::principal::Principal;
use s3::minio::admin::{Request, Response};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::cipher;
use crate::admin::Admin;
use crate::admin::api::Handled;
use crate::admin::gateway::Client;
use crate::admin::keys::invalid;
use crate::cluster::{ErrorCode, RpcResult};
use crate::jobs::blocking;

/// The time limit of decrypting or encrypting a body.
pub(super) const CIPHER_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn empty(status: u16) -> Response {
    Response {
        status,
        body: Vec::new(),
    }
}

pub(super) fn plain(value: &Value) -> Response {
    Response {
        status: 200,
        body: value.to_string().into_bytes(),
    }
}

pub(super) fn failure(status: u16, code: &str, message: &str) -> Response {
    Response {
        status,
        ..plain(&json!({"Code": code, "Message": message}))
    }
}

/// One request, together with the client that checks its caller.
pub(super) struct Session<'a> {
    pub(super) admin: &'a Admin,
    pub(super) request: &'a Request,
    client: Client<'a>,
}

impl<'a> Session<'a> {
    /// Fails if the caller lost the right to make the request while the request was queued.
    pub(super) fn new(admin: &'a Admin, request: &'a Request) -> RpcResult<Session<'a>> {
        let Request {
            call,
            actor,
            access_key_id,
            secret,
            ..
        } = request;

        let client = if request.is_administrator {
            Client::administrator(admin, actor, access_key_id, secret)?
        } else {
            let call = *call;
            let keys = admin.metadata.keys().clone();
            let is_allowed = move |principal: &Principal| call.is_allowed_to_user(principal, &keys);
            Client::checked_by(admin, actor, access_key_id, secret, is_allowed)?
        };
        Ok(Session {
            admin,
            request,
            client,
        })
    }

    /// Returns the name of the caller's key if the caller may act only on its own service accounts.
    pub(super) fn owner(&self) -> Option<&str> {
        (!self.request.is_administrator).then_some(self.request.actor.key.as_str())
    }

    pub(super) async fn call<O: Handled>(&self, request: O::Request) -> RpcResult<O::Response> {
        self.client.call::<O>(request).await
    }

    /// Returns a parameter of the query; empty if it is absent.
    pub(super) fn parameter(&self, name: &str) -> RpcResult<String> {
        Ok(self
            .parameters(name)?
            .into_iter()
            .next()
            .unwrap_or_default())
    }

    /// Returns all values of a parameter.
    pub(super) fn parameters(&self, name: &str) -> RpcResult<Vec<String>> {
        let mut values = Vec::new();
        for (given_name, value) in Query::new(&self.request.query).pairs() {
            if name_is(given_name, name) {
                let value =
                    decode_str(value, Plus::Space).map_err(|error| invalid(error.message()))?;
                values.push(value.into_owned());
            }
        }
        Ok(values)
    }

    pub(super) async fn decrypted<T: DeserializeOwned>(&self) -> RpcResult<T> {
        let body = self.request.body.clone();
        let text = self.with_cipher(cipher::decrypt, body).await?;

        // Discard the parser's message, because it could quote a secret.
        serde_json::from_slice(&text)
            .map_err(|_| invalid("the body is missing a field, or has a field of the wrong type"))
    }

    pub(super) async fn encrypted(&self, value: &Value) -> RpcResult<Response> {
        let text = value.to_string().into_bytes();
        let body = self.with_cipher(cipher::encrypt, text).await?;
        Ok(Response { status: 200, body })
    }

    /// Runs a function of [`cipher`] on a blocking thread, so that it does not stall a core.
    async fn with_cipher<T: Send + 'static>(
        &self,
        function: fn(&[u8], &[u8]) -> Option<T>,
        input: Vec<u8>,
    ) -> RpcResult<T> {
        let secret = self.request.secret.clone();
        let input = Zeroizing::new(input);
        let output = blocking(CIPHER_TIMEOUT, move || {
            Ok(function(secret.expose(), &input))
        })
        .await;

        let output = output.map_err(|why| {
            ErrorCode::Unavailable.with(format!("cannot derive the body's key ({why}): try again"))
        })?;
        output.ok_or_else(|| invalid("the body is not encrypted with the caller's secret"))
    }
}
