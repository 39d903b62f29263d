//! Outgoing HTTP: a blocking client, and AWS Signature Version 4.

use std::io::ErrorKind;
use std::time::{Duration, UNIX_EPOCH};

use aws_sigv4::http_request::{
    self as sigv4, PayloadChecksumKind, PercentEncodingMode, SignableBody, SignableRequest,
    SignatureLocation, SigningSettings, UriPathNormalizationMode,
};
use aws_sigv4::sign::v4::SigningParams;
use hamster_node::config::credentials::Credentials;
use hamster_node::limits::CONNECT_TIMEOUT;
use s3::http::uri::{EncodeSet, encode_into};
use ureq::config::ConfigBuilder;
use ureq::http::Request;
use ureq::typestate::AgentScope;

use super::tls_client;

/// The maximum length of a URL to sign, in bytes. The signing library panics if adding its parameters makes the URL
/// longer than 64 KiB.
const URL_BYTES_MAX: usize = 16 << 10;
/// The maximum number of idle connections that a client keeps.
const IDLE_CONNECTIONS: usize = 256;

/// Returns a client that follows no redirects, and does not treat any HTTP status as an error. `ca` has the trusted
/// certificates as PEM, or is empty to trust the system's certificates.
pub fn client(ca: &str) -> Result<ureq::Agent, String> {
    tls_client::agent(config().build(), ca)
}

/// Returns the settings of a [`client`].
pub fn config() -> ConfigBuilder<AgentScope> {
    ureq::Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .max_idle_connections(IDLE_CONNECTIONS)
        .max_idle_connections_per_host(IDLE_CONNECTIONS)
        .timeout_resolve(Some(CONNECT_TIMEOUT))
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .user_agent(concat!("hamster/", env!("CARGO_PKG_VERSION")))
}

/// Whether the server may have received a request that has failed with this error.
pub fn may_have_arrived(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::Timeout(stage) => {
            !matches!(stage, ureq::Timeout::Resolve | ureq::Timeout::Connect)
        }
        ureq::Error::Io(error) => matches!(
            error.kind(),
            ErrorKind::ConnectionReset
                | ErrorKind::ConnectionAborted
                | ErrorKind::BrokenPipe
                | ErrorKind::UnexpectedEof
                | ErrorKind::TimedOut
        ),
        ureq::Error::Protocol(_) | ureq::Error::LargeResponseHeader(..) => true,
        _ => false,
    }
}

/// Returns the encoded path and query of a path-style S3 request. An empty bucket or key is left out.
pub fn s3_target(bucket: &str, key: &str, query: &[(&str, &str)]) -> String {
    let mut target = vec![b'/'];
    encode_into(bucket.as_bytes(), EncodeSet::Unreserved, &mut target);
    if !key.is_empty() {
        target.push(b'/');
        encode_into(key.as_bytes(), EncodeSet::Path, &mut target);
    }
    for (index, (name, value)) in query.iter().enumerate() {
        target.push(if index == 0 { b'?' } else { b'&' });
        encode_into(name.as_bytes(), EncodeSet::Unreserved, &mut target);
        target.push(b'=');
        encode_into(value.as_bytes(), EncodeSet::Unreserved, &mut target);
    }
    String::from_utf8_lossy(&target).into_owned()
}

/// Signs requests with one set of credentials, for one region.
#[derive(Clone)]
pub struct Signer {
    credentials: aws_credential_types::Credentials,
    region: String,
}

/// The kind of request that is signed.
#[derive(Clone, Copy)]
pub enum Signing<'a> {
    /// An S3 request. The signature does not cover its body.
    S3,
    /// A presigned S3 URL with this lifetime.
    S3Url(Duration),
    /// A request to the service with this name, and its body.
    Service(&'a str, &'a [u8]),
}

impl Signer {
    /// Creates a signer. `token` is the session token of temporary credentials.
    pub fn new(credentials: &Credentials, token: Option<&str>, region: &str) -> Signer {
        let id = credentials.access_key_id.as_str();
        let secret = credentials.secret_access_key.as_str();
        let credentials = aws_credential_types::Credentials::new(
            id,
            secret,
            token.map(str::to_owned),
            None,
            "hamster",
        );
        Signer {
            credentials,
            region: region.to_owned(),
        }
    }

    /// Adds a signature to a request's headers or query.
    ///
    /// # Errors
    /// Fails if the request is malformed, or if its URL is too long.
    pub fn sign<B>(&self, request: &mut Request<B>, signing: Signing<'_>) -> Result<(), String> {
        let url = request.uri().to_string();
        if url.len() > URL_BYTES_MAX {
            return Err(format!(
                "its URL has {} bytes, and the limit is {URL_BYTES_MAX}",
                url.len()
            ));
        }

        let mut settings = SigningSettings::default();
        settings.percent_encoding_mode = PercentEncodingMode::Single;
        settings.uri_path_normalization_mode = UriPathNormalizationMode::Disabled;
        let (service, body) = match signing {
            Signing::S3 => {
                settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
                ("s3", SignableBody::UnsignedPayload)
            }
            Signing::S3Url(lifetime) => {
                settings.signature_location = SignatureLocation::QueryParams;
                settings.expires_in = Some(lifetime);
                ("s3", SignableBody::UnsignedPayload)
            }
            Signing::Service(name, body) => (name, SignableBody::Bytes(body)),
        };

        let identity = self.credentials.clone().into();
        let time = UNIX_EPOCH + Duration::from_millis(engine::io::unix_ms());
        let params = SigningParams::builder()
            .identity(&identity)
            .region(&self.region)
            .name(service)
            .time(time);
        let params = params
            .settings(settings)
            .build()
            .map_err(cannot_sign)?
            .into();

        let mut headers = Vec::new();
        // Do not sign `Expect`: a proxy answers that header itself, and nginx does not forward it.
        for (name, value) in request
            .headers()
            .iter()
            .filter(|(name, _)| *name != "expect")
        {
            headers.push((
                name.as_str(),
                str::from_utf8(value.as_bytes()).map_err(cannot_sign)?,
            ));
        }

        let signed =
            SignableRequest::new(request.method().as_str(), url, headers.into_iter(), body)
                .and_then(|signable| sigv4::sign(signable, &params));
        let (instructions, _signature) = signed.map_err(cannot_sign)?.into_parts();
        instructions.apply_to_request_http1x(request);
        Ok(())
    }
}

fn cannot_sign(error: impl std::fmt::Display) -> String {
    format!("cannot sign the request: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_or_key_cannot_add_to_the_path_or_the_query() {
        assert_eq!(
            s3_target("a/b", "../c d?e", &[("f&", "g="), ("h", "")]),
            "/a%2Fb/../c%20d%3Fe?f%26=g%3D&h="
        );
    }
}
