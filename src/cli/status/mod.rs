//! `hamster status`: prints the cluster's status, fetched from a running node.

pub mod page;
pub mod table;

use std::io::IsTerminal;
use std::thread::park_timeout;
use std::time::Duration;

use engine::io::unix_ms;
use s3::http::time::iso8601_string;

use super::Out;
use super::remote::Remote;
use crate::admin::api;
use crate::error::{Error, Result};

/// The interval at which `--watch` refreshes.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The flags of `status`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Refresh every second until Ctrl-C; with --json, print one line per refresh
    #[arg(long)]
    watch: bool,
}

/// Shows the status.
pub fn run(Flags { remote, watch }: &Flags, out: Out<'_>) -> Result<()> {
    let request = api::StatusRequest::default();
    let status = remote.call::<api::GetStatus>(&request)?;
    if !watch {
        return remote.print(out, &status, &table::table(&status));
    }
    let mut latest = Ok(status);
    loop {
        let text = match latest {
            Ok(status) if remote.json => serde_json::json!(status).to_string(),
            Ok(status) => frame(&table::table(&status)),
            // Show the failure: the previous status might look healthier than the cluster is.
            Err(Error::Refused(cause)) if remote.json => {
                serde_json::json!({ "error": cause }).to_string()
            }
            Err(Error::Refused(cause)) => frame(&format!("no status: {cause}")),
            Err(error) => return Err(error),
        };
        if !super::write_unless_closed(out, &format!("{text}\n"))? {
            return Ok(());
        }
        park_timeout(WATCH_INTERVAL);
        latest = remote.call::<api::GetStatus>(&request);
    }
}

/// Adds the time to a text. For a terminal, cuts it to the window and makes it overwrite the
/// previous one.
fn frame(text: &str) -> String {
    let text = format!("{}\n{}", iso8601_string(unix_ms()), text.trim_end());
    let terminal = std::io::stdout();
    if !terminal.is_terminal() {
        return format!("{text}\n");
    }
    let (rows, columns) = match rustix::termios::tcgetwinsize(&terminal) {
        Ok(size) if size.ws_row > 1 && size.ws_col > 1 => (size.ws_row.into(), size.ws_col.into()),
        _ => (usize::MAX, usize::MAX),
    };
    let lines: Vec<String> = text
        .lines()
        .take(rows - 1)
        .map(|line| line.chars().take(columns - 1).collect())
        .collect();
    // Cursor home; erase the rest of each line, and of the screen.
    format!("\x1b[H{}\x1b[J", lines.join("\x1b[K\n"))
}
