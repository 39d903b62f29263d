//! Helpers shared by the listening ports: the accept loop and TLS certificates.

pub(crate) mod accept;
pub(crate) mod oidc;
pub(crate) mod tls;
