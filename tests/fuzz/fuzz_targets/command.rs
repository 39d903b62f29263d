//! Commands of the log: what decodes survives a round trip. Whatever a command holds, apply returns an outcome and
//! leaves rows that it can read, and the rows are the same whether commands come in one batch or one by one.
#![no_main]

use std::ops::ControlFlow;

use hamster_fuzz::{Source, bounded};
use libfuzzer_sys::fuzz_target;
use raft::consensus::proposal::{MAX_ENTRY_BYTES, Proposal};
use raft::state::apply::Applier;
use raft::state::command::{Command, Kind, Outcome, Selector};
use raft::state::key::{self, RowKey};
use raft::state::kv::{Batch, Kv, MemoryKv, Reader};
use raft::state::record::{
    BlobListRecord, BucketRecord, Bytes16, NullRecord, PartRecord, ReclaimRecord, Record, UploadRecord,
    VersionRecord, Versioning,
};

/// A store with a bucket of each kind.
fn store() -> MemoryKv {
    let kv = MemoryKv::new();
    let mut batch = Batch::default();
    for (name, versioning) in
        [("a", Versioning::Unversioned), ("b", Versioning::Enabled), ("c", Versioning::Suspended)]
    {
        let record = BucketRecord { name: name.into(), versioning: versioning.into(), ..Default::default() };
        batch.put(key::bucket(name).expect("a name"), record.to_row());
    }
    kv.write(batch).expect("memory is written");
    kv
}

/// Reduces names and ids to a few, by their first byte, so that commands meet. Names that no row can have stay.
fn squeeze(command: &mut Command) {
    let name = |text: &mut String| {
        if let Some(first) = text.bytes().next().filter(|_| !text.contains('\0') && text.len() < 300) {
            *text = char::from(b'a' + first % 4).into();
        }
    };
    let id = |id: &mut Bytes16| *id = Bytes16::from([id.to_bytes()[7] % 4; 16]);
    match &mut command.kind {
        Some(Kind::CreateBucket(c)) => name(&mut c.name),
        Some(Kind::DeleteBucket(c)) => name(&mut c.name),
        Some(Kind::ChangeBucket(c)) => name(&mut c.name),
        Some(Kind::PutVersion(c)) => {
            (name(&mut c.bucket), name(&mut c.key), id(&mut c.version.version_id));
            c.version.blobs.iter_mut().for_each(|blob| id(&mut blob.data_id));
        }
        Some(Kind::DeleteVersion(c)) => {
            (name(&mut c.bucket), name(&mut c.key), id(&mut c.marker_version_id));
            if let Some(Selector::Id(version)) = &mut c.selector {
                id(version);
            }
        }
        Some(Kind::ChangeVersion(c)) => {
            (name(&mut c.bucket), name(&mut c.key));
            if let Some(Selector::Id(version)) = &mut c.selector {
                id(version);
            }
        }
        Some(Kind::CreateUpload(c)) => {
            (name(&mut c.upload.bucket), name(&mut c.upload.key), id(&mut c.upload.upload_id));
        }
        Some(Kind::PutPart(c)) => {
            (name(&mut c.bucket), name(&mut c.key), id(&mut c.upload_id), id(&mut c.part.md5));
            c.part.number = if c.part.number < 100 { c.part.number % 4 } else { c.part.number };
            id(&mut c.part.blob.data_id);
        }
        Some(Kind::AbortUpload(c)) => (name(&mut c.bucket), name(&mut c.key), id(&mut c.upload_id)).0,
        Some(Kind::CompleteUpload(c)) => {
            (name(&mut c.bucket), name(&mut c.key), id(&mut c.upload_id), id(&mut c.version_id));
            for part in &mut c.parts {
                part.number = if part.number < 100 { part.number % 4 } else { part.number };
                id(&mut part.md5);
            }
        }
        Some(Kind::Reclaimed(c)) => c.data_ids.iter_mut().chain(&mut c.rows).for_each(id),
        Some(Kind::StartProcess(c)) => c.node %= 2,
        Some(Kind::Join(c)) => {
            if let Some(member) = &mut c.member {
                (name(&mut member.name), id(&mut member.node_id)).0
            }
        }
        Some(Kind::ChangeBlob(c)) => {
            (name(&mut c.bucket), name(&mut c.key));
            (id(&mut c.old.data_id), id(&mut c.new.data_id));
        }
        Some(Kind::ChangeMember(c)) => c.number %= 4,
        Some(Kind::ChangeKeys(c)) => {
            (name(&mut c.bucket), name(&mut c.key));
            c.keys.iter_mut().for_each(|new| id(&mut new.data_id));
        }
        Some(Kind::ChangeEncryption(c)) => c.to.master %= 4,
        Some(Kind::TellTime(_)) | None => {}
    }
}

/// The commands in `entry`, after a round trip, without those that would stop the node.
fn commands(entry: &[u8]) -> Option<Vec<Command>> {
    let decode =
        |entry: &[u8]| Proposal::from_bytes(entry.to_vec()).take_commands().ok().map(|entry| entry.commands);
    let commands = bounded(512 * entry.len() + 4096, || decode(entry))?;
    // Unknown fields are dropped, so they never grow by more than the shortest forms of their numbers.
    let bytes = Proposal::of(u64::MAX, commands.clone()).bytes().to_vec();
    assert!(bytes.len() <= MAX_ENTRY_BYTES);
    let mut again = decode(&bytes).expect("ours decodes");
    assert!(again == commands, "commands changed in the round trip");
    again.iter_mut().for_each(squeeze);
    again.retain(Command::is_known);
    Some(again)
}

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// Applies the commands in batches of this many.
fn apply(commands: &[Command], batch: usize) -> (Vec<Option<Outcome>>, Rows) {
    let (kv, mut applier, mut outcomes) = (store(), Applier::new(), Vec::new());
    for some in commands.chunks(batch) {
        let snapshot = kv.snapshot();
        let mut session = applier.begin(&snapshot);
        let mut changes = Vec::new();
        for command in some {
            session.begin_entry(raft::consensus::proposal::Stamp::at(1)).expect("memory is read");
            outcomes.push(session.apply(command.clone(), &mut changes).expect("apply returns an outcome"));
        }
        kv.write(session.finish()).expect("memory is written");
    }
    let mut rows = Vec::new();
    let seen = kv.snapshot().scan(&[], &[0xff], &mut |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        Ok(ControlFlow::Continue(()))
    });
    seen.expect("memory is read");
    (outcomes, rows)
}

/// Every row can be read, versions are in order, and what lies beside them belongs to one.
fn check(rows: &Rows) {
    let mut above: Option<(String, String, VersionRecord)> = None;
    let (mut apart, mut blob_lists) = (Vec::new(), Vec::new());
    let (mut nulls, mut older_nulls) = (Vec::new(), Vec::new());
    for (row, value) in rows {
        match key::decode(row).expect("a row of a known kind") {
            RowKey::Bucket(name) => assert_eq!(BucketRecord::from_row(value).expect("a bucket").name, name),
            RowKey::Null(name) => {
                let record = NullRecord::from_row(value).expect("a null version");
                nulls.push((name.bucket().to_owned(), name.key().to_owned(), record));
            }
            RowKey::BlobList(..) => {
                assert!(BlobListRecord::from_row(value).expect("a list of blobs").blobs.len() > 1);
                blob_lists.push(row.clone());
            }
            found @ (RowKey::Newest(name) | RowKey::Version(name, _)) => {
                let version = VersionRecord::from_row(value).expect("a version");
                if version.blobs_apart {
                    apart.push(name.blob_list(version.version_id));
                }
                let (bucket, key) = (name.bucket().to_owned(), name.key().to_owned());
                if let RowKey::Version(_, id) = found {
                    assert_eq!(version.version_id, id);
                    let (in_bucket, of_key, newer) = above.take().expect("a newest version");
                    assert!((in_bucket, of_key) == (bucket.clone(), key.clone()) && newer.version_id > id);
                    if version.null_version {
                        older_nulls.push((bucket.clone(), key.clone(), NullRecord { version_id: id }));
                    }
                }
                above = Some((bucket, key, version));
            }
            RowKey::Upload(_, id) => {
                assert_eq!(UploadRecord::from_row(value).expect("an upload").upload_id, id);
            }
            RowKey::Part(_, _, number) => {
                let part = PartRecord::from_row(value).expect("a part");
                assert!(part.number == u32::from(number) && (1..=10_000).contains(&number));
            }
            RowKey::Reclaim(id) => {
                assert!(
                    !ReclaimRecord::from_row(value).expect("blobs to reclaim").blobs.is_empty(),
                    "{id:?}"
                );
            }
            // Time and processes.
            RowKey::Cluster(_) => {}
            other => panic!("apply wrote {other:?}"),
        }
    }
    apart.sort();
    assert_eq!(blob_lists, apart, "blobs are not listed where there are several");
    assert_eq!(nulls, older_nulls, "a null version below others is not found");
}

fuzz_target!(|data: &[u8]| {
    let mut source = Source(data);
    let mut commands = Vec::new();
    while !source.is_empty() && commands.len() < 40 {
        let length = usize::from(source.u16());
        commands.extend(self::commands(source.take(length)).unwrap_or_default());
    }
    let alone = apply(&commands, 1);
    check(&alone.1);
    assert_eq!(apply(&commands, 7), alone, "batches make a difference");
    assert_eq!(apply(&commands, usize::MAX), alone, "one batch makes a difference");
});
