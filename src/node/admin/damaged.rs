//! Lists the objects that are unavailable or lost. Listing reads only the index rows of the affected groups, and the
//! damaged shards of those blobs that have too few intact shards.

use std::collections::{BTreeMap, BTreeSet};

use engine::io::now;
use engine::placement::group::Group;
use engine::placement::plan::Topology;
use engine::placement::redundancy::State;
use raft::state::key;
use raft::state::record::BlobRecord;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::dependents::{self, EXAMINATION_TIME};
use super::{Admin, owners};
use crate::cluster::RpcResult;
use crate::limits::DAMAGED_PAGE_BLOBS;

/// The request of [`super::api::ListDamaged`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DamagedRequest {
    /// The cursor of the previous page; empty for the first.
    #[serde(with = "crate::json::base64")]
    #[schemars(with = "String")]
    pub cursor: Vec<u8>,
}

/// Why an object cannot be read.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Damage {
    /// The object can be read again when drives return.
    #[default]
    Unavailable,
    /// Too few intact blocks exist.
    Lost,
}

/// An object version or an open upload that cannot be read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[allow(missing_docs, reason = "the other fields need no explanation")]
pub struct DamagedObject {
    pub bucket: String,
    pub key: String,
    /// The version id that clients see, which may be `null`; absent for an upload, and for an object that only the
    /// bucket's history keeps.
    pub version: Option<String>,
    /// The upload id, if the blob is a part of an upload in progress.
    pub upload_id: Option<String>,
    /// The state of the object's worst blob.
    pub state: Damage,
    /// Whether the object shares a damaged blob with an S3 copy, with the source of a copy, or with the bucket's
    /// history. All objects that share the blob are listed.
    pub is_shared: bool,
}

/// The response of [`super::api::ListDamaged`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct DamagedPage {
    /// The objects, each once. An object of several parts can also be on other pages.
    pub objects: Vec<DamagedObject>,
    /// Where the next page begins; empty after the last.
    #[serde(with = "crate::json::base64")]
    #[schemars(with = "String")]
    pub cursor: Vec<u8>,
    /// The number of available drives that hold shards and are unverified or corrupting. Their
    /// shards are assumed to be intact, so objects may be missing from the list.
    pub unverified_drives: u32,
}

/// A sorted set of damaged objects.
#[derive(Default)]
pub struct DamagedSet(BTreeMap<ObjectId, DamagedObject>);

/// Identifies and orders the entries of a [`DamagedSet`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ObjectId {
    bucket: String,
    key: String,
    version: Option<String>,
    upload_id: Option<String>,
}

impl DamagedSet {
    /// Adds an object. If the set already contains it, keeps the worse of the two states.
    pub fn add(&mut self, object: DamagedObject) {
        let DamagedObject {
            bucket,
            key,
            version,
            upload_id,
            state,
            is_shared,
        } = object.clone();
        let id = ObjectId {
            bucket,
            key,
            version,
            upload_id,
        };

        let entry = self.0.entry(id).or_insert(object);
        entry.state = entry.state.max(state);
        entry.is_shared |= is_shared;
    }

    /// The number of objects.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the objects.
    pub fn into_objects(self) -> Vec<DamagedObject> {
        self.0.into_values().collect()
    }
}

pub(super) async fn list(
    admin: &Admin,
    DamagedRequest { cursor }: DamagedRequest,
) -> RpcResult<DamagedPage> {
    admin.wait_for_start().await?;
    let topology = admin.current_topology().await?;

    // The unreadable groups, keyed by the first key of their index range.
    let mut groups = BTreeMap::new();
    let mut unverified_drives = BTreeSet::new();
    let visit = |group: Group, _| {
        for drive in group.drives.iter().copied() {
            if topology.is_available(drive) && !topology.is_verified(drive) {
                unverified_drives.insert(drive);
            }
        }

        let damage = match topology.availability(&group) {
            Some(State::Unavailable) => Damage::Unavailable,
            Some(State::Lost) => Damage::Lost,
            _ => return,
        };

        let first_key = key::index_of_group(&group);
        if first_key >= cursor || cursor.starts_with(&first_key) {
            groups.insert(first_key, (group, damage));
        }
    };
    admin.metadata.census().for_each(|_| true, visit).await;

    // Collect the row of each owner. `findings` holds, at the same index, the blob's damage and whether the blob is
    // shared.
    let mut rows = Vec::new();
    let mut findings = Vec::new();
    let mut next_cursor = None;
    let deadline = now() + EXAMINATION_TIME;

    for (first_key, (group, damage)) in groups {
        next_cursor = Some(first_key.max(cursor.clone()));
        while let Some(start) =
            next_cursor.take_if(|_| rows.len() < DAMAGED_PAGE_BLOBS && now() < deadline)
        {
            let (blobs, next_key) = admin.metadata.blobs_of(&group, Some(start)).await?;
            next_cursor = next_key;
            for (entry, resolved) in blobs {
                if now() >= deadline || rows.len() >= DAMAGED_PAGE_BLOBS {
                    next_cursor = Some(key::index(&group, entry.data_id));
                    break;
                }

                let mut damage = damage;
                if let Err(error) = &resolved {
                    tracing::warn!(%error, "cannot examine a damaged object");
                }
                if let Ok((_, blob)) = &resolved
                    && group.damaged != 0
                {
                    match examine(admin, &topology, blob).await {
                        None => continue,
                        Some(Damage::Unavailable) => damage = Damage::Unavailable,
                        Some(Damage::Lost) => {}
                    }
                }

                let is_shared = !entry.record.other_owners.is_empty();
                for row in entry.record.into_owners() {
                    rows.push(row);
                    findings.push((damage, is_shared));
                }
            }
        }
        if next_cursor.is_some() {
            break;
        }
    }

    let owners = owners::describe_all(&admin.metadata, rows).await?;
    let mut damaged_objects = DamagedSet::default();
    for (owner, (damage, is_shared)) in owners.into_iter().zip(findings) {
        damaged_objects.add(DamagedObject {
            bucket: owner.bucket,
            key: owner.key,
            version: owner.version,
            upload_id: owner.upload_id,
            state: damage,
            is_shared,
        });
    }

    Ok(DamagedPage {
        objects: damaged_objects.into_objects(),
        cursor: next_cursor.unwrap_or_default(),
        unverified_drives: unverified_drives.len() as u32,
    })
}

/// Reads a blob's damaged shards to determine whether the blob is unavailable or lost. Returns `None` if the blob is
/// still readable.
async fn examine(admin: &Admin, topology: &Topology, blob: &BlobRecord) -> Option<Damage> {
    let exists = |drive| topology.layout.position(drive).is_some();
    let is_available = |drive| topology.is_available(drive);

    // Each blob gets a deadline of its own, so that every page makes progress.
    let deadline = now() + EXAMINATION_TIME;
    if dependents::survives(admin, blob, is_available, is_available, deadline).await == Some(true) {
        return None;
    }

    // An operator may delete lost objects, so report a blob as lost only if that is certain.
    match dependents::survives(admin, blob, exists, is_available, deadline).await {
        Some(false) => Some(Damage::Lost),
        Some(true) | None => Some(Damage::Unavailable),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_is_listed_once_with_the_state_of_its_worst_part() {
        let mut set = DamagedSet::default();
        for (version, damage) in [
            ("b", Damage::Unavailable),
            ("b", Damage::Lost),
            ("a", Damage::Unavailable),
            ("b", Damage::Unavailable),
        ] {
            set.add(DamagedObject {
                version: Some(version.into()),
                state: damage,
                ..DamagedObject::default()
            });
        }
        let states: Vec<Damage> = set
            .into_objects()
            .iter()
            .map(|object| object.state)
            .collect();
        assert_eq!(states, [Damage::Unavailable, Damage::Lost]);
    }
}
