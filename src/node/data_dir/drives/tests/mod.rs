//! A test for each row of the table in `matcher/mod.rs`, and for sequences of them.

mod moves;

use std::fs;

use raft::state::record::{Bytes16, DriveRecord, MemberRecord};

use super::*;

const NODE: &[u8] = b"sixteen id bytes";

fn accept_all() -> DriveCheck {
    Arc::new(|_, _| Ok(()))
}

/// A data directory named `data`, and room for drives beside it.
struct Machine {
    root: tempfile::TempDir,
    data: DataDir,
    node: &'static [u8],
    cores: u16,
    removed: Vec<u32>,
}

impl Machine {
    fn new() -> Machine {
        let root = tempfile::tempdir().unwrap();
        let data = DataDir::lock(&root.path().join("data")).unwrap();
        Machine {
            root,
            data,
            node: NODE,
            cores: 4,
            removed: Vec::new(),
        }
    }

    /// A node that has started once with these flags.
    fn with(flags: &str) -> Machine {
        let machine = Machine::new();
        machine.start(flags);
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// Each word of `flags` is a `--drive`, or a `--replaces-drive` if it is a number.
    fn open(&self, flags: &str) -> Result<Drives> {
        let replaces: Vec<u16> = flags
            .split_whitespace()
            .filter_map(|word| word.parse().ok())
            .collect();
        let names = flags
            .split_whitespace()
            .filter(|word| word.parse::<u16>().is_err());
        let paths: Vec<PathBuf> = names.map(|name| self.path(name)).collect();
        let Machine {
            node,
            cores,
            removed,
            ..
        } = self;
        self.data.open_drives(DriveOptions {
            node,
            cores: *cores,
            paths: &paths,
            replaces: &replaces,
            removed,
            check: &accept_all(),
        })
    }

    /// Returns each drive's number and directory, with `?` if it is missing and `-` if it is retired, then a `!` for
    /// each flag that was skipped. A second start with the same flags must find the same.
    fn start(&self, flags: &str) -> String {
        let describe = |drives: Drives| {
            let word = |drive: &Drive| {
                let name = drive.path.strip_prefix(self.root.path()).unwrap().display();
                let marks = [(drive.size.is_err(), "?"), (drive.is_retired, "-")]
                    .map(|(is, mark)| if is { mark } else { "" });
                format!("{}{name}{}", drive.number, marks.concat())
            };
            let words = drives
                .all
                .iter()
                .map(word)
                .chain(drives.ignored_flags.iter().map(|_| "!".to_owned()));
            words.collect::<Vec<_>>().join(" ")
        };
        let first = describe(self.open(flags).unwrap());
        assert_eq!(
            describe(self.open(flags).unwrap()),
            first,
            "the second start with {flags:?}"
        );
        first
    }

    /// Does what `drive add` does while drive 1 is in use.
    fn add(&self, name: &str) -> Result<u16> {
        self.open_one(name, Origin::Command)
    }

    fn open_one(&self, name: &str, origin: Origin) -> Result<u16> {
        let Machine {
            node,
            cores,
            removed,
            ..
        } = self;
        let request = DriveOptions {
            node,
            cores: *cores,
            paths: &[self.path(name)],
            replaces: &[],
            removed,
            check: &accept_all(),
        };
        self.data
            .open_drive(request, &[1], origin)
            .map(|(drive, _)| drive.number)
    }

    fn set_probe_count(&self, name: &str, count: u64) {
        probe::write_probe_count(&self.path(name), count).unwrap();
    }

    /// Does what `recover` does with metadata that has drives 1, 2, ... at the `recorded` names, and with these
    /// `--drive` flags.
    fn adopt(&self, recorded: &str, flags: &str) {
        let drives = (1..)
            .zip(recorded.split_whitespace())
            .map(|(number, name)| DriveRecord {
                number,
                path: self.path(name).display().to_string(),
                ..DriveRecord::default()
            });
        let node_id = Bytes16::from_slice(NODE).unwrap();
        let member = MemberRecord {
            node_id,
            drives: drives.collect(),
            ..MemberRecord::default()
        };
        let given: Vec<PathBuf> = flags
            .split_whitespace()
            .map(|name| self.path(name))
            .collect();
        self.data.adopt_drives(&member, &given).unwrap();
    }

    /// Why drives are missing or skipped.
    fn causes(&self, flags: &str) -> String {
        let drives = self.open(flags).unwrap();
        drives
            .all
            .into_iter()
            .filter_map(|drive| drive.size.err())
            .chain(drives.ignored_flags.iter().map(ToString::to_string))
            .collect()
    }

    fn stores(&self, flags: &str) -> Vec<u16> {
        self.open(flags)
            .unwrap()
            .all
            .iter()
            .map(|drive| drive.stores)
            .collect()
    }

    /// Mounts the disk at `from` at `to`, and leaves an empty mount point.
    fn remount(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
        fs::create_dir(self.path(from)).unwrap();
    }

    fn files(&self, name: &str) -> usize {
        fs::read_dir(self.path(name)).unwrap().count()
    }

    fn lose_list(&self) {
        for name in ["data/drives", "data/drives.copy"] {
            fs::remove_file(self.path(name)).unwrap();
        }
    }

    /// Runs `start`, and then puts the earlier file `drives` back.
    fn forgetting(&self, start: impl FnOnce()) {
        let before = fs::read(self.path("data/drives")).unwrap();
        start();
        fs::write(self.path("data/drives"), before).unwrap();
    }
}

/// V1: the default.
#[test]
fn the_data_directory_is_the_drive_and_keeps_its_stores_when_the_cores_change() {
    let mut machine = Machine::new();
    assert_eq!(machine.start(""), "0data");
    machine.cores = 1;
    assert_eq!(machine.stores(""), [4]);
    assert_eq!(machine.open("").unwrap().all[0].marker, None);
}

/// V2: a new drive.
#[test]
fn empty_directories_are_added_and_retire_only_a_default_drive() {
    let machine = Machine::with("");
    fs::create_dir_all(machine.path("a/lost+found")).unwrap();
    fs::create_dir_all(machine.path("b/c")).unwrap();
    assert_eq!(machine.start("a b/c"), "0data- 1a 2b/c");
    assert_eq!(machine.stores(""), [4, 2, 2]);
    assert_eq!(
        machine.open("").unwrap().all[1].marker,
        fs::read(machine.path("a/drive")).ok()
    );
    assert_eq!(Machine::with("").start("data/ a"), "0data 1a");
    assert_eq!(Machine::with("data").start("a"), "0data 1a");
    assert_eq!(Machine::new().start("a b"), "1a 2b");
    assert_eq!(Machine::new().stores("a b c d e"), [1; 5]);
}

/// V3: a drive on record.
#[test]
fn a_drive_is_found_at_any_path_and_without_its_flag() {
    let machine = Machine::with("a b");
    assert_eq!([machine.start(""), machine.start("b ./a/")], ["1a 2b"; 2]);
    for (from, to) in [("a", "x"), ("b", "a"), ("x", "b")] {
        machine.remount(from, to);
    }
    assert_eq!(machine.start("a b"), "1b 2a");
    machine.remount("a", "c");
    assert_eq!([machine.start("b c"), machine.start("")], ["1b 2c"; 2]);
    assert_eq!(machine.files("a"), 0);
}

/// V4: an unmounted drive.
#[test]
fn a_bare_mount_point_is_not_written_and_its_drive_can_return() {
    let machine = Machine::with("a b");
    machine.remount("a", "away");
    fs::remove_dir_all(machine.path("b")).unwrap();
    assert_eq!([machine.start("a b"), machine.start("")], ["1a? 2b?"; 2]);
    assert!(machine.causes("a").contains("--replaces-drive 1"));
    assert!(machine.files("a") == 0 && !machine.path("b").exists());
    machine.remount("away", "a");
    assert_eq!(machine.start("a b"), "1a 2b?");
}

#[test]
fn drives_that_have_traded_places_while_one_is_unmounted_leave_the_bare_mount_point_alone() {
    for flags in ["a b c", "c b a"] {
        let machine = Machine::with("a b c");
        for (from, to) in [("a", "away"), ("b", "a"), ("c", "b")] {
            machine.remount(from, to);
        }
        assert_eq!(
            (machine.start(flags).as_str(), machine.files("c")),
            ("1c? 2a 3b", 0)
        );
        machine.remount("away", "c");
        assert_eq!(machine.start(flags), "1c 2a 3b");
    }
}

#[test]
fn several_bare_mount_points_are_left_alone_whichever_drives_have_moved() {
    let machine = Machine::with("a b c d");
    for (from, to) in [("a", "x"), ("b", "y"), ("c", "a"), ("d", "b")] {
        machine.remount(from, to);
    }
    assert_eq!(machine.start("a b c d"), "1c? 2d? 3a 4b");
    assert_eq!((machine.files("c"), machine.files("d")), (0, 0));
}

/// V5: a new disk.
#[test]
fn a_replacement_is_adopted_once_even_if_its_flag_is_left_in() {
    let mut machine = Machine::with("a b");
    machine.remount("a", "first");
    assert_eq!(
        (machine.start("a b 2").as_str(), machine.files("a")),
        ("1a? 2b !", 0),
        "the wrong number"
    );
    assert_eq!(machine.start("a b 1"), "1a?- 2b 3a");
    machine.remount("a", "second");
    assert_eq!(
        (machine.start("a b 1").as_str(), machine.files("a")),
        ("1a?- 2b 3a?", 0)
    );
    assert_eq!(machine.start("a b 1 3"), "1a?- 2b 3a?- 4a");
    machine.removed = vec![1, 3];
    assert_eq!(machine.start("a b 1 3"), "2b 4a");
    machine.remount("a", "third");
    assert_eq!(
        (machine.start("a b 1 3").as_str(), machine.files("a")),
        ("2b 4a?", 0)
    );
    assert!(
        machine
            .open("a b 5")
            .unwrap_err()
            .to_string()
            .contains("no such drive")
    );
}

/// V17: the start formatted both the new disk and the bare mount point of the old one.
#[test]
fn the_old_path_is_not_written_if_the_replacement_is_at_another() {
    let mut machine = Machine::with("a b");
    machine.remount("b", "dead");
    assert_eq!(machine.start("a b c 2"), "1a 2b?- 3c");
    machine.removed = vec![2];
    assert_eq!(machine.start("a b c 2"), "1a 3c !");
    assert_eq!(machine.files("b"), 0);
    assert_eq!(machine.add("b").unwrap(), 4);
}

/// Regression: the new disk could not be formatted, so the old mount point was.
#[test]
fn the_old_path_is_not_written_if_the_new_one_is_unusable() {
    let machine = Machine::with("a b");
    machine.remount("b", "dead");
    fs::create_dir(machine.path("c")).unwrap();
    fs::write(machine.path("c/stray"), "").unwrap();
    assert_eq!(machine.start("a b c 2"), "1a 2b? ! !");
    assert_eq!(machine.files("b"), 0);
}

/// Regression: the wrong drive was retired, and the next start formatted the bare mount point.
#[test]
fn replacements_in_place_and_elsewhere_are_not_mixed() {
    let machine = Machine::with("a b c");
    machine.remount("b", "dead");
    machine.remount("c", "also-dead");
    let refusal = machine.open("a b c d 2 3").unwrap_err().to_string();
    assert!(refusal.contains("bare mount point"), "{refusal}");
    assert!(!machine.path("d").exists());
    assert_eq!(machine.start("a b c 2 3"), "1a 2b?- 3c?- 4b 5c");
}

/// Regression: the path was taken for that of the removed replacement, and so could be formatted.
#[test]
fn a_drive_that_was_taken_back_has_its_path_again() {
    let mut machine = Machine::with("a b");
    machine.remount("b", "original");
    assert_eq!(machine.start("a b 2"), "1a 2b?- 3b");
    machine.data.reinstate_drive(2).unwrap();
    machine.removed = vec![3];
    machine.remount("b", "replacement");
    assert!(machine.causes("a b").contains("Mount the drive"));
    assert_eq!(machine.start("a b 2"), "1a 2b? !", "the flag was left in");
    assert!(machine.add("b").is_err());
    assert_eq!(machine.files("b"), 0);
}

#[test]
fn the_old_path_is_not_written_if_the_data_directory_is_the_replacement() {
    let machine = Machine::with("a b");
    machine.remount("b", "dead");
    assert_eq!(machine.start("a b data 2"), "1a 2b?- 0data");
    assert_eq!(machine.files("b"), 0);
}

#[test]
fn a_new_drive_retires_the_one_whose_path_it_has() {
    let machine = Machine::with("a b c");
    machine.remount("b", "dead");
    machine.remount("c", "also-dead");
    fs::create_dir_all(machine.path("b")).unwrap();
    fs::write(machine.path("b/stray"), "").unwrap();
    assert_eq!(machine.start("a b c 2 3"), "1a 2b? 3c?- 4c !");
    fs::remove_file(machine.path("b/stray")).unwrap();
    assert!(
        machine
            .causes("a b c 2 3")
            .contains("hamster drive replace 2")
    );
}

#[test]
fn a_flag_that_was_left_in_never_formats_the_path_of_its_drive() {
    let machine = Machine::with("a b");
    assert_eq!(machine.start("a b c 2"), "1a 2b- 3c");
    machine.data.reinstate_drive(2).unwrap();
    machine.remount("b", "unmounted");
    assert_eq!(machine.start("a b c 2"), "1a 2b? 3c !");
    assert!(machine.causes("a b c 2").contains("left over"));
    assert_eq!(machine.files("b"), 0);
}

/// Regression: the drive was unmounted after the node had seen it again, and before it was opened.
#[test]
fn taking_a_drive_back_never_formats_its_mount_point() {
    let machine = Machine::with("a b");
    machine.remount("b", "dead");
    assert_eq!(machine.start("a c 2"), "1a 2b?- 3c");
    assert!(machine.open_one("b", Origin::TakeBack).is_err());
    assert_eq!(machine.files("b"), 0);
}

#[test]
fn a_replaced_drive_that_still_works_stays_retired_and_readable() {
    let machine = Machine::with("a");
    assert_eq!([machine.start("b 1"), machine.start("a b")], ["1a- 2b"; 2]);
    let machine = Machine::with("data");
    assert_eq!([machine.start("a 0"), machine.start("a")], ["0data- 1a"; 2]);
}

/// V6: swapped or overwritten.
#[test]
fn a_directory_with_anything_else_is_never_written() {
    let other = Machine {
        node: b"other",
        ..Machine::new()
    };
    other.start("a");
    let foreign = fs::read(other.path("a/drive")).unwrap();
    let contents: [(&str, &[u8], &str); 4] = [
        ("notes", b"", "no file `drive`"),
        ("drive", b"", "corrupt"),
        ("drive", &foreign[1..], "corrupt"),
        ("drive", &foreign, "another node"),
    ];
    for (file, bytes, cause) in contents {
        let machine = Machine::with("a b");
        machine.remount("a", "away");
        fs::write(machine.path("a").join(file), bytes).unwrap();
        assert_eq!(
            [machine.start("a b"), machine.start("a b 1")],
            ["1a? 2b", "1a? 2b !"]
        );
        assert!(
            machine.causes("a b").contains(cause),
            "{}",
            machine.causes("a b")
        );
        assert_eq!(
            (
                machine.files("a"),
                fs::read(machine.path("a").join(file)).unwrap()
            ),
            (1, bytes.to_vec())
        );
        assert_eq!(
            Machine::with("").start(machine.path("a").to_str().unwrap()),
            "0data !"
        );
    }
}

/// V7: a removed drive.
#[test]
fn a_removed_drive_is_not_used_again_and_neither_is_its_number() {
    let mut machine = Machine::with("a b");
    machine.removed = vec![2];
    assert_eq!(machine.start("a b"), "1a !");
    assert!(machine.causes("a b").contains("was removed"));
    machine.remount("b", "away");
    assert_eq!(
        (machine.start("a b").as_str(), machine.files("b")),
        ("1a !", 0),
        "it was unmounted"
    );
    assert_eq!(
        [
            machine.start("a"),
            machine.start("a away"),
            machine.start("a b")
        ],
        ["1a", "1a !", "1a 3b"]
    );
}

/// V8: a crash while drives were added.
#[test]
fn drives_that_are_newer_than_the_record_are_added_in_any_order() {
    for (flags, found) in [("a b c", "1a 2b 3c"), ("c d b", "1a 3c 4d 2b")] {
        let machine = Machine::with("a");
        machine.forgetting(|| drop(machine.start("b c")));
        assert_eq!(machine.start(flags), found);
    }
    let machine = Machine::with("a");
    machine.forgetting(|| drop(machine.start("b")));
    assert_eq!(
        [machine.start("c"), machine.start("b")],
        ["1a 2c", "1a 2c !"],
        "its number was given out again"
    );
    machine.remount("a", "away");
    machine.forgetting(|| drop(machine.start("a 1")));
    assert_eq!(machine.start("a 1"), "1a?- 2c 3a");
}

/// With another number of stores, its shards would be looked for in the wrong ones, and deleted as orphans.
#[test]
fn a_drive_that_is_newer_than_a_restored_record_keeps_its_stores() {
    let mut machine = Machine::with("a");
    machine.forgetting(|| assert_eq!(machine.stores("b"), [4, 2]));
    ["b/core-00", "b/core-01"]
        .into_iter()
        .for_each(|store| fs::create_dir(machine.path(store)).unwrap());
    machine.cores = 6;
    assert_eq!(machine.stores("b"), [4, 2]);
}

/// V9: a locked drive, or a copy.
#[test]
fn a_drive_is_used_by_one_process_and_wins_over_its_copy() {
    let machine = Machine::with("b");
    let running = machine.open("b").unwrap();
    assert_eq!(machine.start("b"), "1b?");
    assert!(machine.causes("b").contains("another process"));
    drop(running);
    fs::create_dir(machine.path("a")).unwrap();
    fs::copy(machine.path("b/drive"), machine.path("a/drive")).unwrap();
    assert_eq!(machine.start("a b"), "1b !");
    assert!(machine.causes("a b").contains("a copy of drive 1"));
    let machine = Machine::new();
    fs::create_dir(machine.path("a")).unwrap();
    std::os::unix::fs::symlink(machine.path("a"), machine.path("link")).unwrap();
    assert_eq!(
        machine
            .open("a link")
            .map(|drives| (drives.all.len(), drives.ignored_flags.len()))
            .unwrap(),
        (1, 1)
    );
}

/// V10: wrong flags.
#[test]
fn a_first_start_without_a_usable_drive_is_refused_and_records_nothing() {
    let machine = Machine::new();
    fs::write(machine.path("file"), "").unwrap();
    for (flags, words) in [
        ("file", "has no drive"),
        ("a a/", "separate"),
        ("a/b a", "separate"),
    ] {
        let refusal = machine.open(flags).unwrap_err().to_string();
        assert!(refusal.contains(words), "{flags}: {refusal}");
        assert!(!machine.path("data/drives").exists() && !machine.path("a").exists());
    }
}

#[test]
fn a_retired_data_directory_is_used_again_if_it_is_named() {
    let machine = Machine::with("");
    assert_eq!([machine.start("a"), machine.start("")], ["0data- 1a"; 2]);
    assert_eq!(
        [machine.start("a data"), machine.start("a")],
        ["0data 1a"; 2]
    );
    let mut machine = Machine::with("");
    machine.start("a");
    machine.removed = vec![0];
    machine.cores = 2;
    assert_eq!([machine.start("a"), machine.start("")], ["1a"; 2]);
    assert_eq!(machine.start("a data"), "1a 2data");
    assert_eq!(
        machine.stores(""),
        [4, 4],
        "the stores of its earlier drive are still there"
    );
    machine.removed.push(2);
    assert_eq!(
        [machine.start("a data"), machine.start("a data 2")],
        ["1a !", "1a 3data"]
    );
}

/// V11: an older copy of the data directory.
#[test]
fn a_data_directory_that_is_older_than_a_drive_is_refused() {
    let machine = Machine::with("a b");
    let set = |name: &str, count| {
        fs::write(
            machine.path(name).join("probe"),
            &engine::drives::probe_page(count)[..],
        )
        .unwrap()
    };
    set("a", 3);
    set("b", 1 << 50);
    fs::remove_file(machine.path("data/probe")).unwrap();
    assert_eq!(
        machine.open("").unwrap().probe_count,
        (1 << 50) + 2,
        "the data directory has no count"
    );
    set("data", 10);
    assert!(
        machine
            .open("")
            .unwrap_err()
            .to_string()
            .contains("older copy")
    );
    set("a", 3);
    set("b", 11);
    assert_eq!(machine.open("").unwrap().probe_count, 12);
    set("data", 10);
    assert!(
        machine.open("").is_err(),
        "a copy from before the last start"
    );
}

/// Regression: the count of the data directory overtook that of the drive while the drive was not mounted.
#[test]
fn a_drive_that_is_newer_than_the_data_directory_is_refused_however_late_it_is_mounted() {
    for (count, is_newer) in [(11, false), (50, true)] {
        let machine = Machine::with("a b");
        machine.remount("b", "shelf");
        for (name, count) in [("data", 10), ("a", 10), ("shelf", count)] {
            machine.set_probe_count(name, count);
        }
        assert_eq!(machine.start(""), "1a 2b?");
        machine.set_probe_count("data", 1000);
        assert_eq!(machine.add("shelf").is_err(), is_newer);
        machine.set_probe_count("shelf", if is_newer { count } else { 1000 });
        assert_eq!(machine.open("shelf").is_err(), is_newer);
        machine.adopt("a b", "");
        assert_eq!(machine.start("shelf"), "1a 2shelf");
    }
}

/// Regression: the count began at the Unix time in seconds, and a few quick starts had taken the drive beyond that.
#[test]
fn a_drive_that_is_mounted_late_after_a_recovery_is_accepted_after_quick_restarts() {
    let machine = Machine::with("a b");
    for _ in 0..5 {
        machine.start("");
    }
    // A real recovery takes longer than this.
    std::thread::park_timeout(std::time::Duration::from_millis(20));

    machine.adopt("a b", "a b");
    machine.remount("b", "shelf");
    assert_eq!(machine.start(""), "1a 2b?");
    machine.add("shelf").unwrap();
}

#[test]
fn the_path_of_a_replacement_that_has_moved_is_skipped_too() {
    let mut machine = Machine::with("a b");
    machine.remount("b", "dead");
    assert_eq!(machine.start("a b 2"), "1a 2b?- 3b");
    machine.removed = vec![2];
    machine.remount("b", "moved");
    for flags in ["a b moved", "a b moved 2", "a b moved 2"] {
        assert_eq!(
            (machine.start(flags).as_str(), machine.files("b")),
            ("1a 3moved !", 0)
        );
    }
}

/// V15: a typing error.
#[test]
fn a_directory_that_does_not_exist_is_created_only_by_a_start_and_near_the_data_directory() {
    let machine = Machine::with("a");
    fs::create_dir(machine.path("mnt")).unwrap();
    assert!(
        machine
            .open("b mnt/dsik")
            .unwrap_err()
            .to_string()
            .contains("does not exist")
    );
    assert!(
        machine
            .add("b")
            .unwrap_err()
            .to_string()
            .contains("does not exist")
    );
    assert!(!machine.path("b").exists() && machine.files("mnt") == 0);
    assert_eq!(machine.start("b data/c"), "1a 2b 3data/c");
}

/// V16: regression test. The next start made a drive of the bare mount point.
#[test]
fn the_flag_of_a_drive_that_was_taken_back_at_another_path_is_skipped() {
    let machine = Machine::with("a b");
    machine.remount("b", "moved");
    assert_eq!(machine.add("moved"), Ok(2));
    assert_eq!(
        (machine.start("a b").as_str(), machine.files("b")),
        ("1a 2moved !", 0)
    );
    assert_eq!(machine.add("b"), Ok(3));
    assert_eq!(machine.start("a b"), "1a 2moved 3b");
    machine.remount("b", "far");
    assert_eq!(
        (machine.start("a b far").as_str(), machine.files("b")),
        ("1a 2moved 3far !", 0),
        "moved between two starts"
    );
}

#[test]
fn drives_on_one_file_system_are_named() {
    assert!(Machine::new().open("a").unwrap().notes().is_empty());
    assert!(Machine::new().open("a b").unwrap().notes()[0].starts_with("the drives 1, 2 share"));
}

/// V12: the list of drives is rebuilt from the member record, although one drive has moved and one is not mounted yet.
#[test]
fn surviving_drives_are_adopted_by_a_new_data_directory() {
    let mut machine = Machine::with("a b c");
    machine.cores = 15;
    machine.lose_list();
    machine.remount("b", "moved");
    machine.remount("c", "shelf");
    assert_eq!(
        owner(&["a", "c"].map(|name| machine.path(name))),
        Ok(Some(NODE.to_vec()))
    );
    machine.adopt("a b c", "a moved");
    assert_eq!(machine.start(""), "1a 2moved 3c?");
    machine.adopt("a moved c", "shelf");
    assert_eq!(machine.start(""), "1a 2moved 3shelf");
    assert_eq!(machine.stores("")[2], 2);
}

/// V13: regression test. A backup that was restored into a scratch directory took over the drives of the real node, at
/// first always, and then if the service's `--drive` flags were in the environment.
#[test]
fn a_start_of_a_restored_data_directory_claims_no_drive() {
    let machine = Machine::with("a");
    let count = probe::read_probe_count(&machine.path("a"));
    machine.lose_list();
    machine.adopt("a", "");
    assert_eq!([machine.start(""), machine.start("a")], ["1a?"; 2]);
    assert!(machine.causes("a").contains("`hamster recover`"));
    assert_eq!(probe::read_probe_count(&machine.path("a")), count);
    machine.adopt("a", "a");
    assert_eq!(machine.start(""), "1a");
}

/// V14: the real node has added a drive since the backup.
#[test]
fn a_drive_that_is_newer_than_the_backup_is_used_only_once_it_is_claimed() {
    let machine = Machine::with("a newer");
    let count = probe::read_probe_count(&machine.path("newer"));
    fs::create_dir(machine.path("newer/core-00")).unwrap();
    machine.lose_list();
    machine.adopt("a", "a");
    assert_eq!(machine.start("a newer"), "1a !");
    assert!(machine.causes("a newer").contains("`hamster recover`"));
    assert_eq!(probe::read_probe_count(&machine.path("newer")), count);
    machine.adopt("a", "newer");
    assert_eq!(machine.start(""), "1a 2newer");
}

#[test]
fn a_restored_data_directory_keeps_a_drive_that_it_was_adding_when_it_crashed() {
    let machine = Machine::with("a");
    let file = machine.path("data").join(DRIVES_FILE);
    machine.lose_list();
    machine.adopt("a", "a");
    let before = fs::read(&file).unwrap();
    machine.start("a b");
    fs::write(&file, before).unwrap();
    assert_eq!(machine.start("a b"), "1a 2b");
}
