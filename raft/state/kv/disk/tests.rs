use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use super::*;
use crate::state::kv::{Reader, ScanBudget};

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

fn all(reader: &impl Reader) -> Result<Rows> {
    let mut rows = Rows::new();
    reader.scan(&[0], &[0xff], &mut |key, value| {
        rows.insert(key.to_vec(), value.to_vec());
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(rows)
}

/// Sets the first `count` rows to `value`; an empty one deletes them.
fn fill(kv: &DiskKv, count: u8, value: &[u8]) {
    let changes = (0..count).map(|number| ([b'v', number].into(), Some(value.into())));
    let changes = changes.collect();
    kv.write(Batch { changes }).unwrap();
}

fn wait_until(condition: impl Fn() -> bool) {
    let began = engine::io::now();
    while !condition() {
        assert!(
            began.elapsed() < Duration::from_secs(120),
            "the condition does not come true"
        );
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

fn count_tombstones(kv: &DiskKv) -> usize {
    let mut count = 0;
    let mut visit = |_: &[u8], value: &[u8]| {
        count += usize::from(value.is_empty());
        Ok(ControlFlow::Continue(()))
    };
    kv.snapshot()
        .scan_with_tombstones(&[0], &[0xff], &mut visit)
        .unwrap();
    count
}

fn files_in(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in engine::io::read_dir(directory).unwrap() {
        if path.is_dir() {
            files.extend(files_in(&path));
        } else {
            files.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    files
}

#[test]
fn a_scan_pauses_among_tombstones_until_a_merge_drops_them() {
    let directory = tempfile::tempdir().unwrap();
    let kv = DiskKv::open(directory.path()).unwrap();
    fill(&kv, 101, b"1");
    kv.persist().unwrap();
    fill(&kv, 100, b"");
    kv.persist().unwrap();
    let resume = || {
        let mut budget = ScanBudget { rows_left: 10 };
        let mut visit = |_: &[u8], _: &[u8]| Ok(ControlFlow::Continue(()));
        budget.scan(&kv.snapshot(), b"v", b"w", &mut visit).unwrap()
    };
    assert_eq!(resume(), Some(vec![b'v', 10]));
    for _ in 0..2 {
        fill(&kv, 1, b"");
        kv.persist().unwrap();
    }
    wait_until(|| resume().is_none());
    drop(kv);
    let kv = DiskKv::open(directory.path()).unwrap();
    assert_eq!(all(&kv.snapshot()).unwrap().len(), 1);
}

#[test]
fn snapshots_and_files_hold_whole_batches_through_flushes_and_compactions() {
    let directory = tempfile::tempdir().unwrap();
    let kv = DiskKv::open_with(directory.path(), StoreMemory::within(100_000)).unwrap();
    let mut snapshots = Vec::new();
    for round in 0..100 {
        fill(&kv, 50, &[round; 100]);
        snapshots.push((round, kv.snapshot()));
    }
    for (round, snapshot) in snapshots {
        let values: Vec<_> = all(&snapshot).unwrap().into_values().collect();
        assert_eq!(values, [[round; 100]; 50]);
        assert_eq!(snapshot.get(b"v\x07"), Ok(Some([round; 100].into())));
    }
    drop(kv);
    let kv = DiskKv::open(directory.path()).unwrap();
    let values: Vec<_> = all(&kv.snapshot()).unwrap().into_values().collect();
    assert_eq!(values, vec![values[0].clone(); 50]);
}

#[test]
fn the_last_applied_state_is_known_although_its_rows_were_not_flushed() {
    let directory = tempfile::tempdir().unwrap();
    let kv = DiskKv::open(directory.path()).unwrap();
    for row in ["a long one", "short"] {
        let mut batch = Batch::default();
        batch.put(APPLIED, row);
        kv.write(batch).unwrap();
    }
    drop(kv);
    let kv = DiskKv::open(directory.path()).unwrap();
    assert_eq!(kv.snapshot().get(APPLIED), Ok(None));
    assert_eq!(kv.last_written(), Some("short".into()));
}

/// Regression: a bad sector or a missing file made rows disappear without an error.
#[test]
fn no_flipped_bit_and_no_missing_file_changes_a_row_silently() {
    let directory = tempfile::tempdir().unwrap();
    let kv = DiskKv::open(directory.path()).unwrap();
    let mut ingested = (0..4).map(|number| Ok((vec![b'v', number], b"old".to_vec())));
    kv.replace(&mut ingested).unwrap();
    fill(&kv, 2, b"new");
    kv.persist().unwrap();
    let expected = all(&kv.snapshot()).unwrap();
    drop(kv);
    let intact = files_in(directory.path());
    let mut detected = 0;
    let mut check = |what: String| {
        let rows = DiskKv::open(directory.path()).unwrap().snapshot();
        for (key, value) in &expected {
            if let Ok(found) = rows.get(key) {
                assert_eq!(found.as_deref(), Some(&value[..]), "{what}");
            }
        }
        match all(&rows) {
            Ok(found) => assert_eq!(found, expected, "{what}"),
            Err(_) => detected += 1,
        }
        for (path, bytes) in &intact {
            if !std::fs::read(path).is_ok_and(|found| found == *bytes) {
                std::fs::write(path, bytes).unwrap();
            }
        }
    };
    for (path, bytes) in intact.iter().filter(|(_, bytes)| !bytes.is_empty()) {
        std::fs::remove_file(path).unwrap();
        check(format!("{path:?} removed"));
        for (at, byte) in bytes.iter().enumerate() {
            let file = File::options().write(true).open(path).unwrap();
            file.write_all_at(&[byte ^ 0x40], at as u64).unwrap();
            check(format!("{path:?}, byte {at}"));
        }
    }
    assert!(detected > 1000, "{detected}");
}

#[test]
fn a_damaged_store_refuses_everything_until_its_rows_are_replaced() {
    let directory = tempfile::tempdir().unwrap();
    drop(DiskKv::open(directory.path()).unwrap());
    std::fs::remove_file(directory.path().join("rows-1/current")).unwrap();
    let kv = DiskKv::open(directory.path()).unwrap();
    assert!(matches!(all(&kv.snapshot()), Err(Error::StoreDamaged(_))));
    assert!(kv.write(Batch::default()).is_err());
    kv.replace(&mut std::iter::empty()).unwrap();
    fill(&kv, 3, b"1");
    assert_eq!(all(&kv.snapshot()).unwrap().len(), 3);
    assert_eq!(kv.numbers(), Ok(vec![2]));
}

#[test]
fn a_table_with_the_contents_of_an_older_one_is_damage() {
    let directory = tempfile::tempdir().unwrap();
    let kv = DiskKv::open(directory.path()).unwrap();
    for value in [b"old", b"new"] {
        fill(&kv, 3, value);
        kv.persist().unwrap();
    }
    assert_eq!(kv.scrub(), Ok(()));
    let tables = directory.path().join("rows-1/tables");
    std::fs::copy(tables.join("0"), tables.join("1")).unwrap();
    assert!(matches!(kv.scrub(), Err(Error::StoreDamaged(_))));
    drop(kv);
    let kv = DiskKv::open(directory.path()).unwrap();
    assert!(matches!(all(&kv.snapshot()), Err(Error::StoreDamaged(_))));
}

/// Regression: only further writes pushed tombstones down, so a mass delete slowed every listing and enlarged the
/// store.
#[test]
fn an_idle_store_drops_the_tombstones_of_a_mass_delete() {
    let directory = tempfile::tempdir().unwrap();
    let kv = DiskKv::open(directory.path()).unwrap();
    let key_of = |number: u16| [&b"v"[..], &number.to_be_bytes()].concat();
    let mut rows = (0..3000).map(|number| Ok((key_of(number), b"value".to_vec())));
    kv.replace(&mut rows).unwrap();

    let mut deletes = Batch::default();
    for number in (0..3000).filter(|number| number % 100 != 0) {
        deletes.delete(key_of(number));
    }
    kv.write(deletes).unwrap();

    // A scan would begin a full merge by itself in the end, so wait for the files instead.
    let tables = directory.path().join("rows-2/tables");
    wait_until(|| !tables.join("0").exists());
    assert_eq!(count_tombstones(&kv), 0);
    assert_eq!(all(&kv.snapshot()).unwrap().len(), 30);
}

/// Regression: new objects could take the space that a full merge needs, so deleting them freed no metadata.
#[test]
fn the_store_wants_room_to_write_all_its_tables_again() {
    let directory = tempfile::tempdir().unwrap();
    let kv = DiskKv::open(directory.path()).unwrap();
    fill(&kv, 200, &[7; 1000]);
    kv.persist().unwrap();

    let table = directory.path().join("rows-1/tables/0");
    let table_bytes = std::fs::metadata(table).unwrap().len();
    wait_until(|| kv.wanted_room_bytes() >= table_bytes * 9 / 10);
    assert!(kv.wanted_room_bytes() <= table_bytes);

    // A merge has written half of its result, so only the other half still needs room.
    let unfinished = vec![0; table_bytes as usize / 2];
    std::fs::write(directory.path().join("rows-1/tables/999"), unfinished).unwrap();
    wait_until(|| (table_bytes / 3..=table_bytes / 2 + 1).contains(&kv.wanted_room_bytes()));
}

#[test]
fn a_damaged_block_does_not_delay_the_startup_and_is_found_without_a_read() {
    let directory = tempfile::tempdir().unwrap();
    let kv = DiskKv::open(directory.path()).unwrap();
    fill(&kv, 200, &[7; 1000]);
    kv.persist().unwrap();
    drop(kv);

    let table = File::options()
        .write(true)
        .open(directory.path().join("rows-1/tables/0"));
    table.unwrap().write_all_at(&[8], 100).unwrap();
    let kv = DiskKv::open(directory.path()).unwrap();
    let read_intact_row = || kv.snapshot().get(&[b'v', 199]);
    assert!(read_intact_row().is_ok());
    wait_until(|| read_intact_row().is_err());
}

#[test]
fn random_batches_read_back_while_flushes_and_merges_run_and_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let open = || DiskKv::open_with(directory.path(), StoreMemory::within(60_000)).unwrap();
    let mut kv = open();
    let mut expected = Rows::new();

    for round in 0..3000_u32 {
        let mut batch = Batch::default();
        for step in 0..10 {
            let hash = xxhash_rust::xxh3::xxh3_64(&(round * 10 + step).to_le_bytes());
            let key = format!("v{:04}", hash % 5000).into_bytes();
            let found = kv.snapshot().get(&key).unwrap();
            if batch.changes.iter().any(|(changed, _)| *changed == key) {
                continue;
            }
            assert_eq!(found.as_deref(), expected.get(&key).map(Vec::as_slice));

            if hash.is_multiple_of(3) {
                expected.remove(&key);
                batch.delete(key);
            } else {
                expected.insert(key.clone(), hash.to_le_bytes().to_vec());
                batch.put(key, hash.to_le_bytes());
            }
        }
        kv.write(batch).unwrap();

        if round % 1000 == 999 {
            kv.persist().unwrap();
            drop(kv);
            kv = open();
        }
        if round % 100 == 99 {
            assert!(all(&kv.snapshot()).unwrap() == expected);
        }
    }
}
