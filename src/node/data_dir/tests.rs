//! Tests of the data directory, with a case for each row of the recovery table in `mod.rs`. The cases for
//! `quickstart.env` are in `config/credentials.rs`.

use std::fs;

use super::*;
use crate::recovery::phase::{IncarnationLogFate, Phase};
use crate::recovery::replaced;

#[test]
fn a_locked_directory_is_refused_with_the_id_of_its_process() {
    let dir = tempfile::tempdir().unwrap();
    let held = DataDir::lock(dir.path()).unwrap();
    let message = DataDir::lock(dir.path()).unwrap_err().to_string();
    assert!(
        message.contains(&format!("process {}", std::process::id())),
        "{message}"
    );
    drop(held);
    DataDir::lock(dir.path()).unwrap();
}

#[test]
fn addresses_are_read_back_by_another_command() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(addresses(dir.path()).unwrap(), None);
    let data = DataDir::lock(dir.path()).unwrap();
    let recorded = Addresses {
        website: Vec::new(),
        s3: vec![],
        listen: "127.0.0.1:1".parse().unwrap(),
        admin: "[::1]:2".parse().unwrap(),
        metrics: None,
    };
    data.write_addresses(&recorded).unwrap();
    assert_eq!(addresses(dir.path()).unwrap(), Some(recorded));
}

/// The name and contents of a file or subdirectory.
type Entry<'a> = (&'a str, &'a [u8]);

/// Creates a data directory with these entries. A name that ends with a slash is a subdirectory.
fn directory(entries: &[Entry<'_>]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, bytes) in entries {
        let path = dir.path().join(name);
        if name.ends_with('/') {
            fs::create_dir(path).unwrap();
        } else {
            files::create_secret(&path, bytes).unwrap();
        }
    }
    dir
}

/// Starts without `--drive`. Returns the number of stores of the data directory.
fn start(data: &DataDir, cores: u16) -> Result<u16> {
    data.check_format()?;
    let request = drives::DriveOptions {
        node: b"node",
        cores,
        paths: &[],
        replaces: &[],
        removed: &[],
        check: &(std::sync::Arc::new(|_, _: &Path| Ok(())) as drives::DriveCheck),
    };
    Ok(data.open_drives(request)?.all[0].stores)
}

/// The expected number of stores, or words that the error must contain.
type Stores = std::result::Result<u16, &'static [&'static str]>;

#[test]
fn the_drives_are_never_guessed_if_there_is_data() {
    let first = directory(&[]);
    start(&DataDir::lock(first.path()).unwrap(), 2).unwrap();
    let two = fs::read(first.path().join("drives")).unwrap();
    let mut changed = two.clone();
    *changed.last_mut().unwrap() ^= 1;
    let lost: &[&str] = &["drives", "give a --drive"];
    let cases: &[(&str, &[Entry<'_>], Stores)] = &[
        ("D2: no `drives` and no data", &[], Ok(3)),
        ("and an empty log", &[("raft/", b"")], Ok(3)),
        (
            "D3: no `drives`, but core directories",
            &[("core-01/", b"")],
            Err(lost),
        ),
        (
            "and only the log left",
            &[("raft/", b""), ("raft/0000000000000001.wal", b"x")],
            Err(lost),
        ),
        ("D4: `drives`, empty", &[("drives", b"")], Err(lost)),
        (
            "with its copy",
            &[("drives", b""), ("drives.copy", &two)],
            Ok(2),
        ),
        (
            "only its copy",
            &[("core-01/", b""), ("drives.copy", &two)],
            Ok(2),
        ),
        ("cut", &[("drives", &two[..two.len() - 1])], Err(lost)),
        ("changed", &[("drives", &changed)], Err(lost)),
        (
            "D5: `drives.new` alone",
            &[("drives.new", &two[..5])],
            Ok(3),
        ),
        (
            "beside",
            &[("drives", &two), ("drives.new", b"junk")],
            Ok(2),
        ),
        (
            "D6: `cores`",
            &[("cores", b""), ("core-00/", b"")],
            Err(&["earlier version", "copy the objects"]),
        ),
    ];
    for (row, entries, wanted) in cases {
        let dir = directory(entries);
        let data = DataDir::lock(dir.path()).unwrap();
        let before = (
            names(dir.path()).unwrap(),
            fs::read(dir.path().join("drives")).ok(),
        );
        match (start(&data, 3), wanted) {
            (Ok(stores), Ok(wanted)) => assert_eq!(stores, *wanted, "{row}"),
            (Err(error), Err(words)) => {
                let line = error.to_string();
                assert!(
                    words.iter().all(|word| line.contains(word)),
                    "{row}: {line}"
                );
                assert_eq!(
                    (
                        names(dir.path()).unwrap(),
                        fs::read(dir.path().join("drives")).ok()
                    ),
                    before,
                    "{row}"
                );
            }
            (other, _) => panic!("{row}: {other:?}"),
        }
    }
}

#[test]
fn leftover_small_files_do_not_prevent_a_start() {
    let recorded = Addresses {
        website: Vec::new(),
        s3: vec![],
        listen: "127.0.0.1:1".parse().unwrap(),
        admin: "[::1]:2".parse().unwrap(),
        metrics: None,
    };
    let text = serde_json::to_vec_pretty(&recorded).unwrap();
    let cases: &[(&str, &[Entry<'_>], bool)] = &[
        ("D1: `lock`, empty", &[("lock", b"")], false),
        ("of a dead process", &[("lock", b"4194999\n")], false),
        (
            "with something else in it",
            &[("lock", &[0xff; 5000])],
            false,
        ),
        ("D7: `addresses`, empty", &[("addresses", b"")], true),
        ("cut", &[("addresses", &text[..text.len() / 2])], true),
        ("D8: `addresses.new`", &[("addresses.new", b"{")], false),
    ];
    for (row, entries, damaged) in cases {
        let dir = directory(entries);
        match addresses(dir.path()) {
            Err(error) => {
                assert!(
                    *damaged && error.to_string().contains("restart `hamster serve`"),
                    "{row}: {error}"
                )
            }
            Ok(found) => assert!(!damaged && found.is_none(), "{row}"),
        }
        let data = DataDir::lock(dir.path()).unwrap();
        start(&data, 1).unwrap();
        data.write_addresses(&recorded).unwrap();
        assert_eq!(
            addresses(dir.path()).unwrap().as_ref(),
            Some(&recorded),
            "{row}"
        );
        assert!(DataDir::lock(dir.path()).is_err(), "{row}: locked");
        let left: Vec<String> = names(dir.path()).unwrap();
        assert!(
            !left.iter().any(|name| name.ends_with(".new")),
            "{row}: {left:?}"
        );
    }
}

#[test]
fn existing_data_is_detected() {
    for name in ["drives", "cores", "raft/", "meta/", "core-00/"] {
        assert!(
            holds_data(directory(&[(name, b"")]).path()).unwrap(),
            "{name}"
        );
    }
    let bare: &[Entry<'_>] = &[
        ("lock", b""),
        ("lost+found/", b""),
        ("identity.new/", b""),
        ("core-x/", b""),
    ];
    assert!(!holds_data(directory(bare).path()).unwrap());
    assert!(!holds_data(&directory(&[]).path().join("none")).unwrap());
}

/// D12: the directory of a later generation.
#[test]
fn a_directory_of_a_later_generation_is_refused_untouched() {
    let dir = tempfile::tempdir().unwrap();
    for generation in [GENERATION + 1, GENERATION] {
        record_generation(dir.path(), generation).unwrap();
    }
    let message = DataDir::lock(dir.path()).unwrap_err().to_string();
    assert!(
        message.contains(&format!("generation {}", GENERATION + 1)),
        "{message}"
    );
    assert_eq!(names(dir.path()).unwrap(), [GENERATION_FILE]);
}

/// D13: the directory of a cluster that has not reached generation 8.
#[test]
fn a_directory_of_an_earlier_generation_is_refused_untouched() {
    let dir = tempfile::tempdir().unwrap();
    record_generation(dir.path(), 7).unwrap();
    let message = DataDir::lock(dir.path()).unwrap_err().to_string();
    assert!(message.contains("to Hamster 0.3 first"), "{message}");
    assert_eq!(names(dir.path()).unwrap(), [GENERATION_FILE]);
    record_generation(dir.path(), 8).unwrap();
    DataDir::lock(dir.path()).unwrap();
}

/// D14: the metadata has the generation too.
#[test]
fn a_damaged_generation_is_recorded_again() {
    let dir = directory(&[(GENERATION_FILE, b"rubbish")]);
    DataDir::lock(dir.path()).unwrap();
    record_generation(dir.path(), GENERATION).unwrap();
    assert_eq!(recorded_generation(dir.path()), Ok(GENERATION));
}

/// Creates a log and a store that each hold one file of this name.
fn write_metadata(data: &DataDir, name: &str) {
    data.create_private_dirs().unwrap();
    [LOG_DIR, METADATA_DIR]
        .iter()
        .for_each(|dir| std::fs::write(data.path().join(dir).join(name), "").unwrap());
}

#[test]
fn the_log_and_the_store_from_before_a_resynchronisation_survive_every_interruption() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::lock(dir.path()).unwrap();
    let holds = |place: &str| {
        [LOG_DIR, METADATA_DIR]
            .map(|name| names(&dir.path().join(place).join(name)).unwrap().concat())
    };
    write_metadata(&data, "first");
    replaced::request_resync(dir.path(), IncarnationLogFate::Keep).unwrap();
    data.move_to_replaced(METADATA_DIR).unwrap();
    assert_eq!(
        data.prepare_start(),
        Ok(Phase::Resyncing),
        "R1: the store had moved"
    );
    assert_eq!(
        (holds(""), holds("replaced")),
        (
            ["", ""].map(String::from),
            ["first", "first"].map(String::from)
        )
    );
    write_metadata(&data, "partial");
    replaced::request_resync(dir.path(), IncarnationLogFate::Keep).unwrap();
    assert_eq!(data.prepare_start(), Ok(Phase::Resyncing));
    assert_eq!(holds("replaced"), ["first"; 2], "R2: damaged again");
    write_metadata(&data, "partial");
    data.begin_recovery(Phase::Recovering).unwrap();
    assert_eq!(holds(""), ["first"; 2], "R3: the other members are lost");
    data.move_to_replaced(LOG_DIR).unwrap();
    assert!(
        data.prepare_start()
            .unwrap_err()
            .to_string()
            .contains("hamster recover"),
        "R4: interrupted"
    );
    data.begin_recovery(Phase::Restoring).unwrap();
    assert!(
        data.prepare_start().is_err(),
        "R5: no start without another restoration"
    );
    data.begin_recovery(Phase::Recovering)
        .and_then(|()| data.end_recovery())
        .unwrap();
    assert_eq!(
        (data.prepare_start(), &holds("replaced")[0][..]),
        (Ok(Phase::Normal), "first")
    );
    data.begin_recovery(Phase::Recovering).unwrap();
    assert_eq!(
        names(&dir.path().join("replaced.1").join(LOG_DIR)).unwrap(),
        ["first"],
        "a second recovery keeps it"
    );
}
