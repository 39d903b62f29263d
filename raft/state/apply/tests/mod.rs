//! Tests of apply: the outcomes of each command, and random histories checked against the invariants.

mod audit;
mod authority;
mod blobs;
mod buckets;
mod changes;
mod encryption;
mod failover;
mod history;
mod import;
mod incarnation;
mod lock;
mod maintenance;
mod members;
mod multipart;
mod objects;
mod plain_settings;
mod quotas;
mod random;
mod replicas;
mod rewinds;
mod scan;
mod sharing;
mod storage_class;
mod tenancy;
mod topology;
mod views;

use std::ops::ControlFlow;

use engine::placement::DriveId;
use scan::{check_index, referenced_blobs};

use super::*;
use crate::consensus::proposal::Proposal;
use crate::state::catalog::list;
use crate::state::command::Stamp;
use crate::state::command::*;
use crate::state::key::{Name, RowKey};
use crate::state::kv::{Kv, MemoryKv};
use crate::state::record::tests::blob;
use crate::state::record::{
    DriveRecord, MemberRecord, ObjectHeaders, PartRecord, ReclaimRecord, RetainedBlob,
    UploadRecord, VersionKind, VersionPointer, Versioning,
};

fn id(number: u64) -> Bytes16 {
    u128::from(number).to_be_bytes().into()
}

fn change_versioning(bucket: &str, state: Versioning) -> CommandKind {
    let setting = Some(Setting::Versioning(state.into()));
    CommandKind::ChangeBucket(ChangeBucket {
        name: bucket.into(),
        setting,
    })
}

/// A store and an applier over it.
struct World {
    kv: MemoryKv,
    applier: Applier,
    /// The time of the commands.
    at_ms: u64,
    changes: Vec<Change>,
}

impl World {
    fn new() -> Self {
        Self {
            kv: MemoryKv::new(),
            applier: Applier::new(),
            at_ms: 1000,
            changes: Vec::new(),
        }
    }

    /// Creates a world with bucket `b` in this versioning state.
    fn with_bucket(versioning: Versioning) -> Self {
        let mut world = Self::new();
        world.set_bucket("b", versioning);
        world
    }

    fn set_bucket(&mut self, name: &str, versioning: Versioning) {
        self.run(CommandKind::CreateBucket(CreateBucket {
            name: name.into(),
            ..CreateBucket::default()
        }));
        let record = BucketRecord {
            name: name.into(),
            versioning: versioning.into(),
            ..Default::default()
        };
        let mut batch = Batch::default();
        batch.put(key::bucket(name).unwrap(), record.to_row());
        self.kv.write(batch).unwrap();
        self.applier.reset();
    }

    fn run(&mut self, kind: CommandKind) -> Outcome {
        self.run_all(vec![kind]).remove(0)
    }

    /// Executes commands as one batch; `self.changes` then holds their changes.
    fn run_all(&mut self, kinds: Vec<CommandKind>) -> Vec<Outcome> {
        let at_ms = self.at_ms;
        self.run_at(kinds.into_iter().map(|kind| (at_ms, kind)).collect())
    }

    /// Executes commands, each at its time, as one batch.
    fn run_at(&mut self, commands: Vec<(u64, CommandKind)>) -> Vec<Outcome> {
        let snapshot = self.kv.snapshot();
        let mut transaction = self.applier.begin(&snapshot);
        self.changes.clear();
        let mut outcomes = Vec::new();
        for (at_ms, kind) in commands {
            let entry = Proposal::of(at_ms, vec![Command::new([0; 16], kind)])
                .bytes()
                .to_vec();
            let entry = Proposal::from_bytes(entry).take_commands().unwrap();
            transaction.begin_entry(Stamp::at(entry.at_ms)).unwrap();
            for command in entry.commands {
                outcomes.push(
                    transaction
                        .apply(command, &mut self.changes)
                        .unwrap()
                        .expect("is new"),
                );
            }
        }
        let batch = transaction.finish();
        self.kv.write(batch).unwrap();
        check_invariants(&self.kv.snapshot());
        check_aliases(&self.kv.snapshot());
        if !outcomes.is_empty() {
            check_index(&self.kv.snapshot(), &self.applier);
        }
        outcomes
    }

    /// Executes a command under a stamp; `None` if apply ignores the command.
    fn run_stamped(&mut self, stamp: Stamp, kind: CommandKind) -> Option<Outcome> {
        let snapshot = self.kv.snapshot();
        let mut transaction = self.applier.begin(&snapshot);
        transaction.begin_entry(stamp).unwrap();
        let outcome = transaction
            .apply(Command::new([0; 16], kind), &mut self.changes)
            .unwrap();
        self.kv.write(transaction.finish()).unwrap();
        outcome
    }

    /// Creates a world with bucket `b`, and members 1, 2, … with these numbers of drives.
    fn with_members(drives: &[u32]) -> Self {
        let mut world = Self::with_bucket(Versioning::Unversioned);
        for (node, count) in (1..).zip(drives) {
            let drives = (0..*count)
                .map(|number| DriveRecord {
                    number,
                    ..DriveRecord::default()
                })
                .collect();
            world.start(
                node,
                MemberRecord {
                    drives,
                    ..MemberRecord::default()
                },
            );
        }
        world
    }

    /// Starts the only member with a binary of this generation, which becomes that of the cluster.
    fn upgrade_to(&mut self, generation: u32) {
        let member = MemberRecord {
            drives: vec![DriveRecord::default()],
            generation,
            ..MemberRecord::default()
        };
        self.start(1, member);
    }

    /// Starts a node, which reports this record.
    fn start(&mut self, node: u32, reported: MemberRecord) {
        let member = Some(MemberRecord {
            node_id: id(node.into()),
            name: node.to_string(),
            ..reported
        });
        let start = StartIncarnation {
            node,
            nonce: 1,
            member,
            ..StartIncarnation::default()
        };
        assert_eq!(
            self.run(CommandKind::StartIncarnation(Box::new(start))),
            Outcome::Done
        );
    }

    fn all_rows(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        scan::rows(&self.kv.snapshot())
    }

    fn put(&mut self, key: &str, number: u64) -> Outcome {
        self.run(put(key, number, None))
    }

    fn reclaimed_now(&self) -> Vec<Bytes16> {
        let ids = self.changes.iter().filter_map(|change| match change {
            Change::Reclaim(released) => Some(released.blob.data_id),
            _ => None,
        });
        ids.collect()
    }

    /// The key's versions as listed: id, `n` for null, `d` for a delete marker.
    fn versions(&self, key: &str) -> String {
        let query = list::Query {
            prefix: key,
            max: 1000,
            ..Default::default()
        };
        let page = list::run_to_end(|cursor| {
            list::versions(&self.kv.snapshot(), "b", query, None, cursor)
        })
        .unwrap();
        let text = |entry: &list::Listed<list::ListedVersion>| match entry {
            list::Listed::Row(row) => {
                let number = u128::from_be_bytes(row.version.version_id.to_bytes());
                let null = if row.version.null_version { "n" } else { "" };
                let marker = if row.version.is_delete_marker() {
                    "d"
                } else {
                    ""
                };
                format!("{number}{null}{marker}")
            }
            list::Listed::CommonPrefix(_) => unreachable!("there is no delimiter"),
        };
        page.entries.iter().map(text).collect::<Vec<_>>().join(" ")
    }

    fn rows(&self, tag: u8) -> usize {
        let mut count = 0;
        self.kv
            .snapshot()
            .scan(&[tag], &[tag + 1], &mut |_, _| {
                count += 1;
                Ok(ControlFlow::Continue(()))
            })
            .unwrap();
        count
    }
}

fn version(number: u64) -> VersionRecord {
    VersionRecord {
        version_id: id(number),
        size: 10,
        md5: id(number),
        blobs: vec![BlobRecord {
            data_id: id(number),
            ..blob(0, 10)
        }],
        ..VersionRecord::default()
    }
}

fn put(key: &str, number: u64, precondition: Option<Precondition>) -> CommandKind {
    let bucket = "b".to_owned();
    let key = key.to_owned();
    CommandKind::PutVersion(Box::new(PutVersion {
        bucket,
        key,
        version: version(number),
        precondition,
    }))
}

/// Writes a small blob with a copy on each of these drives.
fn put_on(key: &str, number: u64, drives: &[DriveId]) -> CommandKind {
    let mut kind = put(key, number, None);
    if let CommandKind::PutVersion(put) = &mut kind {
        put.version.blobs[0].m = drives.len() as u32 - 1;
    }
    kind.set_drives(drives);
    kind
}

fn change_blob(row: &[u8], old: &BlobRecord, new: &BlobRecord) -> CommandKind {
    let name = key::object_name(row).expect("a row with a blob");
    let bucket = name.bucket().to_owned();
    let key = name.key().to_owned();
    let row = row.to_vec();
    CommandKind::ChangeBlob(Box::new(ChangeBlob {
        bucket,
        key,
        row,
        old: old.clone(),
        new: new.clone(),
    }))
}

/// Removes a drive, whatever it holds.
fn force_remove(drive: DriveId) -> CommandKind {
    let node = drive.node().into();
    let drive = Some(drive.number().into());
    let change = TopologyChange::Remove.into();
    CommandKind::ChangeTopology(ChangeTopology {
        node,
        drive,
        change,
        force: true,
        may_lower_profile: true,
        accepted_loss: u64::MAX,
        ..ChangeTopology::default()
    })
}

/// A stored shard: the id under which it is stored, and its drive.
type Shard = (Bytes16, DriveId);

fn shards_of(blob: &BlobRecord) -> impl Iterator<Item = Shard> {
    blob.shards()
        .filter(|shard| shard.drive != DriveId::NONE)
        .map(|shard| (shard.stored_as.0.into(), shard.drive))
}

fn delete(key: &str, selector: Selector, marker: u64) -> CommandKind {
    CommandKind::DeleteVersion(Box::new(DeleteVersion {
        bucket: "b".into(),
        key: key.into(),
        selector: Some(selector),
        marker_version_id: id(marker),
        ..DeleteVersion::default()
    }))
}

fn written(outcome: &Outcome) -> &VersionRecord {
    match outcome {
        Outcome::Written { version } => version,
        other => panic!("{other:?} is not a write"),
    }
}

/// Checks the invariants that hold after every batch: a key with versions has a newest one; ids and times never ascend
/// in its list; an older null version has an `n/` row; exactly the versions with several blobs have `w/` rows;
/// each shard is referenced or queued once; an unversioned bucket has only null versions; and every row has a bucket.
///
/// Returns all shards that rows refer to.
fn check_invariants(reader: &impl Reader) -> Vec<Shard> {
    let mut above: BTreeMap<(String, String), VersionRecord> = BTreeMap::new();
    let mut nulls = BTreeMap::new();
    let mut older_nulls = BTreeMap::new();
    let mut apart = Vec::new();
    let mut blob_lists = BTreeMap::new();
    let mut shards: Vec<Shard> = scan::distinct_blobs(reader)
        .iter()
        .flat_map(shards_of)
        .collect();
    reader
        .scan(&[0], &[0xff], &mut |row, value| {
            let names = |name: Name<'_>| (name.bucket().to_owned(), name.key().to_owned());
            let bucket = match key::decode(row)? {
                found @ (RowKey::Newest(name) | RowKey::Version(name, _)) => {
                    let version = VersionRecord::from_row(value)?;
                    if version.has_blob_list {
                        apart.push((names(name), version.version_id));
                    }
                    let bucket: BucketRecord =
                        crate::state::read::bucket(reader, name.bucket())?.expect("has a bucket");
                    let never_kept = bucket.versioning() == Versioning::Unversioned;
                    assert!(!never_kept || version.null_version, "a null version");
                    let newer = above.insert(names(name), version.clone());
                    if let RowKey::Version(_, id) = found {
                        assert!(!never_kept, "one version");
                        assert_eq!(version.version_id, id, "a record is in its row");
                        let newer = newer.expect("a newest version above it");
                        check_neighbours(&newer, &version);
                        if version.null_version {
                            let record = VersionPointer { version_id: id };
                            assert_eq!(
                                older_nulls.insert(names(name), record),
                                None,
                                "one null version"
                            );
                        }
                    }
                    name.bucket().to_owned()
                }
                RowKey::VersionPart(name, id, position) => {
                    let count: &mut u16 = blob_lists.entry((names(name), id)).or_default();
                    assert_eq!(
                        std::mem::replace(count, position + 1),
                        position,
                        "no position is skipped"
                    );
                    name.bucket().to_owned()
                }
                RowKey::Null(name) => {
                    nulls.insert(names(name), VersionPointer::from_row(value)?);
                    name.bucket().to_owned()
                }
                RowKey::Upload(name, _) => name.bucket().to_owned(),
                RowKey::Part(name, upload, number) => {
                    let part = PartRecord::from_row(value)?;
                    assert_eq!(part.number, u32::from(number));
                    assert!(
                        crate::state::read::upload(reader, name, upload)?.is_some(),
                        "a part has its upload"
                    );
                    name.bucket().to_owned()
                }
                RowKey::Reclaim(data_id) => {
                    let released = ReclaimRecord::from_row(value)?.blobs;
                    assert!(!released.is_empty(), "row {data_id:?}");
                    shards.extend(
                        released
                            .iter()
                            .flat_map(|blob| blob.drives().map(|drive| (blob.data_id, drive))),
                    );
                    return Ok(ControlFlow::Continue(()));
                }
                _ => return Ok(ControlFlow::Continue(())),
            };
            assert!(
                crate::state::read::bucket(reader, &bucket)?.is_some(),
                "rows without a bucket"
            );
            Ok(ControlFlow::Continue(()))
        })
        .unwrap();
    assert_eq!(
        nulls, older_nulls,
        "each older null version has an `n/` row"
    );
    apart.sort();
    assert!(blob_lists.values().all(|count| *count > 1));
    assert_eq!(
        Vec::from_iter(blob_lists.into_keys()),
        apart,
        "blobs are listed where there are several"
    );
    sorted_without_duplicates(shards)
}

/// Checks that exactly the aliases of versions have `n/` rows.
fn check_aliases(reader: &impl Reader) {
    let mut pointers = BTreeMap::new();
    let mut aliases = BTreeMap::new();
    for (row, value) in scan::rows(reader) {
        match key::decode(&row).unwrap() {
            RowKey::Alias(..) => {
                let pointer = VersionPointer::from_row(&value).unwrap();
                pointers.insert(row, pointer.version_id);
            }
            RowKey::Newest(name) | RowKey::Version(name, _) => {
                let version = VersionRecord::from_row(&value).unwrap();
                aliases.extend(
                    version
                        .alias
                        .map(|alias| (name.alias(alias), version.version_id)),
                );
            }
            _ => {}
        }
    }
    assert_eq!(pointers, aliases);
}

/// Sorts the shards, and checks that none occurs twice.
fn sorted_without_duplicates(mut shards: Vec<Shard>) -> Vec<Shard> {
    shards.sort();
    assert!(
        shards.windows(2).all(|pair| pair[0] != pair[1]),
        "each shard is referenced once"
    );
    shards
}

/// Checks the order of two consecutive versions of a key, and the links between them.
fn check_neighbours(newer: &VersionRecord, older: &VersionRecord) {
    assert!(newer.version_id > older.version_id);
    let lead_ms = older.modified_ms.saturating_sub(newer.modified_ms);
    let has_replica = newer.arrived_ms.or(older.arrived_ms).is_some();
    assert!(has_replica || !(1..=60_000).contains(&lead_ms));
    assert_eq!(
        (newer.older, older.newer),
        (Some(older.version_id), Some(newer.version_id)),
        "links"
    );
}
