//! `hamster rotate-key`: replaces the master key of the cluster.

use std::path::PathBuf;
use std::thread::park_timeout;
use std::time::Duration;

use super::{Out, say};
use crate::admin::status::{Encryption, Status};
use crate::cluster::{EncryptionCall, Kind, client};
use crate::config;
use crate::error::Result;

/// Pause between two looks at how far the rotation is.
const PAUSE: Duration = Duration::from_secs(1);

/// The flags of `rotate-key`.
#[derive(clap::Args)]
pub struct Flags {
    /// The data directory of a running node
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
}

/// Begins the rotation and waits for its end. It goes on without this command, which can be repeated to wait for it.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let call = EncryptionCall { rotate: true };
    let mut now: Encryption =
        client::call(&flags.data_dir, Kind::ChangeEncryption, &call, Kind::EncryptionReply)?;
    say(out, format_args!("new objects are encrypted with the master key {}", now.master))?;
    let mut shown = 0;
    while !now.retiring.is_empty() {
        park_timeout(PAUSE);
        let status: Status = client::call(&flags.data_dir, Kind::Status, &(), Kind::StatusReply)?;
        let left = status.keys_left();
        if left != shown && left > 0 {
            say(out, format_args!("{left} blobs have needed the old key {} at the last look", now.retiring))?;
            shown = left;
        }
        // The status can be older than the reply.
        now = status.encryption.filter(|shown| shown.master == now.master).unwrap_or(now);
    }
    say(out, format_args!("nothing needs another key any more: start the nodes with {} alone", now.master))
}
