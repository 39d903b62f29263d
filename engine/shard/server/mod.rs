//! Server side of the [shard protocol](super::protocol): handles the requests that other nodes send over a link.
//!
//! Guarantees: every field and length is validated before use; a stored shard is not overwritten. Block checksums are
//! not verified here.

use std::sync::Arc;

use super::blob::ShardName;
use super::home::ALREADY_STORED;
use super::protocol::{
    Blob, BlobIds, Failed, MALFORMED, Places, ReadBlocks, ShardOp, Shards, WholeShards, Write,
    data_ids_of, decode, message, partition_of, shard_of,
};
use super::reader::read_located;
use super::request::{DRIVE_MISSING, StoreRequest};
use super::writer::LocalWriter;
use super::{Blocks, Hold, LocalDrive, ShardStore, SmallShard};
use crate::budget::BudgetClass;
use crate::buf::Buf;
use crate::drives::{IoSource, UnconfirmedShard};
use crate::error::{Error, Result};
use crate::format::BlobHeader;
use crate::frame::{block_count, framed_len};
use crate::hash::Ranges;
use crate::limits::{
    BLOCK_BYTES, LINK_BULK_BYTES, LOCATED_PARTS, MAX_RECORD_BODY_BYTES, PIECE_BLOCKS,
    SMALL_BLOB_BYTES, SPAN_READ_BYTES,
};
use crate::placement::DriveId;
use crate::transport::link::{Channel, Message};

/// Handles the request that another node sends on a channel.
pub async fn serve(shards: ShardStore, mut channel: Channel) {
    let Ok(request) = channel.receive().await else {
        return;
    };

    let kind = request.kind;
    let result = handle(&shards, &mut channel, request).await;
    if let Err(error @ (Error::Invalid(_) | Error::Unsupported(_) | Error::Io { .. })) = &result {
        tracing::warn!(kind, %error, "a peer's shard request failed");
    }

    let response =
        result.unwrap_or_else(|error| message(ShardOp::Failed, &Failed::from(error), Buf::empty()));
    // If the response is lost, the other node sees the channel close. If it then abandons the shard, this node finds
    // the orphan in its list of arrivals (see `track_arrival`), and deletes it.
    channel.finish(response).await.ok();
}

fn drive_of(shards: &ShardStore, drive: u32) -> Result<LocalDrive> {
    shards.drive(DriveId(drive)).ok_or(DRIVE_MISSING)
}

/// Runs the operation that stores a peer's shard, and adds the shard to this node's list of *arrivals*. The shard stays
/// listed until a command refers to it, so that it can be deleted without an inventory if the peer abandons it.
async fn track_arrival(
    drive: &LocalDrive,
    header: BlobHeader,
    store: impl Future<Output = Result<()>>,
) -> Result<()> {
    let arrivals = &drive.shards.node_drives().arrivals;
    let shard = UnconfirmedShard {
        drive: drive.id(),
        partition: header.partition,
        data_id: header.data_id,
    };

    let is_tracked = arrivals.begin(shard);
    let stored = store.await;
    arrivals.end(shard);

    if !is_tracked {
        crate::reach!("arrivals-overflow");
        drive.disk().note_orphans();
    }
    stored
}

fn done() -> Message {
    message(ShardOp::Done, &(), Buf::empty())
}

async fn handle(shards: &ShardStore, channel: &mut Channel, request: Message) -> Result<Message> {
    let Message { kind, body, bulk } = request;
    match ShardOp::try_from(i32::from(kind)) {
        Ok(ShardOp::Store) => {
            let blob = decode::<Blob>(&body)?;
            store(&drive_of(shards, blob.drive)?, blob.header()?, bulk).await?;
            Ok(done())
        }
        Ok(ShardOp::Verify) => {
            let name = decode::<BlobIds>(&body)?.shard_name()?;
            shards.add_suspect(UnconfirmedShard {
                drive: drive_of(shards, name.drive.0)?.id(),
                partition: name.partition,
                data_id: name.data_id,
            });
            Ok(done())
        }
        Ok(ShardOp::Write) => {
            write(shards, channel, decode(&body)?).await?;
            Ok(done())
        }
        Ok(ShardOp::Delete) => {
            let blobs = decode::<BlobIds>(&body)?;
            let drive = drive_of(shards, blobs.drive)?;
            let partition = partition_of(blobs.partition)?;
            // Leave the shards in the list of arrivals. This delete may have overtaken the write of one of them, which
            // would then become an orphan.
            drive.delete(partition, data_ids_of(&blobs.ids)?).await?;
            Ok(done())
        }
        Ok(ShardOp::InFlight) => {
            let BlobIds { ids, .. } = decode(&body)?;
            let in_flight = shards.filter_in_flight(data_ids_of(&ids)?).await?;
            let response = BlobIds::all(&in_flight);
            Ok(message(ShardOp::InFlight, &response, Buf::empty()))
        }
        Ok(ShardOp::Pin) => {
            let Shards { shards: requested } = decode(&body)?;
            if requested.len() > LOCATED_PARTS {
                return Err(MALFORMED);
            }
            let names: Result<Vec<_>> = requested.iter().map(BlobIds::shard_name).collect();
            let _pins = shards.pin(names?).await?;
            // The pins may last for hours, so free the request now.
            drop((requested, body));

            if channel.send(done()).await.is_ok() {
                // Keep the pins until the other node drops the channel.
                let _ = channel.receive().await;
            }
            Ok(done())
        }
        Ok(ShardOp::Read) => {
            let blocks = read(shards, decode(&body)?).await?;
            Ok(message(ShardOp::Blocks, &(), blocks))
        }
        Ok(ShardOp::Locate) => {
            let (drive, names) = names_on_one_drive(shards, &decode::<Shards>(&body)?.shards)?;
            let mut response = Places::default();
            for place in drive.places(&names).await? {
                place.encode(&mut response.places);
            }
            Ok(message(ShardOp::Locate, &response, Buf::empty()))
        }
        Ok(ShardOp::ReadAll) => {
            let blocks = read_all(shards, decode(&body)?).await?;
            Ok(message(ShardOp::Blocks, &(), blocks))
        }
        _ => Err(Error::Unsupported("the kind of request that a peer sent")),
    }
}

fn names_on_one_drive(
    shards: &ShardStore,
    requested: &[BlobIds],
) -> Result<(LocalDrive, Vec<ShardName>)> {
    let drive = requested.first().ok_or(MALFORMED)?.drive;
    if requested.len() > LOCATED_PARTS || requested.iter().any(|shard| shard.drive != drive) {
        return Err(MALFORMED);
    }
    let names: Result<Vec<_>> = requested.iter().map(BlobIds::shard_name).collect();
    Ok((drive_of(shards, drive)?, names?))
}

async fn read_all(shards: &ShardStore, request: WholeShards) -> Result<Buf> {
    let (drive, names) = names_on_one_drive(shards, &request.shards)?;
    let total_bytes: u64 = request.lengths.iter().copied().map(u64::from).sum();
    if request.lengths.len() != names.len() || !(1..=SPAN_READ_BYTES as u64).contains(&total_bytes)
    {
        return Err(MALFORMED);
    }

    let lengths = request.lengths.iter().map(|len| *len as usize);
    let with_lengths: Vec<_> = names.into_iter().zip(lengths).collect();
    drive.read_all(&with_lengths).await
}

/// Reads consecutive blocks of a shard.
async fn read(shards: &ShardStore, request: ReadBlocks) -> Result<Buf> {
    if !(1..=LINK_BULK_BYTES as u64).contains(&request.bytes) {
        return Err(MALFORMED);
    }
    let len = request.bytes as usize;
    let name = request.shard.ok_or(MALFORMED)?.shard_name()?;

    // Pin the record of a small shard too. If compaction moved it during the read, the reader of an erasure-coded blob
    // would mistake it for a corrupt shard.
    let located = shards.locate_pinned(name, Hold::All).await?;
    let offset = request
        .start
        .checked_mul(BLOCK_BYTES as u64)
        .ok_or(MALFORMED)?;
    let drive = drive_of(shards, name.drive.0)?;
    let source = if request.is_background {
        IoSource::Background
    } else {
        IoSource::Reads
    };

    let (mut blocks, start_in_buffer) = read_located(&drive, &located, offset, len, source).await?;
    // The record of a small shard may begin anywhere in a page.
    if start_in_buffer > 0 {
        blocks.copy_within(start_in_buffer..start_in_buffer + len, 0);
    }
    blocks.set_len(len);
    Ok(blocks)
}

/// Stores a copy of a small blob, or a small shard of an erasure-coded one.
async fn store(drive: &LocalDrive, header: BlobHeader, framed: Buf) -> Result<()> {
    let size = header.payload_bytes;
    let is_possible = if header.k == 1 {
        header.shard == 0 && size <= SMALL_BLOB_BYTES as u64
    } else {
        header.shard < header.k + header.m && (1..=MAX_RECORD_BODY_BYTES).contains(&framed.len())
    };
    if !is_possible
        || framed.len() as u64 != framed_len(size)
        || u64::from(header.blocks) != block_count(size)
    {
        return Err(Error::Invalid("the small shard does not match its header"));
    }

    drive.check_disk()?;
    let store = async {
        let framed = Arc::new(framed);
        let request = StoreRequest::StoreNew(SmallShard { header, framed });
        drive.call(header.partition, request).await?;
        Ok(())
    };
    track_arrival(drive, header, store).await
}

/// Writes a shard. If the other node drops the channel before the shard is complete, the shard is discarded.
async fn write(shards: &ShardStore, channel: &mut Channel, write: Write) -> Result<()> {
    let partition = partition_of(write.partition)?;
    let shard = shard_of(write.shard)?;
    let drive = drive_of(shards, write.drive)?;
    drive.check_disk()?;

    let mut writer = LocalWriter::new(&drive, partition, shard, write.total);
    let holder = shards.budget().holder();
    let mut received: u64 = 0;
    loop {
        let Message { kind, body, bulk } =
            channel.receive().await.map_err(|_| Error::Unreachable)?;
        if kind == ShardOp::Blocks as u16 {
            let len = bulk.len();
            if !(1..=PIECE_BLOCKS * BLOCK_BYTES).contains(&len)
                || !received.is_multiple_of(BLOCK_BYTES as u64)
            {
                return Err(Error::Invalid(
                    "a run of blocks is empty, too long, or follows a short block",
                ));
            }

            let held = holder.try_acquire(BudgetClass::Large, len);
            let is_budgeted = held.is_some();
            let extent_bytes = holder.extent_bytes(received);
            let blocks = Blocks {
                buf: bulk,
                held,
                unhashed: Ranges::new(),
            };
            writer.append(&holder, extent_bytes, blocks, len).await?;

            if !is_budgeted {
                // The memory budget has no room for these blocks, and waiting for it could deadlock with the peer.
                // Instead, finish the write before the next receive. Until then the blocks count against the link's
                // flow-control window, which bounds their memory.
                writer.flush().await?;
            }
            received += len as u64;
        } else if kind == ShardOp::Finish as u16 {
            let header = decode::<Blob>(&body)?.header()?;
            if header.partition != partition
                || shard >= header.k + header.m
                || header.payload_bytes <= SMALL_BLOB_BYTES as u64
            {
                return Err(Error::Invalid("the shard does not match its header"));
            }

            if drive
                .locate(partition, header.data_id, shard, Hold::Extents)
                .await
                .is_ok()
            {
                return Err(ALREADY_STORED);
            }

            writer.flush().await?;
            return track_arrival(&drive, header, writer.finish(header)).await;
        } else {
            return Err(MALFORMED);
        }
    }
}

#[cfg(test)]
mod tests;
