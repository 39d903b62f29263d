//! Locates many shards of one drive, and reads or verifies adjacent shards with shared reads. The pages that one such
//! read covers are a *span*.
//!
//! Only pages that hold a block of one of the shards are read, so a bad sector in free space is never touched. This
//! module does not choose or order the shards, and does not confirm damage ([`crate::blob::verify_shard`]).

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use smallvec::SmallVec;

use super::blob::ShardName;
use super::reader::read_located;
use super::request::{StoreReply, StoreRequest};
use super::{BlobRef, Drive, Hold, LocalDrive, LocatedShard, Place};
use crate::budget::BudgetClass;
use crate::buf::Buf;
use crate::drives::IoSource;
use crate::erasure::Position;
use crate::error::{Corrupt, Result};
use crate::frame::{BlockId, block_count, block_len, framed_len, framed_offset, verify_block};
use crate::ids::DataId;
use crate::io::{ALIGNMENT, Instant, align_down, align_up, now, yield_if_needed};
use crate::limits::SPAN_READ_BYTES;
use crate::placement::DriveId;
use crate::rate::RateLimiter;
use crate::segment::{self, Location};

/// A shard that a drive should hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpectedShard {
    /// The shard's blob.
    pub blob: BlobRef,
    /// The id under which the drive stores the shard; see [`super::ShardAddress::stored_as`].
    pub stored_as: DataId,
    /// The drive's index in the blob's drive list.
    pub index: u8,
}

impl ExpectedShard {
    /// The [framed](crate::frame) length, bytes. It is 0 for the shards that a blob of a few blocks leaves empty, which
    /// are not stored.
    pub fn bytes(&self) -> u64 {
        framed_len(self.payload_bytes())
    }

    fn name(&self, drive: DriveId) -> ShardName {
        ShardName {
            drive,
            partition: self.blob.partition,
            data_id: self.stored_as,
            shard: self.blob.shard_at(self.index),
        }
    }

    fn payload_bytes(&self) -> u64 {
        let shard = self.blob.shard_at(self.index);
        self.blob.layout().shard_payload(shard)
    }
}

/// Consecutive pages of one segment, and the parts of shards in them.
struct Span<'a, T> {
    /// The shard of the first part. It pins that part, and identifies the store.
    located: &'a LocatedShard,
    range: Location,
    parts: Vec<T>,
}

struct Block {
    /// The position of the block's shard in the caller's list.
    shard: usize,
    id: BlockId,
    /// Bytes from the start of the span.
    offset: usize,
    payload_bytes: usize,
}

impl<T> Span<'_, T> {
    /// Extends the span to the end of `next`, if that skips no page and keeps the span short enough. Returns the offset
    /// of `next` in the span.
    fn extend(&mut self, store: usize, next: Location) -> Option<usize> {
        let range = &mut self.range;
        let end = range.offset + u64::from(range.length);
        let is_adjacent = (store, next.class, next.segment)
            == (self.located.store, range.class, range.segment)
            && next.offset >= end
            && align_down(next.offset) <= align_up(end);

        let offset = next.offset.checked_sub(range.offset)?;
        let length = offset + u64::from(next.length);
        if !is_adjacent || length > SPAN_READ_BYTES as u64 {
            return None;
        }

        range.length = length as u32;
        Some(offset as usize)
    }
}

/// The rest of the page in which a core's last span on a drive ended. The next record of a log segment usually begins
/// there, and reading that page again would cost a hard drive a rotation.
pub(super) struct LastPage {
    store: usize,
    segment: u32,
    offset: u64,
    bytes: Vec<u8>,
    read_at: Instant,
}

impl LastPage {
    /// After this long, the cached bytes are no longer trusted to match the drive.
    const LIFETIME: Duration = Duration::from_secs(2);

    /// Returns the bytes from the start of `range` to the end of the page, or no bytes if `range` begins elsewhere.
    /// Only the pages of a log segment are used, because they never change.
    fn bytes_from(&self, store: usize, range: Location) -> &[u8] {
        let is_usable = (store, range.class, range.segment)
            == (self.store, segment::SegmentClass::Log, self.segment)
            && self.read_at.elapsed() < Self::LIFETIME;
        if !is_usable {
            return &[];
        }

        let skipped = range.offset.checked_sub(self.offset);
        skipped
            .and_then(|skipped| self.bytes.get(skipped as usize..))
            .unwrap_or_default()
    }
}

fn names_of(shards: &[ExpectedShard], drive: DriveId) -> Vec<ShardName> {
    shards.iter().map(|shard| shard.name(drive)).collect()
}

impl Drive {
    /// Returns the place of each of these shards.
    ///
    /// # Errors
    /// Fails if the drive is missing, opening, hung or unreachable, or if its node is overloaded.
    pub async fn places(&self, shards: &[ExpectedShard]) -> Result<Vec<Place>> {
        let names = names_of(shards, self.id());
        let places = match self {
            Drive::Local(drive) => drive.places(&names).await?,
            Drive::Remote(drive) => drive.places(&names).await?,
        };
        let of_blob = |(place, shard): (Place, &ExpectedShard)| place.of_blob(shard.blob.data_id);
        Ok(places.into_iter().zip(shards).map(of_blob).collect())
    }

    /// Reads whole shards, at most [`SPAN_READ_BYTES`] in total, with shared reads for adjacent shards. Returns their
    /// framed blocks, one shard after the other, without verifying them. A shard that the drive does not have is
    /// returned as zeros, which fail verification.
    ///
    /// # Errors
    /// Returns the errors of [`Drive::places`], and those of a read.
    pub(crate) async fn read_all(&self, shards: &[ExpectedShard]) -> Result<Buf> {
        let with_length = |shard: &ExpectedShard| (shard.name(self.id()), shard.bytes() as usize);
        let shards: Vec<_> = shards.iter().map(with_length).collect();
        match self {
            Drive::Local(drive) => drive.read_all(&shards).await,
            Drive::Remote(drive) => drive.read_all(&shards).await,
        }
    }
}

impl LocalDrive {
    /// Returns the place of each shard, like [`Drive::places`], but without filling in the data ids.
    pub(super) async fn places(&self, shards: &[ShardName]) -> Result<Vec<Place>> {
        let all_located = self.locate_all(shards, Hold::Extents).await?;
        let place_of = |located: &Result<LocatedShard>| Place::of(located.as_ref().ok());
        Ok(all_located.iter().map(place_of).collect())
    }

    /// Reads whole shards, like [`Drive::read_all`]. Each shard is given with its framed length.
    pub(super) async fn read_all(&self, shards: &[(ShardName, usize)]) -> Result<Buf> {
        let names: Vec<_> = shards.iter().map(|(name, _)| *name).collect();
        let all_located = self.locate_all(&names, Hold::All).await?;
        self.disk().note_ordered_read();

        let mut total_bytes = 0;
        let mut found = Vec::new();
        for ((_, len), located) in shards.iter().zip(&all_located) {
            if let Ok(located) = located
                && let [range] = located.locations[..]
                && range.length as usize == *len
            {
                found.push((located, range, total_bytes..total_bytes + len));
            }
            total_bytes += len;
        }
        found.sort_by_key(|(located, ..)| Place::of(Some(located)));

        // Merge adjacent shards into spans. Each part is an offset in the span, and the range of the result to which
        // the bytes at that offset are copied.
        let mut spans: Vec<Span<'_, (usize, Range<usize>)>> = Vec::new();
        for (located, range, target) in found {
            if let Some(span) = spans.last_mut()
                && let Some(offset) = span.extend(located.store, range)
            {
                span.parts.push((offset, target));
            } else {
                let parts = vec![(0, target)];
                spans.push(Span {
                    located,
                    range,
                    parts,
                });
            }
        }

        let mut out = Buf::with_capacity(total_bytes);
        out.set_len(total_bytes);
        out.fill(0);
        for span in spans {
            let (buf, start) = self.read_span(&span).await?;
            for (offset, target) in span.parts {
                let len = target.len();
                out[target].copy_from_slice(&buf[start + offset..][..len]);
            }
        }
        Ok(out)
    }

    /// Reads a span. Returns a buffer, and the offset of the span in that buffer.
    async fn read_span<T>(&self, span: &Span<'_, T>) -> Result<(Buf, usize)> {
        let store = span.located.store;
        let len = span.range.length as usize;

        // The start of the span may be in the page that the previous read ended in. Read only the rest from the disk.
        let last_page = self.state().last_page.take();
        let known = last_page
            .as_ref()
            .map_or(&[][..], |page| page.bytes_from(store, span.range));
        let mut unknown = span.range;
        unknown.offset += known.len() as u64;
        unknown.length = len.saturating_sub(known.len()) as u32;

        let mut buf = Buf::empty();
        let mut start = 0;
        if unknown.length > 0 {
            let mut located = LocatedShard::new(store, SmallVec::from([unknown]), None);
            located.slot = span.located.slot;
            let unknown_bytes = unknown.length as usize;
            (buf, start) =
                read_located(self, &located, 0, unknown_bytes, IoSource::Background).await?;
        }

        if !known.is_empty() {
            let mut joined = Buf::with_capacity(known.len() + buf.len());
            joined.extend_from_slice(known);
            joined.extend_from_slice(&buf[start..]);
            (buf, start) = (joined, 0);
        }

        let is_log = span.range.class == segment::SegmentClass::Log;
        self.state().last_page.set(is_log.then(|| LastPage {
            store,
            segment: span.range.segment,
            offset: span.range.offset + len as u64,
            bytes: buf[start + len..].to_vec(),
            read_at: now(),
        }));
        Ok((buf, start))
    }

    /// Locates shards, with one request to each store. Returns a result for each, in order; see [`LocalDrive::locate`].
    ///
    /// # Errors
    /// Fails if the drive is missing or hung, or if a core is overloaded or stopping.
    pub(super) async fn locate_all(
        &self,
        shards: &[ShardName],
        hold: Hold,
    ) -> Result<Vec<Result<LocatedShard>>> {
        let mut by_store: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (position, shard) in shards.iter().enumerate() {
            let store = self.shared().store_of(shard.partition);
            by_store.entry(store).or_default().push(position);
        }

        let mut results = Vec::with_capacity(shards.len());
        for positions in by_store.into_values() {
            let names = positions
                .iter()
                .map(|position| &shards[*position])
                .map(|shard| (shard.data_id, shard.shard));
            let request = StoreRequest::LocateAll(names.collect(), hold);
            match self.call(shards[positions[0]].partition, request).await? {
                StoreReply::AllLocated(located) => {
                    results.extend(positions.into_iter().zip(located))
                }
                other => return super::local::unexpected(&other),
            }
        }

        results.sort_unstable_by_key(|(position, _)| *position);
        let in_this_slot = |mut located: LocatedShard| {
            located.slot = Some(self.slot);
            located
        };
        let results = results
            .into_iter()
            .map(|(_, located)| located.map(in_this_slot));
        Ok(results.collect())
    }

    /// Reads shards in the given order, one read at a time, and verifies their checksums. Returns a result for each
    /// shard, in order. An error does not prove damage: the shard may have been deleted, or may have shared a failed
    /// read with another shard.
    ///
    /// # Errors
    /// Fails if the drive is missing or hung, or if a core is overloaded or stopping.
    pub async fn verify_all(
        &self,
        shards: &[ExpectedShard],
        limiter: &RateLimiter,
    ) -> Result<Vec<Result<()>>> {
        let all_located = self
            .locate_all(&names_of(shards, self.id()), Hold::All)
            .await?;

        let mut results = vec![Ok(()); shards.len()];
        let mut pending: Option<Span<'_, Block>> = None;
        for (position, (expected, located)) in shards.iter().zip(&all_located).enumerate() {
            let shard = expected.blob.shard_at(expected.index);
            for stripe in 0..block_count(expected.payload_bytes()) {
                let payload_bytes = expected.blob.layout().payload(Position { shard, stripe });
                let (located, range) = match find_block(located, stripe, payload_bytes) {
                    Ok(found) => found,
                    Err(error) => {
                        results[position] = Err(error);
                        break;
                    }
                };

                // Add the block to the pending span. If it does not fit, verify that span first, and begin a new one.
                let offset = pending
                    .as_mut()
                    .and_then(|span| span.extend(located.store, range));
                if offset.is_none()
                    && let Some(span) = pending.take()
                {
                    self.verify_span(span, limiter, &mut results).await;
                    if results[position].is_err() {
                        break;
                    }
                }

                let span = pending.get_or_insert_with(|| Span {
                    located,
                    range,
                    parts: Vec::new(),
                });
                span.parts.push(Block {
                    shard: position,
                    id: BlockId {
                        data_id: expected.blob.data_id,
                        shard,
                        block: stripe as u32,
                    },
                    offset: offset.unwrap_or(0),
                    payload_bytes,
                });
            }
        }

        if let Some(span) = pending {
            self.verify_span(span, limiter, &mut results).await;
        }
        Ok(results)
    }

    /// Reads a span, and records an error for each shard that has a damaged or unreadable block in it.
    async fn verify_span(
        &self,
        span: Span<'_, Block>,
        limiter: &RateLimiter,
        results: &mut [Result<()>],
    ) {
        let len = span.range.length as usize;
        limiter.acquire(len.max(ALIGNMENT)).await;

        // Charge for two buffers, because `read_span` may copy what it has read into a second one.
        let memory = self.shards.budget().background_holder();
        let read = async {
            let held = memory
                .acquire(BudgetClass::Large, 2 * (len + ALIGNMENT))
                .await?;
            let (buf, start) = self.read_span(&span).await?;
            Result::Ok((buf, start, held))
        };
        let read = read.await;

        for block in span.parts {
            let verified = read
                .as_ref()
                .map_err(Clone::clone)
                .and_then(|(buf, start, _)| {
                    let framed = &buf[start + block.offset..][..block_len(block.payload_bytes)];
                    match verify_block(framed, block.id) {
                        Ok(content) if content.payload.len() == block.payload_bytes => Ok(()),
                        _ => Err(Corrupt::Block(block.id.block).into()),
                    }
                });
            if verified.is_err() {
                results[block.shard] = verified;
            }
            yield_if_needed().await;
        }
    }
}

/// Returns the located shard, and the location of its block in `stripe`.
fn find_block(
    located: &Result<LocatedShard>,
    stripe: u64,
    payload_bytes: usize,
) -> Result<(&LocatedShard, Location)> {
    let located = located.as_ref().map_err(Clone::clone)?;
    let length = block_len(payload_bytes) as u32;
    let (extent, offset) = located
        .at(framed_offset(stripe))
        .filter(|(extent, offset)| offset + u64::from(length) <= extent.length.into())
        .ok_or(Corrupt::Field("length of an extent"))?;

    let range = Location {
        offset: extent.offset + offset,
        length,
        ..extent
    };
    Ok((located, range))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;
    use crate::shard::test_harness::{flip, keep, on_one_core, pattern, write};

    #[test]
    fn a_corrupt_or_missing_shard_fails_alone() {
        on_one_core(async |store| {
            let drive = store.first_drive();
            let mut shards = Vec::new();
            let sizes = [100, 5000, 70_000, 100, 3 << 20, 3 << 20, 200_000];
            for (id, size) in (1..).zip(sizes) {
                let (finished, _) = write(&store, 0, id, &pattern(size), true).await;
                let blob = keep(finished).await;
                shards.push(ExpectedShard {
                    blob,
                    stored_as: blob.data_id,
                    index: 0,
                });
            }
            let limiter = RateLimiter::new(u64::MAX);
            let mut expected = vec![Ok(()); sizes.len()];
            assert_eq!(
                drive.verify_all(&shards, &limiter).await,
                Ok(expected.clone())
            );

            let located = drive
                .locate_all(&names_of(&shards, drive.id()), Hold::Extents)
                .await
                .unwrap();
            for (position, block) in [(2, 1), (4, 48)] {
                let location = located[position].as_ref().unwrap().locations[0];
                flip(&drive, 0, &location, framed_offset(block.into())).await;
                expected[position] = Err(Corrupt::Block(block).into());
            }
            drive.delete(0, vec![shards[1].stored_as]).await.unwrap();
            expected[1] = Err(Error::NotFound);
            assert_eq!(
                drive.verify_all(&shards, &limiter).await,
                Ok(expected.clone())
            );

            shards.reverse();
            expected.reverse();
            assert_eq!(drive.verify_all(&shards, &limiter).await, Ok(expected));
        });
    }

    #[test]
    fn records_that_share_pages_are_intact_however_the_reads_divide_them() {
        on_one_core(async |store| {
            let drive = store.first_drive();
            let sizes = [100, 100, 5000, 100, 70_000, 9, 4000, 100];
            let store_one = |(id, size)| {
                let store = store.clone();
                crate::io::spawn(async move {
                    keep(write(&store, 0, id, &pattern(size), true).await.0).await
                })
            };
            // Concurrent writes share a group commit.
            let tasks: Vec<_> = (1..).zip(sizes).map(store_one).collect();
            let mut shards = Vec::new();
            for task in tasks {
                let blob = task.await.unwrap();
                shards.push(ExpectedShard {
                    blob,
                    stored_as: blob.data_id,
                    index: 0,
                });
            }
            let limiter = RateLimiter::new(u64::MAX);
            let mut shared_pages = 0;
            let located = drive
                .locate_all(&names_of(&shards, drive.id()), Hold::All)
                .await
                .unwrap();
            for (shard, located) in shards.iter().zip(&located) {
                let page = drive.state().last_page.take();
                let range = located.as_ref().unwrap().locations[0];
                shared_pages += page
                    .iter()
                    .filter(|page| !page.bytes_from(0, range).is_empty())
                    .count();
                drive.state().last_page.set(page);
                assert_eq!(
                    drive.verify_all(&[*shard], &limiter).await,
                    Ok(vec![Ok(())])
                );
            }
            assert!(shared_pages >= 4, "{shared_pages}");
        });
    }

    #[test]
    fn a_span_skips_no_page_and_has_a_limit() {
        let at = |offset, length| Location {
            class: segment::SegmentClass::Log,
            segment: 1,
            offset,
            length,
            extent: 0,
        };
        let located = LocatedShard::new(0, SmallVec::new(), None);
        let extend = |store, next| {
            let mut span = Span::<()> {
                located: &located,
                range: at(4200, 200),
                parts: Vec::new(),
            };
            span.extend(store, next)
        };
        assert_eq!(extend(0, at(4496, 8)), Some(296));
        assert_eq!(extend(0, at(8288, 8)), Some(4088));
        assert_eq!(extend(0, at(12_288, 8)), None);
        assert_eq!(extend(0, at(4104, 8)), None);
        assert_eq!(extend(1, at(4496, 8)), None);
        assert_eq!(extend(0, at(4496, SPAN_READ_BYTES as u32)), None);
    }
}
