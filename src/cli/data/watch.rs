//! `hamster watch`: prints a bucket's changes as lines of JSON.

use std::thread::park_timeout;

use engine::io::now;
use hamster_node::admin::api::{ChangePage, ChangesRequest, ReadChanges};
use hamster_node::error::{Error, Result, note};

use crate::cli::remote::{Connection, POLL_INTERVAL, UNREACHABLE_TIMEOUT};
use crate::cli::{Out, write_unless_closed};

/// The flags of `watch`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    connection: Connection,
    /// Bucket to watch
    bucket: String,
    /// Begin after the change with this cursor [default: begin now]
    #[arg(long, value_name = "CURSOR")]
    cursor: Option<String>,
    /// Print only the changes to keys with this prefix
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    prefix: String,
    /// Exit after this many changes
    #[arg(long, value_name = "N")]
    count: Option<usize>,
}

/// Prints changes until Ctrl-C. Fails rather than skip a change.
pub fn run(flags: Flags, out: Out<'_>) -> Result<()> {
    let mut request = ChangesRequest {
        bucket: flags.bucket,
        cursor: flags.cursor,
    };

    // A rejected bucket or cursor is a failure at run time, so do not exit with the code for a wrong command line.
    let mut page = match flags.connection.call::<ReadChanges>(&request) {
        Err(Error::Usage(cause)) => return Err(Error::Failed(cause)),
        result => result?,
    };

    if request.cursor.is_none() {
        note(format_args!(
            "watching {} from the cursor {}",
            request.bucket, page.cursor
        ));
    }

    let mut changes_left = flags.count.unwrap_or(usize::MAX);
    loop {
        let mut text = String::new();
        let wanted = page
            .changes
            .iter()
            .filter(|change| change.key.starts_with(&flags.prefix));
        for change in wanted.take(changes_left) {
            text += &serde_json::to_string(change)
                .map_err(|error| Error::failed(format!("cannot encode a change: {error}")))?;
            text.push('\n');
            changes_left -= 1;
        }

        if !write_unless_closed(out, &text)? || changes_left == 0 {
            return Ok(());
        }

        request.cursor = Some(page.cursor);
        page = next_page(&flags.connection, &request)?;
    }
}

/// Reads the next page. Retries while the node restarts or an election is in progress.
fn next_page(connection: &Connection, request: &ChangesRequest) -> Result<ChangePage> {
    let began = now();
    loop {
        match connection.call::<ReadChanges>(request) {
            Err(Error::Refused(_)) if began.elapsed() < UNREACHABLE_TIMEOUT => {
                park_timeout(POLL_INTERVAL)
            }
            Err(Error::Refused(cause)) => {
                let cursor = request.cursor.as_deref().unwrap_or_default();
                return Err(Error::refused(format!(
                    "{cause}; continue at any node with --cursor {cursor}"
                )));
            }
            result => return result,
        }
    }
}
