//! Tests of the plain bucket settings before, during and after the upgrade to their shared form.

use prost::Message;

use super::*;
use crate::state::read;
use crate::state::record::{
    Cors, CorsRule, EncryptionRule, PlainSetting, Replication, ReplicationRule, RuleWording,
    StoredSetting, Tag, TagEdit, Tags,
};

fn tags(value: &str) -> Tags {
    let tag = Tag {
        key: "k".into(),
        value: value.into(),
    };
    Tags { all: vec![tag] }
}

fn cors() -> Cors {
    Cors {
        rules: vec![CorsRule::default()],
    }
}

fn upgrade(world: &mut World, generation: u32) {
    world.start(
        1,
        MemberRecord {
            generation,
            ..MemberRecord::default()
        },
    );
}

/// Changes bucket `b` as a node that sees this generation would, and returns the stored record.
fn change(world: &mut World, setting: PlainSetting, generation: u32) -> BucketRecord {
    let setting = match (setting, generation) {
        (PlainSetting::Tags(tags), ..8) => Setting::LegacyTags(tags),
        (PlainSetting::Cors(cors), ..8) => Setting::LegacyCors(cors),
        (PlainSetting::EncryptionConfigured(is_on), ..8) => Setting::LegacyEncryption(is_on),
        (setting, _) => Setting::Plain(setting.into()),
    };
    let command = CommandKind::ChangeBucket(ChangeBucket {
        name: "b".into(),
        setting: Some(setting),
    });
    assert_eq!(world.run(command), Outcome::Done);
    read::bucket(&world.kv.snapshot(), "b").unwrap().unwrap()
}

/// Returns an upgraded cluster whose bucket `b` still has all settings in the legacy form.
fn upgraded_cluster() -> World {
    let mut world = World::new();
    upgrade(&mut world, 7);
    world.set_bucket("b", Versioning::Unversioned);
    change(&mut world, PlainSetting::Tags(tags("old")), 7);
    change(&mut world, PlainSetting::Cors(cors()), 7);
    let bucket = change(&mut world, PlainSetting::EncryptionConfigured(true), 7);
    assert_eq!(bucket.plain, [], "older members would drop this field");
    assert_eq!(bucket.tags(), Some(&tags("old")));
    assert_eq!(bucket.cors(), Some(&cors()));
    assert!(bucket.is_encryption_configured());
    upgrade(&mut world, 8);
    world
}

#[test]
fn a_change_after_the_upgrade_converts_the_record_and_keeps_its_other_settings() {
    for generation in [7, 8] {
        let mut world = upgraded_cluster();
        let bucket = change(&mut world, PlainSetting::Tags(tags("new")), generation);
        assert_eq!(bucket.plain.len(), 3);
        assert_eq!(bucket.tags(), Some(&tags("new")));
        assert_eq!(bucket.cors(), Some(&cors()));
        assert!(bucket.is_encryption_configured());
    }
}

#[test]
fn either_command_deletes_a_setting_in_either_form() {
    let mut deletions = [
        PlainSetting::Tags(Tags::default()),
        PlainSetting::Cors(Cors::default()),
        PlainSetting::EncryptionConfigured(false),
    ];
    for generation in [7, 8] {
        // Only the first deletion finds the legacy form, so each comes first once.
        for _ in 0..deletions.len() {
            deletions.rotate_left(1);
            let mut world = upgraded_cluster();
            let [.., bucket] = deletions
                .clone()
                .map(|deletion| change(&mut world, deletion, generation));
            assert_eq!(bucket.tags(), None);
            assert_eq!(bucket.cors(), None);
            assert!(!bucket.is_encryption_configured());
        }
    }
}

#[test]
fn the_stored_form_is_frozen() {
    let settings = [
        PlainSetting::Tags(tags("v")),
        PlainSetting::Cors(cors()),
        PlainSetting::EncryptionConfigured(true),
    ];
    let record = BucketRecord {
        plain: settings.map(StoredSetting::from).into(),
        ..BucketRecord::default()
    };
    assert_eq!(
        hex::encode(record.encode_to_vec()),
        "82010a0a080a060a016b12017682010412020a008201021801"
    );
    let command = ChangeBucket {
        name: "b".into(),
        setting: Some(Setting::Plain(record.plain[2].clone())),
    };
    assert_eq!(hex::encode(command.encode_to_vec()), "0a016272021801");
}

#[test]
fn a_setting_of_a_later_version_is_not_known() {
    let bytes = hex::decode("0a01627203f80701").unwrap();
    assert!(!ChangeBucket::decode(&bytes[..]).unwrap().is_known());
}

#[test]
fn an_edit_keeps_the_other_tags_unless_there_would_be_too_many() {
    let mut world = upgraded_cluster();
    let mut edit = |added: std::ops::Range<usize>, removed: &[&str]| {
        let tag = |number: usize| Tag {
            key: format!("{number:02}"),
            value: "new".into(),
        };
        let edit = TagEdit {
            added: added.map(tag).collect(),
            removed: removed.iter().map(|key| (*key).to_owned()).collect(),
        };
        let outcome = world.run(CommandKind::ChangeBucket(ChangeBucket {
            name: "b".into(),
            setting: Some(Setting::TagEdit(edit)),
        }));

        let bucket = read::bucket(&world.kv.snapshot(), "b").unwrap().unwrap();
        let tags = bucket.tags().unwrap().all.iter();
        (
            outcome,
            tags.map(|tag| tag.key.as_str()).collect::<String>(),
        )
    };

    assert_eq!(edit(1..2, &[]), (Outcome::Done, "01k".into()));
    assert_eq!(edit(0..2, &[]), (Outcome::Done, "0001k".into()));
    assert_eq!(edit(0..50, &[]), (Outcome::TooManyTags, "0001k".into()));
    assert_eq!(edit(0..0, &["01", "x"]), (Outcome::Done, "00k".into()));
    assert_eq!(edit(0..49, &[]).0, Outcome::Done);
}

#[test]
fn the_settings_that_earlier_members_do_not_know_wait_for_the_upgrade() {
    let rule = ReplicationRule {
        wording: Some(RuleWording::default()),
        ..ReplicationRule::default()
    };
    let replication = Replication {
        role: String::new(),
        rules: vec![rule],
    };
    let generation = |setting| {
        let change = ChangeBucket {
            name: "b".into(),
            setting: Some(setting),
        };
        change.generation()
    };

    for setting in [
        Setting::TagEdit(TagEdit::default()),
        Setting::VersioningWithoutMfa(Versioning::Enabled.into()),
        Setting::Plain(PlainSetting::EncryptionRule(EncryptionRule::default()).into()),
        Setting::Plain(PlainSetting::AccelerationSuspended(true).into()),
        Setting::Replication(replication.clone()),
    ] {
        assert_eq!(generation(setting), 10);
    }
    assert_eq!(
        generation(Setting::Replication(replication.without_wording())),
        8
    );
}
