//! `hamster metrics`: prints a running node's metrics, fetched over the cluster port.

use std::path::PathBuf;

use super::{Out, print_line};
use crate::admin::{api, client};
use crate::config;
use crate::error::Result;

/// The flags of `metrics`.
#[derive(clap::Args)]
pub struct Flags {
    /// Data directory of a running node
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
}

/// Prints the metrics.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let reply = client::call::<api::GetMetrics>(&flags.data_dir, &())?;
    print_line(out, format_args!("{}", reply.text.trim_end()))
}
