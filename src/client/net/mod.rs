//! Outgoing requests: an HTTP client with TLS, request signing and a limit on the memory for replies, and an OpenID
//! Connect client.

pub mod http;
pub mod oidc;
pub mod replies;
mod resolver;
pub mod tls_client;
