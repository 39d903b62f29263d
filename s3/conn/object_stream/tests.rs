//! Tests of streaming objects with more parts than the window, against an in-process node.

use std::rc::Rc;

use engine::blob::rebuild::{Target, rebuild_shard};
use engine::blob::write::BlobWriter;
use engine::buf::Buf;
use engine::hash;
use engine::ids::DataId;
use engine::io::unix_ms;
use engine::limits::SMALL_BLOB_BYTES;
use engine::placement::DriveId;
use engine::rate::RateLimiter;
use engine::segment::Files;
use engine::shard::Placement;
use raft::state::command::{ChangeBlob, CommandKind, Outcome, PutVersion};
use raft::state::record::{Bytes16, VersionKind};

use super::*;
use crate::service::Service;
use crate::test_support::{Client, on_a_node};

const PARTS: usize = 2 * WINDOW + 20;
/// The smallest size that is stored as an extent.
const PART_BYTES: usize = SMALL_BLOB_BYTES + 1;
const PARTITION: u16 = 7;

fn content(part: usize) -> Vec<u8> {
    (0..PART_BYTES)
        .map(|at| b'0' + ((part + at) % 73) as u8)
        .collect()
}

fn drive(service: &Service) -> LocalDrive {
    service.shard_store.drive(DriveId::FIRST).unwrap()
}

async fn stored(service: Rc<Service>, part: usize) -> BlobRecord {
    BlobRecord {
        part_number: part as u32 + 1,
        ..write(&service, &content(part)).await
    }
}

async fn write(service: &Service, content: &[u8]) -> BlobRecord {
    let bytes = &service.shard_store;
    let holder = service.shard_store.budget().holder();
    let id = service.metadata.new_data_id();
    let size = content.len() as u64;
    let plan = hash::Plan::default();
    let mut writer = BlobWriter::new(
        bytes,
        Placement::local(&drive(service)),
        &holder,
        PARTITION,
        id,
        Some(size),
        plan,
    )
    .unwrap();
    while writer.received() < size {
        let from = writer.received() as usize;
        let space = writer.space().await.unwrap();
        let count = space.len();
        space.copy_from_slice(&content[from..from + count]);
        writer.advance(count).await.unwrap();
    }
    let (finished, _) = writer.finish().await.unwrap();
    finished.store().await.unwrap().keep();
    BlobRecord {
        data_id: id.0.into(),
        size: content.len() as u64,
        partition: PARTITION.into(),
        k: 1,
        ..BlobRecord::default()
    }
}

/// Stores `parts` blobs and returns a version of them that is not committed under any key.
async fn object(service: &Rc<Service>, parts: usize) -> Arc<VersionRecord> {
    let writes: Vec<_> = (0..parts)
        .map(|part| spawn(stored(service.clone(), part)))
        .collect();
    let mut blobs = Vec::new();
    for write in writes {
        blobs.push(write.await.unwrap());
    }
    Arc::new(VersionRecord {
        version_id: service.new_id(unix_ms()).into(),
        kind: VersionKind::Object.into(),
        size: (parts * PART_BYTES) as u64,
        part_count: parts as u32,
        blobs,
        ..VersionRecord::default()
    })
}

async fn open(service: &Service, version: &Arc<VersionRecord>, range: Range<u64>) -> ObjectStream {
    let holder = service.shard_store.budget().holder();
    let mut previous_attempt = PreviousAttempt::default();
    let opened = ObjectStream::open(
        BlobAccess::new(service, None),
        &holder,
        &mut previous_attempt,
        version.clone(),
        None,
        range,
    );
    *opened.await.unwrap().unwrap()
}

/// Reads at most `count` bytes. Returns what could be read, and the error that ended it.
async fn read(stream: &mut ObjectStream, count: usize) -> (Vec<u8>, Option<S3Error>) {
    let mut all = Vec::new();
    while stream.left() > 0 && all.len() < count {
        let slice = match stream.fill().await {
            Ok(slice) => slice,
            Err(error) => return (all, Some(error)),
        };
        let taken = slice.len().min(count - all.len());
        all.extend_from_slice(&slice[..taken]);
        stream.consume(taken);
        let held = stream.located.len() + usize::from(stream.reader.is_some());
        assert!(held <= WINDOW, "{held} parts are held");
    }
    (all, None)
}

/// Deletes the blobs, as reclaim does after an object is replaced.
async fn reclaim(service: &Service, blobs: &[BlobRecord]) {
    let ids = blobs
        .iter()
        .map(|blob| DataId(blob.data_id.to_bytes()))
        .collect();
    drive(service).delete(PARTITION, ids).await.unwrap();
}

/// Returns the number of parts that are still stored.
fn stored_parts(service: &Service) -> usize {
    let home = service.shard_store.homes().next().unwrap();
    home.release_leases();
    let framed = (PART_BYTES + 3 * engine::limits::BLOCK_TRAILER_BYTES).next_multiple_of(4096);
    home.segments().stats().extent_live_bytes as usize / framed
}

/// Whether all body memory has been released.
fn memory_is_free(service: &Service) -> bool {
    let budget = service.shard_store.budget();
    budget.held(BudgetClass::Small) + budget.held(BudgetClass::Large) == 0
}

/// Commits a version under the key `long`. Returns it as it was stored.
async fn commit(service: &Service, version: &VersionRecord) -> Arc<VersionRecord> {
    let bucket = "bucket".to_owned();
    let key = "long".to_owned();
    let put = PutVersion {
        bucket,
        key,
        version: version.clone(),
        precondition: None,
    };
    match service
        .metadata
        .commit(CommandKind::PutVersion(Box::new(put)))
        .await
        .unwrap()
    {
        Outcome::Written { version } => version,
        other => panic!("{other:?}"),
    }
}

/// Moves a blob of `long`, or re-encodes it if its `content` is given. Its old shard is deleted,
/// and overwritten so that a pin does not help.
async fn relocate(service: &Service, data_id: Bytes16, content: Option<&[u8]>) -> Bytes16 {
    let metadata = &service.metadata;
    let drive = drive(service);
    let (row, old) = metadata
        .find_blob(PARTITION, DataId(data_id.to_bytes()))
        .await
        .unwrap()
        .unwrap();
    let new = match content {
        Some(content) => BlobRecord {
            part_number: old.part_number,
            ..write(service, content).await
        },
        None => {
            let stored_as = metadata.new_data_id();
            let holders = service.cluster.holders(old.shards());
            let target = Target {
                index: 0,
                drive: engine::shard::Drive::Local(drive.clone()),
                stored_as,
            };
            let limiter = RateLimiter::new(u64::MAX);
            let copy = rebuild_shard(
                &service.shard_store,
                &holders,
                old.to_ref().unwrap(),
                target,
                &limiter,
                engine::blob::rebuild::Reads::new(Rc::new(drop)),
            );
            copy.await.unwrap().keep();
            old.with_shard(0, drive.id(), stored_as)
        }
    };
    let stored_as = old.shards().next().unwrap().stored_as;
    let new_id = new.data_id;
    let change = ChangeBlob {
        bucket: "bucket".to_owned(),
        key: "long".to_owned(),
        row,
        old,
        new,
    };
    assert_eq!(
        metadata
            .commit(CommandKind::ChangeBlob(Box::new(change)))
            .await,
        Ok(Outcome::Done)
    );
    for at in drive
        .locate(PARTITION, stored_as, 0, Hold::All)
        .await
        .unwrap()
        .locations
        .iter()
    {
        let file = Files::new(drive.disk().path())
            .get(0, at.class, at.segment)
            .await;
        let len = at.length as usize;
        let mut zeros = Buf::with_capacity(len.next_multiple_of(4096));
        zeros.extend_from_slice(&vec![0; len.next_multiple_of(4096)]);
        file.unwrap().write_at(zeros, at.offset).await.unwrap();
    }
    drive.delete(PARTITION, vec![stored_as]).await.unwrap();
    new_id
}

/// Reads a range in steps, and moves or re-encodes the blob at the position and all later ones
/// before each step.
async fn read_while_relocated(
    service: &Service,
    contents: &[Vec<u8>],
    range: Range<usize>,
    steps: &[usize],
) {
    let whole = contents.concat();
    let mut version = VersionRecord::default();
    for content in contents {
        version.blobs.push(write(service, content).await);
    }
    version.version_id = service.new_id(unix_ms()).into();
    version.size = whole.len() as u64;
    let mut ids: Vec<Bytes16> = version.blobs.iter().map(|blob| blob.data_id).collect();
    let mut stream = open(
        service,
        &commit(service, &version).await,
        range.start as u64..range.end as u64,
    )
    .await;
    stream.follow_moves(&service.metadata, "bucket", "long", None);
    let mut found = Vec::new();
    for (round, step) in steps.iter().chain(&[usize::MAX]).enumerate() {
        stream.release().await;
        for (id, content) in ids
            .iter_mut()
            .zip(contents)
            .skip((range.start + found.len()) / contents[0].len())
        {
            *id = relocate(service, *id, (round % 2 == 1).then_some(content)).await;
        }
        let (bytes, error) = read(&mut stream, *step).await;
        assert!(
            error.is_none(),
            "{range:?} after {} bytes: {error:?}",
            found.len()
        );
        found.extend(bytes);
        assert_eq!(stream.left() as usize, range.len() - found.len());
    }
    assert!(found == whole[range.clone()], "{range:?}");
}

#[test]
fn a_download_continues_at_its_offset_after_each_move_or_reencoding_of_its_blob() {
    on_a_node(async |service, _| {
        let contents = [(0..20).flat_map(content).collect::<Vec<u8>>()];
        for range in [0..contents[0].len(), 70_001..2_000_003] {
            read_while_relocated(&service, &contents, range, &[1, 65_503, 1_000_000]).await;
        }
    });
}

#[test]
fn a_download_follows_its_parts_within_a_part_between_parts_and_beyond_the_window() {
    on_a_node(async |service, _| {
        let contents: Vec<Vec<u8>> = (0..WINDOW + 3).map(content).collect();
        let range = PART_BYTES - 5..contents.len() * PART_BYTES - 9;
        read_while_relocated(
            &service,
            &contents,
            range,
            &[5, WINDOW * PART_BYTES + 77, PART_BYTES],
        )
        .await;
        read_while_relocated(
            &service,
            &contents[..3],
            PART_BYTES + 1..2 * PART_BYTES - 1,
            &[70_000],
        )
        .await;
    });
}

#[test]
fn a_download_does_not_continue_in_the_object_that_has_replaced_its_own() {
    on_a_node(async |service, _| {
        let version = commit(&service, &*object(&service, WINDOW + 1).await).await;
        let mut stream = open(&service, &version, 0..version.size).await;
        stream.follow_moves(&service.metadata, "bucket", "long", None);
        commit(&service, &*object(&service, WINDOW + 1).await).await;
        reclaim(&service, &version.blobs).await;
        assert_eq!(
            read(&mut stream, usize::MAX)
                .await
                .1
                .map(|error| error.code()),
            Some(Code::InternalError)
        );
    });
}

/// Regression: such a read got 503, because the drive that did not answer might have had the blob.
#[test]
fn a_reclaimed_version_is_resolved_again_though_one_of_its_drives_is_down() {
    on_a_node(async |service, _| {
        let mut blob = write(&service, b"replaced").await;
        reclaim(&service, std::slice::from_ref(&blob)).await;
        blob.m = 1;
        blob.set_drives(&[DriveId::FIRST, DriveId::new(2, 0)]);
        let replaced = Arc::new(VersionRecord {
            size: blob.size,
            blobs: vec![blob],
            ..VersionRecord::default()
        });
        let successor = object(&service, 1).await;

        let holder = service.shard_store.budget().holder();
        let mut previous_attempt = PreviousAttempt::default();
        let mut is_opened = async |version: &Arc<VersionRecord>| {
            let access = BlobAccess::new(&service, None);
            let range = 0..version.size;
            let version = version.clone();
            let opened =
                ObjectStream::open(access, &holder, &mut previous_attempt, version, None, range);
            match opened.await {
                Ok(stream) => Ok(stream.is_some()),
                Err(error) => Err(error.code()),
            }
        };
        assert_eq!(is_opened(&replaced).await, Ok(false));
        assert_eq!(is_opened(&successor).await, Ok(true));

        // If the key still has the same version, the error counts.
        assert_eq!(is_opened(&replaced).await, Ok(false));
        assert_eq!(is_opened(&replaced).await, Err(Code::SlowDown));
    });
}

#[test]
fn a_long_object_is_read_through_several_windows() {
    on_a_node(async |service, _| {
        let version = object(&service, PARTS).await;
        let whole: Vec<u8> = (0..PARTS).flat_map(content).collect();
        let part = PART_BYTES;
        for range in [
            0..whole.len(),
            7 * part + 5..(PARTS - 3) * part + 9,
            part..(WINDOW + 1) * part,
            0..part,
        ] {
            let mut stream = open(&service, &version, range.start as u64..range.end as u64).await;
            let (bytes, error) = read(&mut stream, usize::MAX).await;
            assert!(
                error.is_none() && bytes == whole[range.clone()],
                "{range:?}: {error:?}"
            );
            assert!(
                stream.located.is_empty(),
                "nothing is located that is not read"
            );
            drop(stream);
            assert!(memory_is_free(&service));
        }
    });
}

/// All parts of an object used to be held, however many it had.
#[test]
fn no_more_parts_than_the_window_are_held() {
    on_a_node(async |service, _| {
        let version = object(&service, PARTS).await;
        assert_eq!(stored_parts(&service), PARTS);
        let mut stream = open(&service, &version, 0..version.size).await;
        let locations = WINDOW * size_of::<LocatedShard>() + PARTS * size_of::<BlobRecord>();
        assert_eq!(
            stream.held.as_ref().map(BudgetPermit::bytes),
            Some(locations)
        );
        read(&mut stream, WINDOW * PART_BYTES).await;
        reclaim(&service, &version.blobs).await;
        let held = stored_parts(&service);
        assert!(
            (WINDOW / 2..=WINDOW).contains(&held),
            "{held} parts are held"
        );
        drop(stream);
        assert!(stored_parts(&service) == 0 && memory_is_free(&service));
    });
}

#[test]
fn an_object_that_fits_the_window_is_read_to_its_end_even_if_it_is_replaced() {
    on_a_node(async |service, _| {
        let whole: Vec<u8> = (0..WINDOW).flat_map(content).collect();
        for range in [
            0..whole.len(),
            PART_BYTES - 1..(WINDOW - 1) * PART_BYTES + 1,
        ] {
            let version = object(&service, WINDOW).await;
            let mut stream = open(&service, &version, range.start as u64..range.end as u64).await;
            reclaim(&service, &version.blobs).await;
            let (bytes, error) = read(&mut stream, usize::MAX).await;
            assert!(
                error.is_none() && bytes == whole[range.clone()],
                "{range:?}: {error:?}"
            );
            drop(stream);
            assert!(stored_parts(&service) == 0 && memory_is_free(&service));
        }
    });
}

#[test]
fn a_part_that_was_reclaimed_before_the_window_reached_it_ends_the_read() {
    on_a_node(async |service, _| {
        let version = object(&service, PARTS).await;
        let mut stream = open(&service, &version, 0..version.size).await;
        reclaim(&service, &version.blobs).await;
        for _ in 0..2 {
            let (bytes, error) = read(&mut stream, usize::MAX).await;
            assert_eq!(
                error.map(|error| error.code()),
                Some(Code::InternalError),
                "every retry must fail too"
            );
            assert!(bytes.len() <= WINDOW * PART_BYTES && stream.left() > 0);
        }
        drop(stream);
        assert!(stored_parts(&service) == 0 && memory_is_free(&service));
    });
}

#[test]
fn a_download_whose_later_parts_were_reclaimed_is_aborted() {
    on_a_node(async |service, address| {
        let version = object(&service, PARTS).await;
        commit(&service, &version).await;
        reclaim(&service, &version.blobs[WINDOW..]).await;
        let mut client = Client::connect(address).await;
        client.send("GET /bucket/long", &[], "").await;
        let head = client.head().await;
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
        assert!(
            head.contains(&format!("Content-Length: {}\r\n", version.size)),
            "{head}"
        );
        let body = client.read_to_end().await.into_bytes();
        assert!(
            body.len() >= WINDOW / 2 * PART_BYTES && body.len() <= WINDOW * PART_BYTES,
            "{}",
            body.len()
        );
        assert!(
            body == (0..WINDOW)
                .flat_map(content)
                .take(body.len())
                .collect::<Vec<_>>()
        );
        while service.counters.connections.get() > 1 {
            engine::io::yield_now().await;
        }
        reclaim(&service, &version.blobs).await;
        assert!(stored_parts(&service) == 0 && memory_is_free(&service));
    });
}
