//! Finds the blobs that cannot be read without some drives, for `can-stop`, `remove --force` and
//! `--replaces`.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use engine::blob::{Source, is_recoverable};
use engine::io::{Instant, now, timeout};
use engine::placement::DriveId;
use engine::placement::group::{BlobCount, Group};
use engine::placement::layout::Role;
use engine::placement::plan::Topology;
use raft::state::cluster::census::depends_on;
use raft::state::cluster::index::IndexRecord;
use raft::state::key::object_name;
use raft::state::record::BlobRecord;

use super::Admin;
use crate::cluster::RpcResult;
use crate::health::report::Count;
use crate::text::quoted;

/// Maximum number of example objects.
const MAX_EXAMPLES: usize = 3;
/// How long one operation may spend reading damaged shards to find out which of their blobs are lost.
pub const EXAMINATION_TIME: Duration = Duration::from_secs(5);

/// The blobs that cannot be read without a given set of drives.
#[derive(Default)]
pub struct Dependents {
    /// The number and size of the blobs.
    pub count: BlobCount,
    /// The blobs in `count` whose damaged shards could not be read, or not in time. These blobs may in fact survive.
    pub unexamined: BlobCount,
    /// The blobs that need the drives if damaged shards are treated as missing.
    pub at_risk: BlobCount,
    /// Some of the affected objects, as `bucket/key`.
    pub examples: BTreeSet<String>,
    /// Whether a blob with several owners was seen. Not all blobs are read, so such a blob may exist even if this is
    /// false.
    pub has_shared_blob: bool,
    /// The members with remaining drives that are unavailable now, but could make some of these blobs readable.
    pub absent_holders: BTreeSet<u16>,
}

impl fmt::Display for Dependents {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = Count::from(self.count);
        let examples: Vec<String> = self.examples.iter().map(|name| quoted(name)).collect();
        let bound = if self.unexamined.blobs > 0 {
            "up to "
        } else {
            ""
        };

        write!(out, "{bound}{count}")?;
        if !examples.is_empty() {
            write!(out, " such as {}", examples.join(" and "))?;
        }
        if self.has_shared_blob {
            write!(
                out,
                " (objects that share their bytes count once, because such a copy adds no redundancy)"
            )?;
        }
        Ok(())
    }
}

/// Whether a drive can be relied on as a source for rebuilding shards: it is verified, and not out.
pub fn is_dependable(topology: &Topology, id: DriveId) -> bool {
    topology.is_verified(id)
        && topology
            .layout
            .drive(id)
            .is_some_and(|drive| drive.role != Role::Out)
}

/// Returns the drives that are down or not verified, as the raw ids that Raft commands use.
pub fn unverified_drives(topology: &Topology) -> Vec<u32> {
    let drives = topology.layout.drives().iter().map(|drive| drive.id);
    drives
        .filter(|id| !topology.is_verified(*id))
        .map(|id| id.0)
        .collect()
}

/// Whether every stripe of a blob has enough intact blocks on the drives that `is_counted` selects.
/// A damaged shard is read if `is_readable` selects its drive, and is otherwise assumed to be
/// intact. Returns `None` if the check fails or misses the `deadline`.
pub async fn survives(
    admin: &Admin,
    blob: &BlobRecord,
    is_counted: impl Fn(DriveId) -> bool,
    is_readable: impl Fn(DriveId) -> bool,
    deadline: Instant,
) -> Option<bool> {
    if now() >= deadline {
        return None;
    }

    let cluster = &admin.peers.cluster;
    let mut sources = Vec::new();
    for (shard, holder) in blob.shards().zip(cluster.holders(blob.shards())) {
        sources.push(if !is_counted(shard.drive) {
            Source::Absent
        } else if shard.is_damaged && is_readable(shard.drive) {
            Source::Damaged(holder)
        } else {
            Source::Trusted
        });
    }

    let time_left = deadline - now();
    let check = is_recoverable(cluster.local(), blob.to_ref()?, &sources);
    match timeout(time_left, check).await {
        Ok(Ok(is_recoverable)) => Some(is_recoverable),
        Ok(Err(_)) | Err(_) => None,
    }
}

/// Finds the blobs that depend on the `leaving` drives: they are readable when all drives are up,
/// but not from the other `available` drives alone. The caller must have passed a read barrier.
pub async fn find(
    admin: &Admin,
    leaving: impl Fn(DriveId) -> bool,
    available: impl Fn(DriveId) -> bool,
) -> RpcResult<Dependents> {
    // Ask the current layout, because the caller's `available` does not know a drive that was added a moment ago.
    let exists = |drive| admin.peers.cluster.layout().position(drive).is_some();

    let mut dependents = Dependents::default();
    let mut groups = Vec::new();

    // Count the dependent blobs by group. Keep the groups with damaged shards, and a few others as examples.
    let visit = |group: Group, blobs| {
        if !depends_on(&group, &leaving, exists, &available) {
            return;
        }

        dependents.at_risk += blobs;
        let stays = |drive| !leaving(drive) && exists(drive);
        // Find the absent nodes whose return could make the group readable. Count damaged shards too, because their
        // intact blocks can still be used.
        let holders = group.drives.iter().copied().filter(|drive| stays(*drive));
        if holders.clone().count() >= group.profile.k.into() {
            let absent = holders.filter(|drive| !available(*drive));
            dependents.absent_holders.extend(absent.map(DriveId::node));
        }
        if group.damaged != 0 || groups.len() < MAX_EXAMPLES {
            groups.push((group, blobs));
        }
    };
    admin.metadata.census().for_each(|_| true, visit).await;

    // A damaged shard may still have intact stripes. Examine such blobs while time remains, and subtract those that do
    // not need the drives.
    dependents.count = dependents.at_risk;
    let deadline = now() + EXAMINATION_TIME;
    let remains = |drive| !leaving(drive) && exists(drive) && available(drive);
    for (group, count) in &groups {
        if group.damaged == 0 || now() >= deadline {
            if group.damaged != 0 {
                dependents.unexamined += *count;
            }
            if dependents.examples.len() < MAX_EXAMPLES {
                let (blobs, _) = admin.metadata.blobs_of(group, None).await?;
                let shared = blobs
                    .iter()
                    .find(|(entry, _)| !entry.record.other_owners.is_empty());
                if let Some((entry, _)) = shared.or(blobs.first()) {
                    dependents.add_examples(&entry.record);
                }
            }
            continue;
        }

        let mut unvisited = *count;
        let mut start = None;
        while unvisited.blobs > 0 && now() < deadline {
            let (blobs, next) = admin.metadata.blobs_of(group, start).await?;
            // Blobs may have joined the group since it was counted.
            for (entry, resolved) in blobs.iter().take(unvisited.blobs as usize) {
                // A blob without a record stays unvisited, and so is reported as unexamined.
                let Ok((_, blob)) = resolved else { continue };
                let size = BlobCount::one(blob.size.min(unvisited.bytes));
                unvisited -= size;

                // A blob needs the drives if it is readable with them, but not without them.
                let is_needed = match survives(admin, blob, remains, &available, deadline).await {
                    Some(true) => Some(false),
                    Some(false) => survives(admin, blob, exists, &available, deadline).await,
                    None => None,
                };

                if is_needed == Some(false) {
                    dependents.count -= size;
                    continue;
                }
                if is_needed.is_none() {
                    dependents.unexamined += size;
                }
                dependents.add_examples(&entry.record);
            }

            start = next;
            if start.is_none() {
                break;
            }
        }
        dependents.unexamined += unvisited;
    }
    Ok(dependents)
}

impl Dependents {
    /// Describes the blobs as lost with their drives, and says which drives could still save them.
    pub fn describe_loss(&self, admin: &Admin) -> String {
        let members = admin.metadata.members();
        let names: Vec<&str> = members
            .iter()
            .filter(|member| self.absent_holders.contains(&member.number))
            .map(|member| member.record.name.as_str())
            .collect();

        // The count is of blobs, so it omits S3 copies that share a blob. Say so, lest the operator rely on such a
        // copy.
        let loss = if self.has_shared_blob {
            self.to_string()
        } else {
            format!("{self}, with any copies that share their bytes")
        };
        if names.is_empty() {
            return format!("{loss}. Only its own shards can still save them");
        }
        format!(
            "{loss}. Some or all of them may be saved if drives of {} return. Those drives are down \
             or left out, or have not reported their shards yet, which takes a while after startup",
            names.join(", ")
        )
    }

    /// Adds the owners of a blob to the examples, up to [`MAX_EXAMPLES`].
    fn add_examples(&mut self, blob: &IndexRecord) {
        self.has_shared_blob |= !blob.other_owners.is_empty();

        let rows = std::iter::once(&blob.owner).chain(&blob.other_owners);
        for name in rows.filter_map(|row| object_name(row)) {
            if self.examples.len() < MAX_EXAMPLES {
                self.examples
                    .insert(format!("{}/{}", name.bucket(), name.key()));
            }
        }
    }
}
