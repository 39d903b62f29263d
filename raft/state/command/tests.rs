use engine::hash::ChecksumAlgorithm;
use proptest::prelude::*;
use prost::Message;

use super::*;
use crate::consensus::proposal::{
    EncodedCommand, FRAME_BYTES, MAX_ENTRY_BYTES, Proposal, STAMP_BYTES,
};
use crate::state::record::tests::{checksum, id};
use crate::state::record::{
    BlobRecord, ChecksumType, EncryptionRecord, MemberRecord, PartRecord, ProfileRecord, Retention,
    ScrubRecord, UploadRecord, VersionRecord, Versioning, WrappedKey,
};
use crate::{Error, Result};

fn command(kind: CommandKind) -> Command {
    Command {
        at_ms: 300,
        ..Command::new([7; 16], kind)
    }
}

pub(crate) fn one_of_each() -> Vec<Command> {
    let mut kinds = buckets_and_objects();
    kinds.extend(maintenance_and_changes());
    kinds.push(CommandKind::Noop(Noop {}));
    kinds.extend(encryption());
    kinds.extend(topology());
    kinds.into_iter().map(command).collect()
}

fn blob() -> BlobRecord {
    BlobRecord {
        data_id: id(9),
        size: 4,
        k: 1,
        ..BlobRecord::default()
    }
}

fn buckets_and_objects() -> Vec<CommandKind> {
    let bucket = String::from("b");
    let key = String::from("k");
    let precondition = Some(Precondition {
        if_match: vec!["e".into()],
        if_none_match_any: true,
        ..Precondition::default()
    });
    let version = VersionRecord {
        version_id: id(1),
        size: 4,
        blobs: vec![blob()],
        ..Default::default()
    };
    let part = PartRecord {
        number: 2,
        blob: blob(),
        size: 4,
        md5: id(3),
        ..PartRecord::default()
    };
    let upload = UploadRecord {
        upload_id: id(4),
        bucket: "b".into(),
        key: "k".into(),
        ..Default::default()
    };
    let upload_id = id(4);
    vec![
        CommandKind::CreateBucket(CreateBucket {
            name: "b".into(),
            owner: "o".into(),
            ..Default::default()
        }),
        CommandKind::DeleteBucket(DeleteBucket {
            name: "b".into(),
            ..Default::default()
        }),
        CommandKind::PutVersion(Box::new(PutVersion {
            bucket: bucket.clone(),
            key: key.clone(),
            version,
            precondition: precondition.clone(),
        })),
        CommandKind::DeleteVersion(Box::new(DeleteVersion {
            bucket: bucket.clone(),
            key: key.clone(),
            selector: Some(Selector::Id(id(5))),
            marker_version_id: id(6),
            ..DeleteVersion::default()
        })),
        CommandKind::CreateUpload(Box::new(CreateUpload { upload })),
        CommandKind::PutPart(Box::new(PutPart {
            bucket: bucket.clone(),
            key: key.clone(),
            upload_id,
            part,
        })),
        CommandKind::AbortUpload(AbortUpload {
            bucket: bucket.clone(),
            key: key.clone(),
            upload_id,
        }),
        CommandKind::CompleteUpload(Box::new(CompleteUpload {
            bucket,
            key,
            upload_id,
            parts: vec![CompletedPart {
                number: 2,
                md5: id(3),
                checksum: vec![1, 2, 3, 4],
            }],
            version_id: id(1),
            precondition,
            expected_checksum: Some(checksum(
                ChecksumAlgorithm::Crc32,
                ChecksumType::FullObject,
                &[1, 2, 3, 4],
            )),
            expected_size: Some(4),
        })),
    ]
}

fn maintenance_and_changes() -> Vec<CommandKind> {
    vec![
        CommandKind::Reclaimed(Reclaimed {
            data_ids: vec![id(9)],
            rows: vec![id(8)],
            node: 0,
        }),
        CommandKind::StartIncarnation(Box::new(StartIncarnation {
            node: 1,
            nonce: 2,
            ..StartIncarnation::default()
        })),
        CommandKind::Join(Box::new(Join {
            token_id: id(10),
            expires_ms: 5,
            member: Some(MemberRecord {
                node_id: id(11),
                ..MemberRecord::default()
            }),
            replaces: Some(id(12)),
            ..Join::default()
        })),
        CommandKind::ChangeBlob(Box::new(ChangeBlob {
            bucket: "b".into(),
            key: "k".into(),
            row: vec![1, 2],
            old: blob(),
            new: BlobRecord {
                drives: vec![1, 2],
                ..blob()
            },
        })),
        CommandKind::ChangeMember(ChangeMember {
            number: 2,
            from: 0,
            to: 1,
        }),
        CommandKind::ChangeBucket(ChangeBucket {
            name: "b".into(),
            setting: Some(Setting::Versioning(Versioning::Enabled.into())),
        }),
        CommandKind::ChangeVersion(Box::new(ChangeVersion {
            expected: None,
            as_of_ms: None,
            bucket: "b".into(),
            key: "k".into(),
            selector: Some(Selector::Current(true)),
            change: Some(VersionChange::Retention(ChangeRetention {
                retention: Some(Retention {
                    mode: 1,
                    until_ms: 300,
                }),
                bypasses_governance: true,
            })),
        })),
    ]
}

fn encryption() -> [CommandKind; 2] {
    [
        CommandKind::ChangeEncryption(ChangeEncryption {
            from: Some(EncryptionRecord {
                master: 1,
                retiring: None,
            }),
            to: EncryptionRecord {
                master: 2,
                retiring: Some(1),
            },
        }),
        CommandKind::RewrapKeys(Box::new(RewrapKeys {
            bucket: "b".into(),
            key: "k".into(),
            row: vec![1, 2],
            retiring: 1,
            new: RewrappedKey {
                data_id: id(9),
                key: WrappedKey {
                    by: 2,
                    ..WrappedKey::default()
                },
            },
        })),
    ]
}

fn topology() -> [CommandKind; 5] {
    let change = TopologyChange::Remove.into();
    let profile = |k, m| Some(ProfileRecord { k, m });
    [
        CommandKind::Join(Box::new(Join {
            unavailable_drives: vec![2, 0x1_0001],
            force: true,
            ..Join::default()
        })),
        CommandKind::ChangeTopology(ChangeTopology {
            node: 3,
            drive: Some(0),
            change,
            force: true,
            may_lower_profile: true,
            accepted_loss: 7,
            accepted_profile: Some(StatedProfile::default()),
            unavailable_drives: vec![2],
            expected_drives: Vec::new(),
            outage_ms: 0,
        }),
        CommandKind::ChangeLabels(ChangeLabels {
            node: 3,
            zone: Some("z".into()),
            host: Some("h".into()),
            capacity_bytes: Some(0),
        }),
        CommandKind::ChangeSettings(Box::new(ChangeSettings {
            repair_rate: Some(0),
            out_delay_ms: Some(2),
            scrub_interval_ms: Some(3),
            scrub_rate: Some(4),
            profile: profile(8, 4),
            optimize: Some(false),
            end_optimize: profile(2, 1),
            scrub: Some(true),
            ..ChangeSettings::default()
        })),
        CommandKind::SaveScrub(Box::new(SaveScrub {
            node: 3,
            progress: ScrubRecord::default(),
        })),
    ]
}

#[test]
fn the_numbers_of_topology_changes_are_frozen_and_a_later_one_is_not_taken_for_a_drain() {
    use TopologyChange::{Drain, MarkIn, MarkOut, Remove, SaveOutage, Undrain};
    assert_eq!(
        [Drain, Undrain, Remove, MarkOut, MarkIn, SaveOutage].map(i32::from),
        [0, 1, 2, 3, 4, 5]
    );
    let of = |change| {
        command(CommandKind::ChangeTopology(ChangeTopology {
            change,
            ..ChangeTopology::default()
        }))
    };
    assert!(of(5).is_known() && !of(6).is_known());
}

/// Encodes a log entry as earlier releases did: the version byte and one command.
fn single(command: &Command) -> Vec<u8> {
    [&[1], &command.encode_to_vec()[..]].concat()
}

fn decoded(entry: &[u8]) -> Result<Vec<Command>> {
    Proposal::from_bytes(entry.to_vec())
        .take_commands()
        .map(|entry| entry.commands)
}

#[test]
fn the_bytes_of_every_command_are_frozen() {
    let got: Vec<_> = one_of_each()
        .iter()
        .map(|command| hex::encode(single(command)))
        .collect();
    assert_eq!(got, GOLDEN);
    for (golden, command) in GOLDEN.iter().zip(one_of_each()) {
        assert_eq!(decoded(&hex::decode(golden).unwrap()).unwrap(), [command]);
    }
}

#[test]
fn the_bytes_of_the_commands_of_rotation_and_recovery_are_frozen() {
    let step = |step| {
        CommandKind::ChangeCa(ChangeCa {
            step: Some(step),
            round: 2,
            node: 3,
        })
    };
    let settings = ChangeSettings {
        backup_interval_ms: Some(1),
        end_recovery: true,
        ..ChangeSettings::default()
    };
    for (kind, golden) in [
        (step(CaStep::Request(true)), "b20206080120022803"),
        (step(CaStep::Introduce("c".into())), "b2020712016320022803"),
        (step(CaStep::Complete(3)), "b20206180320022803"),
        (
            CommandKind::ChangeSettings(Box::new(settings)),
            "a2020448015001",
        ),
        (
            CommandKind::Join(Box::new(Join {
                readmit: true,
                ..Join::default()
            })),
            "4001",
        ),
    ] {
        let bytes = hex::encode(command(kind.clone()).encode_to_vec());
        assert!(bytes.ends_with(golden), "{bytes}");
        assert_eq!(kind.generation(), 8);
    }
}

#[test]
fn the_bytes_of_the_commands_of_generation_6_are_frozen() {
    let bucket = |setting| {
        CommandKind::ChangeBucket(ChangeBucket {
            name: "b".into(),
            setting: Some(setting),
        })
    };
    let expire = Expire {
        is_upload: true,
        was_current: true,
        seen_ms: 3,
        ..Expire::default()
    };
    let usage = ChangeUsage {
        quota_bytes: Some(1),
        quota_objects: Some(2),
        ..ChangeUsage::default()
    };
    for (kind, golden) in [
        (
            CommandKind::ChangeKey(Box::new(ChangeKey {
                name: "n".into(),
                old: None,
                new: None,
                revoked: Vec::new(),
            })),
            "ba02030a016e",
        ),
        (CommandKind::ChangeUsage(usage), "c2020410011802"),
        (
            CommandKind::Expire(Box::new(expire)),
            "ca020a1a00200128013a004003",
        ),
        (
            CommandKind::SaveLifecycle(Box::new(SaveLifecycle {
                bucket: "b".into(),
                progress: None,
                clock: None,
            })),
            "d202030a0162",
        ),
        (bucket(Setting::Policy("p".into())), "0a01623a0170"),
        (
            bucket(Setting::LegacyCors(Default::default())),
            "0a01624200",
        ),
        (bucket(Setting::Lifecycle(Default::default())), "0a01624a00"),
        (
            bucket(Setting::PublicAccessBlock(Default::default())),
            "0a01625200",
        ),
        (bucket(Setting::Grants(1)), "0a01626801"),
    ] {
        let bytes = hex::encode(command(kind.clone()).encode_to_vec());
        assert!(bytes.ends_with(golden), "{bytes}");
        assert_eq!(kind.generation(), 8);
    }
}

#[test]
fn the_use_of_keys_is_recorded_from_generation_8_on() {
    let kind = CommandKind::RecordKeyUse(RecordKeyUse {
        names: vec!["n".into()],
    });
    let bytes = hex::encode(command(kind.clone()).encode_to_vec());
    assert!(bytes.ends_with("ea02030a016e"), "{bytes}");
    assert_eq!(kind.generation(), 8);
}

#[test]
fn the_bytes_of_a_read_only_administrator_are_frozen() {
    let key = crate::state::record::KeyRecord {
        is_read_only_admin: true,
        ..Default::default()
    };
    assert_eq!(hex::encode(key.encode_to_vec()), "6001");
}

#[test]
fn minio_compatibility_has_frozen_bytes_and_needs_generation_9() {
    let settings = ChangeSettings {
        is_minio_compatible: Some(true),
        ..ChangeSettings::default()
    };
    let key = crate::state::record::KeyRecord {
        minio: Some(crate::state::record::MinioAccount {
            policies: vec!["a".into()],
            parent: Some("b".into()),
            limit: Some("c".into()),
            ..Default::default()
        }),
        ..Default::default()
    };
    let change_key = ChangeKey {
        new: Some(key),
        ..ChangeKey::default()
    };
    let policy = ChangeMinioPolicy {
        name: "n".into(),
        document: Some("d".into()),
    };
    for (kind, golden) in [
        (CommandKind::ChangeSettings(Box::new(settings)), "7801"),
        (
            CommandKind::ChangeKey(Box::new(change_key)),
            "72090a01611201621a0163",
        ),
        (CommandKind::ChangeMinioPolicy(policy), "aa03060a016e120164"),
    ] {
        let bytes = hex::encode(command(kind.clone()).encode_to_vec());
        assert!(bytes.ends_with(golden), "{bytes}");
        assert_eq!(kind.generation(), 9);
    }
}

#[test]
fn an_entry_holds_many_commands() {
    let proposal = Proposal::of(u64::MAX, one_of_each());
    let commands = Proposal::from_bytes(proposal.bytes().to_vec())
        .take_commands()
        .unwrap();
    assert_eq!(
        (commands.at_ms, &commands.commands),
        (u64::MAX, &one_of_each())
    );
    assert_eq!(
        proposal.take_commands().unwrap(),
        commands,
        "the original commands"
    );
    let each = one_of_each()
        .into_iter()
        .map(|command| EncodedCommand::new(command).unwrap().size_bytes())
        .sum::<usize>();
    let digest = Some(crate::state::record::DigestRecord {
        index: u64::MAX,
        hash: u64::MAX,
    });
    let stamp = crate::state::command::Stamp {
        at_ms: u64::MAX,
        passed_ms: u64::MAX,
        proposer: u32::MAX,
        digest,
    };
    let stamped = proposal.stamped(stamp);
    assert!(stamped.bytes().len() <= proposal.bytes().len() + STAMP_BYTES);
    assert!(proposal.bytes().len() + STAMP_BYTES <= FRAME_BYTES + each);
    assert_eq!(stamped.take_commands().unwrap().stamp, Some(stamp));
    let two = Proposal::of(300, one_of_each()[..2].to_vec());
    assert_eq!(hex::encode(two.bytes()), TWO);
    let of_generation_1 = TWO.replacen("1008", "1001", 1);
    assert_eq!(
        decoded(&hex::decode(of_generation_1).unwrap()).unwrap(),
        one_of_each()[..2]
    );
}

#[test]
fn every_selector_round_trips() {
    for selector in [
        Selector::Current(true),
        Selector::Null(true),
        Selector::Id(id(5)),
    ] {
        let delete = DeleteVersion {
            selector: Some(selector),
            ..DeleteVersion::default()
        };
        let command = command(CommandKind::DeleteVersion(Box::new(delete)));
        assert_eq!(
            decoded(Proposal::of(1, vec![command.clone()]).bytes()).unwrap(),
            [command]
        );
    }
}

#[test]
fn a_kind_of_a_later_version_decodes_as_none() {
    let mut entry = single(&Command {
        kind: None,
        ..command(CommandKind::Reclaimed(Reclaimed::default()))
    });
    entry.extend_from_slice(&[0xfa, 0x07, 1, 0]); // Field 127: a future kind.
    assert_eq!(decoded(&entry).unwrap()[0].kind, None);
}

#[test]
fn entries_that_are_not_commands_are_refused() {
    // The last one needs the formats of generation 99.
    for entry in [&b""[..], &[3], &[2, 0xff], &[1, 0xff], &[2, 0x10, 99]] {
        assert!(
            matches!(
                decoded(entry),
                Err(Error::Corrupt { .. } | Error::Refused(_) | Error::TooOld { .. })
            ),
            "{entry:?}"
        );
    }
    assert!(decoded(&vec![1; MAX_ENTRY_BYTES + 1]).is_err());
}

#[test]
fn the_longest_complete_fits_and_what_is_longer_is_refused() {
    let parts = (1..=10_000).map(|number| CompletedPart {
        number,
        md5: id(1),
        checksum: vec![0xff; 64],
    });
    let mut complete = CompleteUpload {
        parts: parts.collect(),
        key: "k".repeat(1024),
        ..Default::default()
    };
    assert!(
        EncodedCommand::new(command(CommandKind::CompleteUpload(Box::new(
            complete.clone()
        ))))
        .is_ok()
    );
    complete.parts.extend_from_within(..);
    let refused = EncodedCommand::new(command(CommandKind::CompleteUpload(Box::new(complete))));
    assert!(matches!(
        refused,
        Err(Error::TooLarge {
            limit: MAX_COMMAND_BYTES,
            ..
        })
    ));
}

proptest! {
    #[test]
    fn no_bytes_make_decoding_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
        let _ = decoded(&[&[2], &bytes[..]].concat());
    }

    #[test]
    fn a_damaged_command_never_makes_decoding_panic(which in 0..GOLDEN.len(), at: prop::sample::Index, byte: u8) {
        let mut entry = Proposal::of(1, one_of_each()[which..].to_vec()).bytes().to_vec();
        let at = at.index(entry.len());
        entry[at] = byte;
        let _ = decoded(&entry);
    }
}

const TWO: &str = "0208ac0210081a200a1209070707070707070711070707070707070710ac028201060a016212016f1a1d0a1209\
     070707070707070711070707070707070710ac028a01030a0162";

const GOLDEN: &[&str] = &[
    "010a1209070707070707070711070707070707070710ac028201060a016212016f",
    "010a1209070707070707070711070707070707070710ac028a01030a0162",
    "010a1209070707070707070711070707070707070710ac029201410a016212016b1a320a120901010101010101011101\
     010101010101012804320052180a120909090909090909091109090909090909091004200122051201651801",
    "010a1209070707070707070711070707070707070710ac029a012e0a016212016b2a1209050505050505050511050505\
     05050505053212090606060606060606110606060606060606",
    "010a1209070707070707070711070707070707070710ac02a2011c0a1a0a120904040404040404041104040404040404\
     041201621a016b",
    "010a1209070707070707070711070707070707070710ac02aa014e0a016212016b1a1209040404040404040411040404\
     04040404042232080212180a120909090909090909091109090909090909091004200118042212090303030303030303\
     110303030303030303",
    "010a1209070707070707070711070707070707070710ac02b2011a0a016212016b1a1209040404040404040411040404\
     0404040404",
    "010a1209070707070707070711070707070707070710ac02ba015f0a016212016b1a1209040404040404040411040404\
     0404040404221c080212120903030303030303031103030303030303031a04010203042a120901010101010101011101\
     01010101010101320512016518013a0808011a04010203044004",
    "010a1209070707070707070711070707070707070710ac02c201280a120909090909090909091109090909090909091212090808080808080808110808080808080808",
    "010a1209070707070707070711070707070707070710ac02ca010b0801110200000000000000",
    "010a1209070707070707070711070707070707070710ac02d201400a12090a0a0a0a0a0a0a0a110a0a0a0a0a0a0a0a1\
     0051a140a12090b0b0b0b0b0b0b0b110b0b0b0b0b0b0b0b2212090c0c0c0c0c0c0c0c110c0c0c0c0c0c0c0c",
    "010a1209070707070707070711070707070707070710ac02da01420a016212016b1a02010222180a120909090909090\
     90909110909090909090909100420012a1c0a120909090909090909091109090909090909091004200152020102",
    "010a1209070707070707070711070707070707070710ac02e2010408021801",
    "010a1209070707070707070711070707070707070710ac02ea01050a01621001",
    "010a1209070707070707070711070707070707070710ac02f201130a016212016b180132090a05080110ac021001",
    "010a1209070707070707070711070707070707070710ac02fa0100",
    "010a1209070707070707070711070707070707070710ac0282021f0a090901000000000000001212090200000000000\
     000110100000000000000",
    "010a1209070707070707070711070707070707070710ac028a02340a016212016b1a0201022101000000000000002a1\
     f0a120909090909090909091109090909090909091209110200000000000000",
    "010a1209070707070707070711070707070707070710ac02d2010a0a003204028180043801",
    "010a1209070707070707070711070707070707070710ac029202130803100018022001280130073a010242020a00",
    "010a1209070707070707070711070707070707070710ac029a020a080312017a1a01682000",
    "010a1209070707070707070711070707070707070710ac02a2021808001002180320042a040808100430003a04080210\
     014001",
    "010a1209070707070707070711070707070707070710ac02aa0208080312042a003200",
];

#[test]
fn the_bytes_of_an_authorised_write_are_frozen() {
    let named = AccessVersion {
        name: "n".into(),
        version: None,
    };
    let authority = Authority {
        has_session_policy: false,
        keys: vec![named.clone()],
        bucket: Some(Bytes16::default()),
        source: Some(named),
        expires_ms: Some(7),
        requester: None,
        member_key: None,
        caller: None,
    };
    let write = CommandKind::DeleteBucket(DeleteBucket {
        name: "b".into(),
        ..Default::default()
    });
    let authorised = command(write.under(authority));
    let bytes = authorised.encode_to_vec();
    assert!(hex::encode(&bytes).ends_with("da02160a0e0a030a016e12001a030a016e20078a01030a0162"));
    assert_eq!(Command::decode(&bytes[..]).unwrap(), authorised);
    assert!(!command(CommandKind::Authorised(Box::default())).is_known());
    let nested = Authorised {
        authority: Authority::default(),
        kind: authorised.kind,
    };
    assert!(!command(CommandKind::Authorised(Box::new(nested))).is_known());
}

#[test]
fn the_tags_are_frozen_and_every_kind_can_be_authorised_once() {
    const KINDS_FROM_TAG_16: &str = "CreateBucket DeleteBucket PutVersion DeleteVersion CreateUpload PutPart \
        AbortUpload CompleteUpload Reclaimed StartIncarnation Join ChangeBlob \
        ChangeMember ChangeBucket ChangeVersion Noop ChangeEncryption RewrapKeys \
        ChangeTopology ChangeLabels ChangeSettings SaveScrub ChangeCa ChangeKey \
        ChangeUsage Expire SaveLifecycle Authorised ReportDrives RecordKeyUse \
        ChangeTarget WatchBucket TrimLog ClaimConsumer SaveConsumer SteerConsumer \
        CheckRows ChangeMinioPolicy Transition ChangeDriveClasses ChangeHistory SealHistory \
        ExpireHistory PurgeHistory SaveRewind CopyVersion CopyPart RewindKeys DropHistory \
        ChangePrefix CountPrefix ConvertFingerprint EraseOldSecrets";
    for (tag, name) in (16..).zip(KINDS_FROM_TAG_16.split(' ')) {
        let mut field = Vec::new();
        prost::encoding::message::encode(tag, &(), &mut field);
        let kind = Command::decode(&field[..]).unwrap().kind.unwrap();
        assert!(
            format!("{kind:?}").starts_with(&format!("{name}(")),
            "{tag} is {kind:?}"
        );
        let authorised = Authorised::decode(&field[..]).unwrap();
        assert_eq!(authorised.kind.is_some(), name != "Authorised", "{name}");
    }
}

/// Regression: `hamster recover` listed only the commands of version 0.2, and so revived the creation
/// of an administrator's key without a word.
#[test]
fn the_requests_of_an_operator_are_described_and_housekeeping_is_not() {
    let create = ChangeKey {
        name: "ghost".into(),
        old: None,
        new: Some(Default::default()),
        revoked: Vec::new(),
    };
    let revoke = ChangeKey {
        new: None,
        ..create.clone()
    };
    let count = ChangeUsage {
        bucket: "b".into(),
        initial: Some(Default::default()),
        ..ChangeUsage::default()
    };
    let quota = ChangeUsage {
        bucket: "b".into(),
        quota_bytes: Some(1),
        ..ChangeUsage::default()
    };
    for (kind, description) in [
        (
            CommandKind::ChangeKey(Box::new(create)),
            Some("create the access key ghost"),
        ),
        (
            CommandKind::ChangeKey(Box::new(revoke)),
            Some("revoke the access key ghost"),
        ),
        (
            CommandKind::ChangeUsage(quota),
            Some("change the quota of the bucket b"),
        ),
        (
            CommandKind::ChangeBucket(ChangeBucket {
                name: "b".into(),
                setting: Some(Setting::Policy("public".into())),
            }),
            Some("change the policy of the bucket b"),
        ),
        (CommandKind::ChangeUsage(count), None),
    ] {
        assert_eq!(kind.describe().as_deref(), description);
    }
}

#[test]
fn the_switch_for_signature_version_2_needs_generation_9() {
    let generation_of = |refuses_signature_v2| {
        let change = ChangeSettings {
            refuses_signature_v2,
            ..ChangeSettings::default()
        };
        CommandKind::ChangeSettings(Box::new(change)).generation()
    };
    assert_eq!(generation_of(None), 8);
    assert_eq!(generation_of(Some(true)), 9);
}

#[test]
fn a_window_for_new_buckets_needs_generation_10() {
    let generations_of = |window_s| {
        let create = CommandKind::CreateBucket(CreateBucket {
            history_window_s: window_s,
            ..CreateBucket::default()
        });
        let change = CommandKind::ChangeSettings(Box::new(ChangeSettings {
            default_history_window_s: window_s,
            ..ChangeSettings::default()
        }));
        [create.generation(), change.generation()]
    };
    assert_eq!(generations_of(None), [8, 8]);
    assert_eq!(generations_of(Some(0)), [10, 10]);
}
