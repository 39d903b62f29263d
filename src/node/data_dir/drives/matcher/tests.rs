//! A property test: whatever an operator does with disks, mount points and flags, no drive is overwritten, confused or
//! forgotten.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

const PATHS: usize = 5;

#[derive(Clone, Debug)]
enum Step {
    /// Exchanges what is mounted at two paths. Those from [`PATHS`] on are a shelf, where the node does not look.
    Swap(usize, usize),
    Copy(usize, usize),
    Wipe(usize),
    Delete(usize),
    Spoil(usize),
    Remove(u32),
    Start {
        given: Vec<usize>,
        replaces: Option<u32>,
        names_data_dir: bool,
        crashes: bool,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let place = || 0..PATHS + 2;
    let given = prop::sample::subsequence((0..PATHS).collect::<Vec<_>>(), 0..=PATHS);
    let flags = (
        given,
        prop::option::weighted(0.3, 0..6_u32),
        prop::bool::weighted(0.1),
        prop::bool::weighted(0.1),
    );
    prop_oneof![
        3 => (place(), place()).prop_map(|(one, other)| Step::Swap(one, other)),
        1 => (place(), place()).prop_map(|(from, to)| Step::Copy(from, to)),
        1 => place().prop_map(Step::Wipe),
        1 => place().prop_map(Step::Delete),
        1 => place().prop_map(Step::Spoil),
        1 => (0..6_u32).prop_map(Step::Remove),
        6 => flags.prop_map(|(given, replaces, names_data_dir, crashes)| {
            Step::Start { given, replaces, names_data_dir, crashes }
        }),
    ]
}

fn path(place: usize) -> String {
    format!("/mnt/{place}")
}

struct Machine {
    disks: BTreeMap<String, DirContents>,
    record: DrivesRecord,
    nonces: u64,
}

impl Machine {
    /// Matches and formats as a start does. Returns `None` if the start is refused.
    fn start(&mut self, wishes: MatchOptions<'_>) -> Option<Matching> {
        let paths = paths_to_examine(&self.record, wishes);
        loop {
            let findings: Vec<_> = paths
                .iter()
                .map(|path| (path.clone(), self.disks[path].clone()))
                .collect();
            match match_drives(&self.record, wishes, &findings).ok()? {
                Decision::Matched(matching) => return Some(matching),
                Decision::Format { path, number } => {
                    self.check_format(wishes, &path, number);
                    self.nonces += 1;
                    self.disks.insert(
                        path,
                        DirContents::Own {
                            number,
                            nonce: self.nonces,
                        },
                    );
                }
            }
        }
    }

    fn holds(&self, path: &str, known: &DriveEntry) -> bool {
        self.disks[path]
            == DirContents::Own {
                number: known.number,
                nonce: known.nonce,
            }
    }

    fn check_format(&self, wishes: MatchOptions<'_>, path: &String, number: u32) {
        assert_eq!(
            self.disks[path],
            DirContents::Empty,
            "only an empty directory that exists is written"
        );
        assert!(wishes.given.contains(path) && number > self.record.last_number);
        let mut were_here = self
            .record
            .drives
            .iter()
            .filter(|known| known.path == *path);
        let live = were_here
            .clone()
            .rfind(|known| !known.is_retired && !wishes.removed.contains(&known.number));
        if let Some(known) = live.or_else(|| were_here.next_back()) {
            // A drive that has traded places with this one may be the one that is replaced.
            let has_moved = paths_to_examine(&self.record, wishes)
                .iter()
                .any(|other| self.holds(other, known));
            let is_replaced =
                wishes.replaces.contains(&known.number) || has_moved && !wishes.replaces.is_empty();
            assert!(is_replaced, "{path} may be a bare mount point");
        }
    }

    fn check(
        &self,
        wishes: MatchOptions<'_>,
        Matching {
            record, presence, ..
        }: &Matching,
    ) {
        let identities = |record: &DrivesRecord| {
            Vec::from_iter(record.drives.iter().map(|it| (it.number, it.nonce)))
        };
        assert!(
            identities(record).starts_with(&identities(&self.record)),
            "a drive was forgotten"
        );
        let numbers: BTreeSet<u32> = record.drives.iter().map(|known| known.number).collect();
        assert_eq!(numbers.len(), record.drives.len());
        let examined = paths_to_examine(&self.record, wishes);
        for (known, presence) in record
            .drives
            .iter()
            .zip(presence)
            .filter(|(it, _)| !it.path.is_empty())
        {
            let is_usable = !wishes.removed.contains(&known.number)
                && examined.iter().any(|path| self.holds(path, known));
            assert_eq!(*presence == Presence::Present, is_usable, "{known:?}");
            assert!(
                !is_usable || self.holds(&known.path, known),
                "{known:?} is at another path"
            );
        }
        let newly_retired = record
            .drives
            .iter()
            .zip(&self.record.drives)
            .filter(|(new, old)| new.is_retired && !old.is_retired && !new.is_default);
        for (count, (known, _)) in newly_retired.enumerate() {
            assert!(wishes.replaces.contains(&known.number));
            assert!(
                count < record.drives.len() - self.record.drives.len(),
                "nothing replaces {known:?}"
            );
        }
    }
}

fn run(steps: Vec<Step>) {
    let disks = (0..PATHS + 2)
        .map(|place| (path(place), DirContents::Empty))
        .collect();
    let mut machine = Machine {
        disks,
        record: DrivesRecord::default(),
        nonces: 0,
    };
    let mut removed = Vec::new();
    for step in steps {
        let disks = &mut machine.disks;
        match step {
            Step::Swap(one, other) => {
                let first = disks
                    .insert(path(one), disks[&path(other)].clone())
                    .unwrap();
                disks.insert(path(other), first);
            }
            Step::Copy(from, to) => drop(disks.insert(path(to), disks[&path(from)].clone())),
            Step::Wipe(place) => drop(disks.insert(path(place), DirContents::Empty)),
            Step::Delete(place) => drop(disks.insert(path(place), DirContents::Absent)),
            Step::Spoil(place) => {
                drop(disks.insert(path(place), DirContents::Unusable("spoilt".to_owned())))
            }
            Step::Remove(number) => removed.extend(
                machine
                    .record
                    .drives
                    .iter()
                    .map(|it| it.number)
                    .find(|it| *it == number),
            ),
            Step::Start {
                given,
                replaces,
                names_data_dir,
                crashes,
            } => {
                let given: Vec<String> = given.into_iter().map(path).collect();
                let wishes = MatchOptions {
                    given: &given,
                    names_data_dir,
                    replaces: replaces.as_slice(),
                    removed: &removed,
                    origin: Origin::Flag,
                    creates_in: &[],
                };
                let Some(matching) = machine.start(wishes) else {
                    continue;
                };
                machine.check(wishes, &matching);
                if !crashes {
                    machine.record = matching.record;
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn no_drive_is_overwritten_confused_or_forgotten(steps in prop::collection::vec(step(), 1..24)) {
        run(steps);
    }
}

/// Regression: a path became vacant after the flags had been checked, and was created.
#[test]
fn an_absent_directory_is_not_created_for_a_drive_that_has_traded_places() {
    let start = |given: &[usize], replaces| Step::Start {
        given: given.to_vec(),
        replaces,
        names_data_dir: false,
        crashes: false,
    };
    run(vec![
        start(&[0, 1, 2], None),
        Step::Delete(5),
        Step::Swap(1, 5),
        Step::Copy(2, 0),
        start(&[3, 4], None),
        Step::Swap(3, 1),
        start(&[3], Some(2)),
    ]);
}
