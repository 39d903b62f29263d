//! Helpers shared by the ports and by outgoing requests: TLS certificates and an HTTP client.

pub(crate) mod http;
pub(crate) mod oidc;
pub(crate) mod replies;
mod resolver;
pub(crate) mod tls;
pub(crate) mod tls_client;
