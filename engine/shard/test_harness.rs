//! Test helpers: a [`ShardStore`] on a temporary directory, and functions that write, read and corrupt blobs.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::{
    BlobRef, Drive, Holder, Home, LocalDrive, Placement, Result, ShardStore, ShardStoreInit,
    mesh_inits,
};
use crate::blob::read::BlobReader;
use crate::blob::write::{BlobWriter, Finished};
use crate::buf::Buf;
use crate::drives::{Disk, DriveConfig, NodeDrives, UnconfirmedShard};
use crate::hash::{Digests, Plan};
use crate::ids::DataId;
use crate::io;
use crate::placement::{Partition, Profile};
use crate::segment::{Config, Location, Sizes};

pub(crate) fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("temporary directory")
}

/// Bytes that differ from block to block.
pub(crate) fn pattern(len: usize) -> Vec<u8> {
    (0..len)
        .map(|at| (at as u32).wrapping_mul(0x9e37_79b1).to_be_bytes()[1])
        .collect()
}

/// Opens one core's stores, with small segments and no background work.
pub(crate) async fn open(init: ShardStoreInit, drives: Arc<NodeDrives>) -> ShardStore {
    let sizes = Sizes {
        log_segment_bytes: 4 << 20,
        ..Sizes::default()
    };
    let configure = |config| Config {
        sizes,
        reserve_bytes: Some(1 << 20),
        background: false,
        ..config
    };
    ShardStore::open(init, drives, configure)
        .await
        .expect("opened")
}

/// Starts a node with one core and one drive.
pub(crate) async fn start(node: u16, directory: &Path) -> ShardStore {
    let drives = NodeDrives::single(node, 1, Disk::new(directory));
    open(mesh_inits(1).pop().expect("one"), drives).await
}

/// Describes node 1 with drives 1 to `count` in subdirectories, each with this many stores.
pub(crate) fn drives_in(
    directory: &Path,
    count: u16,
    stores: u16,
    cores: usize,
) -> Arc<NodeDrives> {
    let drive = |number: u16| {
        let path = directory.join(number.to_string());
        std::fs::create_dir_all(&path).expect("created");
        DriveConfig {
            number,
            disk: Disk::new(path),
            stores,
        }
    };

    NodeDrives::new(
        1,
        cores,
        Disk::new(directory),
        (1..=count).map(drive).collect(),
    )
}

impl ShardStore {
    /// The first drive, which is the only one in most tests.
    pub(crate) fn first_drive(&self) -> LocalDrive {
        self.drives().next().expect("a drive")
    }

    /// This core's first store.
    pub(crate) fn home(&self) -> &Home {
        self.homes().next().expect("a store")
    }

    /// Takes the shards that reads have reported.
    pub(crate) fn take_suspects(&self) -> Vec<UnconfirmedShard> {
        self.node_drives().suspects.take_all()
    }
}

impl From<ShardStore> for Drive {
    fn from(node: ShardStore) -> Drive {
        Drive::Local(node.first_drive())
    }
}

impl From<ShardStore> for Holder {
    fn from(node: ShardStore) -> Holder {
        Drive::from(node).into()
    }
}

/// The shards of a blob that has never moved, one on each of these nodes.
pub(crate) fn holders(nodes: &[ShardStore]) -> Vec<Holder> {
    nodes.iter().cloned().map(Holder::from).collect()
}

/// Places one shard on each of these nodes.
pub(crate) fn place(profile: Profile, nodes: &[ShardStore]) -> Result<Placement> {
    Placement::over(&nodes[0], profile, nodes.iter().cloned().map(Drive::from))
}

/// Runs a test on one core.
pub(crate) fn on_one_core<T, F: Future<Output = T>>(test: impl FnOnce(ShardStore) -> F) -> T {
    let directory = directory();
    io::block_on(async {
        let shards = start(1, directory.path()).await;
        let result = test(shards.clone()).await;
        shards.home().segments().shutdown().await;
        result
    })
    .expect("executor")
}

/// Writes a payload in steps of `step` bytes.
pub(crate) async fn fill(writer: &mut BlobWriter, payload: &[u8], step: usize) -> Result<()> {
    let mut rest = payload;
    while !rest.is_empty() {
        let space = writer.space().await?;
        let count = rest.len().min(step).min(space.len());
        assert!(count > 0, "there is space while bytes are left");
        space[..count].copy_from_slice(&rest[..count]);
        writer.advance(count).await?;
        rest = &rest[count..];
    }
    Ok(())
}

/// Creates a reader for a range of a blob whose only shard is on this node.
pub(crate) fn reader(shards: &ShardStore, blob: BlobRef, range: Range<u64>) -> BlobReader {
    BlobReader::new(
        shards,
        &[shards.clone().into()],
        &shards.budget().holder(),
        blob,
        None,
        range,
    )
}

pub(crate) async fn write(
    shards: &ShardStore,
    partition: Partition,
    id: u8,
    payload: &[u8],
    known: bool,
) -> (Finished, Digests) {
    let size = known.then_some(payload.len() as u64);
    let plan = Plan {
        md5: true,
        ..Plan::default()
    };
    let mut writer = BlobWriter::new(
        shards,
        Placement::local(&shards.first_drive()),
        &shards.budget().holder(),
        partition,
        DataId([id; 16]),
        size,
        plan,
    )
    .expect("writer");

    fill(&mut writer, payload, 50_000).await.expect("written");
    writer.finish().await.expect("finished")
}

/// Stores a finished blob and keeps it.
pub(crate) async fn keep(finished: Finished) -> BlobRef {
    let mut durable = finished.store().await.expect("stored");
    durable.keep();
    durable.blob()
}

/// Changes one byte of a file at an offset.
pub(crate) async fn flip(drive: &LocalDrive, store: usize, at: &Location, offset: u64) {
    let file = drive
        .files()
        .get(store, at.class, at.segment)
        .await
        .expect("open");
    let position = at.offset + offset;
    let page = file
        .read_at(io::align_down(position), io::ALIGNMENT)
        .await
        .expect("read");

    let mut changed = Buf::with_capacity(io::ALIGNMENT);
    changed.extend_from_slice(&page);
    changed[(position - io::align_down(position)) as usize] ^= 1;
    file.write_at(changed, io::align_down(position))
        .await
        .expect("write");
}
