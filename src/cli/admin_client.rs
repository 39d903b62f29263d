//! Calls admin operations from the CLI, either with the certificate and the address in a node's
//! data directory, or over the admin API with an admin key.

use std::path::Path;
use std::time::Duration;

use engine::transport::wire::HEAD_BYTES;
use hamster_client::net::http::{Signer, Signing, may_have_arrived};
use hamster_node::admin::api;
use hamster_node::admin::api::{Encoding, Level, MALFORMED_REQUEST, Operation, SERVICE};
use hamster_node::cluster::client::{Effect, call_at, is_closed};
use hamster_node::cluster::{CALL_BYTES_MAX, REPLY_BYTES_MAX};
use hamster_node::endpoint::Endpoint;
use hamster_node::error::{Error, Result};
use hamster_node::limits::CONNECT_TIMEOUT;
use hamster_node::{data_dir, identity};

use crate::web::API_RESPONSE_TIME;

/// The time limit of a request to the admin API.
const HTTP_TIMEOUT: Duration = API_RESPONSE_TIME.saturating_add(CONNECT_TIMEOUT);

/// Runs an operation on the node that serves `data_dir`, and blocks until it responds.
///
/// # Errors
/// Fails if the directory holds no node, the node does not respond, or the operation fails.
pub fn call<O: Operation>(data_dir: &Path, request: &O::Request) -> Result<O::Response> {
    // `identity::load` would advise creating a cluster, which is wrong for a user who wants to reach a running node.
    if identity::is_absent(data_dir) {
        return Err(Error::refused(format!(
            "no node in {}: give the --data-dir of a running node, or the --endpoint of its admin port. If the node \
             was started with --peer, its log says what it is waiting for",
            data_dir.display()
        )));
    }

    let identity = identity::load(data_dir)?;
    let listening = data_dir::addresses(data_dir)?.map(|addresses| addresses.listen);
    let address = listening.unwrap_or(identity.record.listen_address());

    let message = O::Encoding::request_message(O::NAME, request);
    check_size(&message[HEAD_BYTES..])?;
    decode::<O>(call_at(
        &identity,
        address,
        &message,
        O::Encoding::RESPONSE_KIND,
        O::RESPONSE_TIME,
        effect_of::<O>(request),
    ))
}

/// Checks that the body of a request is within the node's limit. The cluster port would simply close the connection.
fn check_size(body: &[u8]) -> Result<()> {
    if body.len() > CALL_BYTES_MAX {
        return Err(Error::usage(format!(
            "the request has {} bytes, but the limit is {CALL_BYTES_MAX}: shorten it",
            body.len()
        )));
    }
    Ok(())
}

/// Decodes the result of a call. The CLI and a node of the same version always understand each other, so a malformed
/// request or response means that their versions differ.
fn decode<O: Operation>(body: Result<Vec<u8>>) -> Result<O::Response> {
    const ADVICE: &str = "use the same version of hamster as the node";

    match body {
        Ok(body) => O::Encoding::decode_response(&body).map_err(|error| {
            Error::failed(format!(
                "cannot decode the node's response to {} ({error}): {ADVICE}",
                O::NAME
            ))
        }),
        // Version 0.4 has no separate error code for a malformed request.
        Err(Error::Usage(cause)) if cause.starts_with(MALFORMED_REQUEST) => {
            Err(Error::usage(format!(
                "the node does not understand {} ({cause}): {ADVICE}",
                O::NAME
            )))
        }
        Err(error) => Err(error),
    }
}

/// Whether no process listens at the address of the node in `data_dir`.
pub fn is_stopped(data_dir: &Path) -> bool {
    data_dir::addresses(data_dir)
        .is_ok_and(|addresses| addresses.is_none_or(|addresses| is_closed(addresses.listen)))
}

fn effect_of<O: Operation>(request: &O::Request) -> Effect {
    match O::requirement(request).level {
        Level::Observe => Effect::ReadOnly,
        Level::Operate | Level::Local => Effect::MayChange,
    }
}

fn no_response(endpoint: &Endpoint, error: &ureq::Error, effect: Effect) -> Error {
    let advice = if may_have_arrived(error) {
        effect.advice()
    } else {
        "check --endpoint and --ca"
    };
    Error::refused(format!("no response from {endpoint} ({error}): {advice}"))
}

/// A client of one node's admin API.
pub struct HttpClient {
    /// The URL of the admin port.
    pub endpoint: Endpoint,
    /// Sends the requests.
    pub agent: ureq::Agent,
    /// Signs the requests.
    pub signer: Signer,
}

impl HttpClient {
    /// Runs an operation, and blocks until the node responds.
    ///
    /// # Errors
    /// Returns the same errors as [`call_at`], and `Error::Failed` if the node rejects the credentials.
    pub fn call<O: Operation>(&self, request: &O::Request) -> Result<O::Response> {
        let body = O::Encoding::request_body(request);
        check_size(&body)?;
        decode::<O>(self.post(
            &api::path(O::NAME),
            O::Encoding::CONTENT_TYPE,
            &body,
            effect_of::<O>(request),
        ))
    }

    fn post(&self, path: &str, content_type: &str, body: &[u8], effect: Effect) -> Result<Vec<u8>> {
        let endpoint = &self.endpoint;
        let request = endpoint
            .request("POST", path)
            .header("content-type", content_type)
            .body(body);
        let mut request = request.map_err(|error| Error::usage(error.to_string()))?;
        self.signer
            .sign(&mut request, Signing::Service(SERVICE, body))
            .map_err(Error::usage)?;

        let request = self
            .agent
            .configure_request(request)
            .timeout_global(Some(HTTP_TIMEOUT))
            .build();
        let unreachable = |error| no_response(endpoint, &error, effect);
        let mut response = self.agent.run(request).map_err(unreachable)?;
        let body = response
            .body_mut()
            .with_config()
            .limit(REPLY_BYTES_MAX as u64)
            .read_to_vec()
            .map_err(|error| {
                Error::refused(format!(
                    "incomplete response from {endpoint} ({error}): {}",
                    effect.advice()
                ))
            })?;

        let status = response.status().as_u16();
        let response_type = response.headers().get("content-type");
        if status == 200 && response_type.is_some_and(|response_type| response_type == content_type)
        {
            return Ok(body);
        }

        // The message comes from the network, so replace the characters that could control the terminal.
        let error: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let message = error["message"].as_str();
        let message = message
            .map(|text| text.replace(|letter: char| letter.is_control() && letter != '\n', " "));
        Err(match (message, status) {
            (None, _) => Error::refused(format!(
                "{endpoint} responded with {status}: check that --endpoint is the admin port of \
                 an up-to-date Hamster node"
            )),
            (Some(message), 400 | 404) => Error::usage(message),
            (Some(message), 503) => Error::refused(message),
            (Some(message), _) => Error::failed(message),
        })
    }
}
