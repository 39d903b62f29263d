//! Outgoing requests: an HTTP client with its TLS, its signer and its memory limit, and an OpenID Connect client.

pub mod http;
pub mod oidc;
pub mod replies;
mod resolver;
pub mod tls_client;
