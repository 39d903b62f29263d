//! Adds a *replica*: a version that is replicated from another cluster, and that keeps its original id.
//!
//! A replica's id determines its position among the key's versions. Replicas may therefore arrive in any order and more
//! than once, and two clusters that exchange their versions end up with the same list.
//!
//! To find the position, apply starts at a version that the command gives as a hint, and follows only a few links.
//! Apply does not seek, because a seek may cross any number of tombstones. The proposer finds the hint with
//! [`Metadata::next_newer_version`](crate::Metadata::next_newer_version).

use std::sync::Arc;

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::catalog::version::apply::announce;
use crate::state::command::{Import, ReplicaRefusal, Selector};
use crate::state::generation::FAILOVER_GENERATION;
use crate::state::key::Name;
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{Bytes16, Record, VersionPointer, VersionRecord};

/// The maximum difference between the clocks of two sites. With a larger difference, each site would refuse the other's
/// signatures.
const CLOCK_SKEW_MS_MAX: u64 = 15 * 60 * 1000;

/// A replica, and its position among its key's versions.
pub(crate) struct ReplicaPlace {
    pub(super) id: Bytes16,
    pub(super) alias: Option<Bytes16>,
    pub(super) is_null: bool,
    /// The next newer version; `None` if the replica becomes the newest.
    pub(super) newer: Option<VersionRecord>,
}

impl<R: Reader> Transaction<'_, R> {
    /// Finds the position of a replica, or the reason why it cannot be added. The search begins at the import's hint,
    /// if the hint is a newer version.
    pub(super) fn place_replica(
        &self,
        name: Name<'_>,
        newest: Option<&VersionRecord>,
        id: Bytes16,
        import: &Import,
    ) -> Result<Result<ReplicaPlace, ReplicaRefusal>> {
        let mut place = ReplicaPlace {
            id,
            alias: import.replica_alias,
            is_null: import.is_null,
            newer: None,
        };
        let Some(newest) = newest else {
            return Ok(Ok(place));
        };

        let is_older = id < newest.version_id;
        if id == newest.version_id || (is_older && self.rows.get(&name.version(id))?.is_some()) {
            return Ok(Err(ReplicaRefusal::Exists));
        }
        let known_id = Selector::Id(place.alias.unwrap_or(id));
        if read::version_row(&self.rows, name, &known_id)?.is_some() {
            return Ok(Err(ReplicaRefusal::Exists));
        }

        if place.is_null && (newest.null_version || self.rows.get(&name.null())?.is_some()) {
            return Ok(Err(ReplicaRefusal::OtherNullVersion));
        }
        if self.has_generation(FAILOVER_GENERATION)
            && Self::is_misordered(newest, id, import.modified_ms)
        {
            return Ok(Err(ReplicaRefusal::Misordered));
        }

        if !is_older {
            return Ok(Ok(place));
        }

        // Walk down the list until the next older version has a lower id than the replica.
        let mut newer = newest.clone();
        if let Some(Selector::Id(hint)) = import.follows
            && hint > id
        {
            newer = self.record(&name.version(hint))?.unwrap_or(newer);
        }
        for _ in 0..self.versions_walked_max() {
            match read::next_older_row(&self.rows, name, &newer)? {
                Some(older) if older.version_id > id => newer = older,
                _ => {
                    place.newer = Some(newer);
                    return Ok(Ok(place));
                }
            }
        }
        Ok(Err(ReplicaRefusal::TooManyNewerVersions))
    }

    /// Whether ordering by id would put an earlier version above a later one, because the earlier version's id is far
    /// ahead of its Last-Modified time. Hamster 0.3 gave such ids to slow copies.
    fn is_misordered(newest: &VersionRecord, id: Bytes16, modified_ms: u64) -> bool {
        let is_ahead =
            |id: Bytes16, time_ms: u64| id.unix_ms() > time_ms.saturating_add(CLOCK_SKEW_MS_MAX);

        if id < newest.version_id {
            return is_ahead(newest.version_id, newest.supersedes_ms())
                && newest.modified_ms < modified_ms
                && !newest.is_expiry;
        }

        // Compare only with a version that was written here. The source may itself have put an imported version, with
        // its old time, above a later version.
        let is_written_here = newest.arrived_ms.is_none() && !newest.is_expiry;
        is_written_here && is_ahead(id, modified_ms) && modified_ms < newest.modified_ms
    }

    /// Inserts a version directly below `newer`, and links it to its neighbours.
    pub(super) fn insert_older(
        &mut self,
        name: Name<'_>,
        newer: VersionRecord,
        mut version: VersionRecord,
        changes: &mut Vec<Change>,
    ) -> Result<Arc<VersionRecord>> {
        let id = version.version_id;
        let older = read::next_older_row(&self.rows, name, &newer)?;
        version.newer = Some(newer.version_id);
        version.older = Some(Bytes16::default());
        if let Some(older) = older {
            version.older = Some(older.version_id);
            let row = name.version(older.version_id);
            let linked = VersionRecord {
                newer: Some(id),
                ..older
            };
            self.rows.put(row, linked.to_row());
        }

        // Link the newer neighbour. If it has no row as an older version, it is the key's newest version.
        let newer = VersionRecord {
            older: Some(id),
            ..newer
        };
        let newer_row = name.version(newer.version_id);
        if self.rows.get(&newer_row)?.is_some() {
            self.rows.put(newer_row, newer.to_row());
        } else {
            self.rows.put(name.newest(), newer.to_row());
            announce(name, Some(Arc::new(newer)), changes);
        }

        if version.null_version {
            let record = VersionPointer { version_id: id };
            self.rows.put(name.null(), record.to_row());
        }
        self.put_rows(name, name.version(id), &mut version)?;
        Ok(Arc::new(version))
    }
}
