//! Hamster as a client of other servers: HTTP, OpenID Connect and S3. All calls block.

#![forbid(unsafe_code)]

pub mod copier;
pub mod import;
pub mod net;
