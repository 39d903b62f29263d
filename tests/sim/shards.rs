//! An engine-only run, without a node: the shards of each blob are stored on several disks of one machine. Every
//! acknowledged blob must stay readable while no more disks have failed than the erasure-coding profile tolerates.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use engine::blob::read::BlobReader;
use engine::blob::write::BlobWriter;
use engine::crypto::{DataKey, KEY_BYTES, WrappingKey};
use engine::drives::{Disk, DriveConfig, NodeDrives};
use engine::hash::Plan;
use engine::ids::DataId;
use engine::io::sim::{FaultRates, NodeId, Random, control};
use engine::io::{sleep, spawn, timeout};
use engine::limits::{BLOCK_PAYLOAD_BYTES, EXTENT_BYTES, EXTENT_SEGMENT_BYTES, SMALL_BLOB_BYTES};
use engine::placement::{DriveId, PARTITIONS, Profile};
use engine::segment::{Config, Sizes};
use engine::shard::{BlobRef, Drive, Holder, LocalDrive, Placement, ShardStore, mesh_inits};
use engine::{Error, Result};

use crate::report::Report;

const DISK_BYTES: u64 = 1 << 30;
/// Free space that new data must not use, in bytes.
const RESERVE_BYTES: u64 = 1 << 20;
/// The maximum running time of a process.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(120);

/// One seed in this many is an engine-only run.
const ONE_IN: u64 = 16;

/// Whether a seed is an engine-only run.
pub fn is_chosen(seed: u64) -> bool {
    seed % ONE_IN == 9
}

/// An acknowledged blob.
#[derive(Clone)]
struct Written {
    blob: BlobRef,
    contents: Rc<[u8]>,
    /// The disk of its first shard; the other shards are on the following disks.
    first: usize,
    /// The disks that did not get their shard.
    skipped: Rc<[usize]>,
    /// Its data key, if it is encrypted.
    key: Option<DataKey>,
    deleted: Rc<Cell<bool>>,
}

struct Rig {
    machine: NodeId,
    profile: Profile,
    /// The disks that hold shards, followed by an empty disk.
    disks: Vec<NodeId>,
    /// The m disks that may lose data, each with whether it has failed yet.
    weak: Vec<(usize, Cell<bool>)>,
    sizes: Sizes,
    written: RefCell<Vec<Written>>,
    /// The number of the last blob.
    blobs: Cell<u128>,
    operations: Cell<usize>,
    /// Whether the faults have ended, so that no operation may fail.
    faultless: Cell<bool>,
    violations: RefCell<Vec<String>>,
}

/// The stores that a process has opened.
struct Stores {
    shards: ShardStore,
    /// One drive per disk.
    by_disk: Vec<LocalDrive>,
    /// Whether every disk's store could be opened.
    all_opened: bool,
}

fn disk_dir(disk: usize) -> PathBuf {
    PathBuf::from(format!("/disk-{disk}"))
}

impl Rig {
    fn new(random: &mut Random) -> Rig {
        let count = [2, 3, 4, 5, 6][random.index(5)];
        let profile = Profile::for_nodes(count);
        let machine = control::add_node(DISK_BYTES);
        let disks = (0..=count)
            .map(|disk| control::add_disk(machine, &disk_dir(disk), DISK_BYTES))
            .collect();
        let first = random.index(count);
        let weak =
            (0..usize::from(profile.m)).map(|next| ((first + next) % count, Cell::new(false)));
        Rig {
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
            faultless: Cell::new(false),
            violations: RefCell::default(),
        }
    }

    fn violation(&self, what: String) {
        self.violations.borrow_mut().push(what);
    }

    /// Opens the store of each disk. If a failed disk is unreadable, the empty disk stands in for it and `all_opened`
    /// is false, which disables writes.
    async fn open(&self) -> Result<Stores> {
        // The server creates and syncs these directories before it opens the stores.
        for (number, disk) in self.disks.iter().enumerate() {
            control::make_directory(*disk, &engine::segment::core_dir(&disk_dir(number), 0));
        }
        let config = |disk| DriveConfig {
            number: disk as u16 + 1,
            disk: Disk::new(disk_dir(disk)),
            stores: 1,
        };
        let drives = NodeDrives::new(
            1,
            1,
            Disk::new("/"),
            (0..self.disks.len()).map(config).collect(),
        );
        let configure = |config| Config {
            sizes: self.sizes,
            reserve_bytes: Some(RESERVE_BYTES),
            ..config
        };
        let shards =
            ShardStore::open(mesh_inits(1).pop().ok_or(Error::Closed)?, drives, configure).await?;
        let mut by_disk = Vec::from_iter(shards.drives());
        let mut all_opened = true;
        for disk in 0..by_disk.len() {
            if by_disk[disk].disk().missing_cause().is_some() {
                if !self.has_failed(disk) {
                    return Err(Error::Busy("a drive that has not failed is missing"));
                }
                by_disk[disk] = by_disk[self.disks.len() - 1].clone();
                all_opened = false;
            }
        }
        Ok(Stores {
            shards,
            by_disk,
            all_opened,
        })
    }

    /// Returns the drives of a blob's shards by shard index, with the empty drive in place of the `missing` disks.
    fn shards(
        &self,
        stores: &Stores,
        first: usize,
        count: usize,
        missing: &[usize],
    ) -> Vec<LocalDrive> {
        let of = |disk| {
            if missing.contains(&disk) {
                self.disks.len() - 1
            } else {
                disk
            }
        };
        (0..count)
            .map(|shard| stores.by_disk[of(self.disk_of(first, shard))].clone())
            .collect()
    }

    fn disk_of(&self, first: usize, shard: usize) -> usize {
        (first + shard) % (self.disks.len() - 1)
    }

    /// Draws the disks that a read must do without: at most m, counting failed and skipped disks. `None` if the failed
    /// and skipped disks alone exceed m.
    fn missing(&self, left_out: &[usize], random: &mut Random) -> Option<Vec<usize>> {
        let failed = self
            .weak
            .iter()
            .filter(|(_, failed)| failed.get())
            .map(|(disk, _)| *disk);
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
        // A failed disk may still hold some blobs, or hold newer blobs.
        missing.retain(|disk| !self.has_failed(*disk) || random.one_in(2));
        Some(missing)
    }

    fn has_failed(&self, disk: usize) -> bool {
        self.weak
            .iter()
            .any(|(weak, failed)| *weak == disk && failed.get())
    }

    fn fail_one(&self, random: &mut Random) -> usize {
        let (disk, failed) = &self.weak[random.index(self.weak.len())];
        failed.set(true);
        *disk
    }
}

/// Draws a blob length, mostly near a size boundary.
fn length(profile: Profile, random: &mut Random) -> usize {
    let stripe = BLOCK_PAYLOAD_BYTES * usize::from(profile.k);
    let near = [
        0,
        4096,
        SMALL_BLOB_BYTES,
        stripe,
        2 * stripe,
        4 * stripe,
        16 * stripe,
        17 * stripe,
    ][random.index(8)];
    match random.below(3) {
        0 => random.index(300_000),
        _ => (near + random.index(3)).saturating_sub(1),
    }
}

async fn write(rig: &Rig, stores: &Stores, random: &mut Random) -> Result<()> {
    let mut contents = vec![0; length(rig.profile, random)];
    // Half of the blobs stay zeroed, so that their blocks are equal.
    if random.one_in(2) {
        random.fill(&mut contents);
    }
    let first = random.index(rig.disks.len() - 1);
    let shards = rig.shards(stores, first, rig.profile.shards(), &[]);
    rig.blobs.set(rig.blobs.get() + 1);
    let id = DataId(rig.blobs.get().to_be_bytes());
    let store = &stores.shards;
    let known = random.one_in(2).then_some(contents.len() as u64);
    let placement = Placement::over(store, rig.profile, shards.iter().cloned().map(Drive::Local))?;
    let partition = random.below(PARTITIONS.into()) as u16;
    let mut writer = BlobWriter::new(
        store,
        placement,
        &store.budget().holder(),
        partition,
        id,
        known,
        Plan::default(),
    )?;
    let master = WrappingKey::new(&[1; KEY_BYTES]);
    let mut key = None;
    if random.one_in(2) {
        let (encryptor, wrapped) = master.new_data_key(id);
        writer.encrypt(encryptor);
        key = master.unwrap(id, &wrapped);
    }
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
    let left_out = (0..)
        .zip(durable.drives())
        .filter(|(_, drive)| **drive == DriveId::NONE);
    let left_out = left_out
        .map(|(shard, _)| rig.disk_of(first, shard))
        .collect();
    let written = Written {
        blob,
        contents: contents.into(),
        first,
        skipped: left_out,
        key,
        deleted: Rc::default(),
    };
    if let Some(key) = &written.key {
        check_ciphertext(rig, store, &holders(shards), blob, key).await;
    }
    rig.written.borrow_mut().push(written);
    Ok(())
}

fn holders(drives: Vec<LocalDrive>) -> Vec<Holder> {
    drives
        .into_iter()
        .map(|drive| Drive::Local(drive).into())
        .collect()
}

async fn read_all(mut reader: BlobReader) -> Result<Vec<u8>> {
    let mut found = Vec::new();
    while let Some(piece) = reader.next().await? {
        found.extend_from_slice(piece);
    }
    Ok(found)
}

/// Checks the ciphertext of an encrypted blob: equal blocks must differ, since no nonce is reused, and a block must
/// decrypt only at its own index.
async fn check_ciphertext(
    rig: &Rig,
    store: &ShardStore,
    shards: &[Holder],
    blob: BlobRef,
    key: &DataKey,
) {
    let shards = &shards[..blob.profile.shards()];
    let reader = BlobReader::new(
        store,
        shards,
        &store.budget().holder(),
        blob,
        None,
        0..blob.size,
    );
    let mut reader = reader.as_stored(None);
    let mut blocks = Vec::new();
    // Only the readable blocks are checked.
    while let Ok(Some((tag, block))) = reader.next_as_stored().await {
        blocks.push((tag.unwrap_or_default(), block.to_vec()));
    }
    for (number, (tag, block)) in blocks.iter().enumerate() {
        let others = || (0..blocks.len()).filter(|other| *other != number);
        if others().any(|other| blocks[other].1 == *block) {
            rig.violation(format!("two blocks of {blob:?} have the same ciphertext"));
        }
        if others().any(|other| key.decrypt(other as u64, &mut block.clone(), tag).is_ok()) {
            rig.violation(format!(
                "block {number} of {blob:?} decrypts at another index"
            ));
        }
    }
}

/// How much of a blob is read.
#[derive(Clone, Copy)]
enum Portion {
    Whole,
    RandomRange,
}

/// Reads a range of a blob, or all of it, without some of the disks.
async fn read(rig: &Rig, stores: &Stores, written: Written, portion: Portion, random: &mut Random) {
    let Written {
        blob,
        contents,
        first,
        skipped: left_out,
        key,
        deleted,
    } = written;
    let enough = rig.missing(&left_out, random);
    let may_fail = enough.is_none();
    let missing = enough.unwrap_or_default();
    let shards = holders(rig.shards(stores, first, blob.profile.shards(), &missing));
    let (from, to) = match portion {
        Portion::Whole => (0, contents.len()),
        Portion::RandomRange => {
            let from = random.index(contents.len() + 1);
            (from, from + random.index(contents.len() - from + 1))
        }
    };
    let here = &stores.shards;
    let holder = here.budget().holder();
    let mut reader = BlobReader::new(here, &shards, &holder, blob, None, from as u64..to as u64);
    if let Some(key) = key {
        reader = reader.decrypt(key);
    }
    let found = read_all(reader).await;
    let what = || format!("bytes {from} to {to} of {blob:?} without the disks {missing:?}");
    match found {
        Ok(bytes) if bytes == contents[from..to] => {}
        Ok(_) => rig.violation(format!("{} are wrong", what())),
        Err(Error::Busy(_) | Error::DiskStalled) => {}
        Err(error) if !deleted.get() && !may_fail => {
            rig.violation(format!("{} can't be read: {error}", what()))
        }
        Err(_) => {}
    }
}

async fn delete(rig: &Rig, stores: &Stores, random: &mut Random) {
    let written = {
        let mut all = rig.written.borrow_mut();
        if all.is_empty() {
            return;
        }
        let place = random.index(all.len());
        all.swap_remove(place)
    };
    written.deleted.set(true);
    let BlobRef {
        partition,
        data_id,
        profile,
        ..
    } = written.blob;
    for store in rig.shards(stores, written.first, profile.shards(), &[]) {
        // Failures are ignored: in a node, orphan garbage collection removes the leftovers.
        let _ = store.delete(partition, vec![data_id]).await;
    }
}

async fn client(rig: Rc<Rig>, stores: Rc<Stores>, mut random: Random) {
    for _ in 0..5 + random.index(20) {
        rig.operations.set(rig.operations.get() + 1);
        let known = {
            let all = rig.written.borrow();
            all.get(random.index(all.len())).cloned()
        };
        match (known, random.below(8)) {
            (Some(_), 0) => delete(&rig, &stores, &mut random).await,
            (Some(written), 1..=4) => {
                read(&rig, &stores, written, Portion::RandomRange, &mut random).await
            }
            _ if !stores.all_opened => {}
            _ => {
                let mut written = write(&rig, &stores, &mut random).await;
                while rig.faultless.get()
                    && matches!(written, Err(Error::Busy(_) | Error::DiskStalled))
                {
                    sleep(Duration::from_millis(10)).await;
                    written = write(&rig, &stores, &mut random).await;
                }
                if let Err(error) = written
                    && rig.faultless.get()
                {
                    rig.violation(format!("without faults, a write fails: {error}"));
                }
            }
        }
    }
}

/// Runs one process: opens the stores, runs the clients, and closes the stores.
async fn work(rig: Rc<Rig>, mut random: Random) {
    let stores = match rig.open().await {
        Ok(stores) => Rc::new(stores),
        Err(error) if rig.faultless.get() => {
            return rig.violation(format!("the disks can't be opened: {error}"));
        }
        Err(_) => return,
    };
    if rig.faultless.get() {
        let all = rig.written.borrow().clone();
        for written in all {
            read(&rig, &stores, written, Portion::Whole, &mut random).await;
        }
    }
    let clients = (0..1 + random.index(4)).map(|_| {
        let seed = Random::new(random.number());
        spawn(client(rig.clone(), stores.clone(), seed))
    });
    for client in clients.collect::<Vec<_>>() {
        client.await;
    }
    stores.shards.close().await;
}

/// Draws the faults of the next process.
fn set_rates(rig: &Rig, random: &mut Random) {
    let errors = [0, 0, 3000, 30_000][random.index(4)];
    for (number, disk) in rig.disks.iter().enumerate() {
        let mut rot = 0;
        if let Some((_, failed)) = rig.weak.iter().find(|(weak, _)| *weak == number)
            && random.one_in(4)
        {
            failed.set(true);
            rot = [3000, 100_000, 1_000_000][random.index(3)];
        }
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

/// Runs the scenario in the current world.
pub async fn run() -> Report {
    let mut random = control::random();
    let rig = Rc::new(Rig::new(&mut random));
    for _ in 0..1 + random.index(4) {
        set_rates(&rig, &mut random);
        let working = control::start(rig.machine, || spawn(work(rig.clone(), control::random())));
        let longest = if random.one_in(3) {
            PROCESS_TIMEOUT
        } else {
            Duration::from_micros(random.between(1, 3000) * [1, 30, 300][random.index(3)])
        };
        let _ = timeout(longest, working).await;
        if random.one_in(2) {
            control::kill(rig.machine)
        } else {
            control::power_off(rig.machine)
        }
        if random.one_in(4) {
            let lost = rig.fail_one(&mut random);
            control::replace_disk(rig.disks[lost], DISK_BYTES);
        }
        sleep(Duration::from_millis(1)).await;
    }
    rig.faultless.set(true);
    for disk in &rig.disks {
        control::set_rates(*disk, FaultRates::default());
    }
    let working = control::start(rig.machine, || spawn(work(rig.clone(), control::random())));
    if timeout(PROCESS_TIMEOUT, working).await.is_err() {
        rig.violation("without faults, the last process timed out".to_owned());
    }
    control::kill(rig.machine);
    let operations = rig.operations.get();
    let violations = rig.violations.take();
    Report {
        operations,
        violations,
        ..Report::default()
    }
}
