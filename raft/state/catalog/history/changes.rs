//! Says who has changed a key, and how. Apply stores that in the key's undo record, so it is part of the commit.
//!
//! A key has one undo record for each second in which it has changed. The undo record records the first change of that second,
//! except that a client's change takes the place of one by a lifecycle rule or a rewind, and that a delete or an overwrite takes the
//! place of a change of tags or of an ACL.

use prost::Message;

use crate::Result;
use crate::state::record::{Caller, EventKind, Record, VersionKind};

/// The change that has caused an undo record.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RecordedChange {
    /// Read it with `kind()`.
    #[prost(enumeration = "EventKind", tag = "1")]
    pub kind: i32,
    /// Who has made the change.
    #[prost(message, required, tag = "2")]
    pub caller: Caller,
}

/// The fields of an `h/` row that describe its change. The row is a [`VersionRecord`](crate::state::record::VersionRecord)
/// with one more field, so that the rows of versions need not decode that field.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct UndoRecordFields {
    /// The [`VersionKind`] of the key's state before the change.
    #[prost(enumeration = "VersionKind", tag = "3")]
    pub kind: i32,
    /// When the key's object before the change was written, milliseconds since 1970.
    #[prost(uint64, tag = "4")]
    pub modified_ms: u64,
    /// The change; `None` if it was made before generation 10, or was purged.
    #[prost(message, optional, tag = "100")]
    pub change: Option<RecordedChange>,
}

impl Record for UndoRecordFields {
    const NAME: &'static str = "undo record";
}

/// What a change has done to the object of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The key had no object, and got one.
    Created,
    /// Another object has taken its place, or a copy onto itself has replaced its metadata.
    Overwritten,
    /// It was deleted, or hidden by a delete marker.
    Deleted,
    /// Its tags were set or removed.
    Tagged,
    /// Its ACL was set.
    AclChanged,
    /// Its storage class was changed.
    Transitioned,
    /// The key had no object, and a delete marker was added or removed.
    MarkerChanged,
    /// The change was made before generation 10.
    Unknown,
}

/// One change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The key.
    pub key: String,
    /// The second of the change, since 1970. The view of this second shows the state before the change.
    pub second: u64,
    /// What the change has done.
    pub effect: Effect,
    /// When the key's object before the change was written, milliseconds since 1970. It has no meaning if the key had none.
    pub object_written_ms: u64,
    /// Who has made the change.
    pub caller: Caller,
}

impl RecordedChange {
    /// Adds the change to the value of an undo record.
    pub(super) fn append_to(self, undo_record: &mut Vec<u8>) {
        let fields = UndoRecordFields {
            change: Some(self),
            ..UndoRecordFields::default()
        };
        fields.encode_raw(undo_record);
    }
}

impl UndoRecordFields {
    /// Whether the key had an object before the change.
    pub fn had_object(&self) -> bool {
        self.kind() == VersionKind::Object
    }

    /// Whether a client has made the change, or may have made it.
    pub fn is_by_client(&self) -> bool {
        self.change
            .as_ref()
            .is_none_or(|change| change.caller.is_client())
    }

    /// Returns what the change has done.
    pub fn effect(&self) -> Effect {
        match &self.change {
            Some(change) => Effect::of(change.kind(), self.had_object()),
            None => Effect::Unknown,
        }
    }
}

impl Effect {
    /// Returns the effect of an event on a key that had an object before it, or had none.
    pub(super) fn of(kind: EventKind, had_object: bool) -> Effect {
        match kind {
            kind if kind.creates_object() && had_object => Effect::Overwritten,
            kind if kind.creates_object() => Effect::Created,
            EventKind::PutTags | EventKind::DeleteTags => Effect::Tagged,
            EventKind::PutAcl => Effect::AclChanged,
            EventKind::Transition => Effect::Transitioned,
            _ if had_object => Effect::Deleted,
            _ => Effect::MarkerChanged,
        }
    }
}

impl KeyChange {
    /// Reads the change from the value of a key's undo record; `None` if the undo record was purged.
    pub(crate) fn of_undo_record(
        key: &str,
        second: u64,
        value: &[u8],
    ) -> Result<Option<KeyChange>> {
        let fields = UndoRecordFields::from_row(value)?;
        if fields.change.is_none() && !fields.had_object() {
            return Ok(None);
        }

        Ok(Some(KeyChange {
            key: key.to_owned(),
            second,
            effect: fields.effect(),
            object_written_ms: fields.modified_ms,
            caller: fields.change.unwrap_or_default().caller,
        }))
    }
}
