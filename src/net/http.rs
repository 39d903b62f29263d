//! Outgoing HTTP: a blocking client, the URL of a server, and AWS Signature Version 4.

use std::io::ErrorKind;
use std::net::{TcpStream, ToSocketAddrs};
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use aws_sigv4::http_request::{
    self as sigv4, PayloadChecksumKind, PercentEncodingMode, SignableBody, SignableRequest,
    SignatureLocation, SigningSettings, UriPathNormalizationMode,
};
use aws_sigv4::sign::v4::SigningParams;
use s3::http::uri::{EncodeSet, encode_into};
use ureq::config::ConfigBuilder;
use ureq::http::{Request, Uri};
use ureq::typestate::AgentScope;

use super::tls_client;
use crate::config::credentials::Credentials;

/// The time limit of resolving a name, and of connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum length of a URL that is signed, bytes. The signer panics if its parameters make one longer than 64 KiB.
const URL_BYTES_MAX: usize = 16 << 10;
/// The maximum number of idle connections that a client keeps.
const IDLE_CONNECTIONS: usize = 256;

/// Returns a client that follows no redirect, and treats every status as a response. `ca` has the trusted
/// certificates as PEM, or is empty for those of the system.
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

/// The URL of a server, without a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// `http` or `https`.
    scheme: &'static str,
    /// The host, with the port unless that is the scheme's own. Browsers send it in this form, and signatures cover it.
    host: String,
}

impl FromStr for Endpoint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Endpoint, &'static str> {
        const EXPECTED: &str = "expected http://HOST:PORT or https://HOST:PORT";
        let uri: Uri = text.parse().map_err(|_| EXPECTED)?;
        let (scheme, default_port) = match uri.scheme_str() {
            Some("http") => ("http", ":80"),
            Some("https") => ("https", ":443"),
            _ => return Err(EXPECTED),
        };
        let is_bare = uri.path() == "/" && uri.query().is_none() && !text.contains('@');
        if !is_bare {
            return Err(EXPECTED);
        }
        let host = uri
            .authority()
            .ok_or(EXPECTED)?
            .as_str()
            .to_ascii_lowercase();
        Ok(Endpoint {
            scheme,
            host: host.strip_suffix(default_port).unwrap_or(&host).to_owned(),
        })
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}://{}", self.scheme, self.host)
    }
}

impl Endpoint {
    /// Returns the name by which errors call this cluster, for a client that needs no address.
    pub fn this_cluster() -> Endpoint {
        Endpoint {
            scheme: "http",
            host: "this-cluster".to_owned(),
        }
    }

    /// Whether the server's machine responds that no process listens at the port.
    pub fn refuses_connections(&self) -> bool {
        let default_port = if self.scheme == "https" { 443 } else { 80 };
        let addresses = self
            .host
            .to_socket_addrs()
            .or_else(|_| format!("{}:{default_port}", self.host).to_socket_addrs());
        let Ok(mut addresses) = addresses else {
            return false;
        };
        addresses.all(|address| {
            TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
                .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        })
    }

    /// Begins a request. `target` is an encoded path, with its query.
    pub fn request(&self, method: &str, target: &str) -> ureq::http::request::Builder {
        Request::builder()
            .method(method)
            .uri(format!("{self}{target}"))
            .header("host", &self.host)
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

/// Signs requests with one credential, for one region.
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
    pub fn new(pair: &Credentials, token: Option<&str>, region: &str) -> Signer {
        let id = pair.access_key_id.as_str();
        let secret = pair.secret_access_key.as_str();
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
    /// The request is malformed.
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
        // A proxy answers `Expect` itself, and nginx does not pass it on.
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
    fn an_endpoint_is_a_scheme_and_a_host_as_a_browser_sends_it() {
        let parse = |text: &str| {
            text.parse::<Endpoint>()
                .map(|endpoint| endpoint.to_string())
                .ok()
        };
        assert_eq!(
            parse("https://S3.example.com:443/").as_deref(),
            Some("https://s3.example.com")
        );
        assert_eq!(
            parse("http://[::1]:443").as_deref(),
            Some("http://[::1]:443")
        );
        for text in [
            "host:9000",
            "ftp://host",
            "http://host/path",
            "http://user:secret@host",
            "http://host?a",
            "",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_bucket_or_key_cannot_add_to_the_path_or_the_query() {
        assert_eq!(
            s3_target("a/b", "../c d?e", &[("f&", "g="), ("h", "")]),
            "/a%2Fb/../c%20d%3Fe?f%26=g%3D&h="
        );
    }
}
