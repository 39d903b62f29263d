use engine::hash::{self, ChecksumAlgorithm};
use engine::placement::DriveId;
use proptest::prelude::*;

use super::*;
use crate::Error;

/// Sixteen equal bytes.
pub(crate) fn id(byte: u8) -> Bytes16 {
    [byte; 16].into()
}

pub(crate) fn blob(byte: u8, size: u64) -> BlobRecord {
    BlobRecord {
        data_id: id(byte),
        size,
        partition: 7,
        k: 1,
        ..BlobRecord::default()
    }
}

pub(crate) fn checksum(algorithm: ChecksumAlgorithm, kind: ChecksumType, value: &[u8]) -> Checksum {
    Checksum::new(&hash::Checksum::new(algorithm, value).unwrap(), kind)
}

fn full_blob() -> BlobRecord {
    BlobRecord {
        data_id: id(0xd1),
        size: 5_000_000,
        partition: 4095,
        k: 4,
        m: 2,
        codec: 1,
        part_number: 3,
        md5: Some(id(0xe5)),
        checksum: vec![1, 2, 3, 4],
        ..BlobRecord::default()
    }
}

fn full_headers() -> ObjectHeaders {
    let text = |text: &str| Some(text.to_owned());
    ObjectHeaders {
        content_type: text("text/plain"),
        cache_control: text("no-cache"),
        content_disposition: text("inline"),
        content_encoding: text("gzip"),
        content_language: text("de"),
        expires: text("0"),
        website_redirect: None,
        user_metadata: vec![UserMetadata {
            name: "k".into(),
            value: "ü".into(),
        }],
    }
}

fn full_version() -> VersionRecord {
    VersionRecord {
        version_id: id(0x11),
        null_version: true,
        kind: VersionKind::Object.into(),
        modified_ms: 1_700_000_000_000,
        size: 5_000_000,
        md5: id(0x22),
        part_count: 1,
        headers: Some(full_headers()),
        checksum: Some(checksum(
            ChecksumAlgorithm::Crc32c,
            ChecksumType::Composite,
            &[9, 8, 7, 6],
        )),
        blobs: vec![full_blob()],
        storage_class: Some("STANDARD_IA".into()),
        upload_id: Some(id(0x33)),
        ..VersionRecord::default()
    }
}

fn full_lock() -> Option<ObjectLock> {
    let retention = Some(Retention {
        mode: LockMode::Compliance.into(),
        until_ms: 300,
    });
    Some(ObjectLock {
        retention,
        legal_hold: Some(true),
    })
}

fn one_tag() -> Option<Tags> {
    Some(Tags {
        all: vec![Tag {
            key: "k".into(),
            value: "v".into(),
        }],
    })
}

fn assert_golden<T: Record + PartialEq + std::fmt::Debug>(record: &T, golden: &str) {
    assert_eq!(
        hex::encode(record.to_row()),
        golden,
        "the bytes of a {} have changed",
        T::NAME
    );
    assert_eq!(&T::from_row(&hex::decode(golden).unwrap()).unwrap(), record);
}

#[test]
fn the_bytes_of_a_version_are_frozen() {
    assert_golden(&full_version(), GOLDEN_VERSION);
    let marker = VersionRecord {
        version_id: id(1),
        kind: VersionKind::DeleteMarker.into(),
        modified_ms: 5,
        ..VersionRecord::default()
    };
    assert_golden(&marker, GOLDEN_MARKER);
}

#[test]
fn the_bytes_of_the_rows_beside_a_version_are_frozen() {
    assert_golden(&full_blob(), GOLDEN_BLOB);
    assert_golden(
        &VersionPointer { version_id: id(1) },
        "010a12090101010101010101110101010101010101",
    );
}

#[test]
fn the_bytes_of_digest_signing_and_incarnation_are_frozen() {
    assert_golden(
        &DigestRecord {
            index: 300,
            hash: 1,
        },
        "0108ac02110100000000000000",
    );
    assert_golden(
        &SigningRecord {
            credential: 1,
            region: "r".into(),
            is_stretched: false,
        },
        "01090100000000000000120172",
    );
    let core = ExecutedCommands {
        next: 9,
        gaps: vec![3, 5],
    };
    let process = IncarnationRecord {
        incarnation: 1,
        nonce: 2,
        cores: vec![core],
    };
    assert_golden(&process, "0108011102000000000000001a06080912020305");
}

#[test]
fn the_bytes_of_a_bucket_are_frozen() {
    let bucket = BucketRecord {
        name: "b".into(),
        created_ms: 300,
        owner: "o".into(),
        versioning: Versioning::Suspended.into(),
        ..BucketRecord::default()
    };
    assert_golden(&bucket, GOLDEN_BUCKET);
}

#[test]
fn the_bytes_of_locks_and_tags_are_frozen() {
    let version = VersionRecord {
        lock: full_lock(),
        tags: one_tag(),
        ..VersionRecord::default()
    };
    assert_golden(&version, GOLDEN_LOCKED_VERSION);
    let upload = UploadRecord {
        lock: full_lock(),
        tags: one_tag(),
        ..UploadRecord::default()
    };
    assert_golden(&upload, GOLDEN_LOCKED_UPLOAD);
    let default = DefaultRetention {
        mode: LockMode::Compliance.into(),
        days: 2,
        years: 0,
    };
    let bucket = BucketRecord {
        versioning: Versioning::Enabled.into(),
        object_lock: Some(BucketLock {
            default: Some(default),
        }),
        legacy_tags: one_tag(),
        ..BucketRecord::default()
    };
    assert_golden(&bucket, GOLDEN_LOCKED_BUCKET);
}

#[test]
fn the_bytes_of_encryption_are_frozen() {
    assert_golden(
        &EncryptionRecord {
            master: 1,
            retiring: Some(2),
        },
        "01090100000000000000110200000000000000",
    );
    let key = WrappedKey {
        bytes: vec![1, 2],
        by: 3,
        by_client: true,
        encrypted_as: Some(id(4)),
    };
    let blob = BlobRecord {
        key: Some(key.into()),
        ..blob(1, 5)
    };
    assert_golden(&blob, GOLDEN_ENCRYPTED_BLOB);
    let upload = UploadRecord {
        customer_key: Some(3),
        ..UploadRecord::default()
    };
    assert_golden(&upload, GOLDEN_ENCRYPTED_UPLOAD);
}

/// An all-zero base version (there was no object) differs from an absent base version.
#[test]
fn the_bytes_of_a_base_version_are_frozen() {
    assert_golden(
        &UploadRecord {
            base_version: Some(Bytes16::default()),
            ..UploadRecord::default()
        },
        "010a006200",
    );
}

#[test]
fn the_bytes_of_the_policy_headers_of_an_upload_are_frozen() {
    let policy_headers = Some(PolicyHeaders {
        values: [("a".to_owned(), "b".to_owned())].into(),
    });
    assert_golden(
        &UploadRecord {
            policy_headers,
            ..UploadRecord::default()
        },
        "010a007a080a060a0161120162",
    );
}

#[test]
fn the_bytes_of_an_upload_and_its_parts_are_frozen() {
    let upload = UploadRecord {
        upload_id: id(0x33),
        bucket: "b".into(),
        key: "k".into(),
        created_ms: 300,
        headers: Some(ObjectHeaders {
            content_type: Some("a/b".into()),
            ..ObjectHeaders::default()
        }),
        checksum: Some(ChecksumSpec::new(
            ChecksumAlgorithm::Sha256,
            ChecksumType::Composite,
        )),
        storage_class: Some("X".into()),
        ..UploadRecord::default()
    };
    assert_golden(&upload, GOLDEN_UPLOAD);
    let part = PartRecord {
        number: 3,
        blob: blob(0xd1, 9),
        size: 9,
        md5: id(0xe5),
        modified_ms: 301,
        checksum: vec![1, 2],
    };
    assert_golden(&part, GOLDEN_PART);
}

#[test]
fn the_numbers_of_checksum_algorithms_are_frozen() {
    let number = |algorithm| ChecksumSpec::new(algorithm, ChecksumType::FullObject).algorithm;
    assert_eq!(
        ChecksumAlgorithm::ALL.map(number),
        [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]
    );
    let default = ChecksumSpec::new(ChecksumAlgorithm::Crc64Nvme, ChecksumType::FullObject);
    assert_eq!(ChecksumSpec::DEFAULT, default);
    assert_eq!(
        ChecksumAlgorithm::ALL.map(|a| ChecksumSpec::new(a, ChecksumType::Composite).algorithm()),
        ChecksumAlgorithm::ALL.map(Some)
    );
    let of_number = |algorithm| ChecksumSpec { algorithm, kind: 0 }.algorithm();
    assert_eq!(
        (of_number(0), of_number(11), of_number(-1)),
        (None, None, None)
    );
}

#[test]
fn the_bytes_of_a_reclaim_record_are_frozen() {
    let blobs = vec![ReleasedBlob::new(
        id(0xd1),
        4095,
        &[DriveId(2), DriveId::new(1, 1)],
    )];
    assert_golden(&ReclaimRecord { blobs }, GOLDEN_RECLAIM);
}

#[test]
fn the_bytes_of_the_placement_index_are_frozen() {
    let drives = vec![2, 0x1_0001];
    let stored_as = vec![id(1), id(2)];
    let moved = BlobRecord {
        m: 1,
        drives,
        stored_as,
        damaged: 2,
        is_provisional: true,
        ..blob(1, 5)
    };
    assert_golden(&moved, GOLDEN_MOVED_BLOB);
    assert_golden(
        &IndexRecord {
            owner: vec![1, 2],
            size: 300,
            stored_as: vec![id(2)],
            ..IndexRecord::default()
        },
        GOLDEN_INDEX,
    );
    let shared = BlobRecord {
        is_shared: true,
        ..blob(1, 5)
    };
    assert!(hex::encode(shared.to_row()).ends_with("800101"));
    assert_golden(
        &IndexRecord::new(&shared, vec![2], vec![vec![1]]),
        "010a010110052201022801",
    );
    let totals = Totals {
        buckets: 1,
        objects: 2,
        object_bytes: 3,
    };
    assert_golden(
        &CensusRecord {
            checkpoint: 4,
            totals,
            counts: vec![5, 6],
        },
        GOLDEN_CENSUS,
    );
}

#[test]
fn the_bytes_of_drives_settings_and_scrub_progress_are_frozen() {
    let state = DriveState::Draining.into();
    let drives = vec![DriveRecord {
        number: 1,
        path: "/d".into(),
        capacity_bytes: 300,
        state,
        is_retired: true,
        ..DriveRecord::default()
    }];
    let state = MemberState::Leaving.into();
    assert_golden(
        &MemberRecord {
            state,
            drives,
            is_replacement: true,
            ..MemberRecord::default()
        },
        GOLDEN_MEMBER,
    );
    assert_eq!(
        [DriveState::Active, DriveState::Out, DriveState::Removed].map(i32::from),
        [0, 1, 3]
    );
    let settings = SettingsRecord {
        repair_rate: 1,
        out_delay_ms: 2,
        scrub_interval_ms: 3,
        scrub_bytes_per_second: 4,
        profile: Some(ProfileRecord { k: 8, m: 4 }),
        optimize_to: Some(ProfileRecord { k: 2, m: 1 }),
        scrub_request: 7,
        is_scrub_cancelled: true,
        ..SettingsRecord::default()
    };
    assert_golden(&settings, GOLDEN_SETTINGS);
    let later = SettingsRecord {
        raised_generation: 5,
        is_recovering: true,
        backup_interval_ms: 1,
        ..settings
    };
    assert_golden(&later, &format!("{GOLDEN_SETTINGS}480550015801"));
    let with_cors = SettingsRecord {
        default_cors: Some(Cors {
            rules: vec![CorsRule::default()],
        }),
        ..later
    };
    assert_golden(
        &with_cors,
        &format!("{GOLDEN_SETTINGS}4805500158018201020a00"),
    );
    let recoveries = vec![RecoveryRecord {
        term: 1,
        index: 2,
        nonce: 3,
        is_automatic: false,
    }];
    assert_golden(
        &RecoveriesRecord { recoveries },
        "010a0d08011002190300000000000000",
    );
    let scrub = ScrubRecord {
        cursor: vec![1],
        started_ms: 2,
        started_request: 3,
        finished_request: 4,
        current: ScrubFindings {
            shards: 5,
            bytes: 6,
            damaged: 7,
            skipped: 8,
        },
        last: ScrubFindings::default(),
        last_finished_ms: 9,
        ..ScrubRecord::default()
    };
    assert_golden(&scrub, GOLDEN_SCRUB);
}

#[test]
fn an_etag_is_the_md5_and_the_number_of_parts_if_there_are_any() {
    let mut version = full_version();
    assert_eq!(version.etag(), format!("{}-1", "22".repeat(16)));
    version.part_count = 0;
    assert_eq!(version.etag(), "22".repeat(16));
}

#[test]
fn unknown_fields_are_skipped_and_unknown_versions_refused() {
    let bucket = BucketRecord {
        name: "b".into(),
        ..BucketRecord::default()
    };
    let mut row = bucket.to_row();
    row.extend_from_slice(&[0xfa, 0x07, 3, 1, 2, 3]); // Field 127, three bytes.
    assert_eq!(BucketRecord::from_row(&row).unwrap(), bucket);
    row[0] = 2;
    let refused = |row: &[u8]| matches!(BucketRecord::from_row(row), Err(Error::Corrupt { .. }));
    assert!(refused(&row) && refused(&[]) && refused(&[1, 0xff]));
}

/// Rows of earlier versions may hold the fields that are reserved now.
#[test]
fn reserved_fields_are_skipped() {
    let headers = [0x3a, 2, b'/', b'x'];
    assert_eq!(
        <ObjectHeaders as prost::Message>::decode(&headers[..]),
        Ok(ObjectHeaders::default())
    );
    let row = |record: Vec<u8>, owner: u8| [&record[..], &[owner, 1, b'o']].concat();
    let version = VersionRecord {
        version_id: id(1),
        ..VersionRecord::default()
    };
    let upload = UploadRecord {
        upload_id: id(1),
        ..UploadRecord::default()
    };
    assert_eq!(
        VersionRecord::from_row(&row(version.to_row(), 0x62)).unwrap(),
        version
    );
    assert_eq!(
        UploadRecord::from_row(&row(upload.to_row(), 0x42)).unwrap(),
        upload
    );
}

#[test]
fn records_that_contradict_themselves_are_refused() {
    fn refused(change: impl FnOnce(&mut VersionRecord)) -> bool {
        let mut version = full_version();
        change(&mut version);
        matches!(
            VersionRecord::from_row(&version.to_row()),
            Err(Error::Corrupt { .. })
        )
    }
    assert!(!refused(|_| ()));
    assert!(refused(|v| v.kind = 2));
    assert!(refused(|v| v.size += 1));
    assert!(refused(|v| v.has_blob_list = true));
    assert!(refused(|v| v.blobs[0].k = 0));
    assert!(refused(|v| v.blobs[0].m = u32::MAX));
    assert!(refused(|v| v.blobs[0].partition = 4096));
    assert!(refused(|v| v.blobs[0].drives = vec![1; 65]));
    assert!(refused(|v| v.blobs[0].stored_as = vec![id(1); 2]));
    assert!(refused(
        |v| v.blobs = vec![blob(1, u64::MAX), blob(2, u64::MAX)]
    ));
    assert!(refused(|v| v.checksum.as_mut().unwrap().value.push(0)));
    assert!(refused(|v| v.checksum.as_mut().unwrap().algorithm = 99));
    assert!(refused(|v| v.checksum.as_mut().unwrap().kind = 99));
    let part = PartRecord {
        blob: blob(1, 5),
        size: 6,
        ..PartRecord::default()
    };
    assert!(PartRecord::from_row(&part.to_row()).is_err());
    let bucket = BucketRecord {
        versioning: 9,
        ..BucketRecord::default()
    };
    assert!(BucketRecord::from_row(&bucket.to_row()).is_err());
}

/// A stricter mode from a later release must not be read as a weaker one, and locked versions must not become
/// replaceable.
#[test]
fn locks_that_are_not_understood_are_refused() {
    let retention = |mode| {
        Some(ObjectLock {
            retention: Some(Retention { mode, until_ms: 1 }),
            legal_hold: None,
        })
    };
    let version = |mode| {
        VersionRecord {
            lock: retention(mode),
            ..VersionRecord::default()
        }
        .to_row()
    };
    assert!(
        VersionRecord::from_row(&version(1)).is_ok()
            && VersionRecord::from_row(&version(2)).is_err()
    );
    let bucket = |versioning: Versioning, mode, days, years| {
        let default = Some(DefaultRetention { mode, days, years });
        let object_lock = Some(BucketLock { default });
        BucketRecord {
            versioning: versioning.into(),
            object_lock,
            ..BucketRecord::default()
        }
        .to_row()
    };
    assert!(BucketRecord::from_row(&bucket(Versioning::Enabled, 0, 1, 0)).is_ok());
    for refused in [
        bucket(Versioning::Suspended, 0, 1, 0),
        bucket(Versioning::Enabled, 2, 1, 0),
        bucket(Versioning::Enabled, 0, 0, 0),
        bucket(Versioning::Enabled, 0, 1, 1),
    ] {
        assert!(BucketRecord::from_row(&refused).is_err());
    }
}

#[test]
fn sixteen_bytes_order_increment_and_invert_as_bytes_do() {
    let bytes: [u8; 16] = std::array::from_fn(|i| i as u8);
    let value = Bytes16::from(bytes);
    assert_eq!(value.to_bytes(), bytes);
    assert_eq!(<[u8; 16]>::from(value), bytes);
    assert_eq!(format!("{value:?}"), "000102030405060708090a0b0c0d0e0f");
    assert_eq!(value.next().to_hex(), "000102030405060708090a0b0c0d0e10");
    assert_eq!(id(0xff).next(), id(0));
    assert_eq!(id(0x0f).complement(), id(0xf0));
    assert_eq!(Bytes16::from_slice(&bytes[1..]), None);
    assert_eq!(
        Bytes16::from_hex(&value.to_hex().to_uppercase()),
        Some(value)
    );
    assert_eq!(
        (Bytes16::from_hex("00"), Bytes16::from_hex(&"x".repeat(32))),
        (None, None)
    );
}

prop_compose! {
    fn any_id()(bytes in any::<[u8; 16]>()) -> Bytes16 { bytes.into() }
}

prop_compose! {
    fn any_blob()(data_id in any_id(), size in 0..1u64 << 40, partition in 0..4096u32, k in 1..9u32, m in 0..5u32,
        codec in 0..3u32, part_number in 0..10_001u32, md5 in prop::option::of(any_id()),
        checksum in prop::collection::vec(any::<u8>(), 0..33)) -> BlobRecord {
        BlobRecord { data_id, size, partition, k, m, codec, part_number, md5, checksum, ..blob(0, 0) }
    }
}

prop_compose! {
    fn any_version()(version_id in any_id(), null_version: bool, modified_ms: u64, md5 in any_id(),
        part_count in 0..10_001u32, texts in prop::collection::vec(prop::option::of(".{0,9}"), 7),
        names in prop::collection::vec((".{0,5}", ".{0,5}"), 0..4), sha in prop::option::of(any::<[u8; 32]>()),
        blobs in prop::collection::vec(any_blob(), 0..5),
        upload_id in prop::option::of(any_id())) -> VersionRecord {
        let text = |at: usize| texts[at].clone();
        let headers = ObjectHeaders {
            content_type: text(0), cache_control: text(1), content_disposition: text(2), content_encoding: text(3),
            content_language: text(4), expires: text(5), website_redirect: text(0),
            user_metadata: names.into_iter().map(|(name, value)| UserMetadata { name, value }).collect(),
        };
        VersionRecord {
            version_id, null_version, kind: 0, modified_ms, size: blobs.iter().map(|b| b.size).sum(), md5, part_count,
            headers: Some(headers),
            checksum: sha.map(|v| checksum(ChecksumAlgorithm::Sha256, ChecksumType::FullObject, &v)),
            blobs, storage_class: text(6), upload_id, ..VersionRecord::default()
        }
    }
}

proptest! {
    #[test]
    fn a_version_round_trips(version in any_version()) {
        prop_assert_eq!(VersionRecord::from_row(&version.to_row()).unwrap(), version.clone());
        for blob in version.blobs {
            prop_assert_eq!(BlobRecord::from_row(&blob.to_row()).unwrap(), blob);
        }
    }

    #[test]
    fn the_other_records_round_trip(
        (name, key, owner) in (".{0,9}", ".{0,9}", ".{0,9}"), (upload_id, md5) in (any_id(), any_id()),
        created_ms: u64, versioning in 0..3i32, blob in any_blob(), number in 1..10_001u32,
    ) {
        let bucket = BucketRecord { name: name.clone(), created_ms, owner, versioning, ..BucketRecord::default() };
        prop_assert_eq!(BucketRecord::from_row(&bucket.to_row()).unwrap(), bucket);
        let upload = UploadRecord { upload_id, bucket: name, key, created_ms, ..UploadRecord::default() };
        prop_assert_eq!(UploadRecord::from_row(&upload.to_row()).unwrap(), upload);
        let reclaim = ReclaimRecord {
            blobs: vec![ReleasedBlob::new(blob.data_id, blob.partition, &[DriveId(number)])],
        };
        prop_assert_eq!(ReclaimRecord::from_row(&reclaim.to_row()).unwrap(), reclaim);
        let part = PartRecord { number, size: blob.size, blob, md5, modified_ms: created_ms, checksum: vec![1] };
        prop_assert_eq!(PartRecord::from_row(&part.to_row()).unwrap(), part);
    }

    #[test]
    fn no_bytes_make_decoding_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
        let mut row = vec![RECORD_VERSION];
        row.extend(bytes);
        let _ = (VersionRecord::from_row(&row), BlobRecord::from_row(&row), UploadRecord::from_row(&row));
        let _ = (PartRecord::from_row(&row), BucketRecord::from_row(&row), ReclaimRecord::from_row(&row));
    }
}

const GOLDEN_VERSION: &str = "010a1209111111111111111111111111111111111110012080d095ffbc3128c096b1023212092222222222222222112222222222222222380142340a0a746578742f706c61696e12086e6f2d63616368651a06696e6c696e652204677a69702a02646532013042070a016b1202c3bc4a0a080210011a0409080706523e0a1209d1d1d1d1d1d1d1d111d1d1d1d1d1d1d1d110c096b10218ff1f2004280230013803421209e5e5e5e5e5e5e5e511e5e5e5e5e5e5e5e54a04010203045a0b5354414e444152445f49417212093333333333333333113333333333333333";
const GOLDEN_MARKER: &str = "010a12090101010101010101110101010101010101180120053200";
const GOLDEN_BLOB: &str = "010a1209d1d1d1d1d1d1d1d111d1d1d1d1d1d1d1d110c096b10218ff1f2004280230013803421209\
     e5e5e5e5e5e5e5e511e5e5e5e5e5e5e5e54a0401020304";
const GOLDEN_BUCKET: &str = "010a016210ac021a016f2002";
const GOLDEN_LOCKED_VERSION: &str = "010a0032008201090a05080110ac0210018a01080a060a016b120176";
const GOLDEN_LOCKED_UPLOAD: &str = "010a004a090a05080110ac02100152080a060a016b120176";
const GOLDEN_LOCKED_BUCKET: &str = "0120012a060a040801100232080a060a016b120176";
const GOLDEN_UPLOAD: &str =
    "010a120933333333333333331133333333333333331201621a016b20ac022a050a03612f623204080510013a0158";
const GOLDEN_PART: &str = "010803121a0a1209d1d1d1d1d1d1d1d111d1d1d1d1d1d1d1d11009180720011809221209e5e5e5e5e5e5e5e511e5e5e5e5e5e5e5e528ad0232020102";
const GOLDEN_RECLAIM: &str = "010a1d0a1209d1d1d1d1d1d1d1d111d1d1d1d1d1d1d1d110ff1f3a0402818004";

const GOLDEN_ENCRYPTED_BLOB: &str = "010a120901010101010101011101010101010101011005180720015a230a02010211030000000000000018012212090404040404040404110404040404040404";
const GOLDEN_ENCRYPTED_UPLOAD: &str = "010a00590300000000000000";
const GOLDEN_MOVED_BLOB: &str = "010a1209010101010101010111010101010101010110051807200128015204028180046212090101010101010101110101010101010101621209020202020202020211020202020202020268027001";
const GOLDEN_INDEX: &str = "010a02010210ac021a12090202020202020202110202020202020202";
const GOLDEN_CENSUS: &str = "01080412060801100218031a020506";
const GOLDEN_MEMBER: &str = "010a005005720d080112022f6418ac02200228017801";
const GOLDEN_SETTINGS: &str = "0108011002180320042a040808100432040802100138074001";
const GOLDEN_SCRUB: &str = "010a01011002180320042a08080510061807200832003809";

#[test]
fn the_bytes_of_the_ca_and_of_a_backup_are_frozen() {
    let phase = CaPhase::Drop.into();
    let certificate = "c".to_owned();
    let done = vec![4];
    let ca = CaRecord {
        round: 1,
        phase,
        certificate,
        creator: 2,
        done,
        is_requested: true,
        is_exposed: true,
    };
    assert_golden(&ca, "01080110031a016320022a010430013801");
    assert_golden(
        &BackupRecord {
            cluster: vec![1],
            cluster_name: "c".into(),
            taken_ms: 2,
        },
        "010a01011201631802",
    );
    assert!(
        MemberRecord {
            is_detached: true,
            ..MemberRecord::default()
        }
        .to_row()
        .ends_with(&[0x80, 1, 1])
    );
}
