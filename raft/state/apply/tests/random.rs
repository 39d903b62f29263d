//! Property tests over random command histories: the invariants hold after every batch, versions match a simple model,
//! no shard is lost or leaked, and batching does not affect the rows.

use std::collections::BTreeSet;

use engine::ids::DataId;
use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Op {
    Put {
        key: u8,
        clock: u8,
        if_absent: bool,
    },
    Delete {
        key: u8,
    },
    DeleteNull {
        key: u8,
    },
    DeleteNth {
        key: u8,
        nth: u8,
    },
    Versioning(Versioning),
    CreateUpload {
        key: u8,
    },
    PutPart {
        upload: u8,
        number: u8,
    },
    Complete {
        upload: u8,
        parts: u8,
    },
    Abort {
        upload: u8,
    },
    Reclaim {
        node: u16,
    },
    /// Changes a blob, by a record that was read `age` operations ago.
    Change {
        nth: u8,
        age: usize,
        how: How,
    },
    RemoveDrive(u8),
    /// Makes apply load the census from its rows.
    Restart,
}

#[derive(Clone, Copy, Debug)]
enum How {
    Move { shard: usize, to: u8 },
    Damage { shard: usize },
    Reencode,
}

/// The numbers of drives of the members.
const MEMBERS: [u32; 3] = [2, 2, 2];
/// Blob ids are multiples of this. The ids of a blob's new shards, and of its re-encoded successors, lie in between.
const ID_STEP: u64 = 1000;

fn drive(nth: u8) -> DriveId {
    DriveId::new(u16::from(nth % 3) + 1, u16::from(nth / 3 % 2))
}

fn number_of(id: Bytes16) -> u64 {
    u128::from_be_bytes(id.to_bytes()) as u64
}

fn any_op() -> impl Strategy<Value = Op> {
    let key = 0..3u8;
    let upload = 0..4u8;
    let states = prop_oneof![Just(Versioning::Enabled), Just(Versioning::Suspended)];
    let how = prop_oneof![
        3 => (0..2usize, 0..6u8).prop_map(|(shard, to)| How::Move { shard, to }),
        1 => (0..2usize).prop_map(|shard| How::Damage { shard }),
        1 => Just(How::Reencode),
    ];
    prop_oneof![
        6 => (key.clone(), 0..3u8, prop::bool::weighted(0.2))
            .prop_map(|(key, clock, if_absent)| Op::Put { key, clock, if_absent }),
        3 => key.clone().prop_map(|key| Op::Delete { key }),
        1 => key.clone().prop_map(|key| Op::DeleteNull { key }),
        2 => (key.clone(), 0..4u8).prop_map(|(key, nth)| Op::DeleteNth { key, nth }),
        1 => states.prop_map(Op::Versioning),
        2 => key.prop_map(|key| Op::CreateUpload { key }),
        4 => (upload.clone(), 1..5u8).prop_map(|(upload, number)| Op::PutPart { upload, number }),
        2 => (upload.clone(), 0..16u8).prop_map(|(upload, parts)| Op::Complete { upload, parts }),
        1 => upload.prop_map(|upload| Op::Abort { upload }),
        1 => (1..=3u16).prop_map(|node| Op::Reclaim { node }),
        8 => (0..6u8, prop::sample::select(vec![0, 0, 0, 1, 3]), how)
            .prop_map(|(nth, age, how)| Op::Change { nth, age, how }),
        1 => (0..12u8).prop_map(|nth| if nth < 3 { Op::RemoveDrive(nth) } else { Op::Restart }),
    ]
}

/// A version as the model sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ModelVersion {
    /// The numbers of its blobs.
    blobs: Vec<u64>,
    null: bool,
    marker: bool,
}

/// A reference model of S3's rules, which also generates the commands.
struct Model {
    versioning: Versioning,
    keys: BTreeMap<String, Vec<ModelVersion>>,
    /// Key, id, and content by part number, of every upload.
    uploads: Vec<(String, u64, BTreeMap<u32, u64>)>,
    introduced: BTreeSet<Shard>,
    removed: BTreeSet<DriveId>,
    /// The referenced blobs before each operation.
    seen: Vec<Vec<(Vec<u8>, BlobRecord)>>,
    number: u64,
}

impl Model {
    fn add(&mut self, key: &str, blobs: Vec<u64>) {
        let null = self.versioning != Versioning::Enabled;
        let list = self.keys.entry(key.to_owned()).or_default();
        if null {
            list.retain(|version| !version.null);
        }
        list.insert(
            0,
            ModelVersion {
                marker: blobs.is_empty(),
                blobs,
                null,
            },
        );
    }

    fn has_object(&self, key: &str) -> bool {
        self.keys
            .get(key)
            .and_then(|list| list.first())
            .is_some_and(|version| !version.marker)
    }

    /// An id that no other version has, from a clock that is ahead by `clock` steps.
    fn next(&mut self, clock: u8) -> u64 {
        self.number += 1;
        (self.number + 5000 * u64::from(clock)) * ID_STEP
    }

    fn upload(&self, upload: u8) -> Option<usize> {
        (!self.uploads.is_empty()).then(|| usize::from(upload) % self.uploads.len())
    }

    /// Writes the two copies of a new blob. Also returns whether its drives still exist.
    fn write(&mut self, content: u64, size: u64) -> (BlobRecord, bool) {
        let drives = [0, 1].map(|copy| drive((self.number % 4) as u8 + copy));
        let mut blob = BlobRecord {
            data_id: id(content),
            m: 1,
            ..blob(0, size)
        };
        blob.set_drives(&drives);
        self.introduced.extend(shards_of(&blob));
        (
            blob,
            !drives.iter().any(|drive| self.removed.contains(drive)),
        )
    }

    fn put(&mut self, key: &str, content: u64, if_absent: bool) -> CommandKind {
        let (blob, has_drives) = self.write(content, 10);
        if has_drives && !(if_absent && self.has_object(key)) {
            self.add(key, vec![content]);
        }
        let precondition = Some(Precondition {
            if_none_match_any: if_absent,
            ..Default::default()
        });
        let version = VersionRecord {
            blobs: vec![blob],
            ..version(content)
        };
        CommandKind::PutVersion(Box::new(PutVersion {
            bucket: "b".into(),
            key: key.into(),
            version,
            precondition,
        }))
    }

    fn change(&mut self, nth: u8, age: usize, how: How) -> Option<CommandKind> {
        let blobs = self
            .seen
            .iter()
            .nth_back(age)
            .filter(|blobs| !blobs.is_empty())?;
        let (row, old) = blobs[usize::from(nth) % blobs.len()].clone();
        self.number += 1;
        let fresh = number_of(old.data_id) / ID_STEP * ID_STEP + self.number;
        let new = match how {
            How::Move { shard, to } => {
                let other = old.shards().nth(1 - shard)?.drive;
                old.with_shard(
                    shard,
                    Some(drive(to)).filter(|to| *to != other)?,
                    DataId(id(fresh).to_bytes()),
                )
            }
            How::Damage { shard } => BlobRecord {
                damaged: old.damaged ^ 1 << shard,
                ..old.clone()
            },
            How::Reencode => self.write(fresh, old.size).0,
        };
        self.introduced
            .extend(shards_of(&new).filter(|(stored_as, _)| *stored_as == id(fresh)));
        Some(change_blob(&row, &old, &new))
    }

    /// Confirms that a node has deleted its shards in the first rows of the queue.
    fn reclaim(&mut self, node: u16, world: &World) -> CommandKind {
        let mut queue = crate::state::read::reclaim_queue(&world.kv.snapshot(), None, usize::MAX)
            .unwrap()
            .0;
        let last = queue.get(3).map(|released| released.row);
        queue.retain(|released| {
            released.blob.is_held_by(node) && last.is_none_or(|last| released.row <= last)
        });
        for ReclaimEntry { blob, .. } in &queue {
            for drive in blob.drives().filter(|drive| drive.node() == node) {
                self.introduced.remove(&(blob.data_id, drive));
            }
        }
        let (data_ids, rows) = queue
            .iter()
            .map(|released| (released.blob.data_id, released.row))
            .unzip();
        CommandKind::Reclaimed(Reclaimed {
            data_ids,
            rows,
            node: node.into(),
        })
    }

    fn delete(&mut self, key: &str) -> CommandKind {
        let content = self.next(0);
        if self.versioning == Versioning::Unversioned {
            self.keys.remove(key);
        } else {
            self.add(key, Vec::new());
        }
        super::delete(key, Selector::Current(true), content)
    }

    /// Finds the version by the id in the store, since apply may have moved the proposed one.
    fn delete_nth(&mut self, key: &str, nth: u8, world: &World) -> Option<CommandKind> {
        let list = self
            .keys
            .get_mut(key)
            .filter(|list| usize::from(nth) < list.len())?;
        let seen = list.remove(nth.into());
        if seen.null {
            return Some(super::delete(key, Selector::Null(true), 1));
        }
        let page = list::run_to_end(|cursor| {
            list::versions(
                &world.kv.snapshot(),
                "b",
                list::Query {
                    prefix: key,
                    max: 1000,
                    ..Default::default()
                },
                None,
                cursor,
            )
        });
        let Some(list::Listed::Row(row)) = page.unwrap().entries.into_iter().nth(nth.into()) else {
            panic!("the model's version is not stored")
        };
        Some(super::delete(key, Selector::Id(row.version.version_id), 1))
    }

    fn put_part(&mut self, upload: u8, number: u8) -> Option<CommandKind> {
        let content = self.next(0);
        let at = self.upload(upload)?;
        let (blob, has_drives) = self.write(content, 5 << 20);
        let (key, upload, parts) = &mut self.uploads[at];
        if has_drives {
            parts.insert(number.into(), content);
        }
        let part = PartRecord {
            number: number.into(),
            size: blob.size,
            blob,
            md5: id(content),
            ..Default::default()
        };
        Some(CommandKind::PutPart(Box::new(PutPart {
            bucket: "b".into(),
            key: key.clone(),
            upload_id: id(*upload),
            part,
        })))
    }

    fn complete(&mut self, upload: u8, chosen: u8) -> Option<CommandKind> {
        let content = self.next(0);
        let at = self.upload(upload)?;
        let (key, upload, parts) = self.uploads[at].clone();
        let numbers: Vec<u32> = (1..=4)
            .filter(|number| chosen & (1 << (number - 1)) != 0)
            .collect();
        if !numbers.is_empty() && numbers.iter().all(|number| parts.contains_key(number)) {
            self.uploads.remove(at);
            self.add(&key, numbers.iter().map(|number| parts[number]).collect());
        }
        let named = |number: u32| CompletedPart {
            number,
            md5: id(parts.get(&number).copied().unwrap_or(0)),
            checksum: Vec::new(),
        };
        Some(CommandKind::CompleteUpload(Box::new(CompleteUpload {
            bucket: "b".into(),
            key,
            upload_id: id(upload),
            parts: numbers.into_iter().map(named).collect(),
            version_id: id(content),
            ..Default::default()
        })))
    }

    /// The command for `op`, if one can be made now.
    fn command(&mut self, op: &Op, world: &mut World) -> Option<CommandKind> {
        let name = |key: u8| format!("k{key}");
        match *op {
            Op::Put {
                key,
                clock,
                if_absent,
            } => {
                let content = self.next(clock);
                Some(self.put(&name(key), content, if_absent))
            }
            Op::Delete { key } => Some(self.delete(&name(key))),
            Op::DeleteNull { key } => {
                self.keys
                    .entry(name(key))
                    .or_default()
                    .retain(|version| !version.null);
                Some(delete(&name(key), Selector::Null(true), 1))
            }
            Op::DeleteNth { key, nth } => self.delete_nth(&name(key), nth, world),
            Op::Versioning(versioning) => {
                self.versioning = versioning;
                Some(change_versioning("b", versioning))
            }
            Op::CreateUpload { key } => {
                let upload = self.next(0);
                self.uploads.push((name(key), upload, BTreeMap::new()));
                let record = UploadRecord {
                    upload_id: id(upload),
                    bucket: "b".into(),
                    key: name(key),
                    ..Default::default()
                };
                Some(CommandKind::CreateUpload(Box::new(CreateUpload {
                    upload: record,
                })))
            }
            Op::PutPart { upload, number } => self.put_part(upload, number),
            Op::Complete { upload, parts } => self.complete(upload, parts),
            Op::Abort { upload } => {
                let (key, upload, _) = self.uploads.remove(self.upload(upload)?);
                Some(CommandKind::AbortUpload(AbortUpload {
                    bucket: "b".into(),
                    key,
                    upload_id: id(upload),
                }))
            }
            Op::Reclaim { node } => Some(self.reclaim(node, world)),
            Op::Change { nth, age, how } => self.change(nth, age, how),
            Op::RemoveDrive(nth) => {
                self.removed.insert(drive(nth));
                Some(force_remove(drive(nth)))
            }
            Op::Restart => {
                world.applier.reset();
                None
            }
        }
    }
}

fn stored(world: &World) -> BTreeMap<String, Vec<ModelVersion>> {
    let rows = world.kv.snapshot();
    let page = list::run_to_end(|cursor| {
        list::versions(
            &rows,
            "b",
            list::Query {
                max: 100_000,
                ..Default::default()
            },
            None,
            cursor,
        )
    });
    let mut keys: BTreeMap<String, Vec<ModelVersion>> = BTreeMap::new();
    for entry in page.unwrap().entries {
        let list::Listed::Row(list::ListedVersion {
            key,
            version,
            is_latest,
        }) = entry
        else {
            unreachable!()
        };
        let version =
            crate::state::read::with_blobs(&rows, Name::new("b", &key).unwrap(), version).unwrap();
        let list = keys.entry(key).or_default();
        assert_eq!(is_latest, list.is_empty());
        let seen = ModelVersion {
            blobs: version
                .blobs
                .iter()
                .map(|blob| number_of(blob.data_id) / ID_STEP * ID_STEP)
                .collect(),
            null: version.null_version,
            marker: version.is_delete_marker(),
        };
        list.push(seen);
    }
    keys
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn random_histories_keep_the_invariants(ops in prop::collection::vec(any_op(), 0..80)) {
        let mut world = World::with_members(&MEMBERS);
        let mut model = Model {
            versioning: Versioning::Unversioned,
            keys: BTreeMap::new(),
            uploads: Vec::new(),
            introduced: BTreeSet::new(),
            removed: BTreeSet::new(),
            seen: Vec::new(),
            number: 0,
        };
        let mut history = Vec::new();
        for op in &ops {
            model.seen.push(referenced_blobs(&world.kv.snapshot()));
            let Some(kind) = model.command(op, &mut world) else { continue };
            // The clock jumps now and then, in either direction.
            world.at_ms = model.number * 7919 % 5000;
            history.push((world.at_ms, kind.clone()));
            world.run(kind);
            model.keys.retain(|_, list| !list.is_empty());
            prop_assert_eq!(&stored(&world), &model.keys, "after {:?}", op);
            // The shards on a removed drive need not be queued.
            let mut shards = BTreeSet::from_iter(check_invariants(&world.kv.snapshot()));
            for shards in [&mut shards, &mut model.introduced] {
                shards.retain(|(_, drive)| !model.removed.contains(drive));
            }
            prop_assert_eq!(&shards, &model.introduced, "a shard is lost or leaked after {:?}", op);
        }
        for size in [3, usize::MAX] {
            let mut again = World::with_members(&MEMBERS);
            history.chunks(size).for_each(|batch| drop(again.run_at(batch.to_vec())));
            prop_assert_eq!(again.all_rows(), world.all_rows(), "batches and restarts make no difference");
        }
    }
}
