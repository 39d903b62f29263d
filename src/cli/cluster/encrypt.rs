//! `hamster encrypt`: turns on encryption at rest for all new objects of the cluster.

use hamster_node::admin::api;
use hamster_node::error::Result;

use crate::cli::remote::Connection;
use crate::cli::{Out, print_line};

/// Turns on encryption, and prints the fingerprint of the master key.
pub fn run(connection: &Connection, out: Out<'_>) -> Result<()> {
    let call = api::EncryptionRequest { rotate: false };
    let state = connection.call::<api::ChangeEncryption>(&call)?;

    print_line(
        out,
        format_args!(
            "the cluster encrypts new objects with the master key {}: keep a copy of that key, \
             because the objects cannot be read without it",
            state.master_key
        ),
    )
}
