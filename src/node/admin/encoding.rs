//! How admin requests and responses are encoded.
//!
//! A node accepts every operation in JSON. On the admin port, the path names the operation. On the cluster port, the
//! message has the kind [`RpcKind::JsonCall`], and its body begins with the operation's name and a line feed.
//!
//! A few operations must also work between different versions, during a rolling upgrade. Those operations have a
//! message kind of their own, and nodes and the CLI call them in protobuf. The table in [`super::api`] lists them.
//!
//! A client and a node of different versions can still exchange JSON. The client omits the fields of a request that
//! have their default value, so an older node rejects a request only if it uses a newer feature. In a response, the
//! client ignores unknown fields, and uses the default for missing ones.

use engine::transport::wire;
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cluster::{ErrorCode, RpcKind, RpcResult};
use crate::secret::to_json_with_secrets;

/// The content type of requests and responses in JSON.
pub const JSON: &str = "application/json";
/// The content type of requests and responses in protobuf.
pub const PROTOBUF: &str = "application/x-protobuf";
/// The prefix of the error message for a malformed request. It is the same in every version.
pub const MALFORMED_REQUEST: &str = "the request is not valid";

/// The encoding in which a client calls an operation.
pub trait Encoding<Request, Response> {
    /// The content type on the admin port.
    const CONTENT_TYPE: &str;
    /// The message kind of the response on the cluster port.
    const RESPONSE_KIND: u16;

    /// Encodes a request, with its secrets, as the body of an HTTP request.
    fn request_body(request: &Request) -> Vec<u8>;

    /// Encodes a request of the named operation, with its secrets, as a message for the cluster port.
    fn request_message(operation: &str, request: &Request) -> Vec<u8>;

    /// Decodes the body of a response from either port.
    ///
    /// # Errors
    /// Returns a description of what is wrong with the body.
    fn decode_response(body: &[u8]) -> Result<Response, String>;
}

/// The encoding of the operations that have no message kind of their own.
pub struct Json;

impl<Request: Default + Serialize, Response: DeserializeOwned> Encoding<Request, Response>
    for Json
{
    const CONTENT_TYPE: &str = JSON;
    const RESPONSE_KIND: u16 = RpcKind::JsonReply as u16;

    fn request_body(request: &Request) -> Vec<u8> {
        request_json(request).into_bytes()
    }

    fn request_message(operation: &str, request: &Request) -> Vec<u8> {
        let body = format!("{operation}\n{}", request_json(request));
        wire::encode(RpcKind::JsonCall as u16, |out| out.extend(body.as_bytes()))
    }

    fn decode_response(body: &[u8]) -> Result<Response, String> {
        serde_json::from_slice(body).map_err(|error| error.to_string())
    }
}

/// The encoding of an operation whose request has the message kind `KIND`.
pub struct Protobuf<const KIND: u16>;

impl<const KIND: u16, Request: Message, Response: Message + Default> Encoding<Request, Response>
    for Protobuf<KIND>
{
    const CONTENT_TYPE: &str = PROTOBUF;
    const RESPONSE_KIND: u16 = KIND + 1;

    fn request_body(request: &Request) -> Vec<u8> {
        request.encode_to_vec()
    }

    fn request_message(_: &str, request: &Request) -> Vec<u8> {
        wire::encode(KIND, |out| request.encode_raw(out))
    }

    fn decode_response(body: &[u8]) -> Result<Response, String> {
        Response::decode(body).map_err(|error| error.to_string())
    }
}

/// Returns the number of bytes that a request takes in JSON.
pub fn json_request_bytes(request: &(impl Default + Serialize)) -> usize {
    request_json(request).len()
}

/// Encodes a request with its secrets, but without the fields that have their default value.
fn request_json<Request: Default + Serialize>(request: &Request) -> String {
    let defaults = to_json_with_secrets(&Request::default());
    let mut json = to_json_with_secrets(request);
    if let Value::Object(fields) = &mut json {
        fields.retain(|name, value| defaults.get(name) != Some(&*value));
    }
    json.to_string()
}

/// Splits the body of a [`RpcKind::JsonCall`] into the operation's name and the request.
pub(super) fn split_json_call(body: &[u8]) -> RpcResult<(&str, &[u8])> {
    let text = str::from_utf8(body).ok();
    let (operation, request) = text.and_then(|text| text.split_once('\n')).ok_or_else(|| {
        ErrorCode::InvalidRequest.with(format!("{MALFORMED_REQUEST}: it names no operation"))
    })?;
    Ok((operation, request.as_bytes()))
}

/// Decodes a request in JSON. An empty body stands for `{}`.
pub(super) fn decode_json_request<Request: Default + DeserializeOwned>(
    body: &[u8],
) -> RpcResult<Request> {
    if body.is_empty() {
        return Ok(Request::default());
    }
    serde_json::from_slice(body)
        .map_err(|error| ErrorCode::InvalidRequest.with(format!("{MALFORMED_REQUEST}: {error}")))
}

/// Encodes a response in JSON.
pub(super) fn encode_json_response(response: &impl Serialize) -> RpcResult<Vec<u8>> {
    serde_json::to_vec(response)
        .map_err(|error| ErrorCode::Internal.with(format!("cannot encode the response: {error}")))
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use serde_json::json;

    use super::*;
    use crate::admin::api::{
        DropRequest, KeyReport, KeyRequest, RevokeRequest, TargetRequest, TuneRequest,
    };

    /// Checks that the request which this JSON describes arrives at a node unchanged.
    fn assert_sent_completely<Request>(json: Value)
    where
        Request: Default + Debug + PartialEq + Serialize + DeserializeOwned,
    {
        let request: Request = serde_json::from_value(json).unwrap();
        assert_ne!(request, Request::default());

        let sent = request_json(&request);
        assert_eq!(
            decode_json_request::<Request>(sent.as_bytes()).unwrap(),
            request
        );
    }

    #[test]
    fn the_node_receives_the_fields_that_the_logs_omit() {
        let credentials = json!({ "access_key_id": "APP", "secret_access_key": "secret" });
        assert_sent_completely::<KeyRequest>(json!({
            "pair": credentials,
            "web_identity": { "issuer": "https://id.example", "jwks": "{}", "ca": "PEM", "is_static": true },
        }));
        assert_sent_completely::<RevokeRequest>(
            json!({ "successor": credentials, "may_pause": true }),
        );
        assert_sent_completely::<TargetRequest>(
            json!({ "secret": "", "webhook": { "url": "https://app.example/token" } }),
        );
        assert_sent_completely::<DropRequest>(json!({ "cursor": [1, 2] }));
    }

    #[test]
    fn a_request_omits_the_fields_that_have_their_default_value() {
        let request = TuneRequest {
            default_acls: Some(false),
            ..TuneRequest::default()
        };
        assert_eq!(request_json(&request), r#"{"default_acls":false}"#);
    }

    #[test]
    fn a_response_of_another_version_is_understood() {
        let body = br#"{"name": "app", "field_of_a_later_version": 1}"#;
        let report = <Json as Encoding<KeyRequest, KeyReport>>::decode_response(body).unwrap();
        assert_eq!(report.name, "app");
    }
}
