//! `hamster rotate-key`: replaces the master key of the cluster.

use std::thread::park_timeout;
use std::time::Duration;

use hamster_node::admin::api;
use hamster_node::error::Result;

use crate::cli::remote::Connection;
use crate::cli::{Out, print_line};

/// The interval at which the rotation's progress is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the rotation and waits for it to finish. The rotation continues without this command; run
/// it again to resume waiting.
pub fn run(connection: &Connection, out: Out<'_>) -> Result<()> {
    let request = api::EncryptionRequest { rotate: true };
    let mut state = connection.call::<api::ChangeEncryption>(&request)?;
    print_line(
        out,
        format_args!(
            "new objects are encrypted with the master key {}",
            state.master_key
        ),
    )?;
    let mut shown_blobs = 0;
    while !state.retiring_key.is_empty() {
        park_timeout(POLL_INTERVAL);
        let status = connection.call::<api::GetStatus>(&api::StatusRequest::default())?;
        let pending_blobs = status.keys_left();
        if pending_blobs != shown_blobs && pending_blobs > 0 {
            print_line(
                out,
                format_args!(
                    "{pending_blobs} objects and parts still needed the old key {} at the last scan",
                    state.retiring_key
                ),
            )?;
            shown_blobs = pending_blobs;
        }
        // Ignore a status from before the rotation began.
        if let Some(polled) = status.encryption
            && polled.master_key == state.master_key
        {
            state = polled;
        }
    }

    wait_for_copies(connection, &state.master_key, out)?;
    print_line(
        out,
        format_args!(
            "key rotation finished: start the nodes with only the master key {}",
            state.master_key
        ),
    )
}

/// Waits until a recovery from the drives of the running nodes needs only this master key.
fn wait_for_copies(connection: &Connection, master_key: &str, out: Out<'_>) -> Result<()> {
    let must_wait = || -> Result<bool> {
        let status = connection.call::<api::GetStatus>(&api::StatusRequest::default())?;
        Ok(status.has_copies_without_key(master_key))
    };

    if must_wait()? {
        print_line(
            out,
            format_args!("encrypting the copies of the metadata on the drives with the new key"),
        )?;
        while must_wait()? {
            park_timeout(POLL_INTERVAL);
        }
    }
    Ok(())
}
