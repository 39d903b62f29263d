//! Fuzzes Raft log commands and the state machine. Decoded commands survive a round trip. Applying any command returns
//! an outcome and leaves readable rows, the placement index and the census match the records, and the rows do not
//! depend on how commands are batched or when the node restarts.
//!
//! Each input runs three times: before the cluster has a generation, in the present one, and on buckets with a history.
#![no_main]

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use engine::placement::group::{BlobCount, Group};
use hamster_fuzz::{Source, bounded};
use libfuzzer_sys::fuzz_target;
use raft::consensus::proposal::{MAX_ENTRY_BYTES, Proposal};
use raft::limits::GENERATION;
use raft::state::apply::Applier;
use raft::state::cluster::census::Census;
use raft::state::cluster::index;
use raft::state::command::{
    ChangeHistory, Command, CommandKind, Outcome, Selector, Stamp, StartIncarnation,
};
use raft::state::key::{self, RowKey};
use raft::state::kv::{Batch, Kv, MemoryKv, Reader};
use raft::state::record::{
    BlobRecord, BucketRecord, Bytes16, CensusRecord, DeferredRecord, DriveRecord, EventRecord,
    MemberRecord, PartRecord, ReclaimRecord, Record, RetainedBlob, Totals, UploadRecord,
    UsageRecord, VersionPointer, VersionRecord, Versioning,
};

/// The time between two commands. Some changes share a second, and a long input outlasts the window.
const STEP_MS: u64 = 600;
const WINDOW_S: u64 = 5;

/// A store with a bucket of each kind.
fn store() -> MemoryKv {
    let kv = MemoryKv::new();
    let mut batch = Batch::default();
    for (name, versioning) in [
        ("a", Versioning::Unversioned),
        ("b", Versioning::Enabled),
        ("c", Versioning::Suspended),
    ] {
        let record = BucketRecord {
            name: name.into(),
            versioning: versioning.into(),
            ..Default::default()
        };
        batch.put(key::bucket(name).expect("a name"), record.to_row());
    }
    let totals = Totals {
        buckets: 3,
        ..Totals::default()
    };
    batch.put(
        key::census(0),
        CensusRecord {
            totals,
            ..CensusRecord::default()
        }
        .to_row(),
    );
    kv.write(batch).expect("memory is written");
    kv
}

/// Maps names and ids to a few values, so that commands hit the same rows. Invalid names are left unchanged.
fn squeeze(command: &mut Command) {
    match &mut command.kind {
        // A stale command leaves its blob with the proposer, which this target does not model.
        Some(CommandKind::Authorised(c)) => {
            command.kind = c.kind.take();
            squeeze(command);
        }
        Some(CommandKind::CreateBucket(c)) => squeeze_name(&mut c.name),
        Some(CommandKind::DeleteBucket(c)) => squeeze_name(&mut c.name),
        Some(CommandKind::ChangeBucket(c)) => squeeze_name(&mut c.name),
        Some(CommandKind::PutVersion(c)) => {
            squeeze_object(&mut c.bucket, &mut c.key);
            squeeze_id(&mut c.version.version_id);
        }
        Some(CommandKind::DeleteVersion(c)) => {
            squeeze_object(&mut c.bucket, &mut c.key);
            squeeze_id(&mut c.marker_version_id);
            if let Some(Selector::Id(version)) = &mut c.selector {
                squeeze_id(version);
            }
        }
        Some(CommandKind::ChangeVersion(c)) => {
            squeeze_object(&mut c.bucket, &mut c.key);
            if let Some(Selector::Id(version)) = &mut c.selector {
                squeeze_id(version);
            }
        }
        Some(CommandKind::CreateUpload(c)) => {
            squeeze_object(&mut c.upload.bucket, &mut c.upload.key);
            squeeze_id(&mut c.upload.upload_id);
        }
        Some(CommandKind::PutPart(c)) => {
            squeeze_object(&mut c.bucket, &mut c.key);
            squeeze_id(&mut c.upload_id);
            squeeze_id(&mut c.part.md5);
            squeeze_part_number(&mut c.part.number);
        }
        Some(CommandKind::AbortUpload(c)) => {
            squeeze_object(&mut c.bucket, &mut c.key);
            squeeze_id(&mut c.upload_id);
        }
        Some(CommandKind::CompleteUpload(c)) => {
            squeeze_object(&mut c.bucket, &mut c.key);
            squeeze_id(&mut c.upload_id);
            squeeze_id(&mut c.version_id);
            for part in &mut c.parts {
                squeeze_part_number(&mut part.number);
                squeeze_id(&mut part.md5);
            }
        }
        Some(CommandKind::Reclaimed(c)) => c
            .data_ids
            .iter_mut()
            .chain(&mut c.rows)
            .for_each(|it| *it = data_id(it.to_bytes()[7].into())),
        Some(CommandKind::StartIncarnation(c)) => c.node %= 4,
        Some(CommandKind::Join(c)) => {
            if let Some(member) = &mut c.member {
                squeeze_name(&mut member.name);
                squeeze_id(&mut member.node_id);
            }
        }
        Some(CommandKind::ChangeBlob(c)) => squeeze_object(&mut c.bucket, &mut c.key),
        Some(CommandKind::ChangeTopology(c)) => {
            c.node %= 4;
            c.drive = c.drive.map(|drive| drive % 4);
        }
        Some(CommandKind::ChangeLabels(c)) => c.node %= 4,
        Some(CommandKind::ChangeMember(c)) => c.number %= 4,
        Some(CommandKind::RewrapKeys(c)) => {
            squeeze_object(&mut c.bucket, &mut c.key);
            c.new.data_id = data_id(c.new.data_id.to_bytes()[7].into());
        }
        Some(CommandKind::ChangeEncryption(c)) => c.to.master %= 4,
        Some(CommandKind::ChangeUsage(c)) => squeeze_name(&mut c.bucket),
        Some(CommandKind::ChangePrefix(c)) => squeeze_prefix(&mut c.prefix),
        Some(CommandKind::CountPrefix(c)) => squeeze_prefix(&mut c.prefix),
        Some(CommandKind::SaveLifecycle(c)) => squeeze_name(&mut c.bucket),
        Some(CommandKind::Expire(c)) => {
            squeeze_object(&mut c.bucket, &mut c.key);
            squeeze_id(&mut c.id);
            squeeze_id(&mut c.marker_version_id);
        }
        Some(CommandKind::Transition(c)) => {
            squeeze_object(&mut c.bucket, &mut c.key);
            squeeze_id(&mut c.id);
        }
        Some(CommandKind::ChangeDriveClasses(c)) => c.node %= 4,
        Some(CommandKind::ChangeHistory(c)) => squeeze_name(&mut c.bucket),
        Some(CommandKind::SealHistory(c)) => squeeze_name(&mut c.bucket),
        Some(CommandKind::ExpireHistory(c)) => squeeze_name(&mut c.bucket),
        Some(CommandKind::PurgeHistory(c)) => squeeze_name(&mut c.bucket),
        Some(CommandKind::SaveRewind(c)) => squeeze_name(&mut c.bucket),
        Some(CommandKind::DropHistory(c)) => squeeze_name(&mut c.bucket),
        Some(CommandKind::RewindKeys(c)) => {
            squeeze_name(&mut c.bucket);
            c.keys.iter_mut().for_each(|it| squeeze_name(&mut it.key));
        }
        Some(CommandKind::CopyVersion(c)) => {
            squeeze_object(&mut c.bucket, &mut c.key);
            squeeze_id(&mut c.version.version_id);
            squeeze_object(&mut c.source.bucket, &mut c.source.key);
            squeeze_id(&mut c.source.version_id);
        }
        Some(CommandKind::CopyPart(c)) => {
            squeeze_object(&mut c.bucket, &mut c.key);
            squeeze_id(&mut c.upload_id);
            squeeze_id(&mut c.part.md5);
            squeeze_part_number(&mut c.part.number);
            squeeze_object(&mut c.source.bucket, &mut c.source.key);
            squeeze_id(&mut c.source.version_id);
        }
        Some(CommandKind::ChangeTarget(c)) => squeeze_target(c),
        Some(CommandKind::WatchBucket(c)) => squeeze_name(&mut c.bucket),
        Some(CommandKind::TrimLog(c)) => squeeze_name(&mut c.bucket),
        Some(CommandKind::ClaimConsumer(c)) => c.id %= 8,
        Some(CommandKind::SaveConsumer(c)) => c.id %= 8,
        Some(CommandKind::SteerConsumer(c)) => c.id %= 8,
        Some(CommandKind::ConvertFingerprint(c)) => c.node %= 4,
        Some(CommandKind::ChangeCa(c)) => c.node %= 4,
        Some(CommandKind::ReportDrives(c)) => c.node %= 4,
        Some(
            CommandKind::Noop(_)
            | CommandKind::CheckRows(_)
            | CommandKind::EraseOldSecrets(_)
            | CommandKind::ChangeMinioPolicy(_)
            | CommandKind::ChangeSettings(_)
            | CommandKind::SaveScrub(_)
            | CommandKind::RecordKeyUse(_)
            | CommandKind::RecordOperation(_)
            | CommandKind::ChangeKey(_),
        )
        | None => {}
    }
}

/// The first start of a node, which gives the cluster its generation.
fn found_cluster() -> Command {
    let member = MemberRecord {
        name: "a".to_owned(),
        generation: GENERATION,
        drives: vec![DriveRecord::default()],
        ..MemberRecord::default()
    };
    let start = StartIncarnation {
        node: 1,
        member: Some(member),
        ..StartIncarnation::default()
    };
    Command {
        kind: Some(CommandKind::StartIncarnation(Box::new(start))),
        ..Command::default()
    }
}

fn give_window(bucket: &str) -> Command {
    let change = ChangeHistory {
        bucket: bucket.to_owned(),
        window_s: Some(WINDOW_S),
        ..ChangeHistory::default()
    };
    Command {
        kind: Some(CommandKind::ChangeHistory(change)),
        ..Command::default()
    }
}

fn squeeze_target(command: &mut raft::state::command::ChangeTarget) {
    squeeze_name(&mut command.name);
    if let Some(new) = &mut command.new {
        squeeze_name(&mut new.name);
    }
}

fn squeeze_name(text: &mut String) {
    let is_valid = !text.contains('\0') && text.len() < 300;
    if is_valid && let Some(first) = text.bytes().next() {
        *text = char::from(b'a' + first % 4).into();
    }
}

fn squeeze_prefix(prefix: &mut String) {
    let suffix = ["*", "/a/"][prefix.len() % 2];
    squeeze_name(prefix);
    prefix.push_str(suffix);
}

fn squeeze_object(bucket: &mut String, key: &mut String) {
    squeeze_name(bucket);
    squeeze_name(key);
}

fn squeeze_id(id: &mut Bytes16) {
    *id = Bytes16::from([id.to_bytes()[7] % 4; 16]);
}

fn squeeze_part_number(number: &mut u32) {
    if *number < 100 {
        *number %= 4;
    }
}

fn data_id(number: u128) -> Bytes16 {
    number.to_be_bytes().into()
}

/// Gives each new blob an id of its own, as nodes do. Points most changes of a blob at one that exists, and lets
/// history commands name rows that exist.
fn name_blobs(commands: &mut [Command]) {
    let kv = store();
    let mut applier = Applier::new();
    let mut ids = (1..).map(data_id);
    let mut name = |blob: &mut BlobRecord| blob.data_id = ids.next().expect("there is no last id");
    for (position, command) in commands.iter_mut().enumerate() {
        match &mut command.kind {
            Some(CommandKind::ExpireHistory(c)) => c.rows.extend(history_rows(&kv, c.rows.len())),
            Some(CommandKind::PurgeHistory(c)) => c.rows.extend(history_rows(&kv, c.rows.len())),
            Some(CommandKind::DropHistory(c)) => c.rows.extend(history_rows(&kv, c.rows.len())),
            Some(CommandKind::PutVersion(c)) => c.version.blobs.iter_mut().for_each(&mut name),
            Some(CommandKind::PutPart(c)) => name(&mut c.part.blob),
            Some(CommandKind::ChangeBlob(c)) => {
                let is_reencoded = c.new.data_id != c.old.data_id;
                if let Some((row, old)) = records(&rows(&kv)).0.into_iter().nth(c.row.len()) {
                    let object = key::object_name(&row).expect("a row with a blob");
                    c.bucket = object.bucket().to_owned();
                    c.key = object.key().to_owned();
                    c.new.data_id = old.data_id;
                    c.new.size = old.size;
                    c.row = row;
                    c.old = old;
                }
                if is_reencoded {
                    name(&mut c.new);
                }
            }
            _ => {}
        }
        apply_batch(&kv, &mut applier, position, std::slice::from_ref(command));
    }
}

/// Returns the keys of the rows of all histories, without the first `skipped`.
fn history_rows(kv: &MemoryKv, skipped: usize) -> Vec<Vec<u8>> {
    let is_history = |row: &Vec<u8>| {
        matches!(
            key::decode(row),
            Ok(RowKey::UndoRecord(..) | RowKey::RetainedBlob(..))
        )
    };
    let keys = rows(kv).into_iter().map(|(row, _)| row);
    keys.filter(is_history).skip(skipped).collect()
}

/// The commands in `entry`, after a round trip, without those that would stop the node.
fn commands(entry: &[u8]) -> Option<Vec<Command>> {
    let decode = |entry: &[u8]| {
        Proposal::from_bytes(entry.to_vec())
            .take_commands()
            .ok()
            .map(|entry| entry.commands)
    };
    let commands = bounded(512 * entry.len() + 4096, || decode(entry))?;
    // Unknown fields are dropped and numbers use their shortest form, so the re-encoded entry stays within the limit.
    let bytes = Proposal::of(u64::MAX, commands.clone()).bytes().to_vec();
    assert!(bytes.len() <= MAX_ENTRY_BYTES);
    let mut again = decode(&bytes).expect("ours decodes");
    assert!(again == commands, "commands changed in the round trip");
    again.iter_mut().for_each(squeeze);
    again.retain(Command::is_known);
    Some(again)
}

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// Applies the commands that have the positions from `first` on in the log.
fn apply_batch(
    kv: &MemoryKv,
    applier: &mut Applier,
    first: usize,
    commands: &[Command],
) -> Vec<Option<Outcome>> {
    let snapshot = kv.snapshot();
    let mut session = applier.begin(&snapshot);
    let mut changes = Vec::new();
    let mut outcomes = Vec::new();
    for (position, command) in (first as u64..).zip(commands) {
        session
            .begin_entry(Stamp::at(1 + position * STEP_MS))
            .expect("memory is read");
        outcomes.push(
            session
                .apply(command.clone(), &mut changes)
                .expect("apply returns an outcome"),
        );
    }
    kv.write(session.finish()).expect("memory is written");
    outcomes
}

fn rows(kv: &MemoryKv) -> Rows {
    let mut rows = Vec::new();
    let seen = kv.snapshot().scan(&[], &[0xff], &mut |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        Ok(ControlFlow::Continue(()))
    });
    seen.expect("memory is read");
    rows
}

/// Applies the commands in batches of `batch`, with a restart after each if `restarts` is set.
fn apply(commands: &[Command], batch: usize, restarts: bool) -> (Vec<Option<Outcome>>, Rows) {
    let kv = store();
    let mut applier = Applier::new();
    let mut outcomes = Vec::new();
    for some in commands.chunks(batch) {
        outcomes.extend(apply_batch(&kv, &mut applier, outcomes.len(), some));
        if restarts {
            applier.reset();
        }
    }
    check_index(&kv);
    (outcomes, rows(&kv))
}

/// Returns the blobs of all versions and parts with their rows, and the totals.
fn records(rows: &Rows) -> (Vec<index::ReferencedBlob>, Totals) {
    let mut blobs = Vec::new();
    let mut totals = Totals::default();
    for (row, value) in rows {
        let found = match key::decode(row).expect("a row of a known kind") {
            RowKey::Newest(_) | RowKey::Version(..) => {
                let version = VersionRecord::from_row(value).expect("a version");
                totals.objects += u64::from(!version.is_delete_marker());
                totals.object_bytes = totals.object_bytes.wrapping_add(version.size);
                version.blobs
            }
            RowKey::VersionPart(..) => vec![BlobRecord::from_row(value).expect("a blob")],
            RowKey::Part(..) => vec![PartRecord::from_row(value).expect("a part").blob],
            RowKey::RetainedBlob(..) => {
                vec![RetainedBlob::from_row(value).expect("a retained blob").blob]
            }
            other => {
                totals.buckets += u64::from(matches!(other, RowKey::Bucket(_)));
                Vec::new()
            }
        };
        blobs.extend(found.into_iter().map(|blob| (row.clone(), blob)));
    }
    (blobs, totals)
}

/// Checks that the index has exactly the non-empty blobs, that each entry leads to its record, and that the census
/// counts them.
fn check_index(kv: &MemoryKv) {
    let rows = rows(kv);
    let reader = kv.snapshot();
    let (mut blobs, totals) = records(&rows);
    blobs.retain(|(_, blob)| blob.size > 0);

    let mut owners_by_blob: BTreeMap<Bytes16, Vec<index::ReferencedBlob>> = BTreeMap::new();
    for (row, blob) in blobs {
        owners_by_blob
            .entry(blob.data_id)
            .or_default()
            .push((row, blob));
    }
    let index_rows = rows.iter().filter(|(row, _)| row[0] == key::TAG_INDEX);
    assert_eq!(index_rows.count(), owners_by_blob.len());

    let mut groups: BTreeMap<Group, BlobCount> = BTreeMap::new();
    for (data_id, owners) in owners_by_blob {
        let (_, blob) = &owners[0];
        let entry = index::find(&reader, blob.partition as u16, data_id).expect("memory is read");
        let entry = entry.expect("the blob is indexed");
        *groups.entry(entry.group.clone()).or_default() += BlobCount::one(blob.size);

        assert!(owners.contains(&entry.resolve(&reader).expect("the first owner exists")));
        assert_eq!(1 + entry.record.other_owners.len(), owners.len());
        for (_, blob) in &owners {
            assert_eq!(Some(&entry.group), blob.group().as_ref());
            assert!(blob.is_shared || owners.len() == 1);
        }
    }

    let census = Census::load(&reader).expect("a census");
    assert_eq!(BTreeMap::from_iter(census.groups.iter().cloned()), groups);
    assert_eq!(census.totals, totals);
}

/// Checks that the record of each history counts exactly its rows and bytes.
fn check_histories(rows: &Rows) {
    let mut found: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for (row, value) in rows {
        let (bucket, size) = match key::decode(row).expect("a row of a known kind") {
            RowKey::UndoRecord(name, _) => (name.bucket(), (row.len() + value.len()) as u64),
            RowKey::RetainedBlob(name, ..) => {
                let retained = RetainedBlob::from_row(value).expect("a retained blob");
                (name.bucket(), retained.blob.size)
            }
            _ => continue,
        };
        let (count, bytes) = found.entry(bucket).or_default();
        *count += 1;
        *bytes = bytes.wrapping_add(size);
    }
    for bucket in ["a", "b", "c", "d"] {
        let own_row = key::usage(bucket);
        let usage = match rows.iter().find(|(row, _)| *row == own_row) {
            Some((_, value)) => UsageRecord::from_row(value).expect("a usage record"),
            None => UsageRecord::default(),
        };
        let record = usage.history.unwrap_or_default();
        let counted = found.remove(bucket).unwrap_or_default();
        assert_eq!((record.rows, record.bytes), counted, "bucket {bucket}");
    }
}

/// Checks that every row decodes, versions are in order, and blob lists and null-version rows each belong to a version.
fn check(rows: &Rows) {
    let mut above: Option<(String, String, VersionRecord)> = None;
    let mut apart = Vec::new();
    let mut blob_lists = Vec::new();
    let mut nulls = Vec::new();
    let mut older_nulls = Vec::new();
    for (row, value) in rows {
        match key::decode(row).expect("a row of a known kind") {
            RowKey::Bucket(name) => {
                assert_eq!(BucketRecord::from_row(value).expect("a bucket").name, name)
            }
            RowKey::Null(name) => {
                let record = VersionPointer::from_row(value).expect("a null version");
                nulls.push((name.bucket().to_owned(), name.key().to_owned(), record));
            }
            RowKey::Alias(..) => {
                VersionPointer::from_row(value).expect("an alias");
            }
            RowKey::VersionPart(name, id, position) => {
                blob_lists.extend((position == 1).then(|| name.version_parts(id)));
                let next_to = name.version_part(id, if position == 0 { 1 } else { position - 1 });
                assert!(
                    rows.binary_search_by(|(row, _)| row.cmp(&next_to)).is_ok(),
                    "a blob is missing"
                );
            }
            found @ (RowKey::Newest(name) | RowKey::Version(name, _)) => {
                let version = VersionRecord::from_row(value).expect("a version");
                if version.has_blob_list {
                    apart.push(name.version_parts(version.version_id));
                }
                let bucket = name.bucket().to_owned();
                let key = name.key().to_owned();
                if let RowKey::Version(_, id) = found {
                    assert_eq!(version.version_id, id);
                    let (in_bucket, of_key, newer) = above.take().expect("a newest version");
                    assert!(
                        (in_bucket, of_key) == (bucket.clone(), key.clone())
                            && newer.version_id > id
                    );
                    if version.null_version {
                        older_nulls.push((
                            bucket.clone(),
                            key.clone(),
                            VersionPointer { version_id: id },
                        ));
                    }
                }
                above = Some((bucket, key, version));
            }
            RowKey::Upload(_, id) => {
                assert_eq!(
                    UploadRecord::from_row(value).expect("an upload").upload_id,
                    id
                );
            }
            RowKey::Part(_, _, number) => {
                let part = PartRecord::from_row(value).expect("a part");
                assert!(part.number == u32::from(number) && (1..=10_000).contains(&number));
            }
            RowKey::Reclaim(id) => {
                assert!(
                    !ReclaimRecord::from_row(value)
                        .expect("blobs to reclaim")
                        .blobs
                        .is_empty(),
                    "{id:?}"
                );
            }
            RowKey::Audit(_) => {}
            RowKey::Event(..) => {
                EventRecord::from_row(value).expect("an event");
            }
            RowKey::UndoRecord(..) => {
                VersionRecord::from_row(value).expect("a snapshot");
            }
            RowKey::RetainedBlob(..) => {
                RetainedBlob::from_row(value).expect("a retained blob");
            }
            RowKey::Deferred(..) => {
                DeferredRecord::from_row(value).expect("a deferred version");
            }
            RowKey::Cluster(_) | RowKey::Credential(_) | RowKey::Index | RowKey::Census(_) => {}
        }
    }
    apart.sort();
    assert_eq!(
        blob_lists, apart,
        "blob list rows do not match the versions that need them"
    );
    assert_eq!(
        nulls, older_nulls,
        "null-version rows do not match the non-current null versions"
    );
}

fn run(mut commands: Vec<Command>) {
    name_blobs(&mut commands);
    let alone = apply(&commands, 1, false);
    check(&alone.1);
    check_histories(&alone.1);
    assert_eq!(
        apply(&commands, 7, true),
        alone,
        "restarts after batches of 7 change the result"
    );
    assert_eq!(
        apply(&commands, usize::MAX, false),
        alone,
        "a single batch changes the result"
    );
}

fuzz_target!(|data: &[u8]| {
    let mut source = Source(data);
    let mut commands = Vec::new();
    while !source.is_empty() && commands.len() < 40 {
        let length = usize::from(source.u16());
        commands.extend(self::commands(source.take(length)).unwrap_or_default());
    }
    let start = [found_cluster()];
    let windows = ["a", "b", "c"].map(give_window);
    run([&start[..], &windows, &commands].concat());
    run([&start[..], &commands].concat());
    run(commands);
});
