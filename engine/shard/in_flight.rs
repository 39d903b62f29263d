//! Tracks the blobs that are being written on this core, which are said to be *in flight*. Their shards may be stored
//! already, and a command may still commit them. So they must not be deleted as orphans, although no metadata refers to
//! them yet.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

use crate::FixedState;
use crate::ids::{DataId, Origin};

/// The set of blobs in flight. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct InFlightWrites(Rc<InFlightTable>);

#[derive(Default)]
struct InFlightTable {
    /// The number of guards of each blob.
    guard_counts: RefCell<HashMap<DataId, u32, FixedState>>,
    /// Blobs of this core with a lower sequence number count as in flight, without an entry in `guard_counts`.
    watermark: Cell<u64>,
}

impl InFlightWrites {
    /// Marks a blob as in flight until this guard and any others are dropped.
    pub(crate) fn track(&self, blob: DataId) -> InFlightGuard {
        *self.0.guard_counts.borrow_mut().entry(blob).or_default() += 1;
        InFlightGuard {
            writes: Some(self.clone()),
            blob,
        }
    }

    /// Marks a blob, and all blobs that this core created before it, as permanently in flight. This is cheaper than
    /// tracking each blob.
    pub(crate) fn raise_watermark(&self, blob: DataId) {
        // Blobs may be stored in a different order than they were created, so never lower the watermark.
        let watermark = &self.0.watermark;
        watermark.set(watermark.get().max(sequence_number(&blob) + 1));
    }

    /// Returns the subset of `blobs` that is in flight. This core must have created them.
    pub(crate) fn filter(&self, mut blobs: Vec<DataId>) -> Vec<DataId> {
        let guard_counts = self.0.guard_counts.borrow();
        blobs.retain(|blob| {
            guard_counts.contains_key(blob) || sequence_number(blob) < self.0.watermark.get()
        });
        blobs
    }
}

/// Returns a blob's sequence number within its core and incarnation.
fn sequence_number(blob: &DataId) -> u64 {
    Origin::of(blob.0).map_or(0, |(_, sequence_number)| sequence_number)
}

/// Marks a blob as in flight until dropped.
pub struct InFlightGuard {
    writes: Option<InFlightWrites>,
    blob: DataId,
}

impl InFlightGuard {
    /// Leaves the blob in flight permanently, because this incarnation will not learn the outcome of its commit.
    pub fn keep(mut self) {
        self.writes = None;
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        let Some(writes) = &self.writes else { return };
        if let Entry::Occupied(mut guards) = writes.0.guard_counts.borrow_mut().entry(self.blob) {
            *guards.get_mut() -= 1;
            if *guards.get() == 0 {
                guards.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blob_is_in_flight_until_released_and_permanently_if_kept() {
        let writes = InFlightWrites::default();
        let [one, two] = [1, 2].map(|first| DataId([first; 16]));
        let guard_counts = writes.track(one);
        drop(writes.track(one));
        writes.track(two).keep();
        assert_eq!(writes.filter(vec![two, one]), [two, one]);
        drop(guard_counts);
        assert_eq!(writes.filter(vec![one, two]), [two]);
    }

    #[test]
    fn blobs_below_the_watermark_stay_in_flight() {
        let writes = InFlightWrites::default();
        let made = [0, 1, 2].map(|count| DataId(Origin::default().id(count)));
        writes.raise_watermark(made[1]);
        writes.raise_watermark(made[0]);
        assert_eq!(writes.filter(made.to_vec()), made[..2]);
    }
}
