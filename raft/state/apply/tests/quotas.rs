//! Tests of what counts towards a quota, and of the quotas of tenants and folders.

use proptest::prelude::*;

use super::views::{expire, next_second, set_history, tag};
use super::*;
use crate::limits::QUOTA_PREFIXES_MAX;
use crate::state::catalog::usage::prefix;
use crate::state::generation::{GENERATION, QUOTA_GENERATION};
use crate::state::read;
use crate::state::record::{
    FREE_METADATA_BYTES, PlainSetting, PrefixRecord, QuotaPrefix, Tag, Tags, Usage, UsageRecord,
};

const TENANT: &str = "b*";
const FOLDER: &str = "b/in/";
const KEYS: [&str; 5] = ["a", "in", "in/1", "in/2/", "in0"];

fn start(world: &mut World, generation: u32) {
    let member = MemberRecord {
        generation,
        drives: vec![DriveRecord::default()],
        ..MemberRecord::default()
    };
    world.start(1, member);
}

fn with_versioned_bucket(generation: u32) -> World {
    let mut world = World::new();
    start(&mut world, generation);
    world.run(create_bucket("b"));
    world.run(change_versioning("b", Versioning::Enabled));
    world
}

fn create_bucket(name: &str) -> CommandKind {
    CommandKind::CreateBucket(CreateBucket {
        name: name.into(),
        ..CreateBucket::default()
    })
}

fn limit_bucket(bytes: u64, objects: u64) -> CommandKind {
    CommandKind::ChangeUsage(ChangeUsage {
        bucket: "b".into(),
        quota_bytes: Some(bytes),
        quota_objects: Some(objects),
        ..ChangeUsage::default()
    })
}

fn change_prefix(prefix: &str, change: impl FnOnce(&mut ChangePrefix)) -> CommandKind {
    let mut command = ChangePrefix {
        prefix: prefix.into(),
        ..ChangePrefix::default()
    };
    change(&mut command);
    CommandKind::ChangePrefix(command)
}

fn track(prefix: &str) -> CommandKind {
    change_prefix(prefix, |_| {})
}

fn marker(key: &str, number: u64) -> CommandKind {
    delete(key, Selector::Current(true), number)
}

fn create_upload(key: &str, number: u64) -> CommandKind {
    let upload = UploadRecord {
        upload_id: id(number),
        bucket: "b".into(),
        key: key.into(),
        ..UploadRecord::default()
    };
    CommandKind::CreateUpload(Box::new(CreateUpload { upload }))
}

fn put_part(key: &str, upload: u64, number: u64) -> CommandKind {
    let part = PartRecord {
        number: 1,
        blob: version(number).blobs.remove(0),
        size: 10,
        ..PartRecord::default()
    };
    CommandKind::PutPart(Box::new(PutPart {
        bucket: "b".into(),
        key: key.into(),
        upload_id: id(upload),
        part,
    }))
}

fn complete(key: &str, upload: u64, number: u64) -> CommandKind {
    let part = CompletedPart {
        number: 1,
        ..CompletedPart::default()
    };
    CommandKind::CompleteUpload(Box::new(CompleteUpload {
        bucket: "b".into(),
        key: key.into(),
        upload_id: id(upload),
        parts: vec![part],
        version_id: id(number),
        ..CompleteUpload::default()
    }))
}

fn watch() -> CommandKind {
    CommandKind::WatchBucket(WatchBucket {
        bucket: "b".into(),
        lease_ms: 1 << 40,
        is_resumable: false,
    })
}

fn trim() -> CommandKind {
    CommandKind::TrimLog(TrimLog {
        bucket: "b".into(),
        through: u64::MAX,
    })
}

fn tag_bucket(bytes: usize) -> CommandKind {
    let tag = Tag {
        key: "t".into(),
        value: "v".repeat(bytes),
    };
    CommandKind::ChangeBucket(ChangeBucket {
        name: "b".into(),
        setting: Some(Setting::Plain(
            PlainSetting::Tags(Tags { all: vec![tag] }).into(),
        )),
    })
}

fn record(world: &World, prefix: &str) -> Option<PrefixRecord> {
    let row = QuotaPrefix::parse(prefix).unwrap().row();
    read::record(&world.kv.snapshot(), &row).unwrap()
}

fn bucket_record(world: &World) -> UsageRecord {
    let record = read::record(&world.kv.snapshot(), &key::usage("b"));
    record.unwrap().unwrap_or_default()
}

/// Sums the charges of the rows that begin with one of `starts`.
fn recount(world: &World, starts: &[Vec<u8>]) -> Usage {
    let mut sum = Usage::default();
    for (row, value) in world.all_rows() {
        if starts.iter().any(|start| row.starts_with(start)) {
            sum = sum + Usage::of_row(&row, &value).unwrap();
        }
    }
    sum
}

fn recount_bucket(world: &World) -> Usage {
    recount(world, &[b"vb\0".to_vec(), b"ub\0".to_vec()])
}

fn recount_prefix(world: &World, prefix: &str) -> Usage {
    recount(world, &QuotaPrefix::parse(prefix).unwrap().charged_rows())
}

/// Returns the command that the counting job would commit for the present rows.
fn count(world: &World, prefix: &str) -> CommandKind {
    let tracked = record(world, prefix).unwrap();
    CommandKind::CountPrefix(Box::new(CountPrefix {
        prefix: prefix.into(),
        id: tracked.id,
        initial: recount_prefix(world, prefix) - tracked.usage,
    }))
}

fn is_refused(world: &mut World, command: CommandKind) -> bool {
    let history_refusal = Outcome::HistoryRefused(HistoryRefusal::QuotaFull);
    [Outcome::QuotaExceeded, history_refusal].contains(&world.run(command))
}

/// Regression: neither counted, so a key with a small quota could fill the disk of the metadata.
#[test]
fn delete_markers_and_uploads_count_as_objects() {
    let mut world = with_versioned_bucket(GENERATION);
    world.run(limit_bucket(0, 3));
    assert!(!is_refused(&mut world, marker("never", 1)));
    assert!(!is_refused(&mut world, create_upload("k", 2)));
    assert!(!is_refused(&mut world, put("object", 3, None)));

    assert!(is_refused(&mut world, marker("absent", 4)));
    assert!(is_refused(&mut world, marker("never", 5)));
    assert!(is_refused(&mut world, create_upload("k", 6)));

    // A full bucket can still finish its upload, and delete each object once.
    assert!(!is_refused(&mut world, put_part("k", 2, 7)));
    written(&world.run(complete("k", 2, 8)));
    assert!(!is_refused(&mut world, marker("object", 9)));
    assert!(is_refused(&mut world, marker("object", 10)));
}

/// Regression: each round added a marker, because its PUT replaced the null version and so added nothing.
#[test]
fn suspending_and_enabling_versioning_earns_no_further_markers() {
    let mut world = with_versioned_bucket(GENERATION);
    world.run(limit_bucket(0, 3));
    for round in 1..20 {
        world.run(change_versioning("b", Versioning::Suspended));
        if round % 2 == 0 {
            world.run(marker("k", 10 * round));
        }
        world.put("k", 10 * round + 1);
        world.run(change_versioning("b", Versioning::Enabled));
        world.run(marker("k", 10 * round + 2));
    }
    assert!(bucket_record(&world).usage.charged_objects() <= 4);
}

#[test]
fn a_replicated_marker_below_an_object_is_not_taken_for_its_deletion() {
    let mut world = with_versioned_bucket(GENERATION);
    world.run(limit_bucket(0, 1));
    world.put("k", 50);

    let mut command = marker("k", 1);
    if let CommandKind::DeleteVersion(delete) = &mut command {
        let import = Import {
            replica_id: Some(id(1)),
            ..Import::default()
        };
        delete.precondition = Some(Precondition {
            import: Some(import.into()),
            ..Precondition::default()
        });
    }
    assert!(is_refused(&mut world, command));
}

#[test]
fn metadata_counts_as_bytes_beyond_its_free_part() {
    let mut world = with_versioned_bucket(GENERATION);
    world.run(limit_bucket(20, 0));
    written(&world.put("k", 1));

    let long_key = "k".repeat(1000);
    let outcomes = world.run_all((2..1500).map(|n| marker(&long_key, n)).collect());
    assert_eq!(outcomes.last(), Some(&Outcome::QuotaExceeded));
    let metadata_bytes = bucket_record(&world).usage.metadata_bytes;
    assert!((FREE_METADATA_BYTES - 1200..=FREE_METADATA_BYTES + 10).contains(&metadata_bytes));

    let mut retag = tag("k");
    if let CommandKind::ChangeVersion(change) = &mut retag
        && let Some(VersionChange::Tags(tags)) = &mut change.change
    {
        tags.all[0].value = "v".repeat(2000);
    }
    assert!(is_refused(&mut world, retag));
}

#[test]
fn the_rows_of_an_upgraded_bucket_are_counted_once_and_not_before_the_upgrade() {
    let mut world = with_versioned_bucket(QUOTA_GENERATION - 1);
    world.run(limit_bucket(0, 1));
    world.run_all(vec![put("k", 1, None), marker("a", 2), marker("b", 3)]);
    assert_eq!(world.run(create_upload("k", 4)), Outcome::Done);
    assert_eq!(
        bucket_record(&world).usage,
        recount_bucket(&world).data_only()
    );

    start(&mut world, QUOTA_GENERATION);
    world.run(delete("a", Selector::Id(id(2)), 0));
    let initial = recount_bucket(&world) - bucket_record(&world).usage;
    let count = CommandKind::ChangeUsage(ChangeUsage {
        bucket: "b".into(),
        initial: Some(Box::new(initial)),
        has_metadata: true,
        ..ChangeUsage::default()
    });
    world.run_all(vec![count.clone(), count]);
    assert_eq!(bucket_record(&world).usage, recount_bucket(&world));
}

#[test]
fn a_write_must_fit_its_bucket_its_tenant_and_its_folder() {
    let mut world = with_versioned_bucket(GENERATION);
    world.run(change_prefix(FOLDER, |it| it.bytes = Some(10)));
    world.run(change_prefix(TENANT, |it| it.objects = Some(3)));

    let keys = ["in/1", "in/2", "in", "in0", "z"];
    let outcomes = world.run_all((1..).zip(keys).map(|(n, key)| put(key, n, None)).collect());
    let refused = outcomes.iter().map(|it| *it == Outcome::QuotaExceeded);
    assert_eq!(
        refused.collect::<Vec<_>>(),
        [false, true, false, false, true]
    );
}

#[test]
fn a_tenant_pays_for_its_buckets_and_their_settings() {
    let mut world = with_versioned_bucket(GENERATION);
    world.run(change_prefix(TENANT, |it| it.buckets = Some(2)));
    world.run(count(&world, TENANT));
    let refused = ["b2", "b3", "c"].map(|name| is_refused(&mut world, create_bucket(name)));
    assert_eq!(refused, [false, true, false]);

    world.run(change_prefix(TENANT, |it| it.buckets = Some(0)));
    world.run(change_prefix(TENANT, |it| it.bytes = Some(1)));
    world.run_all((0..100).map(|n| create_bucket(&format!("b-{n}"))).collect());
    assert_eq!(record(&world, TENANT).unwrap().usage.buckets, 32);
    assert!(!is_refused(&mut world, tag_bucket(1000)));
    assert!(is_refused(&mut world, tag_bucket(40_000)));
}

#[test]
fn a_full_history_stops_the_writes_of_its_folder_before_its_deletes() {
    let mut world = with_versioned_bucket(GENERATION);
    set_history(&mut world, 10, 0);
    world.put("in/1", 1);
    world.run(track(FOLDER));
    world.run(count(&world, FOLDER));

    let used_bytes = record(&world, FOLDER).unwrap().usage.history_bytes;
    world.run(change_prefix(FOLDER, |it| {
        it.history_bytes = Some(used_bytes)
    }));
    assert!(is_refused(&mut world, put("in/2", 2, None)));
    assert!(is_refused(&mut world, tag("in/1")));
    assert!(!is_refused(&mut world, put("other", 3, None)));

    // Hiding and uncovering the object again and again must come to an end.
    let mut rounds = 0;
    loop {
        next_second(&mut world);
        let Outcome::Deleted { version_id, .. } = world.run(marker("in/1", 10 + rounds)) else {
            break;
        };
        world.run(delete("in/1", Selector::Id(version_id.unwrap()), 0));
        rounds += 1;
        assert!(rounds < 5);
    }
    assert!(rounds > 0);
}

/// Regression: the events counted towards the tenant's history, so one listener with a read-only key stopped its
/// writes.
#[test]
fn the_events_of_a_listener_stay_within_the_quota_and_stop_no_write() {
    for prefix in [TENANT, FOLDER] {
        let mut world = with_versioned_bucket(GENERATION);
        world.run(change_prefix(prefix, |it| it.bytes = Some(12 << 10)));
        world.run_all(vec![watch(), put("in/k", 1, None)]);
        for _ in 0..20 {
            written(&world.run(tag("in/k")));
        }
        assert_eq!(world.rows(key::TAG_EVENT), 6);
    }
}

#[test]
fn a_suspended_bucket_at_its_limit_can_write_a_deleted_key_again() {
    let mut world = with_versioned_bucket(GENERATION);
    world.run(change_versioning("b", Versioning::Suspended));
    world.run(limit_bucket(0, 1));
    world.put("k", 1);
    world.run(marker("k", 2));
    assert!(!is_refused(&mut world, put("k", 3, None)));
}

#[test]
fn prefixes_of_one_kind_cannot_overlap_and_their_number_is_limited() {
    let mut world = with_versioned_bucket(GENERATION);
    world.run_all(vec![track("al*"), track("b/x/y/"), track("b*")]);
    for (prefix, other) in [
        ("a*", "al*"),
        ("*", "al*"),
        ("alice*", "al*"),
        ("b/x/", "b/x/y/"),
        ("b/x/y/z/", "b/x/y/"),
    ] {
        let refusal = PrefixRefusal::Overlaps(other.into());
        assert_eq!(world.run(track(prefix)), Outcome::PrefixRefused(refusal));
    }
    for malformed in ["b", "b/", "b/x", "/x/", "b\0*"] {
        assert_eq!(
            world.run(track(malformed)),
            Outcome::InvalidKey,
            "{malformed}"
        );
    }

    for number in 3..QUOTA_PREFIXES_MAX {
        assert_eq!(world.run(track(&format!("b/x/{number}/"))), Outcome::Done);
    }
    let too_many = Outcome::PrefixRefused(PrefixRefusal::TooMany);
    assert_eq!(world.run(track("c*")), too_many);
    world.run(change_prefix("al*", |it| it.removes = true));
    assert_eq!(world.run(track("a*")), Outcome::Done);
}

#[test]
fn one_seek_finds_the_prefix_that_contains_a_key() {
    let mut world = with_versioned_bucket(GENERATION);
    world.run_all(["a*", "b*", "b/in/", "b/io/", "b2/in/"].map(track).into());

    let found = |bucket, key| {
        let name = Name::new(bucket, key).unwrap();
        let records = prefix::containing(&world.kv.snapshot(), name).unwrap();
        records.into_iter().map(|it| it.prefix).collect::<Vec<_>>()
    };
    assert_eq!(found("b", "in/\u{10ffff}"), ["b*", "b/in/"]);
    assert_eq!(found("b", "in"), ["b*"]);
    assert_eq!(found("b2", "io/1"), ["b*"]);
    assert!(found("c", "in/1").is_empty());
}

#[test]
fn a_prefix_that_was_created_again_refuses_the_old_count() {
    let mut world = with_versioned_bucket(GENERATION);
    world.run(track(FOLDER));
    let CommandKind::CountPrefix(mut stale) = count(&world, FOLDER) else {
        unreachable!("it is a count");
    };
    stale.id = id(99);
    assert_eq!(
        world.run(CommandKind::CountPrefix(stale)),
        Outcome::RecordChanged
    );

    let current = count(&world, FOLDER);
    let outcomes = world.run_all(vec![current.clone(), current]);
    assert_eq!(outcomes, [Outcome::Done, Outcome::RecordChanged]);
}

/// Returns one of the commands that change a usage. `number` is new, and `earlier` is that of an earlier step.
fn any_command(kind: u8, key: &str, number: u64, earlier: u64) -> CommandKind {
    let upload = 1_000_000 + key.len() as u64;
    match kind {
        0 | 1 => put(key, number, None),
        2 => marker(key, number),
        3 => delete(key, Selector::Id(id(earlier)), 0),
        4 => delete(key, Selector::Null(true), 0),
        5 => tag(key),
        6 => create_upload(key, upload),
        7 => put_part(key, upload, number),
        8 => complete(key, upload, number),
        9 => CommandKind::AbortUpload(AbortUpload {
            bucket: "b".into(),
            key: key.into(),
            upload_id: id(upload),
        }),
        10 => change_versioning("b", Versioning::Enabled),
        11 => change_versioning("b", Versioning::Suspended),
        12 => tag_bucket(earlier as usize * 2000),
        13 => watch(),
        14 => trim(),
        15 => CommandKind::DeleteBucket(DeleteBucket {
            name: "b".into(),
            ..DeleteBucket::default()
        }),
        _ => create_bucket("b"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn every_usage_equals_a_recount_whenever_its_prefix_was_created_and_counted(
        steps in prop::collection::vec((0..20_u8, 0..KEYS.len(), 1..60_u64), 30..60),
        (created_at, scanned_at, counted_at) in (0..10_u64, 10..20_u64, 20..30_u64),
        keeps_history: bool,
    ) {
        let mut world = World::new();
        start(&mut world, GENERATION);
        world.run(create_bucket("b"));
        set_history(&mut world, u64::from(keeps_history) * 3, 0);

        let mut counts = Vec::new();
        for (step, (kind, key, earlier)) in (0..).zip(steps) {
            if step == created_at {
                world.run_all(vec![track(TENANT), track(FOLDER)]);
            } else if step == scanned_at {
                counts = vec![count(&world, TENANT), count(&world, FOLDER)];
            } else if step == counted_at {
                world.run_all(std::mem::take(&mut counts));
            }

            match kind {
                17 => world.applier.reset(),
                18 => expire(&mut world),
                19 => drop(next_second(&mut world)),
                _ => drop(world.run(any_command(kind, KEYS[key], step + 1, earlier))),
            }

            prop_assert_eq!(bucket_record(&world).usage, recount_bucket(&world));
            if step < counted_at {
                continue;
            }
            for prefix in [TENANT, FOLDER] {
                let usage = record(&world, prefix).unwrap().usage;
                prop_assert_eq!(usage, recount_prefix(&world, prefix), "{}", prefix);
            }
        }
    }
}
