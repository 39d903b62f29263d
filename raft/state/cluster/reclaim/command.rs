//! The command that shortens the reclaim queue.

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{CommandSpec, Outcome, Scope, without_new_blob};
use crate::state::generation::OLDEST_GENERATION;
use crate::state::kv::Reader;
use crate::state::record::Bytes16;

/// Reports that a node has deleted its shards of blobs in the reclaim queue.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Reclaimed {
    /// The blobs.
    #[prost(message, repeated, tag = "1")]
    pub data_ids: Vec<Bytes16>,
    /// The ids of the `g/` rows that hold them.
    #[prost(message, repeated, tag = "2")]
    pub rows: Vec<Bytes16>,
    /// The node that deleted its shards; 0 for the founding node.
    #[prost(uint32, tag = "3")]
    pub node: u32,
}

impl CommandSpec for Reclaimed {
    fn generation(&self) -> u32 {
        OLDEST_GENERATION
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn describe(&self) -> Option<String> {
        None
    }

    fn apply<R: Reader>(
        self,
        transaction: &mut Transaction<'_, R>,
        _changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        transaction.reclaimed(self)
    }

    fn is_s3_write(&self) -> bool {
        false
    }

    fn is_known(&self) -> bool {
        true
    }

    without_new_blob!();
}
