//! Calls an OpenID Connect provider: reads its discovery document (OpenID Connect Discovery 1.0, 4), fetches its public
//! keys, and redeems authorisation codes (OpenID Connect Core 1.0, 3.1.3). All calls block.

use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hamster_node::config::sso::Registration;
use hamster_node::limits::ISSUER_REQUEST_TIMEOUT;
use hamster_node::text::{quoted, storable};
use s3::auth::web_identity::normalise_keys;
use s3::http::uri::{EncodeSet, encode_into};
use serde::Deserialize;
use ureq::Body;
use ureq::http::{Response, Uri};

use super::replies::{Account, read_document};
use super::tls_client;

/// The maximum size of a document, in bytes.
const DOCUMENT_BYTES_MAX: u64 = 256 << 10;

/// A provider's discovery document.
#[derive(Deserialize)]
pub struct Discovery {
    issuer: String,
    jwks_uri: String,
    /// Absent at issuers that have no users, such as those of CI systems.
    authorization_endpoint: Option<String>,
    token_endpoint: Option<String>,
    #[serde(default)]
    token_endpoint_auth_methods_supported: Vec<String>,
}

/// The body of the token endpoint's response, whether it succeeds or fails.
#[derive(Deserialize)]
struct TokenResponse {
    id_token: Option<String>,
    error: Option<String>,
    error_description: Option<String>,
}

/// The provider's answer to an authorisation code.
pub enum Redemption {
    /// The ID token, which the caller must still verify.
    IdToken(String),
    /// The code is wrong, has expired or was used before.
    InvalidCode,
}

/// The client of one provider.
#[derive(Clone)]
pub struct Provider {
    issuer: String,
    agent: ureq::Agent,
}

/// Whether responses from this URL can be trusted, because it uses HTTPS or refers to this machine.
pub fn is_safe(url: &str) -> bool {
    url.parse::<Uri>().is_ok_and(|uri| match uri.scheme_str() {
        Some("https") => true,
        Some("http") => uri.host().is_some_and(is_local),
        _ => false,
    })
}

fn is_local(host: &str) -> bool {
    host == "localhost"
        || host
            .trim_matches(['[', ']'])
            .parse()
            .is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn require_safe(url: &str) -> Result<&str, String> {
    if is_safe(url) {
        Ok(url)
    } else {
        Err(format!("{url} is not an https URL"))
    }
}

/// Returns the issuer's key set. `ca` has the trusted CA certificates as PEM, or is empty to trust the system's
/// certificates.
pub fn fetch_keys(issuer: &str, ca: &str) -> Result<String, String> {
    Provider::new(issuer, ca)?.call(|provider| provider.keys(&provider.discover()?))
}

impl Provider {
    /// Creates a client. `ca` has the trusted CA certificates as PEM, or is empty to trust the system's certificates.
    pub fn new(issuer: &str, ca: &str) -> Result<Provider, String> {
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(ISSUER_REQUEST_TIMEOUT))
            .max_redirects(0)
            .max_idle_connections(0)
            .build();
        Ok(Provider {
            issuer: require_safe(issuer)?.to_owned(),
            agent: tls_client::agent(config, ca)?,
        })
    }

    /// Runs `call` under [`Account::call`], which limits the memory for its replies and turns a panic into an error.
    pub fn call<T>(self, call: impl FnOnce(Provider) -> Result<T, String>) -> Result<T, String> {
        let result = Account::default().call(|| call(self))?;
        result.map_err(|why| storable(&why))
    }

    /// Fetches the discovery document.
    pub fn discover(&self) -> Result<Discovery, String> {
        let url = format!(
            "{}/.well-known/openid-configuration",
            self.issuer.trim_end_matches('/')
        );
        let discovery: Discovery = serde_json::from_str(&self.get(&url)?)
            .map_err(|error| format!("{url} is not a discovery document: {error}"))?;
        if discovery.issuer != self.issuer {
            return Err(format!(
                "{url} names the issuer \"{}\": the configured issuer must match it exactly",
                discovery.issuer
            ));
        }
        Ok(discovery)
    }

    /// Fetches the provider's public keys, as a JSON Web Key Set.
    pub fn keys(&self, discovery: &Discovery) -> Result<String, String> {
        normalise_keys(&self.get(&discovery.jwks_uri)?)
            .map_err(|why| format!("cannot use {}: {why}", discovery.jwks_uri))
    }

    /// Exchanges an authorisation code, and the PKCE verifier of its request (RFC 7636), for an ID token.
    pub fn redeem(
        &self,
        discovery: &Discovery,
        registration: &Registration,
        code: &str,
        verifier: &str,
    ) -> Result<Redemption, String> {
        let url = discovery
            .token_endpoint
            .as_deref()
            .ok_or("the provider has no token_endpoint")?;
        let mut request = self
            .agent
            .post(require_safe(url)?)
            .config()
            .http_status_as_error(false)
            .build()
            .content_type("application/x-www-form-urlencoded");

        let mut fields = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("code_verifier", verifier),
            ("redirect_uri", &registration.redirect_uri),
        ];
        match &registration.client_secret {
            Some(secret) if discovery.takes_basic_authentication() => {
                let pair = format!("{}:{}", encode(&registration.client_id), encode(secret));
                request =
                    request.header("authorization", format!("Basic {}", STANDARD.encode(pair)));
            }
            Some(secret) => fields.extend([
                ("client_id", registration.client_id.as_str()),
                ("client_secret", secret),
            ]),
            None => fields.push(("client_id", &registration.client_id)),
        }

        let text = request
            .send(encode_fields(&fields))
            .and_then(read_text)
            .map_err(|error| format!("cannot post to {url}: {error}"))?;
        let response: TokenResponse = serde_json::from_str(&text)
            .map_err(|error| format!("{url} sent no token response: {error}"))?;

        match (response.error.as_deref(), response.id_token) {
            (None, Some(token)) => Ok(Redemption::IdToken(token)),
            (None, None) => Err(format!("{url} sent no ID token")),
            (Some("invalid_grant" | "invalid_request"), _) => Ok(Redemption::InvalidCode),
            (Some(error), _) => Err(format!(
                "{url} refused the request with {}, {}",
                quoted(error),
                quoted(response.error_description.as_deref().unwrap_or_default())
            )),
        }
    }

    /// Fetches a document from a URL that can be trusted.
    fn get(&self, url: &str) -> Result<String, String> {
        let text = self
            .agent
            .get(require_safe(url)?)
            .call()
            .and_then(read_text);
        text.map_err(|error| format!("cannot get {url}: {error}"))
    }
}

impl Discovery {
    /// Returns the URL of an authorisation request with these parameters.
    pub fn authorisation_url(&self, parameters: &[(&str, &str)]) -> Result<String, String> {
        let url = self
            .authorization_endpoint
            .as_deref()
            .ok_or("the provider has no authorization_endpoint")?;
        let separator = if url.contains('?') { '&' } else { '?' };
        Ok(format!(
            "{}{separator}{}",
            require_safe(url)?,
            encode_fields(parameters)
        ))
    }

    /// Whether the client secret is sent in the `Authorization` header, which is the default, rather than in the body.
    fn takes_basic_authentication(&self) -> bool {
        let methods = &self.token_endpoint_auth_methods_supported;
        methods.is_empty() || methods.iter().any(|method| method == "client_secret_basic")
    }
}

fn read_text(response: Response<Body>) -> Result<String, ureq::Error> {
    Ok(read_document(response.into_body(), DOCUMENT_BYTES_MAX)?)
}

fn encode(text: &str) -> String {
    let mut encoded = Vec::new();
    encode_into(text.as_bytes(), EncodeSet::Unreserved, &mut encoded);
    String::from_utf8_lossy(&encoded).into_owned()
}

fn encode_fields(fields: &[(&str, &str)]) -> String {
    let pairs: Vec<String> = fields
        .iter()
        .map(|(name, value)| format!("{name}={}", encode(value)))
        .collect();
    pairs.join("&")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_is_accepted_only_on_this_machine() {
        assert!(
            [
                "https://id.example",
                "http://localhost:1/a",
                "http://127.0.0.1",
                "http://[::1]:2"
            ]
            .into_iter()
            .all(is_safe)
        );
        assert!(
            ![
                "http://id.example",
                "http://localhost@id.example",
                "http://127.0.0.1.example",
                "file:///a",
                ""
            ]
            .into_iter()
            .any(is_safe)
        );
    }
}
