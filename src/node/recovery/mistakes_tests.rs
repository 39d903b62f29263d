//! Enumerates an operator's mistakes with the disks of a single node, and checks that no acknowledged write is lost.
//!
//! The disks are a model, in which a log is a list of numbers. All decisions are made by the real functions. Paths,
//! cores, shards and clusters are left to `tests/cluster/recovery`, which runs a sample of such sequences with real
//! processes.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;

use raft::offline::{
    DriveMetadata, DriveSurvey, LogDirectory, LogTip, MirrorManifest, SalvageReport,
    TimelineHistory,
};

use super::decision::{Contents, Decision, Facts, decide};
use super::ranking::rank;

const MISTAKES_MAX: usize = 4;
/// The profile has one parity shard, so a write needs two drives, and the node keeps two mirrors.
const MIRRORS: usize = 2;

#[derive(Clone, Copy, Debug)]
enum Mistake {
    /// These drives are not mounted.
    Absent(&'static [usize]),
    /// These drives are mounted only after the next startup.
    Late(&'static [usize]),
    Dead(usize),
    /// All disks are copied, the data directory too.
    Clone,
    /// The clones of these drives are mounted in their place.
    RolledBack(&'static [usize]),
    /// The right drives are mounted again.
    Remount,
    EmptyDataDir,
    OldDataDir,
    /// `hamster recover --force`.
    Recover,
}

const ALL: &[usize] = &[0, 1, 2];
const MISTAKES: [Mistake; 15] = [
    Mistake::Absent(&[0]),
    Mistake::Absent(&[1]),
    Mistake::Absent(ALL),
    Mistake::Late(&[0]),
    Mistake::Late(ALL),
    Mistake::Dead(0),
    Mistake::Dead(1),
    Mistake::Clone,
    Mistake::RolledBack(&[0]),
    Mistake::RolledBack(&[0, 1]),
    Mistake::RolledBack(ALL),
    Mistake::Remount,
    Mistake::EmptyDataDir,
    Mistake::OldDataDir,
    Mistake::Recover,
];

#[derive(Clone, Default, Hash)]
struct Log {
    history: TimelineHistory,
    /// Each entry is a number that no other entry has.
    entries: Vec<u64>,
    /// Whether the rows come from an operator's recovery. The model confirms none.
    is_unconfirmed: bool,
}

impl Log {
    fn tip(&self) -> LogTip {
        let last_index = self.entries.len() as u64;
        LogTip::new(self.history.clone(), last_index, last_index)
    }

    /// A mirror learns only with the next batch that an entry is committed.
    fn tip_as_mirror(&self) -> LogTip {
        let last_index = self.entries.len() as u64;
        LogTip::new(self.history.clone(), last_index, last_index - 1)
    }
}

#[derive(Clone, Default, Hash)]
struct Disk {
    manifest: Option<MirrorManifest>,
    mirrors: BTreeMap<u64, Log>,
}

#[derive(Clone, Default, Hash)]
struct Drive {
    right: Disk,
    clone: Disk,
    is_clone_mounted: bool,
    is_absent: bool,
    is_late: bool,
    is_dead: bool,
    /// Whether the drive was ever dead or rolled back.
    has_failed: bool,
}

impl Drive {
    fn is_mounted(&self) -> bool {
        let is_broken = self.is_dead && !self.is_clone_mounted;
        !self.is_absent && !self.is_late && !is_broken
    }

    fn disk(&self) -> &Disk {
        if self.is_clone_mounted {
            &self.clone
        } else {
            &self.right
        }
    }

    fn disk_mut(&mut self) -> &mut Disk {
        if self.is_clone_mounted {
            &mut self.clone
        } else {
            &mut self.right
        }
    }

    fn metadata(&self, number: usize) -> DriveMetadata {
        let mirrors = self
            .disk()
            .mirrors
            .iter()
            .map(|(timeline, log)| LogDirectory {
                path: mirror_path(number, *timeline),
                tip: log.tip_as_mirror(),
            });
        DriveMetadata {
            number: number as u32,
            path: PathBuf::new(),
            manifest: self.disk().manifest.clone(),
            mirrors: mirrors.collect(),
        }
    }
}

fn mirror_path(drive: usize, timeline: u64) -> PathBuf {
    PathBuf::from(format!("{drive}/{timeline}"))
}

#[derive(Clone, Default, Hash)]
struct DataDir {
    log: Log,
    replaced: Vec<Log>,
}

#[derive(Clone, Hash)]
struct Write {
    entry: u64,
    /// The number of failed drives that the write must survive, even if the data directory is lost too.
    tolerates: Option<usize>,
}

#[derive(Clone, Default, Hash)]
struct Machine {
    drives: Vec<Drive>,
    data_dir: Option<DataDir>,
    old_data_dir: Option<DataDir>,
    /// Whether the node is killed instead of shut down.
    crashes: bool,
    acknowledged: Vec<Write>,
    last_number: u64,
}

/// A timeline that `hamster recover` can choose.
struct Timeline {
    log: Log,
    findings: SalvageReport,
}

impl Machine {
    /// Returns a node that has taken writes both before and after its disks were cloned.
    fn new(drives: usize, crashes: bool) -> Machine {
        let mut machine = Machine {
            drives: vec![Drive::default(); drives],
            data_dir: Some(DataDir::default()),
            crashes,
            ..Machine::default()
        };
        machine.run();
        machine.make(Mistake::Clone);
        machine.run();
        machine
    }

    fn new_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn change(&mut self, numbers: &[usize], change: impl Fn(&mut Drive)) {
        let drives = self.drives.iter_mut().enumerate();
        drives
            .filter(|(number, _)| numbers.contains(number))
            .for_each(|(_, drive)| change(drive));
    }

    fn make(&mut self, mistake: Mistake) {
        match mistake {
            Mistake::Absent(numbers) => self.change(numbers, |drive| drive.is_absent = true),
            Mistake::Late(numbers) => self.change(numbers, |drive| drive.is_late = true),
            Mistake::Dead(number) => self.change(&[number], |drive| {
                drive.is_dead = true;
                drive.has_failed = true;
            }),
            Mistake::Clone => {
                self.old_data_dir = self.data_dir.clone();
                for drive in self.drives.iter_mut().filter(|drive| !drive.is_dead) {
                    drive.clone = drive.disk().clone();
                }
            }
            Mistake::RolledBack(numbers) => self.change(numbers, |drive| {
                drive.is_clone_mounted = true;
                drive.has_failed = true;
            }),
            Mistake::Remount => self.change(ALL, |drive| {
                drive.is_clone_mounted = false;
                drive.is_absent = false;
                drive.is_late = false;
            }),
            Mistake::EmptyDataDir => self.data_dir = None,
            Mistake::OldDataDir => self.data_dir = self.old_data_dir.clone(),
            Mistake::Recover => {
                if let Some(best) = self.timelines().first() {
                    self.recover(&best.log, true);
                }
            }
        }
    }

    fn mounted(&self) -> impl Iterator<Item = (usize, &Drive)> {
        self.drives
            .iter()
            .enumerate()
            .filter(|(_, drive)| drive.is_mounted())
    }

    fn survey(&self) -> DriveSurvey {
        let drives = self.mounted().map(|(number, drive)| drive.metadata(number));
        DriveSurvey {
            drives: drives.collect(),
        }
    }

    /// Returns the path, the contents and the tip of each log in the data directory and on the mounted drives.
    fn logs(&self) -> Vec<(PathBuf, &Log, LogTip)> {
        let own = self
            .data_dir
            .iter()
            .map(|dir| (PathBuf::new(), &dir.log, dir.log.tip()));
        let mut logs = Vec::from_iter(own);

        for (number, drive) in self.mounted() {
            for (timeline, log) in &drive.disk().mirrors {
                logs.push((mirror_path(number, *timeline), log, log.tip_as_mirror()));
            }
        }
        logs
    }

    /// Returns the timelines that `hamster recover` lists, its default first.
    fn timelines(&self) -> Vec<Timeline> {
        let logs = self.logs();
        let tips = Vec::from_iter(logs.iter().map(|(.., tip)| tip.clone()));
        let manifests = self.mounted().flat_map(|(_, drive)| &drive.disk().manifest);
        let manifests = Vec::from_iter(manifests.map(MirrorManifest::tip));

        let mut timelines: Vec<Timeline> = Vec::new();
        for group in rank(&tips, usize::from(self.data_dir.is_some()), &manifests) {
            let members = Vec::from_iter(group.members.iter().map(|member| &logs[*member]));
            let (_, head, _) = members.iter().find(|(.., tip)| *tip == group.head).unwrap();
            for (_, log, _) in &members {
                assert!(
                    head.entries.starts_with(&log.entries),
                    "two branches were mixed"
                );
            }

            if timelines
                .first()
                .is_none_or(|best| !best.log.tip().contains(&group.head))
            {
                let findings = SalvageReport {
                    exhausted: members.iter().map(|(path, ..)| path.clone()).collect(),
                    ..SalvageReport::default()
                };
                timelines.push(Timeline {
                    log: (*head).clone(),
                    findings,
                });
            }
        }
        timelines
    }

    fn recover(&mut self, chosen: &Log, needs_confirmation: bool) {
        let own = self.data_dir.iter().map(|dir| dir.log.tip());
        let seen = Vec::from_iter(own.chain(self.survey().tips()));
        let mut log = Log {
            history: chosen
                .tip()
                .history_after_recovery(self.new_number(), &seen),
            entries: chosen.entries.clone(),
            is_unconfirmed: chosen.is_unconfirmed || needs_confirmation,
        };
        log.entries.push(self.new_number());

        let old = self.data_dir.take().unwrap_or_default();
        self.data_dir = Some(DataDir {
            log,
            replaced: [old.replaced, vec![old.log]].concat(),
        });
    }

    /// Decides as `hamster serve` does, and restores the node if it may. Returns whether the node starts.
    fn start(&mut self) -> bool {
        let survey = self.survey();
        let contents = self
            .data_dir
            .as_ref()
            .map_or(Contents::NoNode, |dir| Contents::Intact(dir.log.tip()));
        let facts = Facts {
            contents,
            has_peers: false,
            is_unconfirmed: self
                .data_dir
                .as_ref()
                .is_some_and(|dir| dir.log.is_unconfirmed),
            survey: &survey,
        };

        match decide(facts) {
            Decision::Start => self.data_dir.is_some(),
            Decision::Refuse(..) => false,
            Decision::Resync(_) => panic!("a single node cannot resynchronise"),
            Decision::Restore(_) => {
                let timelines = self.timelines();
                let Some((best, others)) = timelines.split_first() else {
                    return false;
                };
                let tip = best.log.tip();
                let is_lossless = others
                    .iter()
                    .all(|other| tip.has_abandoned(&other.log.tip()))
                    && survey.possible_data_loss(&tip, &best.findings).is_none();
                if is_lossless {
                    self.recover(&best.log, false);
                }
                is_lossless && self.start()
            }
        }
    }

    /// Starts the node, lets clients write, and stops it. Returns whether it started.
    fn run(&mut self) -> bool {
        let has_started = self.start();
        if has_started {
            self.serve();
        }
        self.change(ALL, |drive| drive.is_late = false);
        has_started
    }

    fn serve(&mut self) {
        let mut dir = self.data_dir.take().unwrap();
        let nonce = self.new_number();
        dir.log
            .history
            .begin_branch(nonce, dir.log.entries.len() as u64, 0);
        dir.log.entries.push(self.new_number());

        // The node takes back a late drive only if that has nothing which the log lacks.
        let running = LogTip::new(dir.log.history.clone(), u64::MAX, u64::MAX);
        for (number, drive) in self.drives.iter_mut().enumerate() {
            drive.is_late &= !drive
                .metadata(number)
                .tips()
                .all(|tip| running.accepts_when_confirmed(&tip));
        }
        let working = Vec::from_iter(self.mounted().map(|(number, _)| number));
        let holders = &working[..working.len().min(MIRRORS)];
        self.publish(&dir, &working, holders.len().min(1));

        if holders.len() == MIRRORS {
            // After a crash, the trailing mirror lacks the last write, and the manifest knows of neither.
            self.write(&mut dir.log, holders);
            self.write(
                &mut dir.log,
                if self.crashes { &holders[..1] } else { holders },
            );
        }
        if !self.crashes {
            self.publish(&dir, &working, holders.len());
        }
        self.data_dir = Some(dir);
    }

    fn write(&mut self, log: &mut Log, holders: &[usize]) {
        let entry = self.new_number();
        log.entries.push(entry);
        for number in holders {
            let mirrors = &mut self.drives[*number].disk_mut().mirrors;
            mirrors.insert(log.history.timeline, log.clone());
        }

        let is_on_right_disk = |number: &&usize| !self.drives[**number].is_clone_mounted;
        let tolerates = holders
            .iter()
            .filter(is_on_right_disk)
            .count()
            .checked_sub(1);
        self.acknowledged.push(Write { entry, tolerates });
    }

    /// Updates the mirrors on the first `working` drives, of which `current` are current, and removes the others.
    fn publish(&mut self, dir: &DataDir, working: &[usize], current: usize) {
        let log = &dir.log;
        let timeline = log.history.timeline;
        let numbers = Vec::from_iter(working.iter().map(|number| *number as u32));
        let holders = &numbers[..numbers.len().min(MIRRORS)];
        let manifest = MirrorManifest {
            // The clock runs backwards, to show that it decides nothing.
            number: u64::MAX - self.last_number,
            timeline,
            copies: holders[..current].to_vec(),
            trailing: holders[current..].to_vec(),
            drives: numbers.clone(),
            is_only_voter: true,
            applied_index: log.entries.len() as u64,
            history: Some(log.history.clone()),
            ..MirrorManifest::default()
        };

        let may_remove = holders.len() == MIRRORS && !dir.log.is_unconfirmed;
        for number in working {
            let disk = self.drives[*number].disk_mut();
            if may_remove {
                disk.mirrors
                    .retain(|_, mirror| !log.tip().supersedes(&mirror.tip_as_mirror()));
            }
            if manifest.lists(*number as u16) {
                disk.mirrors.insert(timeline, log.clone());
            }
            disk.manifest = Some(manifest.clone());
        }
    }

    fn serves(&self, entry: u64) -> bool {
        self.data_dir
            .as_ref()
            .is_some_and(|dir| dir.log.entries.contains(&entry))
    }

    /// Mounts the right disks, follows the advice, and checks what has become of each acknowledged write.
    fn check(mut self) -> Result<(), String> {
        self.make(Mistake::Remount);
        let logs = self.logs();
        let on_disks = BTreeSet::from_iter(logs.iter().flat_map(|(_, log, _)| log.entries.clone()));
        let failures = self.drives.iter().filter(|drive| drive.has_failed).count();
        let writes = self.acknowledged.clone();

        if !self.run() {
            self.make(Mistake::Recover);
            if !on_disks.is_empty() && !self.run() {
                return Err("the node does not start even after a recovery".to_owned());
            }
        }

        for Write { entry, tolerates } in writes {
            if self.serves(entry) {
                continue;
            }
            if on_disks.contains(&entry) {
                self.check_recoverable(entry)?;
            } else if tolerates >= Some(failures) {
                return Err(format!("write {entry} was deleted from all disks"));
            }
        }
        Ok(())
    }

    /// Checks that a write which the node does not serve was reported, and comes back if its timeline is chosen.
    fn check_recoverable(&self, entry: u64) -> Result<(), String> {
        let dir = self.data_dir.as_ref().unwrap();
        if !dir.log.is_unconfirmed {
            return Err(format!(
                "write {entry} is hidden, and no operator was asked"
            ));
        }

        let live = self.timelines().into_iter().map(|timeline| timeline.log);
        let replaced = dir
            .replaced
            .iter()
            .filter(|log| dir.log.tip().has_abandoned(&log.tip()));
        let Some(offered) = live
            .chain(replaced.cloned())
            .find(|log| log.entries.contains(&entry))
        else {
            return Err(format!("`recover` offers no timeline with write {entry}"));
        };

        let mut machine = self.clone();
        machine.recover(&offered, true);
        if machine.run() && machine.serves(entry) {
            Ok(())
        } else {
            Err(format!(
                "write {entry} does not come back with its timeline"
            ))
        }
    }
}

/// Checks every machine that up to [`MISTAKES_MAX`] mistakes lead to. After each, the operator may start the node.
fn check_all_sequences(drives: usize, crashes: bool) {
    let mut seen = BTreeSet::new();
    let mut machines = vec![(Machine::new(drives, crashes), Vec::new())];

    for _ in 0..MISTAKES_MAX {
        for (machine, earlier) in std::mem::take(&mut machines) {
            for mistake in MISTAKES {
                let mut next = machine.clone();
                next.make(mistake);

                for is_started in [false, true] {
                    if is_started {
                        next.run();
                    }
                    let mut hasher = DefaultHasher::new();
                    next.hash(&mut hasher);
                    if !seen.insert(hasher.finish()) {
                        continue;
                    }

                    let sequence = [&earlier[..], &[(mistake, is_started)]].concat();
                    if let Err(problem) = next.clone().check() {
                        panic!("{problem} after {sequence:?}");
                    }
                    if sequence.len() < MISTAKES_MAX {
                        machines.push((next.clone(), sequence));
                    }
                }
            }
        }
    }
}

#[test]
fn no_four_mistakes_lose_a_write_of_two_drives() {
    check_all_sequences(2, false);
}

#[test]
fn no_four_mistakes_lose_a_write_of_three_drives() {
    check_all_sequences(3, false);
}

#[test]
fn no_four_mistakes_and_crashes_lose_a_write_of_three_drives() {
    check_all_sequences(3, true);
}
