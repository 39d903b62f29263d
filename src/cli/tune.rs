//! `hamster tune`: shows or changes the settings of a running node, over the cluster port.

use std::path::PathBuf;

use super::status::table::bytes;
use super::{Out, print_line};
use crate::admin::{api, client};
use crate::config;
use crate::error::Result;

/// The flags of `tune`.
#[derive(clap::Args)]
pub struct Flags {
    /// Data directory of a running node
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
    /// Repair bandwidth limit per second, such as 100MiB; resets on restart
    #[arg(long, value_name = "SIZE", value_parser = config::parse_bytes)]
    repair_rate: Option<u64>,
}

/// Applies the given settings, and prints all settings.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let wanted = api::Settings { repair_rate: flags.repair_rate };
    let current = client::call::<api::Tune>(&flags.data_dir, &wanted)?;
    print_line(out, format_args!("repair-rate {}/s", bytes(current.repair_rate.unwrap_or_default())))
}
