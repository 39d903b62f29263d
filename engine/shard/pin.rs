//! Pins shards so that they stay readable after their blob is deleted. A download can then outlive its object.
//!
//! A pin is recorded on the core that reads the shard: this core, or the peer's core at the other end of the link.
//! Reads look it up by [`ShardName`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use smallvec::SmallVec;

use super::blob::ShardName;
use super::request::DRIVE_MISSING;
use super::{BlobRef, Drive, Hold, Holder, LocatedShard, ShardStore};
use crate::error::{Error, Result};
use crate::io::{now, spawn, timeout};
use crate::placement::DriveId;
use crate::transport::link::Channel;

/// How long a download waits for the pins of a slow node. They take effect when they arrive.
const PIN_TIMEOUT: Duration = Duration::from_millis(250);

/// The shards that are pinned through one core, each with the number of its pins.
#[derive(Default)]
pub(super) struct PinTable(pub(super) RefCell<BTreeMap<ShardName, (Rc<LocatedShard>, usize)>>);

/// Pins shards of this node until it is dropped.
pub(super) struct LocalPins {
    shards: ShardStore,
    names: Vec<ShardName>,
}

impl Drop for LocalPins {
    fn drop(&mut self) {
        let mut table = self.shards.0.pins.0.borrow_mut();
        for name in &self.names {
            let Some((_, count)) = table.get_mut(name) else {
                continue;
            };
            *count -= 1;
            if *count == 0 {
                table.remove(name);
            }
        }
    }
}

impl ShardStore {
    /// Locates a shard, even if it is deleted but still pinned.
    ///
    /// # Errors
    /// The errors of [`super::LocalDrive::locate`].
    pub(super) async fn locate_pinned(
        &self,
        name: ShardName,
        hold: Hold,
    ) -> Result<Rc<LocatedShard>> {
        let drive = self.drive(name.drive).ok_or(DRIVE_MISSING)?;
        if let Some((located, _)) = self.0.pins.0.borrow().get(&name)
            && located.slot == Some(drive.slot)
        {
            return Ok(located.clone());
        }
        let located = drive
            .locate(name.partition, name.data_id, name.shard, hold)
            .await?;
        Ok(Rc::new(located))
    }

    /// Pins the named shards of one drive, and skips any that the drive does not have.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the drive has none of the shards; the errors of
    /// [`super::LocalDrive::locate`].
    pub(super) async fn pin(&self, names: Vec<ShardName>) -> Result<LocalPins> {
        let mut pins = LocalPins {
            shards: self.clone(),
            names: Vec::with_capacity(names.len()),
        };
        for name in names {
            let located = match self.locate_pinned(name, Hold::All).await {
                Err(Error::NotFound) => continue,
                located => located?,
            };
            let mut table = self.0.pins.0.borrow_mut();
            // This replaces a pin from before the drive was opened again.
            let count = table.get(&name).map_or(0, |(_, count)| *count);
            table.insert(name, (located, count + 1));
            pins.names.push(name);
        }
        if pins.names.is_empty() {
            Err(Error::NotFound)
        } else {
            Ok(pins)
        }
    }
}

/// Pins the shards of some blobs at their nodes until it is dropped.
#[derive(Default)]
pub struct Pins(Rc<RefCell<Vec<DrivePins>>>);

/// The pins on one drive, which last until this is dropped.
enum DrivePins {
    Local { _pins: LocalPins },
    Remote { _channel: Channel },
}

/// Pins shards on one drive, and adds the pins to `download_pins` if the download still runs.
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
    /// Pins all shards of at most [`crate::limits::LOCATED_PARTS`] blobs, each given with its holders. It takes one stream
    /// per drive. A shard that cannot be pinned can still be read until it is moved or its blob is deleted.
    pub async fn new(blobs: &[(BlobRef, SmallVec<[Holder; 1]>)]) -> Pins {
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
