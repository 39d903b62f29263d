//! The census: the number of blobs and bytes in each placement group, and of buckets and objects.
//!
//! The census lives in memory. To persist it, each log entry that changes counts appends one `c/` row with their new
//! values. When these rows hold several times as many counts as there are groups, a *census checkpoint* writes all
//! counts again, starting at row 0. The rows beyond the last one written belong to an earlier checkpoint, and are
//! ignored until they are overwritten. The number of rows that startup reads therefore depends on the number of groups,
//! not of blobs.

use std::ops::{ControlFlow, Range};

use engine::placement::group::{BlobCount, Group};
use engine::placement::{DriveId, PARTITIONS, Partition};
use parking_lot::RwLock;
use smallvec::SmallVec;

use super::group_counts::GroupCounts;
use crate::Result;
use crate::error::corrupt;
use crate::limits::{CENSUS_ROW_COUNTS, GROUPS_PER_TURN};
use crate::state::key::{self, TAG_CENSUS};
use crate::state::kv::Reader;
use crate::state::record::{CensusRecord, Record, Totals};

/// A census checkpoint is written when the rows hold this many counts per group.
const COUNTS_PER_GROUP: usize = 4;
/// The encoded length of a count of up to six drives, bytes.
const USUAL_COUNT_BYTES: usize = 48;

/// The counts of all groups that have blobs, and the totals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// The groups.
    pub groups: GroupCounts,
    /// The buckets and objects.
    pub totals: Totals,
    /// The number of the last census checkpoint, which has nothing to do with the checkpoints of all metadata.
    checkpoint: u64,
    /// The number of rows written since that checkpoint began.
    rows: u32,
    /// The number of counts in those rows.
    counts: usize,
}

impl Census {
    /// Reads the census from a store.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or if a row is corrupt.
    pub fn load(reader: &impl Reader) -> Result<Census> {
        let mut census = Census::default();
        reader.scan(&[TAG_CENSUS], &[TAG_CENSUS + 1], &mut |_, value| {
            let record = CensusRecord::from_row(value)?;
            if census.rows > 0 && record.checkpoint != census.checkpoint {
                return Ok(ControlFlow::Break(()));
            }

            census.checkpoint = record.checkpoint;
            census.totals = record.totals;
            census.rows += 1;

            let mut rest = &record.counts[..];
            while !rest.is_empty() {
                let (group, count, after) = decode_count(rest)
                    .ok_or(corrupt(CensusRecord::NAME, "a count is malformed"))?;
                census.groups.set(group, count);
                rest = after;
                census.counts += 1;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(census)
    }

    /// Changes a group's count, and returns the new count.
    pub(crate) fn change(
        &mut self,
        group: &Group,
        change: impl FnOnce(&mut BlobCount),
    ) -> BlobCount {
        let mut count = self.groups.get(group);
        change(&mut count);
        self.groups.set(group.clone(), count);
        count
    }

    /// Returns the rows that persist the totals and the `changed` counts.
    pub(crate) fn rows_for(&mut self, changed: &[(Group, BlobCount)]) -> Vec<(Vec<u8>, Vec<u8>)> {
        // Count rows too, so that rows which hold only totals also trigger a census checkpoint.
        let written = self.counts.max(self.rows as usize) + changed.len();
        let counts: SmallVec<&(Group, BlobCount), 4> =
            if written > COUNTS_PER_GROUP * self.groups.len() + CENSUS_ROW_COUNTS {
                engine::reach!("census-checkpoint");
                self.checkpoint += 1;
                self.rows = 0;
                self.counts = 0;
                self.groups.iter().collect()
            } else {
                changed.iter().collect()
            };

        // Write at least one row, because the totals must be stored even if there are no counts.
        let mut rows = Vec::new();
        for row_counts in counts
            .chunks(CENSUS_ROW_COUNTS)
            .chain(counts.is_empty().then_some(&[][..]))
        {
            let mut record = CensusRecord {
                checkpoint: self.checkpoint,
                totals: self.totals,
                counts: Vec::with_capacity(row_counts.len() * USUAL_COUNT_BYTES),
            };

            for (group, count) in row_counts {
                let start = record.counts.len();
                group.encode(&mut record.counts);
                record.counts.extend_from_slice(&count.blobs.to_be_bytes());
                record.counts.extend_from_slice(&count.bytes.to_be_bytes());
                debug_assert_eq!(
                    decode_count(&record.counts[start..]),
                    Some((group.clone(), *count, &[][..])),
                    "the next start loads the same count"
                );
            }

            rows.push((key::census(self.rows), record.to_row()));
            self.rows += 1;
            self.counts += row_counts.len();
        }
        rows
    }

    /// Counts the blobs of the groups that match.
    pub fn count(&self, matches: impl Fn(&Group) -> bool) -> BlobCount {
        let mut sum = BlobCount::default();
        for (group, count) in self.groups.iter() {
            if matches(group) {
                sum += *count;
            }
        }
        sum
    }
}

/// Whether removing the `leaving` drives may make a group's blobs unreadable. That is the case if those drives hold one
/// of the group's shards, and fewer than k intact shards are on the other `available` drives. `exists` returns whether
/// a drive is still part of the cluster. A group with fewer than k shards on existing drives is already lost, and does
/// not count.
///
/// The intact stripes of a damaged shard can still be read. For a group with damage, this function may therefore return
/// true although the blobs would stay readable. Only reading the shards gives the exact answer
/// ([`engine::blob::is_recoverable`]).
pub fn depends_on(
    group: &Group,
    leaving: impl Fn(DriveId) -> bool,
    exists: impl Fn(DriveId) -> bool,
    available: impl Fn(DriveId) -> bool,
) -> bool {
    let mut holders = group.drives.iter().copied().filter(|drive| exists(*drive));
    holders.clone().count() >= group.profile.k.into()
        && holders.any(&leaving)
        && group.margin(|drive| !leaving(drive) && exists(drive) && available(drive)) < 0
}

/// Like [`depends_on`], with the rule that apply uses before generation 8. That rule ignores damage
/// to shards while their drives work.
pub(crate) fn depends_on_legacy(
    group: &Group,
    leaving: impl Fn(DriveId) -> bool,
    exists: impl Fn(DriveId) -> bool,
    available: impl Fn(DriveId) -> bool,
) -> bool {
    if group.margin(&exists) < 0 {
        let mut holders = group.drives.iter().copied().filter(|drive| exists(*drive));
        return holders.clone().count() >= group.profile.k.into()
            && holders.clone().any(&leaving)
            && !holders.all(&available);
    }
    group.intact().any(&leaving)
        && group.margin(|drive| !leaving(drive) && exists(drive) && available(drive)) < 0
}

fn decode_count(bytes: &[u8]) -> Option<(Group, BlobCount, &[u8])> {
    let (group, rest) = Group::decode(bytes)?;
    let (blobs, rest) = rest.split_first_chunk()?;
    let (size, rest) = rest.split_first_chunk()?;
    Some((
        group,
        BlobCount {
            blobs: u64::from_be_bytes(*blobs),
            bytes: u64::from_be_bytes(*size),
        },
        rest,
    ))
}

/// The census as of the last applied entry, for all cores. Only the apply thread writes it.
#[derive(Debug, Default)]
pub struct SharedCensus(RwLock<Published>);

#[derive(Debug, Default)]
struct Published {
    groups: GroupCounts,
    totals: Totals,
    versions: CensusVersions,
}

/// Counters that show whether the census has changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CensusVersions {
    /// Increases when a group gets its first blob or loses its last.
    pub groups: u64,
    /// Increases when any count changes.
    pub counts: u64,
    /// The number of blobs whose shards were moved, rebuilt or re-encoded since the process started.
    pub moves: u64,
}

impl SharedCensus {
    pub(crate) fn replace(&self, census: Census) {
        let mut published = self.0.write();
        let old = published.versions;
        let versions = CensusVersions {
            groups: old.groups + 1,
            counts: old.counts + 1,
            ..old
        };

        *published = Published {
            groups: census.groups,
            totals: census.totals,
            versions,
        };
    }

    pub(crate) fn update(&self, totals: Totals, changed: impl Iterator<Item = (Group, BlobCount)>) {
        let mut published = self.0.write();
        published.totals = totals;
        for (group, count) in changed {
            published.versions.groups += u64::from(published.groups.set(group, count));
            published.versions.counts += 1;
        }
    }

    pub(crate) fn count_moves(&self, moves: u64) {
        if moves > 0 {
            self.0.write().versions.moves += moves;
        }
    }

    /// The buckets and objects.
    pub fn totals(&self) -> Totals {
        self.0.read().totals
    }

    /// Counters that change with the census.
    pub fn versions(&self) -> CensusVersions {
        self.0.read().versions
    }

    /// Calls `visit` with every group of the included partitions and its count, yielding to other
    /// tasks in between. All groups of a partition are read at the same moment, so every blob that
    /// exists throughout is counted exactly once.
    pub async fn for_each(
        &self,
        includes_partition: impl Fn(Partition) -> bool,
        mut visit: impl FnMut(Group, BlobCount),
    ) {
        let mut partitions = 0..PARTITIONS;
        while !partitions.is_empty() {
            let groups = self.next_groups(&mut partitions, &includes_partition);
            for (group, count) in groups {
                visit(group, count);
                engine::io::yield_if_needed().await;
            }
        }
    }

    /// Returns the groups of the included partitions at the front of a range, and removes those partitions from the
    /// range. Stops after about [`GROUPS_PER_TURN`] groups.
    fn next_groups(
        &self,
        partitions: &mut Range<Partition>,
        includes_partition: impl Fn(Partition) -> bool,
    ) -> Vec<(Group, BlobCount)> {
        let published = self.0.read();
        let mut groups = Vec::new();
        while groups.len() < GROUPS_PER_TURN
            && let Some(partition) = partitions.next()
        {
            let counts = published.groups.of_partition(partition);
            if !counts.is_empty() && includes_partition(partition) {
                groups.extend_from_slice(counts);
            }
        }
        groups
    }
}
