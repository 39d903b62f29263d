//! Drives that are copied, moved or mounted late.

use super::*;

impl Machine {
    /// Does what `cp -a` does.
    fn copy(&self, from: &str, to: &str) {
        let mut command = std::process::Command::new("cp");
        let status = command
            .arg("-a")
            .arg(self.path(from))
            .arg(self.path(to))
            .status();
        assert!(status.unwrap().success());
    }
}

/// Regression: the start saved a guess for the absent drive, and then looked for its shards in the wrong stores.
#[test]
fn a_drive_that_is_mounted_late_after_a_recovery_keeps_its_number_of_stores() {
    let mut machine = Machine::with("a b");
    machine.lose_list();
    machine.adopt("a b", "a b");
    machine.cores = 16;

    machine.remount("a", "shelf");
    machine.start("a b");
    fs::rename(machine.path("shelf"), machine.path("a")).unwrap();

    assert_eq!(machine.stores("a b"), [2, 2]);
}

#[test]
fn a_drive_of_version_0_4_gets_a_superblock_with_the_number_of_stores_that_it_has_used() {
    let machine = Machine::with("a b");
    for store in ["a/core-0", "b/core-0", "b/core-1", "b/core-2"] {
        fs::create_dir(machine.path(store)).unwrap();
    }
    for name in [
        "a/superblock",
        "a/superblock.copy",
        "b/superblock",
        "b/superblock.copy",
    ] {
        fs::remove_file(machine.path(name)).unwrap();
    }
    let mut record = machine.data.read_drives().unwrap().unwrap();
    record.is_rebuilt = true;
    machine.data.write_drives(&record).unwrap();

    // Version 0.4 may have written to the second drive under its guess, but not to the first.
    assert_eq!(machine.stores("a b"), [1, 2]);
    assert!(machine.path("a/superblock").exists());
}

/// Regression: the node went on writing to the old disks, and advised dropping the new flags.
#[test]
fn a_copy_that_is_given_with_a_flag_replaces_its_original_unless_it_is_outdated() {
    let machine = Machine::with("a b");
    machine.copy("a", "outdated");
    machine.start("a b");
    machine.copy("a", "new");

    let refusal = machine.open("outdated b").unwrap_err().to_string();
    assert!(refusal.contains("outdated copy of drive 1"), "{refusal}");

    let store = engine::segment::core_dir(&machine.path("a"), 0);
    fs::create_dir(&store).unwrap();
    fs::write(store.join("segment"), "shards").unwrap();
    let refusal = machine.open("new b").unwrap_err().to_string();
    assert!(refusal.contains("incomplete copy"), "{refusal}");

    fs::remove_dir_all(machine.path("new")).unwrap();
    machine.copy("a", "new");
    assert_eq!(machine.start("new b"), "1new 2b");
    assert_eq!(machine.start("a new b"), "1new 2b !");
    assert!(machine.open("a b").is_err());
}

/// V18: regression test. During a restore on a machine with other paths, the bare mount point became a new drive.
#[test]
fn an_empty_directory_is_not_formatted_while_it_may_be_meant_for_an_absent_drive() {
    let machine = Machine::with("a b");
    machine.remount("a", "x");
    machine.remount("b", "shelf");
    fs::create_dir(machine.path("y")).unwrap();

    assert_eq!(machine.start("x y"), "1x 2b? !");
    assert_eq!(machine.files("y"), 0);

    fs::rename(machine.path("shelf"), machine.path("y")).unwrap();
    assert_eq!(machine.start("x y"), "1x 2y");
}

/// D15: regression test. The drive's stores were opened twice.
#[test]
fn a_drive_is_refused_as_a_data_directory() {
    let machine = Machine::with("a b");
    let files = machine.files("a");

    let refusal = DataDir::lock(&machine.path("a")).unwrap_err().to_string();
    assert!(refusal.contains("because it is a drive"), "{refusal}");
    assert_eq!(machine.files("a"), files);
}
