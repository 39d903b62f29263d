//! Another kind of run: blobs whose shards lie on several disks of one machine. Whichever disks fail, what was acknowledged
//! is read back, as long as no more have failed than the profile can lose. There is no node in it, only the engine.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use engine::blob::read::BlobReader;
use engine::blob::write::BlobWriter;
use engine::crypto::{BlobKey, KEY_BYTES, WrappingKey};
use engine::hash::Plan;
use engine::ids::DataId;
use engine::io::sim::{FaultRates, NodeId, Random, control};
use engine::io::{DiskSpace, sleep, spawn, timeout};
use engine::limits::{BLOCK_PAYLOAD_BYTES, EXTENT_BYTES, EXTENT_SEGMENT_BYTES, SMALL_BLOB_BYTES};
use engine::placement::{PARTITIONS, Profile};
use engine::segment::{Config, Files, Sizes};
use engine::shard::{BlobRef, ByteStore, Home, Node, Placement, seeds};
use engine::{Error, Result};

use crate::report::Report;

const DISK_BYTES: u64 = 1 << 30;
/// Free space that new data leaves, bytes.
const RESERVE_BYTES: u64 = 1 << 20;
/// The longest that a process works.
const WORKS_AT_MOST: Duration = Duration::from_secs(120);

/// One seed in this many is such a run.
const ONE_IN: u64 = 16;

/// Whether a seed is such a run. The rest is free of seeds that are kept.
pub fn is_chosen(seed: u64) -> bool {
    seed % ONE_IN == 9
}

/// An acknowledged blob.
#[derive(Clone)]
struct Written {
    blob: BlobRef,
    contents: Rc<[u8]>,
    /// The disk of its first shard; the others are on the next ones.
    first: usize,
    /// The disks that did not get their shard.
    left_out: Rc<[usize]>,
    /// Its key, if it is encrypted.
    key: Option<BlobKey>,
    deleted: Rc<Cell<bool>>,
}

struct Fleet {
    machine: NodeId,
    profile: Profile,
    /// The disks that hold shards, and an empty one after them.
    disks: Vec<NodeId>,
    /// The disks that may lose what they hold: as many as the profile can lose. Each may have done so already.
    weak: Vec<(usize, Cell<bool>)>,
    sizes: Sizes,
    written: RefCell<Vec<Written>>,
    /// The number of the last blob.
    blobs: Cell<u128>,
    operations: Cell<usize>,
    /// Whether nothing may fail.
    calm: Cell<bool>,
    violations: RefCell<Vec<String>>,
}

/// What a process has opened.
struct Stores {
    /// By disk.
    each: Vec<ByteStore>,
    /// Whether each disk has its own.
    all: bool,
}

fn folder(disk: usize) -> PathBuf {
    PathBuf::from(format!("/disk-{disk}"))
}

impl Fleet {
    fn new(random: &mut Random) -> Fleet {
        let count = [2, 3, 4, 5, 6][random.index(5)];
        let profile = Profile::for_nodes(count);
        let machine = control::add_node(DISK_BYTES);
        let disks = (0..=count).map(|disk| control::add_disk(machine, &folder(disk), DISK_BYTES)).collect();
        let first = random.index(count);
        let weak = (0..usize::from(profile.m)).map(|next| ((first + next) % count, Cell::new(false)));
        Fleet {
            machine,
            profile,
            disks,
            weak: weak.collect(),
            sizes: Sizes {
                extent_segment_bytes: [EXTENT_BYTES, EXTENT_SEGMENT_BYTES][random.index(2)],
                kept_free_extent_bytes: 0,
                ..Sizes::default()
            },
            written: RefCell::default(),
            blobs: Cell::new(0),
            operations: Cell::new(0),
            calm: Cell::new(false),
            violations: RefCell::default(),
        }
    }

    fn violation(&self, what: String) {
        self.violations.borrow_mut().push(what);
    }

    /// Opens the store of each disk. A failed disk may be unreadable: then the empty one takes its place, and `all` says that
    /// nothing can be written.
    async fn open(&self) -> Result<Stores> {
        let empty = self.open_one(self.disks.len() - 1).await?;
        let (mut each, mut all) = (Vec::new(), true);
        for disk in 0..self.disks.len() - 1 {
            let opened = self.open_one(disk).await;
            all &= opened.is_ok();
            each.push(if self.has_failed(disk) { opened.unwrap_or_else(|_| empty.clone()) } else { opened? });
        }
        each.push(empty);
        Ok(Stores { each, all })
    }

    async fn open_one(&self, disk: usize) -> Result<ByteStore> {
        let space = DiskSpace::new(folder(disk));
        let config = Config { sizes: self.sizes, reserve_bytes: RESERVE_BYTES, ..Config::new(&space, 0) };
        let home = Home::open(config).await?;
        let seed = seeds(1).pop().ok_or(Error::Closed)?;
        Ok(ByteStore::start(seed, home, Rc::new(Files::new(folder(disk)))))
    }

    /// The stores of a blob's shards, in their order; the empty one in place of those on disks that are `missing`.
    fn shards(&self, stores: &Stores, first: usize, count: usize, missing: &[usize]) -> Vec<ByteStore> {
        let of = |disk| if missing.contains(&disk) { self.disks.len() - 1 } else { disk };
        (0..count).map(|shard| stores.each[of(self.disk_of(first, shard))].clone()).collect()
    }

    fn disk_of(&self, first: usize, shard: usize) -> usize {
        (first + shard) % (self.disks.len() - 1)
    }

    /// Disks to do without, no more than the profile can lose together with those that have failed and those that were left
    /// out. `None` if these are more already.
    fn missing(&self, left_out: &[usize], random: &mut Random) -> Option<Vec<usize>> {
        let failed = self.weak.iter().filter(|(_, failed)| failed.get()).map(|(disk, _)| *disk);
        let mut missing: Vec<usize> = failed.filter(|disk| !left_out.contains(disk)).collect();
        missing.extend(left_out);
        if missing.len() > self.profile.m.into() {
            return None;
        }
        while missing.len() < self.profile.m.into() && random.one_in(2) {
            let disk = random.index(self.disks.len() - 1);
            if !missing.contains(&disk) {
                missing.push(disk);
            }
        }
        // One that has failed may hold some blobs again, or still.
        missing.retain(|disk| !self.has_failed(*disk) || random.one_in(2));
        Some(missing)
    }

    fn has_failed(&self, disk: usize) -> bool {
        self.weak.iter().any(|(weak, failed)| *weak == disk && failed.get())
    }

    fn fail_one(&self, random: &mut Random) -> usize {
        let (disk, failed) = &self.weak[random.index(self.weak.len())];
        failed.set(true);
        *disk
    }
}

/// Lengths around the limits that matter.
fn length(profile: Profile, random: &mut Random) -> usize {
    let row = BLOCK_PAYLOAD_BYTES * usize::from(profile.k);
    let near = [0, 4096, SMALL_BLOB_BYTES, row, 2 * row, 4 * row, 16 * row, 17 * row][random.index(8)];
    match random.below(3) {
        0 => random.index(300_000),
        _ => (near + random.index(3)).saturating_sub(1),
    }
}

async fn write(fleet: &Fleet, stores: &Stores, random: &mut Random) -> Result<()> {
    let mut contents = vec![0; length(fleet.profile, random)];
    // Some have equal blocks.
    if random.one_in(2) {
        random.fill(&mut contents);
    }
    let first = random.index(fleet.disks.len() - 1);
    let shards = fleet.shards(stores, first, fleet.profile.shards(), &[]);
    fleet.blobs.set(fleet.blobs.get() + 1);
    let id = DataId(fleet.blobs.get().to_be_bytes());
    let bytes = &shards[0];
    let known = random.one_in(2).then_some(contents.len() as u64);
    let nodes: Vec<Node> = shards.iter().cloned().map(Node::from).collect();
    let numbers = (0..nodes.len()).map(|shard| fleet.disk_of(first, shard) as u16 + 1).collect();
    let placement = Placement::numbered(bytes, fleet.profile, &nodes, &numbers)?;
    let partition = random.below(PARTITIONS.into()) as u16;
    let mut writer =
        BlobWriter::new(bytes, placement, &bytes.budget().holder(), partition, id, known, Plan::default())?;
    let master = WrappingKey::new(&[1; KEY_BYTES]);
    let key = random.one_in(2).then(|| {
        let (sealer, wrapped) = master.new_blob_key(id);
        writer.encrypt(sealer);
        master.unwrap(id, &wrapped)
    });
    let key = key.flatten();
    let mut rest = &contents[..];
    while !rest.is_empty() {
        let space = writer.space().await?;
        let count = rest.len().min(space.len()).min(1 + random.index(200_000));
        space[..count].copy_from_slice(&rest[..count]);
        writer.advance(count).await?;
        rest = &rest[count..];
    }
    let (finished, _) = writer.finish().await?;
    let mut durable = finished.store().await?;
    durable.keep();
    let blob = durable.blob();
    let left_out = (0..).zip(durable.nodes()).filter(|(_, node)| **node == 0);
    let left_out = left_out.map(|(shard, _)| fleet.disk_of(first, shard)).collect();
    let written = Written { blob, contents: contents.into(), first, left_out, key, deleted: Rc::default() };
    if let Some(key) = &written.key {
        check_sealed(fleet, bytes, &nodes, blob, key).await;
    }
    fleet.written.borrow_mut().push(written);
    Ok(())
}

async fn read_all(mut reader: BlobReader) -> Result<Vec<u8>> {
    let mut found = Vec::new();
    while let Some(piece) = reader.next().await? {
        found.extend_from_slice(piece);
    }
    Ok(found)
}

/// Checks what whoever sees the disk could make of an encrypted blob: equal blocks look different, since no nonce is used
/// twice, and a block opens at its own place only.
async fn check_sealed(fleet: &Fleet, bytes: &ByteStore, nodes: &[Node], blob: BlobRef, key: &BlobKey) {
    let nodes = &nodes[..blob.profile.shards()];
    let reader = BlobReader::new(bytes, nodes, &bytes.budget().holder(), blob, None, 0..blob.size);
    let (mut reader, mut blocks) = (reader.as_stored(None), Vec::new());
    // What can't be read says nothing.
    while let Ok(Some((tag, block))) = reader.next_as_stored().await {
        blocks.push((tag.unwrap_or_default(), block.to_vec()));
    }
    for (number, (tag, block)) in blocks.iter().enumerate() {
        let others = || (0..blocks.len()).filter(|other| *other != number);
        if others().any(|other| blocks[other].1 == *block) {
            fleet.violation(format!("two blocks of {blob:?} look alike"));
        }
        if others().any(|other| key.open(other as u64, &mut block.clone(), tag).is_ok()) {
            fleet.violation(format!("block {number} of {blob:?} passes for another"));
        }
    }
}

/// Reads a range of a blob, or all of it, without some of the disks.
async fn read(fleet: &Fleet, stores: &Stores, written: Written, whole: bool, random: &mut Random) {
    let Written { blob, contents, first, left_out, key, deleted } = written;
    let enough = fleet.missing(&left_out, random);
    let may_fail = enough.is_none();
    let missing = enough.unwrap_or_default();
    let shards: Vec<Node> =
        fleet.shards(stores, first, blob.profile.shards(), &missing).into_iter().map(Node::from).collect();
    let from = if whole { 0 } else { random.index(contents.len() + 1) };
    let to = if whole { contents.len() } else { from + random.index(contents.len() - from + 1) };
    let here = &stores.each[random.index(stores.each.len())];
    let holder = here.budget().holder();
    let mut reader = BlobReader::new(here, &shards, &holder, blob, None, from as u64..to as u64);
    if let Some(key) = key {
        reader = reader.decrypt(key);
    }
    let found = read_all(reader).await;
    let what = || format!("bytes {from} to {to} of {blob:?} without the disks {missing:?}");
    match found {
        Ok(bytes) if bytes == contents[from..to] => {}
        Ok(_) => fleet.violation(format!("{} are wrong", what())),
        Err(Error::Busy(_)) => {}
        Err(error) if !deleted.get() && !may_fail => {
            fleet.violation(format!("{} can't be read: {error}", what()))
        }
        Err(_) => {}
    }
}

async fn delete(fleet: &Fleet, stores: &Stores, random: &mut Random) {
    let written = {
        let mut all = fleet.written.borrow_mut();
        if all.is_empty() {
            return;
        }
        let place = random.index(all.len());
        all.swap_remove(place)
    };
    written.deleted.set(true);
    let BlobRef { partition, data_id, profile, .. } = written.blob;
    for store in fleet.shards(stores, written.first, profile.shards(), &[]) {
        // What stays is swept by others.
        let _ = store.delete(partition, vec![data_id]).await;
    }
}

async fn client(fleet: Rc<Fleet>, stores: Rc<Stores>, mut random: Random) {
    for _ in 0..5 + random.index(20) {
        fleet.operations.set(fleet.operations.get() + 1);
        let known = {
            let all = fleet.written.borrow();
            all.get(random.index(all.len())).cloned()
        };
        match (known, random.below(8)) {
            (Some(_), 0) => delete(&fleet, &stores, &mut random).await,
            (Some(written), 1..=4) => read(&fleet, &stores, written, false, &mut random).await,
            _ if !stores.all => {}
            _ => {
                let mut written = write(&fleet, &stores, &mut random).await;
                while fleet.calm.get() && matches!(written, Err(Error::Busy(_))) {
                    sleep(Duration::from_millis(10)).await;
                    written = write(&fleet, &stores, &mut random).await;
                }
                if let Err(error) = written
                    && fleet.calm.get()
                {
                    fleet.violation(format!("without faults, a write fails: {error}"));
                }
            }
        }
    }
}

/// What a process does.
async fn work(fleet: Rc<Fleet>, mut random: Random) {
    let stores = match fleet.open().await {
        Ok(stores) => Rc::new(stores),
        Err(error) if fleet.calm.get() => {
            return fleet.violation(format!("the disks can't be opened: {error}"));
        }
        Err(_) => return,
    };
    if fleet.calm.get() {
        let all = fleet.written.borrow().clone();
        for written in all {
            read(&fleet, &stores, written, true, &mut random).await;
        }
    }
    let clients = (0..1 + random.index(4)).map(|_| {
        let seed = Random::new(random.number());
        spawn(client(fleet.clone(), stores.clone(), seed))
    });
    for client in clients.collect::<Vec<_>>() {
        client.await;
    }
    for store in &stores.each {
        store.home().close().await;
    }
}

/// Draws the faults of the next process.
fn set_rates(fleet: &Fleet, random: &mut Random) {
    let errors = [0, 0, 3000, 30_000][random.index(4)];
    for (number, disk) in fleet.disks.iter().enumerate() {
        let weak = fleet.weak.iter().find(|(weak, _)| *weak == number).filter(|_| random.one_in(4));
        if let Some((_, failed)) = weak {
            failed.set(true);
        }
        let rot = if weak.is_some() { [3000, 100_000, 1_000_000][random.index(3)] } else { 0 };
        control::set_rates(
            *disk,
            FaultRates {
                read_error: rot,
                bit_rot: rot / 2,
                write_error: errors,
                sync_error: errors,
                late: 10_000,
                sync_us: [0, 2000, 20_000][random.index(3)],
                torn: true,
                lost: true,
                ..FaultRates::default()
            },
        );
    }
}

/// Runs it in the current world.
pub async fn run() -> Report {
    let mut random = control::random();
    let fleet = Rc::new(Fleet::new(&mut random));
    for _ in 0..1 + random.index(4) {
        set_rates(&fleet, &mut random);
        let working = control::start(fleet.machine, || spawn(work(fleet.clone(), control::random())));
        let longest = if random.one_in(3) {
            WORKS_AT_MOST
        } else {
            Duration::from_micros(random.between(1, 3000) * [1, 30, 300][random.index(3)])
        };
        let _ = timeout(longest, working).await;
        if random.one_in(2) {
            control::kill(fleet.machine)
        } else {
            control::power_off(fleet.machine)
        }
        if random.one_in(4) {
            let lost = fleet.fail_one(&mut random);
            control::replace_disk(fleet.disks[lost], DISK_BYTES);
        }
        sleep(Duration::from_millis(1)).await;
    }
    fleet.calm.set(true);
    for disk in &fleet.disks {
        control::set_rates(*disk, FaultRates::default());
    }
    let working = control::start(fleet.machine, || spawn(work(fleet.clone(), control::random())));
    if timeout(WORKS_AT_MOST, working).await.is_err() {
        fleet.violation("without faults, the last process does not end".to_owned());
    }
    control::kill(fleet.machine);
    let (operations, violations) = (fleet.operations.get(), fleet.violations.take());
    Report { operations, violations, ..Report::default() }
}
