//! Pins shards of this node, for a download on this core or for a peer.

use std::rc::Rc;

use crate::error::{Error, Result};
use crate::shard::blob::ShardName;
use crate::shard::request::DRIVE_MISSING;
use crate::shard::{Hold, LocatedShard, ShardStore};

/// Pins shards of this node until it is dropped.
pub(in crate::shard) struct LocalPins {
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
    /// Returns the errors of [`super::LocalDrive::locate`].
    pub(in crate::shard) async fn locate_pinned(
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
    /// Returns [`Error::NotFound`] if the drive has none of the shards, and the errors of
    /// [`super::LocalDrive::locate`].
    pub(in crate::shard) async fn pin(&self, names: Vec<ShardName>) -> Result<LocalPins> {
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
            // Replace the location of an existing entry, because it may date from before the drive was reopened.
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
