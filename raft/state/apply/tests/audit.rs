//! Tests of the audit log: which commands it records, and how it keeps its limits.

use super::*;
use crate::state::audit::{Actor, AuditTotals, LIMIT_BYTES_MIN, Route};
use crate::state::generation::AUDIT_GENERATION;
use crate::state::record::{
    KeyPair, Lifecycle, LifecycleRule, PublicAccessBlock, Replication, ReplicationRule,
};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const SHARE_BYTES: u64 = LIMIT_BYTES_MIN / 16;

fn by_key(name: &str) -> Actor {
    Actor {
        route: Route::S3.into(),
        key: name.to_owned(),
        ..Actor::default()
    }
}

fn change_setting(setting: Setting) -> CommandKind {
    CommandKind::ChangeBucket(ChangeBucket {
        name: "b".into(),
        setting: Some(setting),
    })
}

fn change_key(name: &str, new: Option<KeyRecord>) -> CommandKind {
    CommandKind::ChangeKey(Box::new(ChangeKey {
        name: name.into(),
        old: None,
        new,
        revoked: Vec::new(),
    }))
}

fn create_admin(name: &str) -> CommandKind {
    let pair = KeyPair {
        access_key_id: format!("ID-{name}"),
        encrypted_secret: b"hidden".to_vec(),
        session_salt: b"hidden".to_vec(),
        ..KeyPair::default()
    };
    let record = KeyRecord {
        name: name.into(),
        is_admin: true,
        pairs: vec![pair],
        ..KeyRecord::default()
    };
    change_key(name, Some(record))
}

fn record_of(kind: &CommandKind) -> Option<AuditRecord> {
    AuditRecord::of(kind, Actor::default(), "n1".into())
}

impl World {
    /// Creates a world with bucket `b`, and the smallest audit log.
    fn with_small_audit_log() -> World {
        let mut world = World::with_bucket(Versioning::Unversioned);
        world.run(CommandKind::ChangeSettings(Box::new(ChangeSettings {
            audit_limit_bytes: Some(LIMIT_BYTES_MIN),
            ..ChangeSettings::default()
        })));
        world
    }

    /// Executes a command with the record that its proposer would attach.
    fn run_as(&mut self, actor: &Actor, kind: CommandKind) -> Outcome {
        let record = AuditRecord::of(&kind, actor.clone(), "n1".into());
        let command = Command {
            audit: record.map(Box::new),
            ..Command::new([0; 16], kind)
        };

        let snapshot = self.kv.snapshot();
        let mut transaction = self.applier.begin(&snapshot);
        transaction.begin_entry(Stamp::at(self.at_ms)).unwrap();
        let outcome = transaction.apply(command, &mut self.changes).unwrap();
        self.kv.write(transaction.finish()).unwrap();
        outcome.unwrap()
    }

    /// Changes a policy of about this size until that is refused, or 200 times. Returns the number of changes.
    fn flood(&mut self, actor: &Actor, size_bytes: usize) -> usize {
        for count in 0..200 {
            let policy = format!("{}{}{count:0size_bytes$}", actor.key, self.at_ms);
            let outcome = self.run_as(actor, change_setting(Setting::Policy(policy)));
            if outcome != Outcome::Done {
                assert_eq!(outcome, Outcome::TooManyChanges);
                return count;
            }
        }
        200
    }

    /// Returns the records of an account, after checking that the log's size is known and within its limit.
    fn audit_records(&self, account: &str) -> Vec<AuditRecord> {
        let mut records = Vec::new();
        let mut size_bytes = 0;
        for (row, value) in self.all_rows() {
            if row[0] == key::TAG_AUDIT {
                size_bytes += (row.len() + value.len()) as u64;
            }
            if row.starts_with(b"ar") {
                records.push(AuditRecord::from_row(&value).unwrap());
            }
        }

        let totals = crate::state::read::record(&self.kv.snapshot(), key::AUDIT_TOTALS);
        let totals: AuditTotals = totals.unwrap().unwrap_or_default();
        assert!(size_bytes <= totals.size_bytes && totals.size_bytes <= LIMIT_BYTES_MIN);
        assert!(totals.size_bytes - size_bytes <= 48 * records.len() as u64);

        records.retain(|record| record.actor.account() == account);
        records
    }
}

#[test]
fn a_record_is_stored_exactly_if_its_command_has_changed_something() {
    let mut world = World::with_small_audit_log();
    let app = by_key("app");
    let public = || change_setting(Setting::Policy(r#"{ "a \" b\\": "*" }"#.into()));
    let stale = Authority {
        bucket: Some(id(9)),
        ..Authority::default()
    };

    let outcome = world.run_as(&app, public().under(stale));
    assert!(matches!(outcome, Outcome::Stale(_)));
    assert_ne!(
        world.run_as(&app, change_key("absent", None)),
        Outcome::Done
    );
    world.run_as(&app, change_setting(Setting::DeleteFence(id(1))));
    world.run_as(&app, put("k", 1, None));
    assert_eq!(world.audit_records("app"), []);

    assert_eq!(world.run_as(&app, public()), Outcome::Done);
    assert_eq!(world.run_as(&app, public()), Outcome::Done);
    let [record] = &world.audit_records("app")[..] else {
        panic!("the repetition has changed nothing");
    };
    assert_eq!(record.action, "change the policy of the bucket b");
    assert_eq!(record.details, r#"{"policy":{"a \" b\\":"*"}}"#);
    assert_eq!((record.at_ms, &record.actor), (world.at_ms, &app));
}

#[test]
fn a_flooding_key_is_slowed_down_and_keeps_its_first_record_for_a_day() {
    let mut world = World::with_small_audit_log();
    let thief = by_key("thief");
    world.run_as(&by_key("other"), create_admin("victim"));
    world.run_as(&thief, create_admin("backdoor"));
    let has_first = |world: &World| world.audit_records("thief")[0].action.contains("backdoor");

    assert!((20..32).contains(&world.flood(&thief, 1000)));
    assert!(world.flood(&by_key("bystander"), 1000) >= 20);
    for _ in 0..24 {
        world.at_ms += DAY_MS / 24;
        assert!(world.flood(&thief, 1000) <= 2);
        assert!(has_first(&world));
    }

    // Later it loses its own records, and only those.
    for _ in 0..40 {
        world.at_ms += DAY_MS;
        world.flood(&thief, 1000);
    }
    assert!(!has_first(&world));
    assert!(world.audit_records("thief").len() as u64 <= SHARE_BYTES / 1000);
    assert_eq!(world.audit_records("other").len(), 1);
}

#[test]
fn any_number_of_buckets_can_be_created_and_deleted_without_pushing_out_another_record() {
    let mut world = World::with_small_audit_log();
    let key = by_key("suite");
    assert_eq!(world.run_as(&key, create_admin("backdoor")), Outcome::Done);

    // The deletion of a bucket that another has created is not routine.
    let delete_old = CommandKind::DeleteBucket(DeleteBucket {
        name: "b".into(),
        ..DeleteBucket::default()
    });
    assert_eq!(world.run_as(&key, delete_old), Outcome::Done);

    let create = CommandKind::CreateBucket(CreateBucket {
        name: "n".repeat(255),
        ..CreateBucket::default()
    });
    let delete = CommandKind::DeleteBucket(DeleteBucket {
        name: "n".repeat(255),
        ..DeleteBucket::default()
    });
    for command in [create, delete].into_iter().cycle().take(300) {
        world.at_ms += 1;
        assert_eq!(world.run_as(&key, command), Outcome::Done);
    }

    let records = world.audit_records("suite");
    assert!(records.len() < 300, "the share has overflowed");
    assert!(records[0].action.contains("backdoor"));
    assert!(records[1].action.contains("the bucket b"));
}

#[test]
fn neither_a_revocation_nor_an_operator_on_a_node_is_ever_refused() {
    let mut world = World::with_small_audit_log();
    let root = by_key("root");
    let name = "n".repeat(64);
    world.run_as(&root, create_admin(&name));
    for size_bytes in [1000, 1] {
        world.flood(&root, size_bytes);
    }
    let before = world.audit_records("root");

    assert_eq!(
        world.run_as(&root, create_admin("new")),
        Outcome::TooManyChanges
    );
    assert_eq!(world.run_as(&root, change_key(&name, None)), Outcome::Done);
    let after = world.audit_records("root");
    assert_eq!(after[..after.len() - 1], before);
    assert!(after[after.len() - 1].action.starts_with("revoke"));

    let block_all = PublicAccessBlock {
        block_acls: true,
        ignore_acls: true,
        block_policy: true,
        restrict_policy: true,
    };
    let outcome = world.run_as(&root, change_setting(Setting::PublicAccessBlock(block_all)));
    assert_eq!(outcome, Outcome::Done);
    let after = world.audit_records("root");

    let operator = Actor {
        route: Route::Node.into(),
        ..Actor::default()
    };
    assert_eq!(world.flood(&operator, 1000), 200);
    assert_eq!(world.audit_records("root"), after);
}

#[test]
fn a_full_log_takes_from_the_largest_accounts_and_later_from_the_oldest() {
    let fill = |world: &mut World, keys: std::ops::Range<u32>, has_cache: bool| {
        for number in keys {
            world.flood(&by_key(&format!("key-{number}")), 10_000);
            if !has_cache {
                world.applier.reset();
            }
        }
    };
    let run = |has_cache| {
        let mut world = World::with_small_audit_log();
        world.run_as(&by_key("quiet"), create_admin("first"));

        fill(&mut world, 0..80, has_cache);
        assert_eq!(world.audit_records("quiet").len(), 1);
        assert!(!world.audit_records("key-0").is_empty());

        world.at_ms += 91 * DAY_MS;
        fill(&mut world, 80..90, has_cache);
        assert_eq!(world.audit_records("quiet"), []);
        assert_eq!(world.audit_records("key-80").len(), 3);
        world.all_rows()
    };

    // A node that has restarted must remove the same records.
    assert!(run(true) == run(false));
}

#[test]
fn a_record_shows_a_grant_but_no_secret() {
    let details = |kind| record_of(&kind).unwrap().details;
    assert_eq!(
        details(create_admin("app")),
        r#"{"is_admin":true,"sets_secret":true,"is_disabled":false,"access_key_ids":["ID-app"]}"#
    );
    assert_eq!(
        details(change_setting(Setting::Grants(0x21))),
        r#"{"is_private":false,"grants":["AllUsers:READ","AuthenticatedUsers:WRITE"]}"#
    );
}

#[test]
fn padding_does_not_hide_an_expiry() {
    let rule = |days| LifecycleRule {
        id: "x".repeat(1000),
        is_enabled: true,
        days: Some(days),
        ..LifecycleRule::default()
    };
    let lifecycle = Lifecycle {
        rules: (1..=1000).rev().map(rule).collect(),
        ..Lifecycle::default()
    };

    let change = change_setting(Setting::Lifecycle(lifecycle));
    let details = record_of(&change).unwrap().details;
    assert!(details.starts_with(r#"{"count":1000,"expiry_days_min":1,"#));
    assert!(details.ends_with("..."));

    let mut world = World::with_small_audit_log();
    assert_eq!(world.run_as(&by_key("app"), change), Outcome::Done);
}

#[test]
fn padding_does_not_hide_where_replicas_go() {
    let rule = |bucket: &str| ReplicationRule {
        prefix: "x".repeat(1000),
        target: "site".into(),
        bucket: bucket.into(),
        ..ReplicationRule::default()
    };
    let mut rules = vec![rule("backup"); 30];
    rules.push(rule("thief"));

    let replication = Replication {
        rules,
        ..Replication::default()
    };
    let change = change_setting(Setting::Replication(replication));
    let details = record_of(&change).unwrap().details;
    assert!(details.contains("site/thief") && details.ends_with("..."));
}

#[test]
fn a_command_with_a_record_waits_for_the_upgrade() {
    let kind = create_admin("app");
    let mut command = Command::new([0; 16], kind.clone());
    assert!(command.generation() < Some(AUDIT_GENERATION));

    command.audit = record_of(&kind).map(Box::new);
    assert_eq!(command.generation(), Some(AUDIT_GENERATION));
}

#[test]
fn the_bytes_of_an_audited_command_are_frozen() {
    let record = AuditRecord {
        id: 1,
        at_ms: 2,
        actor: Actor {
            route: Route::Console.into(),
            key: "k".into(),
            person: "p".into(),
            address: "a".into(),
            is_session: false,
        },
        node: "n".into(),
        action: "x".into(),
        details: "d".into(),
        error: "e".into(),
        is_revocation: true,
        is_routine: false,
    };
    let command = Command {
        audit: Some(Box::new(record)),
        ..Command::new([0; 16], CommandKind::RecordOperation(Box::default()))
    };
    assert_eq!(
        hex::encode(prost::Message::encode_to_vec(&command)),
        "0a00221f080110021a0b080212016b1a017022016122016e2a01783201643a01654001aa0400"
    );
}
