//! `hamster metrics`: prints a running node's metrics.

use super::remote::Connection;
use super::{Out, print_line};
use crate::admin::api;
use crate::error::Result;

/// Prints the metrics.
pub fn run(connection: &Connection, out: Out<'_>) -> Result<()> {
    let reply = connection.call::<api::GetMetrics>(&api::Empty {})?;
    print_line(out, format_args!("{}", reply.text.trim_end()))
}
