//! `hamster metrics`: prints a running node's metrics.

use hamster_node::admin::api;
use hamster_node::error::Result;

use crate::cli::remote::Connection;
use crate::cli::{Out, print_line};

/// Prints the metrics.
pub fn run(connection: &Connection, out: Out<'_>) -> Result<()> {
    let reply = connection.call::<api::GetMetrics>(&api::Empty {})?;
    print_line(out, format_args!("{}", reply.text.trim_end()))
}
