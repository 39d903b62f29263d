//! The history of client operations on each key, with logical start and end times. The checks validate these histories.

use std::collections::BTreeMap;

use crate::value::ValueId;

/// The effect or observation of one operation on a key.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// The value was set.
    Write(ValueId),
    /// The value of another key was copied here; which value is unknown.
    CopyOf(String),
    /// The key was deleted.
    Delete,
    /// The key was read and held this value, or was absent.
    Read(Option<ValueId>),
    /// The value was set on condition that the key was absent.
    Create(ValueId),
    /// The key existed, as shown by a refused create, for example.
    Exists,
    /// The second value was set on condition that the key held the first.
    Replace(ValueId, ValueId),
    /// The key was deleted on condition that it held this value.
    Remove(ValueId),
    /// The key was absent or held a different value.
    IsNot(ValueId),
    /// The key existed with a different value, as shown by a refused replacement, for example.
    HoldsAnother(ValueId),
    /// The key held one of these values.
    HoldsOneOf(Vec<ValueId>),
}

impl Action {
    /// Returns the observation that the key held one of `values`.
    pub fn held(values: Vec<ValueId>) -> Action {
        match values[..] {
            [value] => Action::Read(Some(value)),
            _ => Action::HoldsOneOf(values),
        }
    }

    /// Returns the state after the action; `None` if the action is impossible in the state `before`.
    pub fn after(&self, before: Option<ValueId>) -> Option<Option<ValueId>> {
        let held = match self {
            Action::Write(_) | Action::Delete | Action::CopyOf(_) => true,
            Action::Read(found) => *found == before,
            Action::Create(_) => before.is_none(),
            Action::Exists => before.is_some(),
            Action::Replace(expected, _) | Action::Remove(expected) => before == Some(*expected),
            Action::IsNot(expected) => before != Some(*expected),
            Action::HoldsAnother(expected) => before.is_some_and(|held| held != *expected),
            Action::HoldsOneOf(values) => before.is_some_and(|held| values.contains(&held)),
        };
        held.then_some(match self {
            Action::Write(value) | Action::Create(value) | Action::Replace(_, value) => {
                Some(*value)
            }
            Action::Delete | Action::Remove(_) => None,
            _ => before,
        })
    }

    /// Whether the action is possible in every state, and its result does not depend on that state.
    pub fn overwrites(&self) -> bool {
        matches!(self, Action::Write(_) | Action::CopyOf(_) | Action::Delete)
    }

    /// Whether it leaves the key unchanged.
    pub fn is_read_only(&self) -> bool {
        match self {
            Action::Read(_) | Action::Exists | Action::IsNot(_) => true,
            Action::HoldsAnother(_) | Action::HoldsOneOf(_) => true,
            Action::Write(_) | Action::CopyOf(_) | Action::Delete => false,
            Action::Create(_) | Action::Replace(..) | Action::Remove(_) => false,
        }
    }
}

/// An operation on one key.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Its effect or observation.
    pub action: Action,
    /// When it began.
    pub invoked: u64,
    /// When its client got the response; `None` if the outcome is unknown.
    pub returned: Option<u64>,
    /// When its client got an error that left the outcome unknown. It took effect before that, or never. Without any
    /// answer it may take effect at any time.
    pub failed: Option<u64>,
    /// The client.
    pub client: usize,
}

/// The Last-Modified time of a key, as one read returned it.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    /// In seconds since 1970.
    pub modified_s: i64,
    /// When the read began.
    pub invoked: u64,
    /// When its client got the response.
    pub returned: u64,
}

/// All operations, by key.
#[derive(Default)]
pub struct History {
    pub keys: BTreeMap<String, Vec<Entry>>,
    /// The Last-Modified times that reads returned, by key.
    pub observations: BTreeMap<String, Vec<Observation>>,
    time: u64,
    /// The number of machines whose monotonic clock stands still, and when the last one ran again.
    frozen: u32,
    thawed_at: u64,
    /// Response counts by status.
    pub responses: BTreeMap<u16, u64>,
    /// Counts of unexpected responses, by error code and message.
    pub refusals: BTreeMap<String, u64>,
    /// The number of refusals that left the outcome of a write unknown.
    pub unknown_outcomes: u64,
    /// Writes with unknown outcome. Each may have left an orphan behind.
    pub unknown_writes: u64,
    /// Responses that the server truncated or never began.
    pub aborted: u64,
    /// A shutdown reached the drain limit, and so did not wait for the slowest responses.
    pub drain_timed_out: bool,
    /// Violations that clients saw.
    pub violations: Vec<String>,
}

impl History {
    /// Advances the logical clock and returns the new time.
    pub fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    /// Records that the monotonic clock of a machine stands still from now on.
    pub fn begin_freeze(&mut self) {
        self.frozen += 1;
    }

    /// Records that it runs again.
    pub fn end_freeze(&mut self) {
        self.frozen -= 1;
        self.thawed_at = self.tick();
    }

    /// Whether a clock has stood still since this time. A leader cannot keep a deadline before it has noticed that.
    pub fn was_frozen_since(&self, time: u64) -> bool {
        self.frozen > 0 || self.thawed_at > time
    }

    /// Adds an operation.
    pub fn add(&mut self, key: &str, entry: Entry) {
        self.keys.entry(key.to_owned()).or_default().push(entry);
    }

    /// Records the Last-Modified time returned by a read that began at `invoked`.
    pub fn add_modified(&mut self, key: &str, modified_s: i64, invoked: u64) {
        let sight = Observation {
            modified_s,
            invoked,
            returned: self.tick(),
        };
        self.observations
            .entry(key.to_owned())
            .or_default()
            .push(sight);
    }

    /// Records a violation.
    pub fn violation(&mut self, what: String) {
        engine::io::sim::control::trace(|| format!("VIOLATION: {what}"));
        self.violations.push(what);
    }
}
