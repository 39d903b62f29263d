//! Authentication: verifies signatures, and finds the identity that made them.

pub mod identities;
pub mod post_policy;
pub mod secrets;
pub mod sigv2;
pub mod sigv4;
pub mod web_identity;
