use std::collections::BTreeMap;
use std::ops::ControlFlow;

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
fn a_scan_pauses_among_tombstones_until_compaction_drops_them() {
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
    kv.tree().unwrap().compact_all();
    assert_eq!(resume(), None);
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
        snapshots.push((round, kv.long_snapshot()));
        if round > 70 {
            snapshots.push((round, kv.snapshot()));
        }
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
