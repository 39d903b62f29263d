//! The blobs that writers on this core have in their hands: shards of them may be stored, and a command may yet name them.
//! Whoever finds such a shard that no record names must leave it alone.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use hashbrown::HashSet;

use crate::FixedState;
use crate::ids::{DataId, Origin};

/// The blobs in hand. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Hands(Rc<Inner>);

#[derive(Default)]
struct Inner {
    held: RefCell<HashSet<DataId, FixedState>>,
    /// The blobs that this core made before the one with this number are not noted one by one.
    never_let_go: Cell<u64>,
}

impl Hands {
    /// Takes a blob in hand until the result is dropped.
    pub(crate) fn take(&self, blob: DataId) -> InHand {
        self.0.held.borrow_mut().insert(blob);
        InHand { hands: Some(self.clone()), blob }
    }

    /// Takes a blob in hand for ever, and all that this core made before it. It costs next to nothing.
    pub(crate) fn never_let_go(&self, blob: DataId) {
        // Blobs are stored in another order than they were made.
        self.0.never_let_go.set(self.0.never_let_go.get().max(number(&blob) + 1));
    }

    /// All that were taken one by one.
    pub(crate) fn all(&self) -> Vec<DataId> {
        self.0.held.borrow().iter().copied().collect()
    }

    /// Those of some blobs, which this core made, that are in hand.
    pub(crate) fn among(&self, mut blobs: Vec<DataId>) -> Vec<DataId> {
        let held = self.0.held.borrow();
        blobs.retain(|blob| held.contains(blob) || number(blob) < self.0.never_let_go.get());
        blobs
    }
}

/// The number of a blob among those of its core and process.
fn number(blob: &DataId) -> u64 {
    Origin::of(blob.0).map_or(0, |(_, number)| number)
}

/// A blob in a writer's hands.
pub struct InHand {
    hands: Option<Hands>,
    blob: DataId,
}

impl InHand {
    /// Never lets go: what becomes of the blob is not known while this process lives.
    pub fn keep(mut self) {
        self.hands = None;
    }
}

impl Drop for InHand {
    fn drop(&mut self) {
        if let Some(hands) = &self.hands {
            hands.0.held.borrow_mut().remove(&self.blob);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blob_is_in_hand_until_it_is_let_go_and_for_ever_if_it_is_kept() {
        let (hands, [one, two]) = (Hands::default(), [1, 2].map(|first| DataId([first; 16])));
        let held = hands.take(one);
        hands.take(two).keep();
        assert_eq!(hands.among(vec![two, one]), [two, one]);
        drop(held);
        assert_eq!((hands.among(vec![one, two]), hands.all()), (vec![two], vec![two]));
    }

    #[test]
    fn what_a_node_made_while_it_was_alone_is_in_hand_for_ever() {
        let (hands, made) = (Hands::default(), [0, 1, 2].map(|count| DataId(Origin::default().id(count))));
        hands.never_let_go(made[1]);
        hands.never_let_go(made[0]);
        assert_eq!(hands.among(made.to_vec()), made[..2]);
    }
}
