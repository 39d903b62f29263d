//! Tests of encrypted blobs, on one node and on several.

use super::sharded_tests::on_nodes;
use super::*;
use crate::blob::read::BlobReader;
use crate::blob::rebuild::tests::rebuild;
use crate::crypto::{DataKey, WrappingKey};
use crate::shard::Hold;
use crate::shard::test_harness::{self, fill, flip, holders, keep, on_one_core, pattern, place};

const PARTITION: Partition = 7;

/// Returns a writer for an encrypted blob, and its data key.
fn writer(
    profile: Profile,
    stores: &[ShardStore],
    id: DataId,
    size: Option<u64>,
) -> (Box<BlobWriter>, DataKey) {
    let master = WrappingKey::new(&[9; 32]);
    let (encryptor, wrapped) = master.new_data_key(id);
    let placement = place(profile, stores).expect("one node per shard");
    let plan = Plan {
        md5: true,
        ..Plan::default()
    };
    let holder = stores[0].budget().holder();
    let mut writer =
        BlobWriter::new(&stores[0], placement, &holder, PARTITION, id, size, plan).expect("writer");
    writer.encrypt(encryptor);
    (writer, master.unwrap(id, &wrapped).expect("its key"))
}

async fn write(
    profile: Profile,
    stores: &[ShardStore],
    id: u8,
    payload: &[u8],
) -> (BlobRef, DataKey) {
    let size = id.is_multiple_of(2).then_some(payload.len() as u64);
    let (mut writer, key) = writer(profile, stores, DataId([id; 16]), size);
    fill(&mut writer, payload, 50_000).await.expect("written");
    let (finished, digests) = writer.finish().await.expect("finished");
    assert_eq!(
        digests.md5,
        Some(<[u8; 16]>::from(<md5::Md5 as md5::Digest>::digest(payload)))
    );
    (keep(finished).await, key)
}

fn reader(stores: &[ShardStore], blob: BlobRef) -> BlobReader {
    let nodes = holders(stores);
    BlobReader::new(
        &stores[0],
        &nodes,
        &stores[0].budget().holder(),
        blob,
        None,
        0..u64::MAX,
    )
}

async fn read(mut reader: BlobReader) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    while let Some(piece) = reader.next().await? {
        out.extend_from_slice(piece);
    }
    Ok(out)
}

#[test]
fn an_encrypted_blob_is_read_with_its_key_alone_whichever_shards_are_lost() {
    for nodes in [1, 2, 3, 6] {
        on_nodes(nodes, async |profile, stores, empty| {
            let other = WrappingKey::new(&[9; 32]).new_data_key(DataId([1; 16])).1;
            let other = WrappingKey::new(&[9; 32])
                .unwrap(DataId([1; 16]), &other)
                .expect("a key");
            for (id, length) in (1..).zip([1, 70_000, SMALL_BLOB_BYTES + 1, 1_500_000]) {
                let payload = pattern(length);
                let (blob, key) = write(profile, &stores, id, &payload).await;
                let stores = &stores[..blob.profile.shards()];
                for lost in (0..1_u32 << stores.len())
                    .filter(|lost| lost.count_ones() <= blob.profile.m.into())
                {
                    let is_lost = |shard: usize| lost >> shard & 1 == 1;
                    let left: Vec<_> = (0..stores.len())
                        .map(|shard| {
                            if is_lost(shard) {
                                &empty
                            } else {
                                &stores[shard]
                            }
                            .clone()
                        })
                        .collect();
                    let found = read(reader(&left, blob).decrypt(key.clone()))
                        .await
                        .expect("read");
                    assert!(
                        found == payload,
                        "{length} bytes at {nodes} nodes without {lost:b}"
                    );
                }
                assert!(read(reader(stores, blob)).await.is_err());
                assert!(
                    read(reader(stores, blob).decrypt(other.clone()))
                        .await
                        .is_err()
                );
                let mut stored = reader(stores, blob).as_stored(Some(key));
                let (tag, block) = stored
                    .next_as_stored()
                    .await
                    .expect("read")
                    .expect("a block");
                assert!(tag.is_some());
                // A single byte equals its ciphertext under one key in 256.
                assert!(length == 1 || block != &payload[..block.len()]);
            }
        });
    }
}

#[test]
fn decrypted_blocks_are_joined_and_a_release_among_them_loses_no_byte() {
    on_nodes(1, async |profile, stores, _| {
        let payload = pattern(2_000_003);
        let (blob, key) = write(profile, &stores, 1, &payload).await;
        for range in [
            0..payload.len(),
            70_001..1_900_001,
            1..9 * BLOCK_PAYLOAD_BYTES,
        ] {
            for step in [50_000, BLOCK_PAYLOAD_BYTES, 150_000] {
                let reader =
                    test_harness::reader(&stores[0], blob, range.start as u64..range.end as u64);
                let mut reader = reader.decrypt(key.clone());
                let mut found = Vec::new();
                let mut longest = 0;
                for turn in 1.. {
                    reader.fill().await.expect("read");
                    let run = reader.slices().collect::<Vec<_>>().concat();
                    if run.is_empty() {
                        break;
                    }
                    let count = run.len().min(step);
                    longest = longest.max(run.len());
                    found.extend_from_slice(&run[..count]);
                    reader.consume(count);
                    if turn % 4 == 0 {
                        reader.release().await;
                    }
                }
                assert!(
                    found == payload[range.clone()],
                    "{range:?} in steps of {step}"
                );
                assert!(
                    longest > 3 * BLOCK_PAYLOAD_BYTES,
                    "{range:?} in runs of {longest}"
                );
            }
        }
    });
}

#[test]
fn a_damaged_encrypted_block_spoils_none_before_it_and_is_restored_if_there_is_parity() {
    for nodes in [1, 3] {
        on_nodes(nodes, async |profile, stores, _| {
            let payload = pattern(1_000_000);
            // The payload, then the length, tag and flags in the trailer.
            let offsets = [
                10,
                BLOCK_PAYLOAD_BYTES + 4,
                BLOCK_PAYLOAD_BYTES + 8,
                BLOCK_PAYLOAD_BYTES + 25,
            ];
            for (id, (block, offset)) in
                (1..).zip((0..4).flat_map(|block| offsets.map(|at| (block, at))))
            {
                let (blob, key) = write(profile, &stores, id, &payload).await;
                let shard = stores[0]
                    .first_drive()
                    .locate(PARTITION, blob.data_id, 0, Hold::Extents)
                    .await
                    .expect("located");
                flip(
                    &stores[0].first_drive(),
                    0,
                    &shard.locations[0],
                    (block * BLOCK_BYTES + offset) as u64,
                )
                .await;
                let mut reader = reader(&stores, blob).decrypt(key);
                let mut found = Vec::new();
                while let Ok(Some(run)) = reader.next().await {
                    found.extend_from_slice(run);
                }
                let sound = if profile.m > 0 {
                    payload.len()
                } else {
                    block * BLOCK_PAYLOAD_BYTES
                };
                assert!(
                    found == payload[..sound],
                    "byte {offset} of block {block} with {profile:?}"
                );
                assert_eq!(reader.next().await.is_ok(), profile.m > 0);
            }
        });
    }
}

/// Otherwise an attacker with write access to the disk could make a reader return arbitrary bytes.
#[test]
fn a_plain_blob_does_not_pass_for_an_encrypted_one() {
    on_one_core(|shards| async move {
        let (finished, _) =
            test_harness::write(&shards, PARTITION, 1, &pattern(300_000), true).await;
        let blob = keep(finished).await;
        let key = WrappingKey::new(&[9; 32]);
        let key = key
            .unwrap(blob.data_id, &key.new_data_key(blob.data_id).1)
            .expect("a key");
        assert!(
            read(reader(std::slice::from_ref(&shards), blob).decrypt(key))
                .await
                .is_err()
        );
    });
}

/// Otherwise repair would replace the intact copies with the forged bytes.
#[test]
fn a_copy_with_wrong_bytes_and_the_right_checksum_is_not_copied() {
    on_nodes(3, async |profile, stores, empty| {
        let (blob, key) = write(profile, &stores, 1, &pattern(100_000)).await;
        let alone = std::slice::from_ref(&empty);
        let (mut forger, _) = writer(Profile { k: 1, m: 0 }, alone, blob.data_id, None);
        fill(&mut forger, &[7; 100_000], usize::MAX)
            .await
            .expect("written");
        keep(forger.finish().await.expect("finished").0).await;
        let stored = async |nodes: &[ShardStore], key: Option<DataKey>| {
            let mut reader = reader(nodes, blob).as_stored(key);
            let mut all = Vec::new();
            while let Some((_, block)) = reader.next_as_stored().await.expect("read") {
                all.extend_from_slice(block);
            }
            all
        };
        let right = stored(&stores[..1], None).await;
        assert!(
            stored(alone, None).await != right,
            "the checksum alone does not detect the forgery"
        );
        for nodes in [
            [&empty, &stores[1], &stores[2]],
            [&stores[0], &empty, &stores[2]],
        ] {
            assert!(stored(&nodes.map(Clone::clone), Some(key.clone())).await == right);
        }
    });
}

#[test]
fn an_encrypted_blob_is_rebuilt_and_reencoded_without_its_key() {
    on_nodes(6, async |profile, stores, empty| {
        for (id, length) in [(1, 100_000), (2, 2_000_000)] {
            let payload = pattern(length);
            let (blob, key) = write(profile, &stores, id, &payload).await;
            let mut nodes = stores[..blob.profile.shards()].to_vec();
            nodes[1] = empty.clone();
            let mut shards = holders(&nodes);
            shards[1] = rebuild(&empty, &shards, blob, 1, &empty.first_drive())
                .await
                .expect("rebuilt")
                .0;
            // Now the rebuilt shard is needed.
            (shards[0], shards[2]) = (empty.clone().into(), empty.clone().into());
            let rebuilt = BlobReader::new(
                &empty,
                &shards,
                &empty.budget().holder(),
                blob,
                None,
                0..u64::MAX,
            );
            let found = read(rebuilt.decrypt(key.clone())).await.expect("read");
            assert!(found == payload, "{length} bytes rebuilt");

            let fewer = Profile::for_nodes(3);
            let new_id = DataId([id + 10; 16]);
            let placement = place(fewer, &stores[..3]).expect("one node per shard");
            let size = Some(blob.size);
            let plan = Plan::default();
            let holder = stores[0].budget().holder();
            let mut writer = BlobWriter::new(
                &stores[0], placement, &holder, PARTITION, new_id, size, plan,
            )
            .expect("writer");
            let mut stored = reader(&stores[..blob.profile.shards()], blob).as_stored(None);
            while let Some((tag, block)) = stored.next_as_stored().await.expect("read") {
                writer.write_as_stored(tag, block).await.expect("written");
            }
            let blob = keep(writer.finish().await.expect("finished").0).await;
            let found = read(reader(&stores[..blob.profile.shards()], blob).decrypt(key))
                .await
                .expect("read");
            assert!(found == payload, "{length} bytes re-encoded");
        }
    });
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig::with_cases(8))]
    #[test]
    fn an_encrypted_blob_that_was_parked_anywhere_holds_what_was_sent(
        len in 1usize..1_000_000,
        known in proptest::bool::ANY,
        steps in proptest::collection::vec((1usize..60_000, proptest::bool::ANY), 1..40),
    ) {
        on_one_core(|shards| async move {
            let payload = pattern(len);
            let size = known.then_some(len as u64);
            let (mut writer, key) =
                writer(Profile { k: 1, m: 0 }, std::slice::from_ref(&shards), DataId([1; 16]), size);
            let mut rest = &payload[..];
            for (step, park) in steps.into_iter().cycle() {
                let count = step.min(rest.len());
                fill(&mut writer, &rest[..count], usize::MAX).await.expect("written");
                rest = &rest[count..];
                if park {
                    writer.park().await.expect("parked");
                    let spilled = writer.filling.as_ref().and_then(|filling| filling.spilled.as_ref());
                    if let Some(spilled) = spilled.filter(|spilled| spilled.bytes > 0) {
                        let shard = writer.shards[0].as_local().expect("on this node");
                        let pages = shard.read_spilled(spilled.bytes).await.expect("read");
                        let begin = (len - rest.len()) / BLOCK_PAYLOAD_BYTES * BLOCK_PAYLOAD_BYTES;
                        assert!(pages[..64] != payload[begin..begin + 64], "they are encrypted");
                    }
                }
                if rest.is_empty() {
                    break;
                }
            }
            let blob = keep(writer.finish().await.expect("finished").0).await;
            let found = read(reader(std::slice::from_ref(&shards), blob).decrypt(key)).await.expect("read");
            assert!(found == payload, "{len} bytes differ");
        });
    }
}

/// Regression: a stalled upload to several nodes kept up to 1 MiB, and was therefore evicted.
#[test]
fn a_parked_blob_of_several_shards_keeps_at_most_a_stripe() {
    for nodes in [3, 5] {
        on_nodes(nodes, async |profile, stores, _| {
            let cases = [
                (900_000, 50_000),
                (1_500_000, 700_000),
                (11 * BLOCK_PAYLOAD_BYTES, 3 * BLOCK_PAYLOAD_BYTES),
            ];
            for (id, (len, step)) in (0..).zip(cases.repeat(2)) {
                let payload = pattern(len);
                let (mut writer, key) = writer(
                    profile,
                    &stores,
                    DataId([id; 16]),
                    (id < 3).then_some(len as u64),
                );
                for chunk in payload.chunks(step) {
                    fill(&mut writer, chunk, usize::MAX).await.expect("written");
                    writer.park().await.expect("parked");
                    let kept = writer
                        .filling
                        .as_ref()
                        .map_or(0, |filling| filling.buf.capacity());
                    assert!(
                        kept <= usize::from(profile.k) * crate::limits::BLOCK_BYTES,
                        "{kept} bytes"
                    );
                }
                let blob = keep(writer.finish().await.expect("finished").0).await;
                assert!(
                    read(reader(&stores, blob).decrypt(key))
                        .await
                        .expect("read")
                        == payload
                );
                assert!(stores[0].take_suspects().is_empty());
            }
        });
    }
}
