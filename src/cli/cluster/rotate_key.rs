//! `hamster rotate-key`: replaces the master key of the cluster.

use std::thread::park_timeout;
use std::time::Duration;

use hamster_node::admin::api;
use hamster_node::error::{Error, Result};

use crate::cli::remote::Connection;
use crate::cli::{Out, print_line};

/// The interval at which the rotation's progress is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The command fails once this many polls have found an obstacle to rewriting a mirror (a drive's copy of the
/// metadata). A mirror that is merely moving to another drive is obstructed for fewer polls.
const OBSTRUCTED_POLLS_MAX: u32 = 15;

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

    wait_for_mirrors(connection, &state.master_key, out)?;
    print_line(
        out,
        format_args!(
            "key rotation finished: start the nodes with only the master key {}",
            state.master_key
        ),
    )
}

/// Waits until the mirrors of all running nodes are encrypted with this master key, so that a recovery from their
/// drives needs no other key. Fails if a node cannot rewrite its mirrors.
fn wait_for_mirrors(connection: &Connection, master_key: &str, out: Out<'_>) -> Result<()> {
    let mut has_announced_wait = false;
    let mut obstructed_polls = 0;

    loop {
        let status = connection.call::<api::GetStatus>(&api::StatusRequest::default())?;
        let waiting = status.copies_without_key(master_key);
        if waiting.is_empty() {
            return Ok(());
        }

        let obstacle = waiting
            .iter()
            .find_map(|(name, metadata)| Some((name, metadata.renewal_obstacle()?)));
        match obstacle {
            Some((name, obstacle)) if obstructed_polls >= OBSTRUCTED_POLLS_MAX => {
                return Err(Error::failed(format!(
                    "{name} cannot encrypt its copies of the metadata with the new key, because \
                     {obstacle}. A recovery from its drives still needs the old master key, so \
                     keep that key. Make room on the drives or replace them, and then run `hamster \
                     rotate-key` again"
                )));
            }
            Some(_) => obstructed_polls += 1,
            None => {}
        }

        if !std::mem::replace(&mut has_announced_wait, true) {
            print_line(
                out,
                format_args!(
                    "encrypting the copies of the metadata on the drives with the new key"
                ),
            )?;
        }
        park_timeout(POLL_INTERVAL);
    }
}
