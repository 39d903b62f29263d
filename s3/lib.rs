//! The S3 front end of Hamster. The protocol code does no I/O: it takes bytes and the current time as arguments.
#![forbid(unsafe_code)]

pub mod auth;
mod conn;
pub mod error;
pub mod http;
pub mod iam;
pub mod limits;
mod op;
pub mod operation;
pub mod request;
pub mod route;
mod server;
pub mod service;
#[cfg(test)]
mod test_support;
pub mod xml;

pub use op::OWNER_ID;
pub use server::serve;
pub use service::{Inbox, Spread};
