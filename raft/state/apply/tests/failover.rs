//! Tests of the order of versions: within a cluster, and between two sites whose clients move back and forth.

use proptest::prelude::*;

use super::*;
use crate::limits::{GENERATION, LIFECYCLE_DAY_MS as DAY_MS};
use crate::state::read;
use crate::state::record::{BucketLock, Lifecycle, LifecycleRule, ReplicationRule, Tag, Tags};

const START_MS: u64 = 20_000 * DAY_MS;
const EXPIRY_DAYS: u32 = 30;

fn name() -> Name<'static> {
    Name::new("b", "k").unwrap()
}

/// Returns an id as a node proposes it at this time.
fn proposed(time_ms: u64, number: u64) -> Bytes16 {
    let random = u128::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39d) % (1 << 80);
    (u128::from(time_ms) << 80 | random).to_be_bytes().into()
}

/// Returns a cluster of the latest generation. Its bucket has Object Lock, and expires objects and noncurrent versions.
fn site() -> World {
    let mut world = World::with_bucket(Versioning::Enabled);
    let drives = vec![DriveRecord::default()];
    let member = MemberRecord {
        drives,
        generation: GENERATION,
        ..MemberRecord::default()
    };
    world.start(1, member);
    world.at_ms = START_MS;
    let rule = LifecycleRule {
        is_enabled: true,
        days: Some(EXPIRY_DAYS),
        noncurrent_days: Some(7),
        ..LifecycleRule::default()
    };
    let lifecycle = Lifecycle {
        rules: vec![rule],
        ..Lifecycle::default()
    };
    for setting in [
        Setting::Lifecycle(lifecycle),
        Setting::ObjectLock(BucketLock::default()),
    ] {
        let change = ChangeBucket {
            name: "b".into(),
            setting: Some(setting),
        };
        assert_eq!(world.run(CommandKind::ChangeBucket(change)), Outcome::Done);
    }
    world
}

fn put_empty(version: VersionRecord, precondition: Option<Precondition>) -> CommandKind {
    CommandKind::PutVersion(Box::new(PutVersion {
        bucket: "b".into(),
        key: "k".into(),
        version,
        precondition,
    }))
}

impl World {
    /// Writes an object, and returns the id that its client is told.
    fn write(&mut self, version_id: Bytes16, is_announced: bool) -> Bytes16 {
        let version = VersionRecord {
            version_id,
            ..VersionRecord::default()
        };
        let precondition = Precondition {
            keeps_version_id: is_announced,
            ..Precondition::default()
        };
        written(&self.run(put_empty(version, Some(precondition)))).known_id()
    }

    /// Returns the versions after a marker, newest first.
    fn listed(&self, after: Option<Bytes16>) -> Vec<VersionRecord> {
        let marker = if after.is_some() { "k" } else { "" };
        let query = list::Query {
            marker,
            max: 1000,
            ..Default::default()
        };
        let after = after.map(list::VersionMarker::Id);
        let view = self.kv.snapshot();
        let page = list::run_to_end(|cursor| list::versions(&view, "b", query, after, cursor));
        let version = |entry| match entry {
            list::Listed::Row(list::ListedVersion { version, .. }) => version,
            list::Listed::CommonPrefix(_) => unreachable!("there is no delimiter"),
        };
        page.unwrap().entries.into_iter().map(version).collect()
    }

    fn find(&self, id: Bytes16) -> Option<VersionRecord> {
        read::version(&self.kv.snapshot(), name(), &Selector::Id(id)).unwrap()
    }

    fn edit(&mut self, id: Bytes16, change: VersionChange, as_of_ms: Option<u64>) -> Outcome {
        self.run(CommandKind::ChangeVersion(Box::new(ChangeVersion {
            bucket: "b".into(),
            key: "k".into(),
            selector: Some(Selector::Id(id)),
            change: Some(change),
            expected: None,
            as_of_ms,
        })))
    }

    /// Offers every version to the lifecycle rules.
    fn expire_all(&mut self, number: u64) {
        for (index, version) in self.listed(None).iter().enumerate().rev() {
            let expire = Expire {
                bucket: "b".into(),
                key: "k".into(),
                id: version.version_id,
                was_current: index == 0,
                tags: version.tags.clone(),
                marker_version_id: proposed(self.at_ms, number),
                seen_ms: self.at_ms,
                ..Expire::default()
            };
            self.run(CommandKind::Expire(Box::new(expire)));
        }
    }

    /// Does what replication does for one version of another site.
    fn receive(&mut self, original: &VersionRecord) {
        let rule = ReplicationRule {
            is_enabled: true,
            copies_markers: true,
            ..ReplicationRule::default()
        };
        if !rule.covers("k", original) {
            return;
        }
        let import = Import {
            modified_ms: original.modified_ms,
            replica_id: Some(original.version_id),
            replica_alias: original.alias,
            ..Import::default()
        };
        let precondition = Some(Precondition {
            import: Some(Box::new(import)),
            ..Precondition::default()
        });
        let mut command = delete("k", Selector::Current(true), 0);
        match &mut command {
            CommandKind::DeleteVersion(delete) if original.is_delete_marker() => {
                delete.precondition = precondition
            }
            _ => {
                let copy = VersionRecord {
                    lock: original.lock,
                    ..VersionRecord::default()
                };
                command = put_empty(copy, precondition);
            }
        }
        self.run(command);
        let tags = VersionChange::Tags(original.tags.clone().unwrap_or_default());
        self.edit(original.known_id(), tags, Some(original.tagged_ms));
        if let Some(is_held) = original.lock.and_then(|lock| lock.legal_hold) {
            let hold = VersionChange::LegalHold(is_held);
            self.edit(original.known_id(), hold, Some(original.hold_changed_ms));
        }
    }
}

/// Version 0.3 gave a slow copy an id six hours ahead, and refused the second of two if that had the lower id.
#[test]
fn slow_copies_keep_their_announced_ids_and_are_ordered_by_their_commits() {
    let mut world = site();
    let early = proposed(START_MS, 1);
    let late = proposed(START_MS + 1000, 2);
    world.at_ms += 60_000;
    assert_eq!(world.write(late, true), late);
    let quick = world.write(proposed(world.at_ms, 3), false);
    assert_eq!(world.write(early, true), early);
    let known_ids =
        |versions: Vec<VersionRecord>| Vec::from_iter(versions.iter().map(VersionRecord::known_id));
    assert_eq!(known_ids(world.listed(None)), [early, quick, late]);
    assert_eq!(known_ids(world.listed(Some(early))), [quick, late]);
    for version in world.listed(None) {
        assert_eq!(version.version_id.unix_ms(), world.at_ms);
        assert_eq!(
            world.find(version.version_id).is_some(),
            version.alias.is_none()
        );
    }
    for id in [late, early] {
        let outcome = world.run(delete("k", Selector::Id(id), 0));
        assert!(
            matches!(outcome, Outcome::Deleted { version_id: Some(deleted), .. } if deleted == id)
        );
    }
    assert_eq!(known_ids(world.listed(None)), [quick]);
}

/// Such an id is accepted, so that the key replicates after the upgrade, but it hides nothing that was written later.
#[test]
fn an_id_of_version_0_3_that_is_hours_ahead_hides_no_later_version() {
    let version = |id_ms, modified_ms| VersionRecord {
        version_id: proposed(id_ms, 1),
        modified_ms,
        ..VersionRecord::default()
    };
    let slow_copy = version(START_MS + DAY_MS / 4, START_MS - 1000);
    let mut world = site();
    let own = world.write(proposed(START_MS, 2), false);
    world.receive(&slow_copy);
    assert_eq!(world.listed(None)[0].version_id, own);

    let mut world = site();
    world.receive(&slow_copy);
    // The source has deleted the copy, and written the key again. It retries until the copy's id is in the past.
    world.at_ms += DAY_MS;
    world.receive(&version(START_MS, START_MS));
    assert_eq!(world.listed(None).len(), 1);
    let own = world.write(proposed(START_MS, 2), false);
    assert_eq!(world.listed(None)[0].version_id, own);
}

/// Each write within one millisecond used to move the key's ids on by a millisecond.
#[test]
fn the_ids_of_a_busy_key_stay_with_the_clock() {
    let mut world = site();
    for number in 0..100 {
        assert_eq!(
            world.write(proposed(START_MS, number), false).unix_ms(),
            START_MS
        );
    }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Put,
    /// A copy that has announced its id this many milliseconds ago.
    SlowCopy(u64),
    Delete,
    Tag,
    Hold(bool),
    Wait(u64),
    /// The lifecycle job of a site runs.
    Expire(usize),
    /// A site sends one of its versions, whether it serves the clients or not.
    Send(usize, prop::sample::Index),
    /// The clients move to the other site, which may lack the latest versions.
    Failover,
    /// They move after it has got everything.
    Failback,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => Just(Step::Put),
        2 => (5000..100_000u64).prop_map(Step::SlowCopy),
        1 => Just(Step::Delete),
        2 => Just(Step::Tag),
        3 => any::<bool>().prop_map(Step::Hold),
        2 => (1..100u64).prop_map(Step::Wait),
        2 => (1..40u64).prop_map(|days| Step::Wait(days * DAY_MS)),
        4 => (0..2usize).prop_map(Step::Expire),
        6 => (0..2usize, any::<prop::sample::Index>()).prop_map(|(site, index)| Step::Send(site, index)),
        1 => Just(Step::Failover),
        1 => Just(Step::Failback),
    ]
}

/// Two sites, and what their clients were told.
struct Sites {
    worlds: [World; 2],
    active: usize,
    /// The last write, unless a failover may have left it behind.
    last: Option<VersionRecord>,
    /// The versions under a legal hold, with the site that has acknowledged it.
    held: Vec<(usize, Bytes16)>,
}

impl Sites {
    fn wait(&mut self, milliseconds: u64) {
        for world in &mut self.worlds {
            world.at_ms += milliseconds;
        }
    }

    fn take(&mut self, step: Step, number: u64) {
        let world = &mut self.worlds[self.active];
        let now_ms = world.at_ms;
        let last_object = self
            .last
            .as_ref()
            .filter(|last| !last.is_delete_marker())
            .map(VersionRecord::known_id);
        match (step, last_object) {
            (Step::Put, _) => {
                let id = world.write(proposed(now_ms, number), false);
                self.last = world.find(id);
            }
            (Step::SlowCopy(age_ms), _) => {
                let id = world.write(proposed(now_ms - age_ms, number), true);
                self.last = world.find(id);
            }
            (Step::Delete, _) => {
                world.run(delete("k", Selector::Current(true), number));
                self.last = world.listed(None).into_iter().next();
            }
            (Step::Tag, Some(id)) => {
                let all = vec![Tag {
                    key: "step".into(),
                    value: number.to_string(),
                }];
                world.edit(id, VersionChange::Tags(Tags { all }), None);
                self.last = world.find(id);
            }
            (Step::Hold(is_held), _) => {
                let mut objects = world
                    .listed(None)
                    .into_iter()
                    .filter(|version| !version.is_delete_marker());
                if let Some(id) = objects.next().map(|version| version.known_id()) {
                    world.edit(id, VersionChange::LegalHold(is_held), None);
                    self.held.retain(|(_, held)| *held != id);
                    self.held.extend(is_held.then_some((self.active, id)));
                }
            }
            (Step::Tag, None) => {}
            (Step::Wait(milliseconds), _) => self.wait(milliseconds),
            (Step::Expire(site), _) => self.worlds[site].expire_all(number),
            (Step::Send(site, index), _) => {
                let versions = self.worlds[site].listed(None);
                if !versions.is_empty() {
                    self.worlds[1 - site].receive(index.get(&versions));
                }
            }
            (Step::Failover | Step::Failback, _) => {
                let versions = world.listed(None);
                self.active = 1 - self.active;
                // Moving takes longer than the clocks of the sites differ.
                self.wait(60_000);
                let world = &mut self.worlds[self.active];
                if matches!(step, Step::Failback) {
                    versions.iter().for_each(|version| world.receive(version));
                } else {
                    self.last = None;
                }
            }
        }
    }

    /// Checks that the last write is what the clients see, until it is due to expire.
    fn check(&self) {
        let world = &self.worlds[self.active];
        let is_young = |last: &&VersionRecord| {
            world.at_ms < last.modified_ms + u64::from(EXPIRY_DAYS) * DAY_MS
        };
        if let Some(last) = self.last.as_ref().filter(is_young) {
            let newest = &world.listed(None)[0];
            assert_eq!(newest.known_id(), last.known_id());
            assert_eq!(newest.tags, last.tags);
        }
        for (site, id) in &self.held {
            let lock = self.worlds[*site].find(*id).unwrap().lock.unwrap();
            assert_eq!(lock.legal_hold, Some(true));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// In version 0.3, a site that returned expired its outdated version, and that marker hid what the clients had
    /// written since.
    #[test]
    fn no_history_of_two_sites_hides_the_last_write(steps in prop::collection::vec(step(), 1..50)) {
        let mut sites = Sites { worlds: [site(), site()], active: 0, last: None, held: Vec::new() };
        for (number, step) in (1..).zip(steps) {
            sites.take(step, number);
            sites.check();
        }
    }
}
