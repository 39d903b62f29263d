//! Pins shards so that they stay readable after their blob is deleted. A download can then outlive its object.
//!
//! A pin is recorded on the core that reads the shard: this core, or the peer's core at the other end of the link.
//! Reads look up the pin by [`ShardName`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use smallvec::SmallVec;

use super::blob::ShardName;
use super::local::LocalPins;
use super::{BlobRef, Drive, Holder};
use crate::io::{now, spawn, timeout};
use crate::placement::DriveId;
use crate::transport::link::Channel;

/// How long a download waits for the pins of a slow node. Pins that arrive later still take effect.
const PIN_TIMEOUT: Duration = Duration::from_millis(250);

/// Pins the shards of some blobs at their nodes until it is dropped.
#[derive(Default)]
pub struct Pins(Rc<RefCell<Vec<DrivePins>>>);

/// The pins on one drive, which last until this is dropped.
enum DrivePins {
    Local { _pins: LocalPins },
    Remote { _channel: Channel },
}

/// Pins shards on one drive, and adds the pins to `download_pins` if the download is still running.
async fn pin_on_drive(
    drive: Drive,
    names: Vec<ShardName>,
    download_pins: Weak<RefCell<Vec<DrivePins>>>,
) {
    let pinned = match &drive {
        Drive::Local(drive) => drive
            .shards
            .pin(names)
            .await
            .map(|pins| DrivePins::Local { _pins: pins }),
        Drive::Remote(drive) => drive
            .pin(&names)
            .await
            .map(|channel| DrivePins::Remote { _channel: channel }),
    };

    match pinned {
        Ok(pinned) => {
            if let Some(download_pins) = download_pins.upgrade() {
                download_pins.borrow_mut().push(pinned);
            }
        }
        Err(error) => {
            tracing::debug!(%error, drive = %drive.id(), "cannot pin the parts of a download");
        }
    }
}

impl Pins {
    /// Pins all shards of at most [`crate::limits::LOCATED_PARTS`] blobs, each given with the drives that hold its
    /// shards. This occupies one stream of a link for each remote drive. A shard that cannot be pinned can still be
    /// read until it is moved or its blob is deleted.
    pub async fn new(blobs: &[(BlobRef, SmallVec<Holder, 1>)]) -> Pins {
        let mut by_drive: BTreeMap<DriveId, (Drive, Vec<ShardName>)> = BTreeMap::new();
        for (blob, holders) in blobs {
            for (index, holder) in (0..=u8::MAX).zip(holders) {
                let (_, names) = by_drive
                    .entry(holder.drive.id())
                    .or_insert_with(|| (holder.drive.clone(), Vec::new()));
                names.push(holder.shard_name(blob, index));
            }
        }

        let pins = Pins::default();
        let tasks: Vec<_> = by_drive
            .into_values()
            .map(|(drive, names)| spawn(pin_on_drive(drive, names, Rc::downgrade(&pins.0))))
            .collect();

        let deadline = now() + PIN_TIMEOUT;
        for task in tasks {
            if timeout(deadline - now(), task).await.is_err() {
                break;
            }
        }
        pins
    }
}
