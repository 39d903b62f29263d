//! The classes of the members' drives, and the command that records them.

use std::collections::BTreeMap;

use engine::placement::layout::DriveClass;

use super::topology::Consent;
use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{Outcome, TopologyRefusal};
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::{DriveRecord, DriveState, MemberRecord, MemberState};

/// The stored form of a [`DriveClass`], or of its absence. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum StoredDriveClass {
    /// The class was not detected, or not chosen.
    Unset = 0,
    /// [`DriveClass::Ssd`].
    Ssd = 1,
    /// [`DriveClass::Hdd`].
    Hdd = 2,
}

impl StoredDriveClass {
    /// Returns the class.
    pub fn class(self) -> Option<DriveClass> {
        match self {
            Self::Unset => None,
            Self::Ssd => Some(DriveClass::Ssd),
            Self::Hdd => Some(DriveClass::Hdd),
        }
    }
}

impl From<Option<DriveClass>> for StoredDriveClass {
    fn from(class: Option<DriveClass>) -> StoredDriveClass {
        match class {
            None => Self::Unset,
            Some(DriveClass::Ssd) => Self::Ssd,
            Some(DriveClass::Hdd) => Self::Hdd,
        }
    }
}

impl DriveRecord {
    /// Returns the class that an operator has chosen, or else the class that the node has detected.
    pub fn class(&self) -> Option<DriveClass> {
        self.chosen_class()
            .class()
            .or(self.detected_class().class())
    }
}

/// Records the classes of some drives of a member.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeDriveClasses {
    /// The member's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The [`StoredDriveClass`] of each drive, by its number.
    #[prost(btree_map = "uint32, enumeration(StoredDriveClass)", tag = "2")]
    pub classes: BTreeMap<u32, i32>,
    /// Whether the node has detected these classes. If not, an operator has chosen them.
    #[prost(bool, tag = "3")]
    pub is_detected: bool,
}

impl ChangeDriveClasses {
    pub(crate) fn describe(&self) -> Option<String> {
        (!self.is_detected).then(|| format!("change the class of drives of member {}", self.node))
    }

    /// Whether this release knows every value in the command, and can therefore execute it.
    pub(crate) fn is_known(&self) -> bool {
        let mut classes = self.classes.values();
        classes.all(|class| StoredDriveClass::is_valid(*class))
    }
}

impl<R: Reader> Transaction<'_, R> {
    /// Records the classes of the drives in the command. Changes nothing if any of those drives was removed or never
    /// existed.
    pub(crate) fn change_drive_classes(
        &mut self,
        command: &ChangeDriveClasses,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let not_found = Ok(Outcome::TopologyRefused(TopologyRefusal::NotFound));
        let Ok(node) = u16::try_from(command.node) else {
            return not_found;
        };
        let record = self.record::<MemberRecord>(&key::member(node))?;
        let Some(mut record) = record.filter(|record| record.state() != MemberState::Removed)
        else {
            return not_found;
        };

        for (number, class) in &command.classes {
            let mut drives = record.drives.iter_mut();
            let drive = drives
                .find(|drive| drive.number == *number && drive.state() != DriveState::Removed);
            let Some(drive) = drive else {
                return not_found;
            };
            if command.is_detected {
                drive.detected_class = *class;
            } else {
                drive.chosen_class = *class;
            }
        }

        self.change_record(node, &record, Consent::NotAsked, changes)?;
        Ok(Outcome::Done)
    }
}
