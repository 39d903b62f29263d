//! `hamster encrypt`: from then on, the cluster encrypts every new object.

use std::path::PathBuf;

use super::{Out, say};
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

/// Asks the node to begin, and prints how the cluster encrypts.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let call = api::EncryptionRequest { rotate: false };
    let now = client::call::<api::ChangeEncryption>(&flags.data_dir, &call)?;
    say(
        out,
        format_args!(
            "the cluster encrypts new objects with the master key {}: without that key they are lost, so keep a copy",
            now.master_key
        ),
    )
}
