//! Parsers for the headers and parameters of S3 requests. They do no I/O.

pub mod checksum;
pub mod condition;
pub mod copy_source;
pub mod encryption;
pub mod ineffective;
pub mod inputs;
pub mod object_headers;
pub mod object_lock;
pub mod part_number;
pub mod range;
pub mod tags;
