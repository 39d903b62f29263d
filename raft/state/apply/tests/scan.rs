//! Checks the placement index and the census against a scan of all records.

use std::collections::BTreeSet;

use engine::placement::group::{BlobCount, Group};

use super::*;
use crate::state::cluster::census::Census;
use crate::state::cluster::index::{self, ReferencedBlob};
use crate::state::cluster::recount;
use crate::state::kv::ScanBudget;
use crate::state::record::Totals;

pub(super) fn rows(reader: &impl Reader) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut rows = BTreeMap::new();
    let scanned = reader.scan(&[0], &[0xff], &mut |key, value| {
        rows.insert(key.to_vec(), value.to_vec());
        Ok(ControlFlow::Continue(()))
    });
    scanned.map(|()| rows).unwrap()
}

fn scan(reader: &impl Reader) -> (Vec<ReferencedBlob>, Totals) {
    let mut blobs = Vec::new();
    let mut totals = Totals::default();
    for (row, value) in rows(reader) {
        let found = match key::decode(&row).unwrap() {
            RowKey::Newest(_) | RowKey::Version(..) => {
                let version = VersionRecord::from_row(&value).unwrap();
                totals.objects += u64::from(version.kind() == VersionKind::Object);
                totals.object_bytes = totals.object_bytes.wrapping_add(version.size);
                version.blobs
            }
            RowKey::VersionPart(..) => vec![BlobRecord::from_row(&value).unwrap()],
            RowKey::Part(..) => vec![PartRecord::from_row(&value).unwrap().blob],
            RowKey::RetainedBlob(..) => vec![RetainedBlob::from_row(&value).unwrap().blob],
            other => {
                totals.buckets += u64::from(matches!(other, RowKey::Bucket(_)));
                Vec::new()
            }
        };
        blobs.extend(found.into_iter().map(|blob| (row.clone(), blob)));
    }
    (blobs, totals)
}

/// The blobs of all versions and parts, with their rows.
pub(super) fn referenced_blobs(reader: &impl Reader) -> Vec<ReferencedBlob> {
    scan(reader).0
}

/// Returns the records of all blobs, and of a shared blob only one.
pub(super) fn distinct_blobs(reader: &impl Reader) -> Vec<BlobRecord> {
    let mut seen = BTreeSet::new();
    let blobs = referenced_blobs(reader).into_iter().map(|(_, blob)| blob);
    blobs
        .filter(|blob| seen.insert(blob.data_id) || !blob.is_shared)
        .collect()
}

/// Checks that the index has exactly the non-empty blobs, that each entry leads to its record, and that the census
/// counts them: both the one in the rows and the one in memory.
pub(super) fn check_index(reader: &impl Reader, applier: &Applier) {
    let (mut blobs, totals) = scan(reader);
    blobs.retain(|(_, blob)| blob.size > 0);
    let all = ([key::TAG_INDEX], [key::TAG_INDEX + 1]);
    let budget = ScanBudget {
        rows_left: usize::MAX,
    };
    assert_eq!(
        index::entries(reader, (&all.0, &all.1), budget, |_| true)
            .unwrap()
            .0
            .len(),
        distinct_blobs(reader)
            .iter()
            .filter(|blob| blob.size > 0)
            .count()
    );

    let mut groups: BTreeMap<Group, BlobCount> = BTreeMap::new();
    let mut unseen_owners = BTreeMap::new();
    for (row, blob) in blobs {
        let entry = index::find(reader, blob.partition as u16, blob.data_id)
            .unwrap()
            .expect("it is indexed");
        assert_eq!(
            (Some(&entry.group), entry.record.size),
            (blob.group().as_ref(), blob.size)
        );
        assert!(
            blob.shards()
                .enumerate()
                .all(|(index, shard)| entry.shard(index) == shard)
        );
        assert_eq!(entry.record.is_shared, blob.is_shared);

        // Each owner in the index must lead to one of the rows.
        let owners = unseen_owners.entry(blob.data_id).or_insert_with(|| {
            *groups.entry(entry.group).or_default() += BlobCount::one(blob.size);
            entry.record.into_owners()
        });
        let data_id = blob.data_id;
        let expected = Ok(Some((row, blob)));
        let leads_here = |owner: &Vec<u8>| index::find_in_owner(reader, owner, data_id) == expected;
        let position = owners.iter().position(leads_here);
        owners.remove(position.expect("the index lists the owner"));
    }
    assert!(unseen_owners.values().all(Vec::is_empty));

    recount::check(reader).unwrap();
    let stored = Census::load(reader).unwrap();
    assert_eq!(
        Vec::from_iter(stored.groups.iter().cloned()),
        Vec::from_iter(groups)
    );
    assert_eq!(stored.totals, totals);
    assert_eq!(applier.derived.census, stored);
}

#[test]
fn a_recount_notices_any_lost_row_of_an_object_and_a_new_index_accepts_the_loss() {
    let mut world = World::with_bucket(Versioning::Enabled);
    for number in 1..6 {
        world.put(["a", "b"][number % 2], number as u64);
    }
    let hash = recount::check(&world.kv.snapshot()).unwrap();
    for row in world
        .all_rows()
        .into_keys()
        .filter(|row| row[0] != key::TAG_CENSUS)
    {
        let kv = world.kv.fork();
        let mut batch = crate::state::kv::Batch::default();
        batch.delete(&row[..]);
        kv.write(batch).unwrap();
        let checked = recount::check(&kv.snapshot());
        if row[0] == key::TAG_CLUSTER {
            assert_ne!(checked.unwrap(), hash);
            continue;
        }
        assert!(
            matches!(checked, Err(crate::Error::Inconsistent(_))),
            "{row:?}"
        );
        kv.write(recount::reindex(&kv.snapshot()).unwrap()).unwrap();
        recount::check(&kv.snapshot()).unwrap();
        if row[0] == key::TAG_INDEX {
            assert_eq!(kv.snapshot().get(&row), world.kv.snapshot().get(&row));
        }
    }
}
