//! `hamster status`: prints a running node's status, fetched over the cluster port.

pub mod table;

use std::path::PathBuf;

use super::{Out, print_line};
use crate::admin::{api, client};
use crate::config;
use crate::error::{Error, Result};

/// The flags of `status`.
#[derive(clap::Args)]
pub struct Flags {
    /// Data directory of a running node
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
    /// Print JSON instead of tables
    #[arg(long)]
    json: bool,
}

/// Shows the status.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let status = client::call::<api::GetStatus>(&flags.data_dir, &api::StatusRequest::default())?;
    if flags.json {
        let json = serde_json::to_string_pretty(&status)
            .map_err(|error| Error::failed(format!("cannot encode the status: {error}")))?;
        return print_line(out, format_args!("{json}"));
    }
    print_line(out, format_args!("{}", table::table(&status).trim_end()))
}
