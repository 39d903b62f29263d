//! Sends signed S3 requests, classifies their failures, and retries the requests that may succeed later.

use std::fmt;
use std::io::Read;
use std::thread::park_timeout;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use engine::backoff::Backoff;
use hamster_node::endpoint::Endpoint;
use hamster_node::text::storable;
use md5::{Digest, Md5};
use raft::state::record::Bytes16;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use ureq::http::{HeaderMap, Response};
use ureq::{Body, SendBody};

use crate::net::http::{Signer, Signing, s3_target};
use crate::net::replies::read_document;

/// The base time limit of a request. The time allowed for transferring object data is added to it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of times that a step (one request, or a few that belong together) is retried. Together, the pauses last
/// longer than a Raft election.
const RETRIES: u32 = 6;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));
/// The maximum size of a response document, in bytes.
const DOCUMENT_BYTES_MAX: u64 = 32 << 20;
/// The maximum size of an error document, in bytes.
const ERROR_BYTES_MAX: u64 = 64 << 10;
/// How long to wait for the response headers after the request has been sent. The time allowed for a transfer does not
/// extend this limit.
const RESPONSE_HEADERS_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to wait for the body of the response to a write. AWS may take several minutes to complete an upload.
const RESULT_TIMEOUT: Duration = Duration::from_secs(900);

/// The error code that this client gives to a HEAD that failed because it found a delete marker.
pub const DELETE_MARKER: &str = "DeleteMarker";

/// The reason why a step failed.
#[derive(Debug)]
pub enum Failure {
    /// The server answered with an error status.
    Refused {
        /// The HTTP status.
        status: u16,
        /// The S3 error code. The response to a HEAD has no body, so its code is empty or [`DELETE_MARKER`].
        code: String,
        /// The text for the operator, which names the server and the request, and quotes the server's message.
        text: String,
    },
    /// No complete response arrived from the S3 server.
    Transport(String),
    /// A response cannot be used, or a copy differs from its source.
    Invalid(String),
}

/// The result of a call to a server.
pub type Result<T, E = Failure> = std::result::Result<T, E>;

impl Failure {
    /// Returns the HTTP status, if the server answered with an error.
    pub fn status(&self) -> Option<u16> {
        if let Failure::Refused { status, .. } = self {
            Some(*status)
        } else {
            None
        }
    }

    /// Whether the server answered with this S3 error code.
    pub fn is(&self, expected: &str) -> bool {
        matches!(self, Failure::Refused { code, .. } if code == expected)
    }

    /// Whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Failure::Transport(_)
                | Failure::Refused {
                    status: 408 | 429 | 500 | 502..=504,
                    ..
                }
        ) || self.is("RequestTimeout")
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Failure::Refused { text, .. } | Failure::Transport(text) | Failure::Invalid(text)) =
            self;
        out.write_str(text)
    }
}

/// Runs a step, and retries it with pauses for as long as `may_retry` accepts its failure, up to a fixed number of
/// times.
pub fn retry<T>(
    may_retry: impl Fn(&Failure) -> bool,
    step: impl FnMut() -> Result<T>,
) -> Result<T> {
    retry_up_to(RETRIES, may_retry, step)
}

fn retry_up_to<T>(
    retries: u32,
    may_retry: impl Fn(&Failure) -> bool,
    mut step: impl FnMut() -> Result<T>,
) -> Result<T> {
    for failures in 1..=retries {
        match step() {
            Err(failure) if may_retry(&failure) => park_timeout(BACKOFF.pause(failures)),
            result => return result,
        }
    }
    step()
}

fn is_certificate_error(error: &ureq::Error) -> bool {
    let ureq::Error::Io(error) = error else {
        return false;
    };
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::InvalidCertificate(_)))
}

/// Parses an XML document.
pub fn parse<T: DeserializeOwned>(xml: &str) -> Result<T> {
    quick_xml::de::from_str(xml)
        .map_err(|error| Failure::Invalid(storable(&format!("cannot parse a response: {error}"))))
}

/// Returns a header as text.
pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ErrorDocument {
    code: String,
    message: String,
}

/// A callback for the outcome of each request. It receives the failure if the request may succeed later, and `None` for
/// any definite response.
pub type Observer = Box<dyn Fn(Option<&Failure>) + Send + Sync>;

/// How long a client keeps trying.
#[derive(Clone, Copy)]
pub struct RetryPolicy {
    /// The minimum transfer rate, in bytes per second. A slower transfer times out.
    pub rate_min: u64,
    /// The number of times that a request is retried, if it is safe to repeat.
    pub retries: u32,
}

/// A client of one S3 server, with path-style addressing.
pub struct Client {
    endpoint: Endpoint,
    agent: ureq::Agent,
    /// `None` if the server trusts the connection, so that requests need no signature.
    signer: Option<Signer>,
    observer: Observer,
    retry_policy: RetryPolicy,
    may_write: bool,
    /// The command-line flag with which the operator supplies the server's CA certificate.
    ca_flag: &'static str,
}

/// A request that has not been sent.
pub struct Call<'a> {
    client: &'a Client,
    method: &'static str,
    target: String,
    is_for_object: bool,
    headers: Vec<(String, String)>,
    /// The maximum number of object bytes that the request transfers. Its time limit is extended accordingly.
    bytes: u64,
}

impl Client {
    /// Creates a read-only client, which refuses to send requests that could change anything until
    /// [`Client::allow_writes`] is called.
    pub fn new(endpoint: Endpoint, agent: ureq::Agent, signer: Option<Signer>) -> Client {
        Client {
            endpoint,
            agent,
            signer,
            observer: Box::new(|_| ()),
            retry_policy: RetryPolicy {
                rate_min: 256 << 10,
                retries: RETRIES,
            },
            may_write: false,
            ca_flag: "--ca",
        }
    }

    /// Makes the client report the outcome of each request to `observer`.
    pub fn observed_by(self, observer: Observer) -> Client {
        Client { observer, ..self }
    }

    /// Replaces the default retry policy, which keeps trying for longer than a Raft election takes.
    pub fn with_retry_policy(self, retry_policy: RetryPolicy) -> Client {
        Client {
            retry_policy,
            ..self
        }
    }

    /// Sets the flag that the error about an untrusted certificate recommends. The default is `--ca`.
    pub fn with_ca_flag(self, ca_flag: &'static str) -> Client {
        Client { ca_flag, ..self }
    }

    /// Reports that more bytes of a response have arrived.
    pub(super) fn note_progress(&self) {
        (self.observer)(None);
    }

    /// Runs a step that is safe to repeat, and retries it after transient failures as often as this client's policy
    /// allows.
    pub(super) fn retry<T>(&self, step: impl FnMut() -> Result<T>) -> Result<T> {
        retry_up_to(self.retry_policy.retries, Failure::is_transient, step)
    }

    /// Allows the client to send requests that change something.
    pub fn allow_writes(&mut self) {
        self.may_write = true;
    }

    /// Starts building a request. An empty bucket or key is left out of the path.
    pub fn call(
        &self,
        method: &'static str,
        bucket: &str,
        key: &str,
        query: &[(&str, &str)],
    ) -> Call<'_> {
        Call {
            client: self,
            method,
            target: s3_target(bucket, key, query),
            is_for_object: !key.is_empty(),
            headers: Vec::new(),
            bytes: 0,
        }
    }
}

impl Call<'_> {
    /// Adds headers.
    pub fn headers(
        mut self,
        headers: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>,
    ) -> Self {
        self.headers.extend(
            headers
                .into_iter()
                .map(|(name, value)| (name.into(), value.into())),
        );
        self
    }

    /// Makes a Hamster server reject the request unless its bucket has this identity, which distinguishes it from any
    /// other bucket of the same name.
    pub(super) fn in_bucket(self, identity: Option<Bytes16>) -> Self {
        self.headers(identity.map(|identity| (s3::BUCKET_IDENTITY_HEADER, identity.to_hex())))
    }

    /// Extends the request's time limit to allow for a transfer of `bytes`.
    pub fn transferring(self, bytes: u64) -> Self {
        Call { bytes, ..self }
    }

    /// Sends the request once, without a body.
    pub fn send(&self) -> Result<Response<Body>> {
        if matches!(self.method, "PUT" | "POST") {
            self.send_stream(&mut &[][..], 0)
        } else {
            self.run(SendBody::none(), None)
        }
    }

    /// Sends the request once, with `length` bytes from a reader.
    pub fn send_stream(&self, body: &mut dyn Read, length: u64) -> Result<Response<Body>> {
        self.run(SendBody::from_reader(body), Some(length))
    }

    /// Sends the request once, with a document. Returns the headers and the document of the response.
    pub fn send_document(self, document: &str) -> Result<(HeaderMap, String)> {
        let call = self.headers([("content-md5", STANDARD.encode(Md5::digest(document)))]);
        call.read(call.send_stream(&mut document.as_bytes(), document.len() as u64)?)
    }

    /// Sends a request that is safe to repeat, and retries it after transient failures. Returns the headers and the
    /// document of the response.
    pub fn fetch(&self) -> Result<(HeaderMap, String)> {
        self.client.retry(|| self.read(self.send()?))
    }

    /// Like [`Call::fetch`], but ignores the body of the response. Fails if the response to the HEAD of an object does
    /// not state the object's size.
    pub fn fetch_headers(&self) -> Result<HeaderMap> {
        self.client.retry(|| {
            let (head, _) = self.send()?.into_parts();
            let length = header(&head.headers, "content-length");
            let has_size = length.is_some_and(|length| length.parse::<u64>().is_ok());
            if self.method == "HEAD" && self.is_for_object && !has_size {
                return Err(Failure::Invalid(format!(
                    "{} has answered the HEAD of an object without a Content-Length: check any proxy in front of it",
                    self.client.endpoint
                )));
            }
            Ok(head.headers)
        })
    }

    /// Receives the headers and the document of a response.
    pub fn read(&self, response: Response<Body>) -> Result<(HeaderMap, String)> {
        let (head, body) = response.into_parts();
        let is_error = !head.status.is_success();
        let text = read_document(
            body,
            if is_error {
                ERROR_BYTES_MAX
            } else {
                DOCUMENT_BYTES_MAX
            },
        );
        Ok((
            head.headers,
            text.map_err(|error| self.transport_failure(&error))?,
        ))
    }

    fn transport_failure(&self, error: &dyn fmt::Display) -> Failure {
        Failure::Transport(format!(
            "a {} at {} failed: {error}",
            self.method, self.client.endpoint
        ))
    }

    fn run(&self, body: SendBody<'_>, length: Option<u64>) -> Result<Response<Body>> {
        let result = self.exchange(body, length);
        (self.client.observer)(
            result
                .as_ref()
                .err()
                .filter(|failure| failure.is_transient()),
        );
        result
    }

    fn exchange(&self, body: SendBody<'_>, length: Option<u64>) -> Result<Response<Body>> {
        let Client {
            endpoint,
            agent,
            signer,
            may_write,
            ca_flag,
            ..
        } = self.client;

        if !may_write && !matches!(self.method, "GET" | "HEAD" | "OPTIONS") {
            return Err(Failure::Invalid(format!(
                "a {} to {endpoint} was not sent, because this run may only read from that server: please report \
                 this bug",
                self.method
            )));
        }

        let mut request = endpoint.request(self.method, &self.target);
        for (name, value) in &self.headers {
            request = request.header(name, value.as_bytes());
        }
        if let Some(length) = length {
            request = request.header("content-length", length);
        }
        let mut request = request
            .body(body)
            .map_err(|error| Failure::Invalid(format!("cannot build a request: {error}")))?;
        if let Some(signer) = signer {
            signer
                .sign(&mut request, Signing::S3)
                .map_err(Failure::Invalid)?;
        }

        let limit =
            REQUEST_TIMEOUT + Duration::from_secs(self.bytes / self.client.retry_policy.rate_min);
        let request = agent
            .configure_request(request)
            .timeout_global(Some(limit))
            .timeout_recv_response(Some(RESPONSE_HEADERS_TIMEOUT))
            .timeout_recv_body((self.method != "GET").then_some(RESULT_TIMEOUT))
            .build();
        let response = agent
            .run(request)
            .map_err(|error| {
                if is_certificate_error(&error) {
                    return Failure::Invalid(format!(
                        "the certificate of {endpoint} is not trusted ({error}): give {ca_flag} a file with that \
                         certificate or its CA"
                    ));
                }
                self.transport_failure(&error)
            })?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        let is_marker = response.headers().contains_key("x-amz-delete-marker");
        let ErrorDocument { mut code, message } = self
            .read(response)
            .and_then(|(_, xml)| parse(&xml))
            .unwrap_or_default();
        let reason = if code.is_empty() {
            status.to_string()
        } else {
            storable(&format!("{code}: {message}"))
        };
        if code.is_empty() && is_marker {
            code = DELETE_MARKER.to_owned();
        }

        // The first query parameter names the setting, which shows the operator which permission is missing.
        let setting = self
            .target
            .split(['?', '='])
            .nth(1)
            .filter(|name| *name != "versionId");
        let setting = setting
            .map(|name| format!(" of ?{name}"))
            .unwrap_or_default();
        Err(Failure::Refused {
            status: status.as_u16(),
            code,
            text: format!("{endpoint} refused a {}{setting} ({reason})", self.method),
        })
    }
}
