//! Tests the shard server and client against a peer that sends arbitrary messages or responds slowly.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use super::*;
use crate::blob::read::read_to_vec;
use crate::blob::write::BlobWriter;
use crate::drives::DiskFault;
use crate::erasure::{REED_SOLOMON, StripeLayout};
use crate::frame::frame;
use crate::hash::Plan;
use crate::ids::DataId;
use crate::io::{JoinHandle, Listener, Stream, block_on, sleep, spawn, timeout};
use crate::limits::{BODY_BUDGET_BYTES, PEER_TIMEOUT};
use crate::placement::Profile;
use crate::shard::test_harness::{directory, fill, flip, keep, on_one_core, pattern, start};
use crate::shard::{BlobRef, Drive, Holder, Placement, RemoteDrive};
use crate::transport::link::Link;
use crate::transport::link_pool::Links;

/// The drive of the node under test, which also plays the peer.
const DRIVE: DriveId = DriveId::FIRST;

/// Connects a peer whose channels are handled by `serve`. Returns its drive, and both ends of its link.
async fn peer(serve: impl Fn(Channel) + 'static) -> (Drive, Link, Link) {
    let listener = Listener::bind("127.0.0.1:0".parse().expect("address")).expect("listen");
    let links = Links::none();
    links.adopt(
        DRIVE.node(),
        Stream::connect(listener.local_addr().expect("address"))
            .await
            .expect("connected"),
    );
    let there = Link::start(listener.accept().await.expect("accepted"), serve);
    let here = links.link(DRIVE.node()).expect("linked");
    (Drive::Remote(RemoteDrive::new(DRIVE, links)), here, there)
}

async fn write_blob(
    shards: &ShardStore,
    nodes: &[Drive],
    id: u8,
    payload: &[u8],
) -> Result<crate::blob::write::Finished> {
    let placement = Placement::over(
        shards,
        Profile::for_nodes(nodes.len()),
        nodes.iter().cloned(),
    )?;
    let holder = shards.budget().holder();
    let size = Some(payload.len() as u64);
    let mut writer = BlobWriter::new(
        shards,
        placement,
        &holder,
        7,
        DataId([id; 16]),
        size,
        Plan::default(),
    )?;
    fill(&mut writer, payload, usize::MAX).await?;
    Ok(writer.finish().await?.0)
}

/// Generates messages that are mostly valid, so that they get past the first checks.
struct Fuzzer(Cell<u64>);

impl Fuzzer {
    fn below(&self, bound: u64) -> u64 {
        // Knuth's MMIX generator.
        self.0.set(
            self.0
                .get()
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407),
        );
        (self.0.get() >> 33) % bound
    }

    fn near(&self, valid: u64) -> u64 {
        let edges = [
            0,
            1,
            255,
            256,
            65_536,
            1 << 47,
            u64::MAX,
            valid + 1,
            valid.wrapping_sub(1),
            valid * 2,
        ];
        if self.below(12) == 0 {
            edges[self.below(10) as usize]
        } else {
            valid
        }
    }

    fn message(&self, kind: ShardOp, body: &impl prost::Message, bulk_bytes: u64) -> Message {
        let len = self.near(bulk_bytes).min(LINK_BULK_BYTES as u64) as usize;
        let mut message = message(kind, body, Buf::with_capacity(len));
        message.bulk.set_len(len);
        match self.below(40) {
            0 => message.kind = 126 + self.below(17) as u16,
            1 => message.body.truncate(self.below(30) as usize),
            _ => {}
        }
        message
    }

    /// The messages of one channel.
    fn request(&self) -> Vec<Message> {
        let id = vec![self.below(6) as u8; self.near(16).min(99) as usize];
        let small = |valid| self.near(valid) as u32;
        let shard = self.below(2);
        let named = BlobIds {
            partition: small(7),
            ids: vec![id.clone()],
            shard: small(shard),
            drive: small(DRIVE.0.into()),
        };
        let header = |k, size| Blob {
            data_id: id.clone(),
            partition: small(7),
            k: small(k),
            m: small(1),
            codec: small(if k > 1 { REED_SOLOMON.into() } else { 0 }),
            blocks: small(block_count(size)),
            payload_bytes: self.near(size),
            created_ms: self.near(1),
            drive: small(DRIVE.0.into()),
            shard: small(if k > 1 { shard } else { 0 }),
        };
        let size = self.below(SMALL_BLOB_BYTES as u64) * self.below(8).min(1);
        let only = match self.below(11) {
            0 => {
                let header = header(1 + self.below(2), size);
                self.message(ShardOp::Store, &header, framed_len(size))
            }
            1 => self.message(
                ShardOp::Pin,
                &Shards {
                    shards: vec![named; self.below(3) as usize],
                },
                0,
            ),
            2 => self.message(ShardOp::Delete, &named, 0),
            3 => self.message(ShardOp::InFlight, &named, 0),
            8 => self.message(ShardOp::Verify, &named, 0),
            9 => {
                let shards = vec![named; self.below(3) as usize];
                self.message(ShardOp::Locate, &Shards { shards }, 0)
            }
            10 => {
                let request = WholeShards {
                    shards: vec![named; self.near(2).min(9) as usize],
                    lengths: vec![small(framed_len(size)); 2],
                };
                self.message(ShardOp::ReadAll, &request, 0)
            }
            4 => {
                let start = self.near(self.below(2));
                self.message(
                    ShardOp::Read,
                    &ReadBlocks {
                        shard: Some(named),
                        start,
                        bytes: self.near(size),
                        is_background: start == 1,
                    },
                    0,
                )
            }
            _ => {
                let k = 1 + self.below(4);
                let size = 2 * size + SMALL_BLOB_BYTES as u64;
                let layout = StripeLayout {
                    profile: Profile { k: k as u8, m: 1 },
                    size,
                };
                let len = framed_len(layout.shard_payload(shard as u8));
                let total = (self.below(8) > 0).then(|| self.near(len));
                let write = Write {
                    partition: named.partition,
                    shard: named.shard,
                    total,
                    drive: named.drive,
                };
                let blocks = |at| {
                    self.message(
                        ShardOp::Blocks,
                        &(),
                        u64::min(len - at, 2 * BLOCK_BYTES as u64),
                    )
                };
                let mut messages = vec![self.message(ShardOp::Write, &write, 0)];
                messages.extend((0..len).step_by(2 * BLOCK_BYTES).map(blocks));
                messages.push(self.message(ShardOp::Finish, &header(k, size), 0));
                return messages;
            }
        };
        vec![only]
    }
}

/// Sends the messages. Returns the kind of the response and the open channel.
async fn exchange(link: Link, mut messages: Vec<Message>) -> Option<(u16, Channel)> {
    // An unfinished shard gets no response.
    let is_open = messages
        .last()
        .is_some_and(|last| [ShardOp::Write as u16, ShardOp::Blocks as u16].contains(&last.kind));
    let mut channel = link.open(messages.remove(0)).await.expect("the link works");
    for message in messages {
        if channel.send(message).await.is_err() {
            break;
        }
    }
    if is_open {
        None
    } else {
        Some((channel.receive().await.expect("an answer").kind, channel))
    }
}

/// Regression: a shard header with k = 0 crashed the node with a division by zero.
#[test]
fn no_requests_make_the_handlers_panic_leak_or_damage_the_store() {
    let directory = directory();
    let open = || start(1, directory.path());
    crate::io::block_on(async {
        let shards = open().await;
        let payload = pattern(300_000);
        let blob = keep(
            write_blob(&shards, &[shards.clone().into()], 9, &payload)
                .await
                .expect("written"),
        )
        .await;
        let handlers: Rc<RefCell<Vec<JoinHandle<()>>>> = Rc::default();
        let store = shards.clone();
        let started = handlers.clone();
        let (_node, link, _there) = peer(move |channel| {
            started
                .borrow_mut()
                .push(spawn(serve(store.clone(), channel)))
        })
        .await;
        let fuzzer = Fuzzer(Cell::new(1));
        let mut answers = BTreeMap::new();
        let mut kept = Vec::new();
        for round in 0..600 {
            for task in [(); 6].map(|()| spawn(exchange(link.clone(), fuzzer.request()))) {
                if let Some((kind, channel)) = task.await.expect("ran") {
                    *answers.entry(kind).or_insert(0) += 1;
                    kept.push(channel);
                }
            }
            if round % 10 == 9 {
                kept.clear();
            }
        }
        assert!(
            [ShardOp::Done, ShardOp::Blocks, ShardOp::Failed]
                .iter()
                .all(|kind| answers[&(*kind as u16)] > 30)
        );
        for handler in handlers.take() {
            handler.await.expect("the handler did not panic");
        }
        assert!(shards.0.pins.0.borrow().is_empty());
        until(|| {
            shards.budget().held(BudgetClass::Space) == 0
                && shards.budget().free() == BODY_BUDGET_BYTES
        })
        .await;
        shards.home().release_leases();
        shards.home().close().await;
        let shards = open().await;
        assert_eq!(shards.home().segments().report().damaged, 0);
        assert!(read(&shards, &[shards.clone().into()], blob).await == Ok(payload));
        shards.home().close().await;
    })
    .expect("executor");
}

async fn until(condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PEER_TIMEOUT, met)
        .await
        .expect("the condition is met");
}

async fn read(store: &ShardStore, nodes: &[Drive], blob: BlobRef) -> Result<Vec<u8>> {
    let shards: Vec<Holder> = nodes[..blob.profile.shards()]
        .iter()
        .cloned()
        .map(Holder::from)
        .collect();
    read_to_vec(store, &shards, blob, None, 0..blob.size, usize::MAX).await
}

#[test]
fn invalid_responses_never_make_a_reader_panic_or_return_bytes() {
    on_one_core(async |shards| {
        let fuzzer = Rc::new(Fuzzer(Cell::new(2)));
        let lie = async |fuzzer: Rc<Fuzzer>, mut channel: Channel| {
            let request = channel.receive().await?;
            let response = match decode::<ReadBlocks>(&request.body) {
                _ if fuzzer.below(8) == 0 => {
                    let failed = Failed {
                        reason: fuzzer.below(8) as i32,
                        message: "\n".repeat(999),
                    };
                    fuzzer.message(ShardOp::Failed, &failed, 0)
                }
                Ok(rows) => fuzzer.message(ShardOp::Blocks, &(), rows.bytes),
                Err(_) => fuzzer.message(ShardOp::Done, &(), 0),
            };
            channel.finish(response).await
        };
        let (node, _here, _there) =
            peer(move |channel| drop(spawn(lie(fuzzer.clone(), channel)))).await;
        for round in 1..200 {
            let size = round * 2000;
            let profile = Profile::for_nodes(round as usize % 7).for_size(size);
            let blob = BlobRef {
                data_id: DataId([1; 16]),
                partition: 7,
                profile,
                codec: 0,
                size,
            };
            let error = read(&shards, &vec![node.clone(); 6], blob)
                .await
                .expect_err("no valid block was sent");
            assert!(!error.to_string().contains('\n'));
        }
    });
}

#[test]
fn a_peer_cannot_overwrite_a_shard() {
    on_one_core(async |shards| {
        let store = shards.clone();
        let (node, link, _there) =
            peer(move |channel| drop(spawn(serve(store.clone(), channel)))).await;
        let nodes = [node];
        let blob = keep(
            write_blob(&shards, &nodes, 1, b"first")
                .await
                .expect("written"),
        )
        .await;
        let mut framed = Buf::with_capacity(1);
        framed.extend_from_slice(&frame(b"other", blob.data_id, 0));
        let header = Blob {
            data_id: vec![1; 16],
            partition: 7,
            k: 1,
            blocks: 1,
            payload_bytes: 5,
            drive: DRIVE.0,
            ..Blob::default()
        };
        let response = link
            .call(message(ShardOp::Store, &header, framed))
            .await
            .expect("an answer");
        assert_eq!(response.kind, ShardOp::Failed as u16);
        assert!(
            decode::<Failed>(&response.body)
                .expect("an error")
                .message
                .contains("stored already")
        );
        assert_eq!(read(&shards, &nodes, blob).await.expect("read"), b"first");
    });
}

/// Regression: a slow read was cancelled in favour of a hedged read, even if the hedged node was down.
#[test]
fn a_read_waits_for_a_late_shard_only_if_it_needs_it() {
    on_one_core(async |shards| {
        let store = shards.clone();
        let asked = Rc::new(Cell::new(0));
        let kept = RefCell::new(Vec::new());
        let hesitate = async |store, channel| {
            sleep(Duration::from_millis(150)).await;
            serve(store, channel).await
        };
        let (late, _here, _there) =
            peer(move |channel| drop(spawn(hesitate(store.clone(), channel)))).await;
        let count = asked.clone();
        let (silent, link, there) = peer(move |channel| {
            count.set(count.get() + 1);
            kept.borrow_mut().push(channel);
        })
        .await;
        let down = Drive::Remote(RemoteDrive::new(DriveId::new(3, 0), Links::none()));
        let mut blobs = Vec::new();
        for (id, payload) in [(1, pattern(50_000)), (2, pattern(300_000))] {
            let written = write_blob(&shards, &vec![shards.clone().into(); 3], id, &payload).await;
            blobs.push((keep(written.expect("written")).await, payload));
        }
        let read_without = async |absent: &Drive| {
            for ((blob, payload), index) in blobs.iter().flat_map(|blob| [(blob, 0), (blob, 1)]) {
                let mut nodes = vec![late.clone(); 3];
                nodes[index] = absent.clone();
                let found = timeout(PEER_TIMEOUT / 2, read(&shards, &nodes, *blob)).await;
                assert!(
                    found
                        .expect("it did not wait for the absent node")
                        .expect("read")
                        == *payload
                );
            }
        };
        read_without(&down).await;
        read_without(&silent).await;

        let disk = crate::drives::Disk::new("hung");
        disk.set_fault(Some(DiskFault::Hung));
        there.report_drives(&crate::drives::NodeDrives::single(DRIVE.node(), 1, disk));
        until(|| link.disk_fault() == Some(DiskFault::Hung)).await;
        let nodes = [silent, shards.clone().into(), shards.clone().into()];
        let before = asked.get();
        read(&shards, &nodes, blobs[1].0).await.expect("read");
        assert_eq!(asked.get(), before, "a hung disk is avoided");
        let written = timeout(
            PEER_TIMEOUT / 2,
            write_blob(&shards, &nodes, 3, &blobs[1].1),
        )
        .await;
        assert!(
            matches!(written, Ok(Err(Error::Busy(_)))),
            "a write gives up on a hung disk"
        );
    });
}

/// Regression: under load the last blocks were left for the shard's writer to hand back, which only a local one does.
#[test]
fn the_digests_cover_all_blocks_of_a_blob_whose_only_shard_goes_to_a_peer() {
    on_one_core(async |shards| {
        let store = shards.clone();
        let (remote, _here, _there) =
            peer(move |channel| drop(spawn(serve(store.clone(), channel)))).await;
        let payload = pattern(200_000);
        let _load = [(); 2].map(|()| crate::io::begin_request());
        let digests_on = async |drive: Drive, id: u8| {
            let placement =
                Placement::over(&shards, Profile::for_nodes(1), [drive]).expect("placed");
            let holder = shards.budget().holder();
            let plan = Plan {
                md5: true,
                ..Plan::default()
            };
            let writer = BlobWriter::new(
                &shards,
                placement,
                &holder,
                7,
                DataId([id; 16]),
                Some(200_000),
                plan,
            );
            let mut writer = writer.expect("begun");
            fill(&mut writer, &payload, usize::MAX)
                .await
                .expect("filled");
            let (finished, digests) = writer.finish().await.expect("finished");
            keep(finished).await;
            digests
        };
        assert_eq!(
            digests_on(remote, 1).await,
            digests_on(shards.clone().into(), 2).await
        );
    });
}

/// Regression: the read failed with "not found", which clients got as a 500 and not as a 503.
#[test]
fn a_shard_on_a_missing_drive_of_a_peer_is_unavailable_and_not_lost() {
    on_one_core(async |shards| {
        let store = shards.clone();
        let (remote, _here, _there) =
            peer(move |channel| drop(spawn(serve(store.clone(), channel)))).await;
        let drives = [remote];
        let blob = keep(
            write_blob(&shards, &drives, 1, &pattern(200_000))
                .await
                .expect("written"),
        )
        .await;
        shards
            .drive(DRIVE)
            .expect("its drive")
            .disk()
            .set_missing("unmounted".to_owned());
        assert!(matches!(
            read(&shards, &drives, blob).await,
            Err(Error::Busy(_))
        ));
    });
}

/// A range of one piece is read without pins. They are taken only if its buffers must be released.
#[test]
fn a_remote_blob_that_is_deleted_during_a_download_is_read_to_its_end() {
    for (size, releases, deletes_first) in [
        (300_000, true, false),
        (300_000, true, true),
        (5 << 20, false, false),
    ] {
        let directories = [(); 2].map(|()| directory());
        block_on(async {
            let here = start(2, directories[0].path()).await;
            let there = start(1, directories[1].path()).await;
            let served = there.clone();
            let (remote, _near, far) =
                peer(move |channel| drop(spawn(serve(served.clone(), channel)))).await;
            far.report_drives(there.node_drives());
            let drives = [remote, Drive::Local(here.first_drive())];
            let payload = pattern(size);
            let blob = crate::shard::test_harness::keep(
                write_blob(&here, &drives, 1, &payload)
                    .await
                    .expect("written"),
            )
            .await;
            let delete = async || {
                for drive in &drives {
                    drive.delete(7, vec![blob.data_id]).await.expect("deleted");
                }
            };
            let shards = drives.clone().map(Into::into);
            let mut reader = crate::blob::read::BlobReader::new(
                &here,
                &shards,
                &here.budget().holder(),
                blob,
                None,
                0..u64::MAX,
            );
            let mut back = reader.next().await.expect("read").expect("bytes").to_vec();
            if deletes_first {
                delete().await;
            }
            if releases {
                reader.release().await;
                // After a delete the buffer is kept, unless a hedged read has pinned the local shard.
                assert!(deletes_first || !reader.holds_next());
            }
            delete().await;
            while let Some(piece) = reader.next().await.expect("read") {
                back.extend_from_slice(piece);
            }
            assert!(back == payload);
            for store in [here, there] {
                store.home().segments().shutdown().await;
            }
        })
        .expect("executor");
    }
}

#[test]
fn a_local_parity_shard_spares_the_read_of_a_remote_data_shard() {
    let directories = [(); 3].map(|()| directory());
    block_on(async {
        let shards = start(1, directories[0].path()).await;
        let requests = Rc::new(Cell::new(0));
        let mut stores = vec![shards.clone()];
        let mut drives = Vec::new();
        let mut links = Vec::new();
        for directory in &directories[1..] {
            let store = start(1, directory.path()).await;
            stores.push(store.clone());
            let node_drives = store.node_drives().clone();
            let requests = requests.clone();
            let (drive, here, there) = peer(move |channel| {
                requests.update(|count| count + 1);
                spawn(serve(store.clone(), channel));
            })
            .await;
            there.report_drives(&node_drives);
            drives.push(drive);
            links.push((here, there));
        }
        drives.push(shards.clone().into());
        shards.allow_small_shards();
        let holders: Vec<_> = drives.iter().cloned().map(Holder::from).collect();
        for (id, length) in [(1, 256 << 10), (2, 900_000)] {
            let payload = pattern(length);
            let blob = keep(
                write_blob(&shards, &drives, id, &payload)
                    .await
                    .expect("written"),
            )
            .await;
            let read =
                async || read_to_vec(&shards, &holders, blob, None, 0..u64::MAX, length).await;
            // A read that is late on a busy machine is hedged, and then takes both data shards.
            for attempt in 1.. {
                requests.set(0);
                assert!(read().await.expect("read") == payload);
                if requests.get() == 1 {
                    break;
                }
                assert!(attempt < 100, "{length} bytes always take two requests");
            }

            let drive = shards.first_drive();
            let parity = drive
                .locate(7, blob.data_id, 2, Hold::All)
                .await
                .expect("there");
            flip(&drive, 0, &parity.locations[0], 70_000).await;
            assert!(read().await.expect("read") == payload);
            drive.delete(7, vec![blob.data_id]).await.expect("deleted");
            assert!(read().await.expect("read") == payload);
        }
        for store in stores {
            store.home().close().await;
        }
    })
    .expect("executor");
}
