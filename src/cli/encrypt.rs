//! `hamster encrypt`: turns on encryption at rest for all new objects of the cluster.

use std::path::PathBuf;

use super::{Out, print_line};
use crate::admin::{api, client};
use crate::config;
use crate::error::Result;

/// The flags of `encrypt`.
#[derive(clap::Args)]
pub struct Flags {
    /// Data directory of a running node
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
}

/// Turns on encryption, and prints the fingerprint of the master key.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let call = api::EncryptionRequest { rotate: false };
    let state = client::call::<api::ChangeEncryption>(&flags.data_dir, &call)?;
    print_line(
        out,
        format_args!(
            "the cluster encrypts new objects with the master key {}: without that key they are lost, so keep a copy",
            state.master_key
        ),
    )
}
