//! `hamster rotate-key`: replaces the master key of the cluster.

use std::path::PathBuf;
use std::thread::park_timeout;
use std::time::Duration;

use super::{Out, say};
use crate::admin::{api, client};
use crate::config;
use crate::error::Result;

/// Pause between two looks at how far the rotation is.
const PAUSE: Duration = Duration::from_secs(1);

/// The flags of `rotate-key`.
#[derive(clap::Args)]
pub struct Flags {
    /// Data directory of a running node
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
}

/// Begins the rotation and waits for its end. It goes on without this command, which can be repeated to wait for it.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let call = api::EncryptionRequest { rotate: true };
    let mut now = client::call::<api::ChangeEncryption>(&flags.data_dir, &call)?;
    say(out, format_args!("new objects are encrypted with the master key {}", now.master_key))?;
    let mut shown = 0;
    while !now.retiring_key.is_empty() {
        park_timeout(PAUSE);
        let status = client::call::<api::GetStatus>(&flags.data_dir, &api::StatusRequest::default())?;
        let left = status.keys_left();
        if left != shown && left > 0 {
            say(
                out,
                format_args!("{left} blobs have needed the old key {} at the last look", now.retiring_key),
            )?;
            shown = left;
        }
        // The status can be older than the reply.
        now = status.encryption.filter(|shown| shown.master_key == now.master_key).unwrap_or(now);
    }
    say(
        out,
        format_args!("nothing needs another key any more: start the nodes with {} alone", now.master_key),
    )
}
