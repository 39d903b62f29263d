//! Fetches the public keys of an OpenID Connect issuer (OpenID Connect Discovery 1.0, 4).

use std::net::IpAddr;
use std::time::Duration;

use s3::auth::web_identity::normalise_keys;
use serde::Deserialize;
use ureq::http::Uri;

use super::tls_client;

/// The time limit of each of the two requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The time limit of [`fetch_keys`].
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a document, bytes.
const DOCUMENT_BYTES_MAX: u64 = 256 << 10;

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

/// Whether keys from this URL can be trusted: it is HTTPS, or on this machine.
fn is_safe(url: &str) -> bool {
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

/// Returns the issuer's key set. `ca` has the trusted CA certificates as PEM, or is empty for those of the system. Blocks.
pub fn fetch_keys(issuer: &str, ca: &str) -> Result<String, String> {
    let config = ureq::Agent::config_builder()
        .timeout_global(Some(REQUEST_TIMEOUT))
        .max_redirects(0)
        .build();
    let agent = tls_client::agent(config, ca)?;
    let url = format!(
        "{}/.well-known/openid-configuration",
        issuer.trim_end_matches('/')
    );
    let discovery: Discovery = serde_json::from_str(&get(&agent, &url)?)
        .map_err(|error| format!("{url} is not a discovery document: {error}"))?;
    if discovery.issuer != issuer {
        return Err(format!(
            "{url} names the issuer \"{}\": --oidc-issuer must match it exactly",
            discovery.issuer
        ));
    }
    normalise_keys(&get(&agent, &discovery.jwks_uri)?)
        .map_err(|why| format!("cannot use {}: {why}", discovery.jwks_uri))
}

/// Fetches a document from a URL that can be trusted.
fn get(agent: &ureq::Agent, url: &str) -> Result<String, String> {
    if !is_safe(url) {
        return Err(format!("{url} is not an https URL"));
    }
    let text = agent.get(url).call().and_then(|mut response| {
        response
            .body_mut()
            .with_config()
            .limit(DOCUMENT_BYTES_MAX)
            .read_to_string()
    });
    text.map_err(|error| format!("cannot get {url}: {error}"))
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
