//! Adds a replica: a copy of another cluster's version that keeps its id.
//!
//! A replica takes the place that its id gives it among the key's versions. So replicas may arrive in any order and more than
//! once, and two clusters that exchange their versions end up with the same list.
//!
//! Apply follows only a few links from the version that the command names as a hint. The proposer finds that version with
//! [`Metadata::next_newer_version`](crate::Metadata::next_newer_version), because a seek may cross any number of tombstones.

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

/// The clocks of two sites differ by less than this, or their signatures would be refused.
const CLOCK_SKEW_MS_MAX: u64 = 15 * 60 * 1000;

/// A replica, and where it belongs.
pub(crate) struct ReplicaPlace {
    pub(super) id: Bytes16,
    pub(super) alias: Option<Bytes16>,
    pub(super) is_null: bool,
    /// The next newer version; `None` if the replica becomes the newest.
    pub(super) newer: Option<VersionRecord>,
}

impl<R: Reader> Transaction<'_, R> {
    /// Finds the place of a replica, or the reason why it has none. The search begins at the import's hint if that is a newer version.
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

    /// Whether an id that is far ahead of its version's time would put that version above a later one. Version 0.3 gave such ids
    /// to slow copies.
    fn is_misordered(newest: &VersionRecord, id: Bytes16, modified_ms: u64) -> bool {
        let is_ahead =
            |id: Bytes16, time_ms: u64| id.unix_ms() > time_ms.saturating_add(CLOCK_SKEW_MS_MAX);
        if id < newest.version_id {
            return is_ahead(newest.version_id, newest.supersedes_ms())
                && newest.modified_ms < modified_ms
                && !newest.is_expiry;
        }
        // The source itself may have put an imported version, with its old time, above another.
        let is_written_here = newest.arrived_ms.is_none() && !newest.is_expiry;
        is_written_here && is_ahead(id, modified_ms) && modified_ms < newest.modified_ms
    }

    /// Writes a version as the next older one of `newer`, and links it to its neighbours.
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
        let newer = VersionRecord {
            older: Some(id),
            ..newer
        };
        let older_row = name.version(newer.version_id);
        if self.rows.get(&older_row)?.is_some() {
            self.rows.put(older_row, newer.to_row());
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
