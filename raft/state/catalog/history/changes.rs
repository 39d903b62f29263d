//! Records who changed a key, and how. Apply stores this in the key's undo record, so it is committed with the change.
//!
//! A key has one undo record for each second in which it changed. That record describes the first change of the second,
//! with two exceptions:
//! - A client's change replaces a change by a lifecycle rule or a rewind.
//! - A client's delete or overwrite replaces a change of the tags or the ACL.

use prost::Message;

use crate::Result;
use crate::state::record::{Caller, EventKind, Record, VersionKind};

/// The change for which an undo record was written.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RecordedChange {
    /// The stored [`EventKind`]; read it with `kind()`.
    #[prost(enumeration = "EventKind", tag = "1")]
    pub kind: i32,
    /// Who made the change.
    #[prost(message, required, tag = "2")]
    pub caller: Caller,
}

/// The fields of an undo record (`h/` row) that describe its change. The row is a
/// [`VersionRecord`](crate::state::record::VersionRecord) with the additional field `change`. That field is declared
/// only here, so that ordinary version rows need not decode it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct UndoRecordFields {
    /// The [`VersionKind`] of the key's state before the change.
    #[prost(enumeration = "VersionKind", tag = "3")]
    pub kind: i32,
    /// The Last-Modified time of the object that the key had before the change, milliseconds since 1970.
    #[prost(uint64, tag = "4")]
    pub modified_ms: u64,
    /// The change; `None` if it was made before generation 10, or was purged.
    #[prost(message, optional, tag = "100")]
    pub change: Option<RecordedChange>,
}

impl Record for UndoRecordFields {
    const NAME: &'static str = "undo record";
}

/// The effect of a change on a key's object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The key had no object, and got one.
    Created,
    /// Another object replaced the object, or a CopyObject onto itself replaced its metadata.
    Overwritten,
    /// The object was deleted, or hidden by a delete marker.
    Deleted,
    /// The object's tags were set or removed.
    Tagged,
    /// The object's ACL was set.
    AclChanged,
    /// The object's storage class was changed.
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
    /// The effect of the change.
    pub effect: Effect,
    /// The Last-Modified time of the object that the key had before the change, milliseconds since 1970. Meaningless if
    /// the key had no object.
    pub object_written_ms: u64,
    /// Who made the change.
    pub caller: Caller,
}

impl RecordedChange {
    /// Appends the change to an encoded undo record.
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

    /// Whether a client made the change. A change whose caller is unknown counts as a client's.
    pub fn is_by_client(&self) -> bool {
        self.change
            .as_ref()
            .is_none_or(|change| change.caller.is_client())
    }

    /// Returns the effect of the change.
    pub fn effect(&self) -> Effect {
        match &self.change {
            Some(change) => Effect::of(change.kind(), self.had_object()),
            None => Effect::Unknown,
        }
    }
}

impl Effect {
    /// Returns the effect of an event. `had_object` says whether the key had an object before the event.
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
    /// Reads the change from the value of a key's undo record. Returns `None` if the undo record has neither a change
    /// nor an object: it was purged, or was written before generation 10 for a key without an object.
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
