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
    /// Refresh every second until Ctrl-C; in place on a terminal, and as one line each with --json
    #[arg(long)]
    watch: bool,
}

/// Shows the status.
pub fn run(Flags { remote, watch }: &Flags, out: Out<'_>) -> Result<()> {
    let fetch = || remote.call::<api::GetStatus>(&api::StatusRequest::default());
    let mut status = fetch()?;
    if !watch {
        return remote.print(out, &status, &table::table(&status));
    }
    let mut failure = None;
    loop {
        // An earlier status would look healthier than the cluster may be.
        let text = match (&failure, remote.json) {
            (None, true) => serde_json::json!(status).to_string(),
            (Some(cause), true) => serde_json::json!({ "error": cause }).to_string(),
            (None, false) => frame(&table::table(&status)),
            (Some(cause), false) => frame(&format!("no status: {cause}")),
        };
        if !super::write_while_read(out, &format!("{text}\n"))? {
            return Ok(());
        }
        park_timeout(WATCH_INTERVAL);
        match fetch() {
            Ok(next) => (status, failure) = (next, None),
            Err(Error::Refused(cause)) => failure = Some(cause),
            Err(error) => return Err(error),
        }
    }
}

/// Adds the time to a text. For a terminal, cuts it to the window and makes it overwrite the previous one.
fn frame(text: &str) -> String {
    let text = format!("{}\n{}", iso8601_string(unix_ms()), text.trim_end());
    let terminal = std::io::stdout();
    if !terminal.is_terminal() {
        return format!("{text}\n");
    }
    let size = rustix::termios::tcgetwinsize(&terminal)
        .ok()
        .filter(|size| size.ws_row > 1 && size.ws_col > 1);
    let (rows, columns) = size.map_or((usize::MAX, usize::MAX), |size| {
        (size.ws_row.into(), size.ws_col.into())
    });
    let lines: Vec<String> = text
        .lines()
        .take(rows - 1)
        .map(|line| line.chars().take(columns - 1).collect())
        .collect();
    // Cursor home; erase the rest of each line, and of the screen.
    format!("\x1b[H{}\x1b[J", lines.join("\x1b[K\n"))
}
