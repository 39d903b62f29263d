//! Tests of copying, rebuilding and verifying shards, on one node with a drive for each shard.

use std::cell::Cell;

use super::*;
use crate::blob::read::BlobReader;
use crate::blob::run::{Verdict, verify_shard};
use crate::blob::write::BlobWriter;
use crate::crypto::{DataKey, WrappingKey};
use crate::drives::DiskFault;
use crate::hash::Plan;
use crate::limits::{BLOCK_PAYLOAD_BYTES, BODY_BUDGET_BYTES};
use crate::shard::Hold;
use crate::shard::LocalDrive;
use crate::shard::mesh_inits;
use crate::shard::test_harness::{directory, drives_in, fill, flip, keep, open, pattern};

const PARTITION: u16 = 7;

thread_local!(static IDS: Cell<u128> = const { Cell::new(1 << 100) });

fn new_id() -> DataId {
    DataId(IDS.replace(IDS.get() + 1).to_be_bytes())
}

/// Writes a new instance of a shard to a drive, and keeps it. Returns it and the number of bytes that were read.
pub(crate) async fn rebuild(
    store: &ShardStore,
    shards: &[Holder],
    blob: BlobRef,
    index: u8,
    drive: &LocalDrive,
) -> Result<(Holder, u64)> {
    let stored_as = new_id();
    let read = Rc::new(Cell::new(0));
    let target = Target {
        index,
        drive: Drive::Local(drive.clone()),
        stored_as,
    };
    let counter = read.clone();
    let on_read = Rc::new(move |bytes| counter.set(counter.get() + bytes as u64));
    rebuild_shard(
        store,
        shards,
        blob,
        target,
        &RateLimiter::new(u64::MAX),
        Reads::new(on_read),
    )
    .await?
    .keep();
    Ok((
        Holder {
            stored_as: Some(stored_as),
            ..Drive::Local(drive.clone()).into()
        },
        read.get(),
    ))
}

/// A blob on the first drives of a node. The last drive is spare.
struct Stored {
    store: ShardStore,
    blob: BlobRef,
    shards: Vec<Holder>,
    payload: Vec<u8>,
    key: Option<DataKey>,
}

fn on_drives(count: u16, test: impl AsyncFnOnce(ShardStore)) {
    let directory = directory();
    io::block_on(async {
        let store = open(
            mesh_inits(1).pop().expect("one"),
            drives_in(directory.path(), count, 1, 1),
        )
        .await;
        test(store.clone()).await;
        let released = async {
            while store.budget_free() < BODY_BUDGET_BYTES {
                io::sleep(std::time::Duration::from_millis(1)).await;
            }
        };
        io::timeout(std::time::Duration::from_secs(60), released)
            .await
            .expect("all memory is released");
        store.close().await;
    })
    .expect("executor");
}

impl Stored {
    async fn write(store: &ShardStore, (k, m): (u8, u8), len: usize, is_encrypted: bool) -> Stored {
        let profile = Profile { k, m };
        let id = new_id();
        let payload = pattern(len);
        let drives = || store.drives().map(Drive::Local);
        let placement =
            Placement::over(store, profile, drives().take(profile.shards())).expect("placed");
        let holder = store.budget().holder();
        let size = Some(len as u64);
        let mut writer = BlobWriter::new(
            store,
            placement,
            &holder,
            PARTITION,
            id,
            size,
            Plan::default(),
        )
        .expect("writer");
        let key = is_encrypted.then(|| {
            let master = WrappingKey::new(&[9; 32]);
            let (encryptor, wrapped) = master.new_data_key(id);
            writer.encrypt(encryptor);
            master.unwrap(id, &wrapped).expect("its key")
        });
        fill(&mut writer, &payload, usize::MAX)
            .await
            .expect("written");
        let blob = keep(writer.finish().await.expect("finished").0).await;
        let shards = drives()
            .take(blob.profile.shards())
            .map(Holder::from)
            .collect();
        Stored {
            store: store.clone(),
            blob,
            shards,
            payload,
            key,
        }
    }

    fn spare(&self) -> LocalDrive {
        self.store.drives().last().expect("a drive")
    }

    fn lose(&mut self, index: usize) {
        self.shards[index].stored_as = Some(new_id());
    }

    /// Corrupts one block of a shard that has not moved.
    async fn corrupt(&self, index: usize, stripe: usize) {
        let drive = self.store.drives().nth(index).expect("a drive");
        let shard = self.blob.shard_at(index as u8);
        let located = drive
            .locate(PARTITION, self.blob.data_id, shard, Hold::All)
            .await
            .expect("stored");
        flip(
            &drive,
            located.store,
            &located.locations[0],
            (stripe * BLOCK_BYTES) as u64,
        )
        .await;
    }

    /// Replaces a shard by a new instance on the spare drive. Returns the number of bytes that were read.
    async fn rebuild(&mut self, index: usize) -> Result<u64> {
        let (new, read) = rebuild(
            &self.store,
            &self.shards,
            self.blob,
            index as u8,
            &self.spare(),
        )
        .await?;
        self.shards[index] = new;
        assert_eq!(
            self.verify(index).await,
            Ok(Verdict::Intact(self.framed(index))),
            "shard {index}"
        );
        Ok(read)
    }

    async fn verify(&self, index: usize) -> Result<Verdict> {
        verify_shard(&self.store, &self.shards[index], self.blob, index as u8).await
    }

    fn framed(&self, index: usize) -> u64 {
        let layout = self.blob.layout();
        framed_len(layout.shard_payload(self.blob.shard_at(index as u8)))
    }

    async fn assert_readable(&self) {
        let holder = self.store.budget().holder();
        let mut reader = BlobReader::new(
            &self.store,
            &self.shards,
            &holder,
            self.blob,
            None,
            0..u64::MAX,
        );
        if let Some(key) = &self.key {
            reader = reader.decrypt(key.clone());
        }
        let mut found = Vec::new();
        while let Some(piece) = reader
            .next()
            .await
            .unwrap_or_else(|error| panic!("{:?}: {error}", self.blob))
        {
            found.extend_from_slice(piece);
        }
        assert!(found == self.payload, "{:?}", self.blob);
    }
}

#[test]
fn a_shard_that_is_intact_is_copied_without_reading_any_other() {
    on_drives(7, async |store| {
        for len in [100_000, 5_000_000] {
            let mut stored = Stored::write(&store, (4, 2), len, false).await;
            for index in 0..stored.shards.len() {
                assert_eq!(
                    stored.rebuild(index).await,
                    Ok(stored.framed(index)),
                    "shard {index} of {len} bytes"
                );
            }
            stored.assert_readable().await;
            // Not even if the others are gone.
            (1..stored.shards.len()).for_each(|index| stored.lose(index));
            assert_eq!(stored.rebuild(0).await, Ok(stored.framed(0)));
        }
    });
}

/// The sizes leave data shards empty, short of the last stripe, and with a short last block.
#[test]
fn every_shard_can_be_lost_and_rebuilt_in_turn_at_any_size_and_without_the_key() {
    on_drives(7, async |store| {
        let blocks = [3, 4, 5]
            .into_iter()
            .flat_map(|count| [0, 1].map(|more| count * BLOCK_PAYLOAD_BYTES + more));
        for len in [1, SMALL_BLOB_BYTES, SMALL_BLOB_BYTES + 1]
            .into_iter()
            .chain(blocks)
        {
            for (profile, is_encrypted) in [((4, 2), false), ((4, 2), true), ((1, 1), true)] {
                let mut stored = Stored::write(&store, profile, len, is_encrypted).await;
                for index in 0..stored.shards.len() {
                    stored.lose(index);
                    stored
                        .rebuild(index)
                        .await
                        .unwrap_or_else(|error| panic!("shard {index} of {len}: {error}"));
                }
                (0..profile.1.into()).for_each(|index| stored.lose(index));
                stored.assert_readable().await;
            }
        }
    });
}

#[test]
fn wide_profiles_are_written_read_and_rebuilt() {
    on_drives(25, async |store| {
        for (k, m) in [(8, 4), (16, 8), (16, 1), (5, 3), (1, 8)] {
            for (len, is_encrypted) in [(1000, false), (200_000, true), (6_000_001, k == 8)] {
                let mut stored = Stored::write(&store, (k, m), len, is_encrypted).await;
                stored.assert_readable().await;
                let m = usize::from(m);
                let shards = stored.shards.len();
                (0..m).for_each(|index| stored.lose(index));
                stored.assert_readable().await;
                for index in 0..m {
                    stored.rebuild(index).await.expect("rebuilt");
                }
                stored.lose(shards - 1);
                stored.rebuild(shards - 1).await.expect("rebuilt");
                (1..=m).for_each(|index| stored.lose(index));
                stored.assert_readable().await;
            }
        }
    });
}

#[test]
fn bad_blocks_in_all_shards_are_repaired_if_each_stripe_has_enough_good_ones() {
    on_drives(7, async |store| {
        for is_known in [false, true] {
            let mut stored =
                Stored::write(&store, (4, 2), 80 * BLOCK_PAYLOAD_BYTES, is_known).await;
            for index in 0..6 {
                // Two bad blocks in each of six stripes, three of them in the second step.
                for stripe in [index / 2, 17 + index % 3] {
                    stored.corrupt(index, stripe).await;
                }
                stored.shards[index].is_damaged = is_known;
            }
            stored.assert_readable().await;
            for index in 0..6 {
                assert!(matches!(
                    stored.verify(index).await,
                    Ok(Verdict::Damaged(Error::Corrupt(_)))
                ));
                stored.rebuild(index).await.expect("rebuilt");
            }
            stored.assert_readable().await;
        }
        let mut small = Stored::write(&store, (1, 1), 100_000, false).await;
        small.corrupt(0, 0).await;
        small.corrupt(1, 1).await;
        small
            .rebuild(0)
            .await
            .expect("each block is intact in one copy");
        small.lose(1);
        small.assert_readable().await;
    });
}

#[test]
fn a_stripe_with_too_few_good_blocks_fails_the_rebuild_and_leaves_nothing() {
    on_drives(4, async |store| {
        let mut stored = Stored::write(&store, (2, 1), 80 * BLOCK_PAYLOAD_BYTES, false).await;
        stored.lose(0);
        stored.corrupt(2, 35).await;
        assert!(matches!(
            stored.rebuild(0).await,
            Err(Error::Corrupt(_) | Error::NotFound)
        ));
        let reported: Vec<_> = store
            .take_suspects()
            .iter()
            .map(|shard| shard.drive.number())
            .collect();
        assert_eq!(reported, [1, 3], "the lost shard and the corrupt one");
        stored.spare().unmark().await.expect("unmarked");
        assert_eq!(stored.spare().unmarked().await, Ok(Vec::new()));
        let all = &stored.shards[..];
        let blob = stored.blob;
        for (shards, blob, index) in [
            (all, blob, 3),
            (&all[1..], blob, 0),
            (all, BlobRef { size: 0, ..blob }, 0),
        ] {
            assert!(matches!(
                rebuild(&store, shards, blob, index, &stored.spare()).await,
                Err(Error::Invalid(_))
            ));
        }
    });
}

#[test]
fn a_shard_rebuilt_on_its_own_drive_outlives_the_delete_of_the_old_one() {
    on_drives(3, async |store| {
        for len in [1000, 1_000_000] {
            let mut stored = Stored::write(&store, (2, 1), len, false).await;
            stored.corrupt(0, 0).await;
            let drive = store.first_drive();
            stored.shards[0] = rebuild(&store, &stored.shards, stored.blob, 0, &drive)
                .await
                .expect("rebuilt")
                .0;
            drive
                .delete(PARTITION, vec![stored.blob.data_id])
                .await
                .expect("deleted");
            stored.lose(1);
            stored.assert_readable().await;
        }
    });
}

#[test]
fn a_new_shard_that_is_not_kept_is_deleted_and_the_old_one_is_not() {
    on_drives(2, async |store| {
        let stored = Stored::write(&store, (1, 1), 1_000_000, false).await;
        let drive = store.first_drive();
        let stored_as = new_id();
        let target = Target {
            index: 0,
            drive: Drive::Local(drive.clone()),
            stored_as,
        };
        let limiter = RateLimiter::new(u64::MAX);
        let new = rebuild_shard(
            &store,
            &stored.shards,
            stored.blob,
            target,
            &limiter,
            Reads::new(Rc::new(drop)),
        )
        .await;
        assert!(
            drive
                .locate(PARTITION, stored_as, 0, Hold::All)
                .await
                .is_ok()
        );
        new.expect("copied").discard().await;
        assert_eq!(
            drive.locate(PARTITION, stored_as, 0, Hold::All).await.err(),
            Some(Error::NotFound)
        );
        assert_eq!(
            stored.verify(0).await,
            Ok(Verdict::Intact(stored.framed(0)))
        );
    });
}

#[test]
fn verification_finds_any_bad_block_and_blames_no_shard_for_the_fault_of_its_drive() {
    on_drives(4, async |store| {
        let mut stored = Stored::write(&store, (2, 1), 70 * BLOCK_PAYLOAD_BYTES + 5, true).await;
        for (index, stripe) in [(0, 0), (0, 35), (1, 16), (1, 34), (2, 15), (2, 35)] {
            assert_eq!(
                stored.verify(index).await,
                Ok(Verdict::Intact(stored.framed(index)))
            );
            stored.corrupt(index, stripe).await;
            assert_eq!(
                stored.verify(index).await,
                Ok(Verdict::Damaged(Corrupt::Block(stripe as u32).into()))
            );
            stored.corrupt(index, stripe).await;
        }
        // An intact shard of another blob.
        let other = Stored::write(&store, (2, 1), stored.payload.len(), true).await;
        stored.shards[1].stored_as = Some(other.blob.data_id);
        assert!(matches!(
            stored.verify(1).await,
            Ok(Verdict::Damaged(Error::Corrupt(_)))
        ));
        stored.lose(0);
        assert_eq!(
            stored.verify(0).await,
            Ok(Verdict::Damaged(Error::NotFound))
        );
        store
            .first_drive()
            .disk()
            .set_fault(Some(DiskFault::Failing));
        assert!(matches!(stored.verify(0).await, Err(Error::Busy(_))));
        store
            .first_drive()
            .disk()
            .set_missing("unmounted".to_owned());
        assert!(matches!(stored.verify(0).await, Err(Error::Busy(_))));
    });
}

#[test]
fn a_move_reads_only_what_a_prefetch_has_not_brought_intact() {
    on_drives(4, async |store| {
        let mut blobs = Vec::new();
        for (profile, len) in [
            ((1, 2), 5000),
            ((1, 2), 70_000),
            ((2, 1), 200_000),
            ((2, 1), 700_000),
        ] {
            blobs.push(Stored::write(&store, profile, len, false).await);
        }
        blobs[1].corrupt(0, 1).await;
        blobs[3].shards[0].is_damaged = true;
        let to_move = |stored: &Stored| Move {
            blob: stored.blob,
            holders: stored.shards.clone(),
            index: 0,
        };
        let moves: Vec<_> = blobs.iter().map(to_move).collect();
        let all_prefetched = prefetch(&store, &moves).await.expect("has memory");
        let expected: [&[u8]; 4] = [&[0], &[], &[0], &[1, 2]];
        for ((mut stored, prefetched), sources) in
            blobs.into_iter().zip(all_prefetched).zip(expected)
        {
            let found: Vec<_> = prefetched.runs.iter().map(|(index, _)| *index).collect();
            assert_eq!(found, sources);
            let originals = stored.shards.clone();
            if !sources.is_empty() {
                (0..3).for_each(|index| stored.lose(index));
            }
            let stored_as = new_id();
            let drive = Drive::Local(stored.spare());
            let target = Target {
                index: 0,
                drive: drive.clone(),
                stored_as,
            };
            let reads = Reads {
                prefetched,
                ..Reads::new(Rc::new(drop))
            };
            let limiter = RateLimiter::new(u64::MAX);
            let new = rebuild_shard(&store, &stored.shards, stored.blob, target, &limiter, reads);
            new.await.expect("rebuilt").keep();
            stored.shards = originals;
            stored.shards[0] = Holder {
                stored_as: Some(stored_as),
                ..drive.into()
            };
            assert_eq!(
                stored.verify(0).await,
                Ok(Verdict::Intact(stored.framed(0)))
            );
            stored.assert_readable().await;
        }
        assert_eq!(store.take_suspects().len(), 1, "the corrupt copy");
    });
}
