//! Posts notifications to a webhook, signed as Standard Webhooks specifies (standardwebhooks.com, "Verifying webhook
//! authenticity"). Only a 2xx response counts as delivered, and no redirect is followed.

use std::io::Read;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use engine::io::{random_u128, unix_ms};
use futures_lite::future::BoxedLocal;
use hamster_client::net::{http, tls_client};
use hamster_node::changes::destination::{Fault, Message, Sink, SinkError, Target};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::pool::Pool;
use super::records_document;

const THREADS: usize = 32;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// At most this many bytes of a response body are read and discarded, so that its connection can be reused.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;
/// The size of each buffer of a connection, in bytes. A response needs no memory beyond these buffers.
const BUFFER_BYTES: usize = 32 << 10;

/// The client of one webhook.
pub struct Webhook {
    pool: Pool,
    receiver: Arc<Receiver>,
}

struct Receiver {
    target: Target,
    /// The HTTP client. It is created on first use, because creating it reads the system's certificates.
    agent: OnceLock<Result<ureq::Agent, String>>,
}

impl Webhook {
    pub fn new(target: Target) -> Webhook {
        Webhook {
            pool: Pool::new("webhook", THREADS),
            receiver: Arc::new(Receiver {
                target,
                agent: OnceLock::new(),
            }),
        }
    }

    fn post(
        &self,
        request: impl FnOnce() -> (String, String) + Send + 'static,
    ) -> BoxedLocal<Result<(), SinkError>> {
        let receiver = self.receiver.clone();
        let call = self.pool.run(move |_| {
            let (id, document) = request();
            receiver.post(&id, &document)
        });
        Box::pin(async move { call.await? })
    }
}

impl Sink for Webhook {
    fn deliver(&self, messages: Vec<Message>) -> BoxedLocal<Result<(), SinkError>> {
        self.post(move || {
            let document = records_document(messages.iter().map(|message| message.record.as_str()));
            (request_id(&messages), document)
        })
    }

    fn deliver_test(&self, document: String) -> BoxedLocal<Result<(), SinkError>> {
        self.post(move || (format!("test_{:032x}", random_u128()), document))
    }
}

/// Returns a request's `webhook-id`. Receivers drop a request whose id they have seen before, so the id must depend on
/// all messages in the request. It is a hash, because the specification forbids dots, which bucket names may contain.
fn request_id(messages: &[Message]) -> String {
    let mut digest = <Sha256 as sha2::Digest>::new();
    for message in messages {
        sha2::Digest::update(&mut digest, &message.id);
    }
    format!("msg_{}", hex::encode(&sha2::Digest::finalize(digest)[..16]))
}

/// Returns the value of `webhook-signature`.
fn signature(
    signing_key: &str,
    id: &str,
    timestamp_s: u64,
    document: &str,
) -> Result<String, String> {
    let key = STANDARD.decode(signing_key.trim_start_matches("whsec_"));
    let mut mac = key
        .ok()
        .and_then(|key| Hmac::<Sha256>::new_from_slice(&key).ok())
        .ok_or("the signing key is not valid")?;
    mac.update(format!("{id}.{timestamp_s}.").as_bytes());
    mac.update(document.as_bytes());
    Ok(format!(
        "v1,{}",
        STANDARD.encode(mac.finalize().into_bytes())
    ))
}

impl Receiver {
    /// Posts one document. Errors contain neither the URL nor any text from the response, because read-only
    /// administrators can see them.
    fn post(&self, id: &str, document: &str) -> Result<(), SinkError> {
        let Target { record, secrets } = &self.target;
        let agent = self
            .agent
            .get_or_init(|| {
                let config = http::config()
                    .max_response_header_size(BUFFER_BYTES / 2)
                    .input_buffer_size(BUFFER_BYTES)
                    .output_buffer_size(BUFFER_BYTES);
                tls_client::agent(config.build(), &record.ca)
            })
            .as_ref()
            .map_err(String::clone)?;

        let timestamp_s = unix_ms() / 1000;
        let mut request = agent
            .post(&secrets.url)
            .header("content-type", "application/json")
            .header("webhook-id", id)
            .header("webhook-timestamp", timestamp_s)
            .header(
                "webhook-signature",
                signature(&secrets.signing_key, id, timestamp_s, document)?,
            );
        if !secrets.password.is_empty() {
            request = request.header("authorization", format!("Bearer {}", secrets.password));
        }
        let request = request
            .config()
            .timeout_global(Some(REQUEST_TIMEOUT))
            .build();

        let response = request.send(document).map_err(post_failed)?;
        let status = response.status();
        let mut body = response.into_body().into_reader().take(RESPONSE_BYTES_MAX);
        if let Err(error) = std::io::copy(&mut body, &mut std::io::sink()) {
            tracing::debug!(%error, "cannot read the rest of a webhook's response");
        }

        let fault = match status.as_u16() {
            200..300 => return Ok(()),
            400 | 409 | 413 | 415 | 422 => Fault::Refused,
            429 | 502..=504 => Fault::Overloaded,
            _ => Fault::Failed,
        };
        let text = format!("the webhook responded with {status}");
        Err(SinkError { fault, text })
    }
}

fn post_failed(error: ureq::Error) -> SinkError {
    if matches!(error, ureq::Error::BadUri(_)) {
        return "the webhook's URL is not valid".to_owned().into();
    }
    SinkError {
        fault: if http::may_have_arrived(&error) {
            Fault::Failed
        } else {
            Fault::Unavailable
        },
        text: format!("the POST failed: {error}"),
    }
}
