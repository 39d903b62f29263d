//! Authentication: verifies who signed a request. Authorisation is in [`crate::iam`].

pub mod sigv2;
pub mod sigv4;
