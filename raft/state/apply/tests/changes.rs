//! Tests of the change log, its consumers and their targets.

use prost::Message;

use super::*;
use crate::limits::LIFECYCLE_DAY_MS as DAY_MS;
use crate::state::changes::read::{self, ReplicationStatus};
use crate::state::record::*;

const OWNER: Owner = Owner { node: 1, claim: 7 };

fn add_target(name: &str, server: TargetServer) -> CommandKind {
    let new = TargetRecord {
        name: name.into(),
        server: Some(server),
        ..TargetRecord::default()
    };
    CommandKind::ChangeTarget(Box::new(ChangeTarget {
        name: name.into(),
        revision: None,
        new: Some(new),
    }))
}

fn setting(setting: Setting) -> CommandKind {
    CommandKind::ChangeBucket(ChangeBucket {
        name: "b".into(),
        setting: Some(setting),
    })
}

/// Sets one rule for each prefix, for all kinds of events.
fn notify(target: &str, prefixes: &[&str]) -> CommandKind {
    let rule = |prefix: &&str| NotificationRule {
        id: format!("rule-{prefix}"),
        target: target.into(),
        kinds: u32::MAX,
        prefix: (*prefix).into(),
        ..NotificationRule::default()
    };
    let rules = prefixes.iter().map(rule).collect();
    setting(Setting::Notifications(Notifications { rules }))
}

fn replicate(rule: ReplicationRule) -> CommandKind {
    let rule = ReplicationRule {
        is_enabled: true,
        target: "site".into(),
        ..rule
    };
    setting(Setting::Replication(Replication {
        role: String::new(),
        rules: vec![rule],
    }))
}

fn watch(lease_ms: u64) -> CommandKind {
    CommandKind::WatchBucket(WatchBucket {
        bucket: "b".into(),
        lease_ms,
        is_resumable: true,
    })
}

impl World {
    /// Bucket `b` with versioning, and the targets `hook` and `site`.
    fn with_targets() -> World {
        let mut world = World::new();
        let member = MemberRecord {
            generation: 8,
            ..MemberRecord::default()
        };
        world.start(1, member);
        world.set_bucket("b", Versioning::Enabled);
        world.done(add_target(
            "hook",
            TargetServer::Webhook(WebhookServer::default()),
        ));
        world.done(add_target("site", TargetServer::S3(S3Server::default())));
        world
    }

    #[track_caller]
    fn done(&mut self, kind: CommandKind) {
        assert_eq!(self.run(kind), Outcome::Done);
    }

    fn log(&self) -> Option<ChangeLog> {
        read::change_log(&self.kv.snapshot(), "b").unwrap()
    }

    fn events(&self) -> Vec<(u64, EventRecord)> {
        let log = self.log().unwrap();
        assert_eq!(self.rows(key::TAG_EVENT) as u64, log.last - log.trimmed);
        read::events(&self.kv.snapshot(), "b", log.trimmed, log.last).unwrap()
    }

    fn kinds(&self) -> Vec<EventKind> {
        self.events()
            .iter()
            .map(|(_, event)| event.kind())
            .collect()
    }

    /// The bucket's latest consumer.
    fn consumer(&self) -> ConsumerRecord {
        let id = *self.log().unwrap().consumers.last().unwrap();
        read::consumer(&self.kv.snapshot(), id).unwrap().unwrap()
    }

    /// Claims the latest consumer, and saves it after a change.
    fn save(&mut self, change: impl FnOnce(&mut SaveConsumer)) {
        let ConsumerRecord {
            id,
            revision,
            progress,
            ..
        } = self.consumer();
        self.done(CommandKind::ClaimConsumer(ClaimConsumer {
            id,
            revision,
            owner: OWNER,
        }));
        let mut save = SaveConsumer {
            id,
            owner: OWNER,
            progress,
            ..SaveConsumer::default()
        };
        change(&mut save);
        self.done(CommandKind::SaveConsumer(Box::new(save)));
    }

    fn trim(&mut self) {
        self.done(CommandKind::TrimLog(TrimLog {
            bucket: "b".into(),
            through: u64::MAX,
        }));
    }

    fn status(&self, key: &str) -> Option<ReplicationStatus> {
        let rows = self.kv.snapshot();
        let bucket = crate::state::read::bucket(&rows, "b").unwrap().unwrap();
        let version = crate::state::read::newest_row(&rows, Name::new("b", key).unwrap());
        read::replication_status(&rows, &bucket, key, &version.unwrap().unwrap()).unwrap()
    }

    fn remove_target(&mut self, name: &str) -> Outcome {
        let targets = read::targets(&self.kv.snapshot()).unwrap();
        let target = targets.iter().find(|target| target.name == name).unwrap();
        self.run(CommandKind::ChangeTarget(Box::new(ChangeTarget {
            name: name.into(),
            revision: Some(target.revision),
            new: None,
        })))
    }
}

#[test]
fn only_the_executed_changes_that_a_rule_matches_at_that_moment_are_logged() {
    let mut world = World::with_targets();
    world.put("a", 1);
    assert_eq!((world.log(), world.rows(key::TAG_EVENT)), (None, 0));
    world.done(notify("hook", &["a", "ab"]));
    let unless_present = Precondition {
        if_none_match_any: true,
        ..Precondition::default()
    };
    world.run_all(vec![
        put("ab", 2, None),
        put("z", 3, None),
        put("a", 4, Some(unless_present)),
        delete("a", Selector::Id(id(99)), 0),
        delete("a", Selector::Current(true), 5),
        delete("a", Selector::Id(id(5)), 0),
        notify("hook", &["z"]),
        put("a", 6, None),
        put("z", 7, None),
        delete("z", Selector::Id(id(3)), 0),
    ]);
    let mut lines = Vec::new();
    for (sequence, event) in world.events() {
        let [recipient] = &event.recipients[..] else {
            panic!("{event:?} has not exactly one recipient");
        };
        let uncovered = event.uncovered.map(|version| version.version_id);
        lines.push((
            sequence,
            event.kind(),
            event.version.version_id,
            uncovered,
            event.is_noncurrent,
        ));
        assert_eq!(recipient.rule_id, format!("rule-{}", &event.key[..1]));
    }
    let expected = [
        (1, EventKind::Put, id(2), None, false),
        (2, EventKind::DeleteMarker, id(5), None, false),
        (3, EventKind::Delete, id(5), Some(id(1)), false),
        (4, EventKind::Put, id(7), None, false),
        (5, EventKind::Delete, id(3), None, true),
    ];
    assert_eq!(lines, expected);
}

#[test]
fn a_consumer_keeps_its_events_beyond_its_bucket_and_numbers_never_repeat() {
    let mut world = World::with_targets();
    world.done(notify("hook", &[""]));
    world.put("k", 1);
    world.run(delete("k", Selector::Id(id(1)), 0));
    world.done(CommandKind::DeleteBucket(DeleteBucket {
        name: "b".into(),
        ..DeleteBucket::default()
    }));
    world.trim();
    assert_eq!(world.kinds(), [EventKind::Put, EventKind::Delete]);
    assert_eq!(
        world.remove_target("hook"),
        Outcome::TargetRefused(TargetRefusal::InUse)
    );
    world.save(|save| save.progress.cursor = 1);
    world.trim();
    assert_eq!(world.kinds(), [EventKind::Delete]);
    world.save(|save| save.progress.cursor = 2);
    world.trim();
    assert_eq!((world.log(), world.rows(key::TAG_EVENT)), (None, 0));
    assert_eq!(world.remove_target("hook"), Outcome::Done);

    world.set_bucket("b", Versioning::Enabled);
    world.done(watch(1));
    assert_eq!(world.events()[0].0, 3);
}

#[test]
fn a_full_log_drops_its_oldest_events_and_refuses_no_write() {
    let mut world = World::with_targets();
    world.done(notify("hook", &[""]));
    for number in 1..=10 {
        if number == 7 {
            let limit = ChangeSettings {
                change_log_limit: Some(3),
                ..ChangeSettings::default()
            };
            world.done(CommandKind::ChangeSettings(Box::new(limit)));
        }
        written(&world.put("k", number));
    }
    let sequences: Vec<u64> = world
        .events()
        .iter()
        .map(|(sequence, _)| *sequence)
        .collect();
    assert_eq!(sequences, [8, 9, 10]);
    assert_eq!(world.consumer().progress.cursor, 0);
}

#[test]
fn a_cursor_does_not_survive_a_time_in_which_nothing_was_logged() {
    let mut world = World::with_targets();
    world.done(notify("hook", &["other"]));
    world.done(watch(100));
    world.put("k", 1);
    let cursor = world.log().unwrap().last;
    world.trim();
    assert!(world.log().unwrap().is_complete_after(cursor));
    world.at_ms += 100;
    world.trim();
    world.put("k", 2);
    assert_eq!(world.log().unwrap().last, cursor);
    world.done(watch(100));
    assert!(!world.log().unwrap().is_complete_after(cursor));
}

#[test]
fn only_the_latest_claim_can_save() {
    let mut world = World::with_targets();
    world.done(notify("hook", &[""]));
    let ConsumerRecord { id, revision, .. } = world.consumer();
    world.save(|_| ());
    let other = Owner { node: 2, claim: 8 };
    let claim = |revision| {
        CommandKind::ClaimConsumer(ClaimConsumer {
            id,
            revision,
            owner: other,
        })
    };
    assert_eq!(world.run(claim(revision)), Outcome::RecordChanged);
    world.done(claim(world.consumer().revision));
    let save = |owner| {
        CommandKind::SaveConsumer(Box::new(SaveConsumer {
            id,
            owner,
            ..SaveConsumer::default()
        }))
    };
    assert_eq!(world.run(save(OWNER)), Outcome::RecordChanged);
    world.done(save(other));
    world.done(CommandKind::SteerConsumer(SteerConsumer {
        id,
        steering: Steering::Discard.into(),
    }));
    assert_eq!(world.run(save(other)), Outcome::RecordChanged);
}

#[test]
fn rules_need_a_target_of_their_kind_and_replication_needs_versioning() {
    let mut world = World::with_targets();
    let before = world.all_rows();
    assert_eq!(
        world.run(notify("none", &[""])),
        Outcome::TargetRefused(TargetRefusal::NotFound)
    );
    assert_eq!(
        world.run(notify("site", &[""])),
        Outcome::TargetRefused(TargetRefusal::WrongKind)
    );
    assert_eq!(world.all_rows(), before);
    let suspend = || change_versioning("b", Versioning::Suspended);
    world.done(replicate(ReplicationRule::default()));
    assert_eq!(world.run(suspend()), Outcome::ReplicationNeedsVersioning);
    world.done(setting(Setting::Replication(Replication::default())));
    world.done(suspend());
    assert_eq!(
        world.run(replicate(ReplicationRule::default())),
        Outcome::ReplicationNeedsVersioning
    );
}

#[test]
fn markers_and_deletes_reach_a_replica_only_if_its_rule_asks() {
    for (copies_markers, deletes_versions, expected) in [
        (false, false, &[EventKind::Put][..]),
        (true, false, &[EventKind::Put, EventKind::DeleteMarker]),
        (false, true, &[EventKind::Put, EventKind::Delete]),
    ] {
        let mut world = World::with_targets();
        world.done(replicate(ReplicationRule {
            copies_markers,
            deletes_versions,
            ..ReplicationRule::default()
        }));
        world.put("k", 1);
        world.run(delete("k", Selector::Current(true), 2));
        world.run(delete("k", Selector::Id(id(1)), 0));
        assert_eq!(world.kinds(), expected);
    }
}

#[test]
fn a_version_is_pending_and_does_not_expire_until_it_is_copied() {
    let mut world = World::with_targets();
    let rule = LifecycleRule {
        is_enabled: true,
        days: Some(1),
        ..LifecycleRule::default()
    };
    world.done(setting(Setting::Lifecycle(Lifecycle {
        rules: vec![rule],
        ..Lifecycle::default()
    })));
    world.put("old", 1);
    assert_eq!(world.status("old"), None);
    world.done(replicate(ReplicationRule::default()));
    let version = VersionSummary::from(written(&world.put("new", 2)));
    world.at_ms = 3 * DAY_MS;
    let expire = CommandKind::Expire(Box::new(Expire {
        bucket: "b".into(),
        key: "new".into(),
        id: id(2),
        was_current: true,
        marker_version_id: id(3),
        seen_ms: world.at_ms,
        ..Expire::default()
    }));
    let deferred = |state: DeferredState, sequence| DeferredRecord {
        key: "new".into(),
        version,
        state: state.into(),
        sequence,
        ..DeferredRecord::default()
    };
    let is_held = |world: &mut World, status| {
        assert_eq!(world.status("new"), Some(status));
        assert_eq!(world.run(expire.clone()), Outcome::NotExpired);
    };
    assert_eq!(world.status("old"), Some(ReplicationStatus::Pending));
    world.save(|save| save.progress.scan = None);
    assert_eq!(world.status("old"), Some(ReplicationStatus::Completed));
    is_held(&mut world, ReplicationStatus::Pending);
    world.save(|save| {
        save.progress.cursor = 1;
        save.deferred.push(deferred(DeferredState::Waiting, 1));
    });
    is_held(&mut world, ReplicationStatus::Pending);
    world.save(|save| {
        save.resolved.push(deferred(DeferredState::Waiting, 1));
        save.deferred.push(deferred(DeferredState::Failed, 1));
    });
    // The success of an earlier change does not resolve a later one.
    world.save(|save| save.resolved.push(deferred(DeferredState::Failed, 0)));
    is_held(&mut world, ReplicationStatus::Failed);
    assert_eq!((world.consumer().waiting, world.consumer().failed), (0, 1));
    world.save(|save| save.resolved.push(deferred(DeferredState::Failed, 1)));
    assert_eq!(world.rows(key::TAG_DEFERRED), 0);
    world.done(expire.clone());
}

#[test]
fn rows_of_notifications_and_filters_with_readings_wait_for_the_upgrade() {
    let record = DeferredRecord {
        event: Some(Box::default()),
        ..DeferredRecord::default()
    };
    let save = SaveConsumer {
        deferred: vec![record],
        ..SaveConsumer::default()
    };
    assert_eq!(CommandKind::SaveConsumer(Box::new(save)).generation(), 9);
    let rules = vec![NotificationRule {
        suffix_readings: vec![String::new()],
        ..NotificationRule::default()
    }];
    let command = setting(Setting::Notifications(Notifications { rules }));
    assert_eq!(command.generation(), 9);
    assert_eq!(notify("hook", &["k"]).generation(), 8);
}

#[test]
fn the_bytes_of_the_change_log_are_frozen() {
    let mut world = World::with_targets();
    world.done(notify("hook", &["k"]));
    world.done(replicate(ReplicationRule::default()));
    world.done(watch(5));
    let requester = Requester {
        principal: "p".into(),
        address: "a".into(),
        request_id: "r".into(),
        creation: EventKind::Copy.into(),
    };
    let bucket = crate::state::read::bucket(&world.kv.snapshot(), "b")
        .unwrap()
        .unwrap();
    let authority = Authority {
        bucket: bucket.access_version,
        requester: Some(Box::new(requester)),
        ..Authority::default()
    };
    world.run(put("k", 1, None).under(authority));
    assert_eq!(world.kinds(), [EventKind::Blank, EventKind::Copy]);
    let deferred = DeferredRecord {
        key: "k".into(),
        sequence: 2,
        ..DeferredRecord::default()
    };
    world.save(|save| save.deferred.push(deferred));
    let mut lines = String::new();
    for (row, value) in world.all_rows() {
        let prefixes: [&[u8]; 6] = [b"b", b"l", b"r", b"schange", b"sconsumer", b"starget"];
        if prefixes.iter().any(|prefix| row.starts_with(prefix)) {
            key::decode(&row).unwrap();
            lines += &format!("{} {}\n", row.escape_ascii(), hex::encode(value));
        }
    }
    for kind in [
        add_target("t", TargetServer::Kafka(KafkaServer::default())),
        watch(5),
        CommandKind::TrimLog(TrimLog {
            bucket: "b".into(),
            through: 1,
        }),
        CommandKind::ClaimConsumer(ClaimConsumer {
            id: 1,
            revision: 2,
            owner: OWNER,
        }),
        CommandKind::SaveConsumer(Box::default()),
        CommandKind::SteerConsumer(SteerConsumer {
            id: 1,
            steering: Steering::Verify.into(),
        }),
    ] {
        lines += &format!(
            "{}\n",
            hex::encode(Command::new([0; 16], kind).encode_to_vec())
        );
    }
    assert_eq!(lines, include_str!("changes.golden"), "\n{lines}");
}
