use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::*;
use crate::blob::read::read_to_vec;
use crate::blob::write::BlobWriter;
use crate::hash::Plan;
use crate::io::{self, run_executors};
use crate::placement::Profile;
use crate::shard::test_harness::{directory, drives_in, fill, keep, open, pattern};
use crate::shard::{BlobRef, Drive, Holder, Placement, mesh_inits};

const PROFILE: Profile = Profile { k: 2, m: 1 };
const PARTITIONS: u16 = 6;

/// Starts a node, and runs a test on its last core.
fn on_node(
    drives: Arc<NodeDrives>,
    cores: usize,
    test: impl AsyncFn(ShardStore) + Send + Sync + 'static,
) {
    let inits = Mutex::new(mesh_inits(cores).into_iter().map(Some).collect::<Vec<_>>());
    let shared = Arc::new((inits, test, AtomicUsize::new(0), AtomicUsize::new(0)));
    let of_cores = shared.clone();
    let executors = run_executors(cores, move |core| {
        let shared = of_cores.clone();
        let drives = drives.clone();
        async move {
            let (inits, test, done, passed) = &*shared;
            let init = inits.lock()[core].take().expect("once");
            let shards = open(init, drives).await;
            if core == cores - 1 {
                let _ends = Ends(done);
                test(shards.clone()).await;
                passed.fetch_add(1, Ordering::SeqCst);
            }
            while done.load(Ordering::SeqCst) == 0 {
                io::sleep(Duration::from_millis(1)).await;
            }
            assert!(shards.close().await);
        }
    });
    executors.expect("executors").join().expect("join");
    assert_eq!(shared.3.load(Ordering::SeqCst), 1, "the test passed");
}

/// Lets the other cores end, even if the test panics.
struct Ends<'a>(&'a AtomicUsize);

impl Drop for Ends<'_> {
    fn drop(&mut self) {
        self.0.store(1, Ordering::SeqCst);
    }
}

/// A small and a large blob in each store.
fn blobs() -> impl Iterator<Item = BlobRef> {
    (0..2 * PARTITIONS).map(|number| {
        let size = if number < PARTITIONS { 5000 } else { 400_000 } + u64::from(number);
        let data_id = DataId([number as u8 + 1; 16]);
        let profile = PROFILE.for_size(size);
        BlobRef::new(data_id, number % PARTITIONS, profile, size)
    })
}

async fn write_all(shards: ShardStore) {
    for BlobRef {
        data_id,
        partition,
        size,
        ..
    } in blobs()
    {
        let placement =
            Placement::over(&shards, PROFILE, shards.drives().map(Drive::Local)).expect("placed");
        let holder = shards.budget().holder();
        let plan = Plan::default();
        let mut writer = BlobWriter::new(
            &shards,
            placement,
            &holder,
            partition,
            data_id,
            Some(size),
            plan,
        )
        .expect("writer");
        fill(&mut writer, &pattern(size as usize), usize::MAX)
            .await
            .expect("written");
        keep(writer.finish().await.expect("finished").0).await;
    }
}

async fn read_all(store: &ShardStore) {
    let shards: Vec<Holder> = store
        .drives()
        .map(|drive| Drive::Local(drive).into())
        .collect();
    for blob in blobs() {
        let found = read_to_vec(
            store,
            &shards[..blob.profile.shards()],
            blob,
            None,
            0..blob.size,
            usize::MAX,
        )
        .await;
        assert!(
            found.expect("read") == pattern(blob.size as usize),
            "{blob:?}"
        );
    }
    assert_eq!(store.take_suspects(), []);
}

#[test]
fn the_shards_on_all_drives_are_found_with_any_number_of_cores() {
    let directory = directory();
    on_node(drives_in(directory.path(), 3, 2, 2), 2, write_all);
    for cores in [1, 2] {
        on_node(
            drives_in(directory.path(), 3, 2, cores),
            cores,
            async move |shards| {
                assert_eq!(shards.homes().count(), 6 / cores);
                read_all(&shards).await;
                let drive = shards.drives().nth(1).expect("a drive");
                let unknown = DataId([99; 16]);
                let mut named: Vec<_> =
                    blobs().map(|blob| (blob.partition, blob.data_id)).collect();
                let orphan = named.swap_remove(9);
                drive.unmark().await.expect("unmarked");
                assert_eq!(
                    drive.mark(named.into_iter().chain([(1, unknown)])).await,
                    Ok(Marked {
                        missing: vec![unknown],
                        strays: 0
                    })
                );
                assert_eq!(drive.unmarked().await, Ok(vec![(orphan.0 % 2, orphan.1)]));
            },
        );
    }
}

/// Regression: a drive that was opened with too many stores lost the shards that were not where their
/// partitions pointed.
#[test]
fn a_named_shard_is_no_orphan_in_whichever_store_it_lies() {
    let directory = directory();
    on_node(drives_in(directory.path(), 3, 2, 1), 1, write_all);
    on_node(drives_in(directory.path(), 3, 3, 2), 2, async |shards| {
        let drive = shards.first_drive();
        let mut named: Vec<_> = blobs().map(|blob| (blob.partition, blob.data_id)).collect();
        let (orphan_partition, orphan) = named.swap_remove(9);
        let is_stray = |(partition, _): &&(Partition, DataId)| partition % 2 != partition % 3;
        let strays = named.iter().filter(is_stray).count();

        let marked = drive.mark(named).await.expect("marked");
        assert_eq!(
            (marked.missing.len(), marked.strays),
            (strays, strays as u64)
        );
        assert_eq!(drive.mark_duplicates().await, Ok(0));
        assert_eq!(
            drive.unmarked().await,
            Ok(vec![(orphan_partition % 2, orphan)])
        );
    });
}

#[test]
fn a_second_copy_of_a_named_shard_in_another_store_is_no_orphan() {
    let directory = directory();
    on_node(drives_in(directory.path(), 1, 2, 1), 1, async |shards| {
        let drive = shards.first_drive();
        let [named, unnamed] = [1, 2].map(|byte| DataId([byte; 16]));
        for home in shards.homes() {
            for data_id in [named, unnamed] {
                let header = crate::format::BlobHeader {
                    data_id,
                    last: true,
                    ..Default::default()
                };
                home.segments()
                    .append_blob(header, &[&[7; 64]])
                    .await
                    .expect("stored");
            }
        }

        drive.unmark().await.expect("unmarked");
        assert_eq!(drive.mark([(0, named)]).await, Ok(Marked::default()));
        assert_eq!(drive.mark_duplicates().await, Ok(1));
        assert_eq!(drive.unmarked().await, Ok(vec![(0, unnamed), (1, unnamed)]));
    });
}

#[test]
fn a_drive_that_is_opening_refuses_operations_and_has_no_fault() {
    let directory = directory();
    on_node(drives_in(directory.path(), 3, 2, 1), 1, write_all);
    let drives = drives_in(directory.path(), 3, 2, 1);
    let test = async {
        let init = mesh_inits(1).pop().expect("one");
        let opened = ShardStore::open_within(Duration::ZERO, init, drives.clone(), |config| config);
        let shards = opened.await.expect("started");
        let drive = shards.first_drive();
        let status = drives.status(drive.shared());
        assert!(status.is_opening && !status.is_verified && status.fault.is_none());

        let blob = blobs().next().expect("a blob");
        let located = drive.locate(blob.partition, blob.data_id, 0, Hold::All);
        assert_eq!(located.await.err(), Some(DRIVE_OPENING));
        let shard = (blob.partition, blob.data_id);
        assert_eq!(drive.mark([shard]).await, Err(DRIVE_OPENING));
        assert_eq!(drive.reserve(0, 4096).await.err(), Some(DRIVE_OPENING));

        drives.wait_until_open(Duration::MAX).await.expect("open");
        assert_eq!(drive.disk().opened_percent(), 100);
        read_all(&shards).await;
        assert!(shards.close().await);
    };
    io::block_on(test).expect("executor");
}

#[test]
fn a_drive_that_is_missing_or_cannot_be_opened_is_skipped_and_left_alone() {
    let directory = directory();
    on_node(drives_in(directory.path(), 3, 2, 1), 1, write_all);
    for is_known in [true, false] {
        let drives = drives_in(directory.path(), 3, 2, 1);
        let disk = drives.all().next().expect("a drive").disk.clone();
        std::fs::remove_dir_all(disk.path()).expect("removed");
        match is_known {
            true => disk.set_missing("unmounted".to_owned()),
            false => std::fs::write(disk.path(), "not a directory").expect("written"),
        }
        on_node(drives, 1, async |shards| {
            read_all(&shards).await;
            let drive = shards.first_drive();
            assert_eq!(drive.reserve(0, 4096).await.err(), Some(DRIVE_MISSING));
            assert_eq!(
                drive.delete(0, vec![DataId([1; 16])]).await,
                Err(DRIVE_MISSING)
            );
            assert_eq!(drive.mark([(0, DataId([1; 16]))]).await, Err(DRIVE_MISSING));
        });
        assert_eq!(
            (disk.fault(), disk.path().is_dir()),
            (Some(crate::drives::DiskFault::Missing), false)
        );
    }
}
