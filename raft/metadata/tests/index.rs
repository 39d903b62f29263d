//! Tests of reading the placement index and the census while blobs move.

use std::sync::atomic::AtomicUsize;

use engine::ids::DataId;
use engine::placement::group::BlobCount;

use super::*;
use crate::limits::ROWS_PER_TURN;
use crate::state::command::ChangeBlob;
use crate::state::key;
use crate::state::kv::{Batch, Kv};
use crate::state::record::{IndexRecord, Record};

/// More blobs in partition 7 than one read returns.
const BLOBS: u64 = ROWS_PER_TURN as u64 + 500;

/// Moves a blob to another group.
async fn set_damage(metadata: &Metadata, number: u64, damaged: u64) {
    let found = metadata
        .find_blob(7, DataId(id(number).to_bytes()))
        .await
        .expect("reads");
    let (row, old) = found.expect("it is indexed");
    let new = BlobRecord {
        damaged,
        ..old.clone()
    };
    let change = ChangeBlob {
        bucket: "b".to_owned(),
        key: "k".to_owned(),
        row,
        old,
        new,
    };
    assert_eq!(
        metadata
            .commit(CommandKind::ChangeBlob(Box::new(change)))
            .await,
        Ok(Outcome::Done)
    );
}

/// The inventory deletes every shard that its scan does not name.
#[test]
fn a_scan_sees_each_blob_once_although_blobs_move_across_its_position() {
    let directory = temporary();
    let at = Arc::new(AtomicUsize::new(0));
    on_a_node(
        directory.path(),
        Arc::new(MemoryKv::new()),
        move |_, node, metadata| {
            let at = at.clone();
            async move {
                if node.is_some() {
                    scan_while_blobs_move(&metadata).await;
                }
                barrier(&at, 2).await;
            }
        },
    );
}

async fn scan_while_blobs_move(metadata: &Metadata) {
    metadata.commit(create_bucket()).await.expect("commits");
    let blob = |number: u64| {
        // The last two are in the last partition, and the very last has no shard on this node.
        let (partition, node) =
            [(7, 1), (4095, 1), (4095, 0)][(number + 2).saturating_sub(BLOBS) as usize];
        BlobRecord {
            data_id: id(number),
            size: 5,
            partition,
            k: 1,
            m: 1,
            drives: vec![node, 0],
            damaged: 1,
            ..BlobRecord::default()
        }
    };
    let CommandKind::PutVersion(mut put) = put("k", 1) else {
        unreachable!()
    };
    put.version.blobs = (1..=BLOBS).map(blob).collect();
    put.version.size = 5 * BLOBS;
    assert!(matches!(
        metadata.commit(CommandKind::PutVersion(put)).await,
        Ok(Outcome::Written { .. })
    ));
    metadata
        .resolve("b", "k", current())
        .await
        .expect("is cached now");
    let mut cursor = IndexCursor::new(1);
    let mut seen = Vec::<Bytes16>::new();
    let mut reads = 0;
    while let Some(entries) = metadata.next_entries(&mut cursor).await.expect("reads") {
        seen.extend(entries.iter().map(|entry| entry.data_id));
        reads += 1;
        if reads == 1 {
            assert!(seen.contains(&id(1)) && !seen.contains(&id(BLOBS - 2)));
            set_damage(metadata, 1, 2).await;
            set_damage(metadata, BLOBS - 2, 0).await;
        }
    }
    seen.sort();
    assert!(
        seen == (1..BLOBS).map(id).collect::<Vec<_>>(),
        "{} blobs",
        seen.len()
    );

    let current = metadata
        .resolve("b", "k", current())
        .await
        .expect("reads")
        .expect("is there");
    assert_eq!(
        current.blobs[0].damaged, 2,
        "the cache has dropped the old record"
    );
    let mut counts = Vec::new();
    metadata
        .census()
        .for_each(
            |partition| partition == 7,
            |group, count| counts.push((group.damaged, count)),
        )
        .await;
    let of = |blobs| BlobCount {
        blobs,
        bytes: 5 * blobs,
    };
    assert_eq!(counts, [(0, of(1)), (1, of(BLOBS - 4)), (2, of(1))]);
    assert_eq!(
        metadata.find_blob(8, DataId(id(1).to_bytes())).await,
        Ok(None)
    );
}

/// Regression test: one row of the index whose record was lost failed the read of its whole group,
/// and so stopped all repair.
#[test]
fn a_dangling_entry_does_not_hide_the_other_blobs_of_its_group() {
    let directory = temporary();
    let kv = Arc::new(MemoryKv::new());
    let at = Arc::new(AtomicUsize::new(0));
    on_a_node(directory.path(), kv.clone(), move |_, node, metadata| {
        let kv = kv.clone();
        let at = at.clone();
        async move {
            if node.is_some() {
                read_past_a_dangling_entry(&metadata, &kv).await;
            }
            barrier(&at, 2).await;
        }
    });
}

async fn read_past_a_dangling_entry(metadata: &Metadata, kv: &MemoryKv) {
    let blob = BlobRecord {
        data_id: id(2),
        size: 5,
        partition: 7,
        k: 1,
        drives: vec![1],
        ..BlobRecord::default()
    };
    let group = blob.group().expect("is valid");
    let dangling = IndexRecord {
        owner: key::Name::new("b", "lost")
            .expect("is valid")
            .version(id(1)),
        size: 5,
        ..IndexRecord::default()
    };
    let mut batch = Batch::default();
    batch.put(key::index(&group, id(1)), dangling.to_row());
    kv.write(batch).expect("writes");
    metadata.commit(create_bucket()).await.expect("commits");
    let CommandKind::PutVersion(mut put) = put("k", 2) else {
        unreachable!()
    };
    put.version.blobs = vec![blob];
    metadata
        .commit(CommandKind::PutVersion(put))
        .await
        .expect("commits");
    let (blobs, _) = metadata.blobs_of(&group, None).await.expect("reads");
    assert!(
        matches!(blobs[..], [(_, Err(Error::Corrupt { .. })), (_, Ok(_))]),
        "{blobs:?}"
    );
}
