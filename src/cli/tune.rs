//! `hamster tune`: changes settings of a running node, fetched and sent over the cluster port.

use std::path::PathBuf;

use super::{Out, say};
use crate::admin::status::bytes;
use crate::cluster::{Kind, Tuning, client};
use crate::config;
use crate::error::Result;

/// The flags of `tune`.
#[derive(clap::Args)]
pub struct Flags {
    /// The data directory of the node, which holds its certificate and address
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
    /// How much this node may repair a second, such as 100MiB; holds until the node ends
    #[arg(long, value_name = "SIZE", value_parser = config::parse_bytes)]
    repair_rate: Option<u64>,
}

/// Changes what was given, and prints all settings.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let wanted = Tuning { repair_rate: flags.repair_rate };
    let current: Tuning = client::call(&flags.data_dir, Kind::Tune, &wanted, Kind::Tuned)?;
    say(out, format_args!("repair-rate {}/s", bytes(current.repair_rate.unwrap_or_default())))
}
