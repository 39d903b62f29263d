//! Group commit for the Raft log: writes batches in order, one at a time, and prepares and recycles segments.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use engine::buf::Buf;
use engine::drives::IoSource;
use engine::io::{ALIGNMENT, File, align_down, align_up, now, remove_file, sleep, spawn, sync_dir};
use engine::limits::FILE_CHECK_INTERVAL;
use smallvec::SmallVec;

use super::record::LogRecord;
use super::segment::{self, BlankSegment, HEADER_PAGE, Header, Segment, Verification};
use super::{MAX_BATCH_BYTES, Queued, RecordLocation, Waiter, Wal, summary};
use crate::consensus::types::LogId;

/// Pause between attempts to create a segment on a full disk.
const DISK_FULL_PAUSE: Duration = Duration::from_millis(500);

/// Records to be written together, and their waiters.
struct Batch {
    records: Vec<LogRecord>,
    bytes: usize,
    waiters: SmallVec<Waiter, 1>,
}

impl Wal {
    /// Writes pending records in batches, until the executor stops or a write fails.
    pub(super) async fn flush_loop(self) {
        while self.state_unless_failed().is_ok() {
            self.0.work.wait().await;
            while let Some(batch) = self.take_batch() {
                let result = if batch.records.is_empty() {
                    Ok(())
                } else {
                    self.write_batch(&batch).await.map_err(write_failure)
                };

                if let Err(why) = &result {
                    self.fail(why);
                }
                self.0.synced.notify();
                for waiter in batch.waiters {
                    waiter.notify(&result);
                }
                if result.is_err() {
                    return;
                }
            }
        }
    }

    /// Waits until one of the log's files has been removed or replaced. Never returns once the log is closing, because
    /// [`Wal::close`] checks the files itself.
    pub async fn wait_for_lost_file(&self) -> io::Error {
        while !self.0.is_closing.get() {
            sleep(FILE_CHECK_INTERVAL).await;
            if let Err(error) = self.check_files().await
                && !self.0.is_closing.get()
            {
                return error;
            }
        }
        std::future::pending().await
    }

    /// Returns an error if one of the log's files was removed or replaced.
    pub(crate) async fn check_files(&self) -> io::Result<()> {
        self.check_nothing_lost()?;

        for (id, file) in self.files_in_use() {
            let path = segment::path(&self.0.config.directory, id);
            let is_in_place = file.is_at(&path).await;
            let path = path.display();
            match is_in_place {
                // Ignore a segment that was purged during the check, because recycling renames it.
                Ok(false) if self.files_in_use().contains_key(&id) => {
                    self.note_lost(path);
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%path, %error, "cannot check that a file of the Raft log exists")
                }
            }
        }

        self.check_nothing_lost()
    }

    fn note_lost(&self, file: impl Display) {
        self.0.lost_file.get_or_init(|| file.to_string());
    }

    /// Returns an error if a file was ever found missing, even if the file has since been put back.
    pub(super) fn check_nothing_lost(&self) -> io::Result<()> {
        match self.0.lost_file.get() {
            Some(file) => Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!(
                    "{file} of the Raft log was removed or replaced; put it back if you can, and start the node"
                ),
            )),
            None => Ok(()),
        }
    }

    /// Returns the files of the segments that hold entries, and of the prepared segment, by segment id.
    fn files_in_use(&self) -> BTreeMap<u64, Rc<File>> {
        let state = self.0.state.borrow();
        let written = state
            .segments
            .iter()
            .map(|segment| (segment.id, segment.file.clone()));
        let prepared = state
            .next
            .iter()
            .map(|blank| (blank.id, blank.file.clone()));
        written.chain(prepared).collect()
    }

    /// Marks the log as failed and notifies all waiters.
    pub(super) fn fail(&self, why: &str) {
        let pending = {
            let mut state = self.0.state.borrow_mut();
            if state.failed.is_some() {
                return;
            }
            engine::reach!("wal-failed");
            state.failed = Some(why.to_owned());
            std::mem::take(&mut state.pending)
        };

        (self.0.on_fatal)(why);
        for pending in pending {
            if let Queued::Waiter(waiter) = pending {
                waiter.notify(&Err(why.to_owned()));
            }
        }
        self.0.prepared.notify();
    }

    fn take_batch(&self) -> Option<Batch> {
        let limit = self.0.config.min_segment_bytes() as usize / 4;
        let state = &mut *self.0.state.borrow_mut();
        if state.pending.is_empty() || state.failed.is_some() {
            return None;
        }

        let mut batch = Batch {
            records: Vec::with_capacity(state.pending.len()),
            bytes: 0,
            waiters: SmallVec::new(),
        };
        if std::mem::take(&mut state.committed_dirty) {
            batch.push(LogRecord::Committed(state.index.committed));
        }

        // Take records up to the size limit, and at least one. Waiters are taken in queue order too, so a waiter is
        // notified only when all records before it are durable.
        while let Some(pending) = state.pending.pop_front() {
            match pending {
                Queued::Waiter(waiter) => batch.waiters.push(waiter),
                Queued::Record(record) => {
                    if !batch.records.is_empty() && batch.bytes + record.encoded_len() > limit {
                        state.pending.push_front(Queued::Record(record));
                        break;
                    }
                    batch.push(record);
                }
            }
        }
        Some(batch)
    }

    async fn write_batch(&self, batch: &Batch) -> io::Result<()> {
        let started = now();
        let is_new_segment = self.make_room(batch.bytes).await?;

        let (file, id, header, position) = {
            let state = self.0.state.borrow();
            let Some(active) = state.segments.back() else {
                return Err(io::Error::other("no log segment is active"));
            };
            let header = Header {
                first_sequence: state.sequence,
                log_salt: state.salt,
            };
            (active.file.clone(), active.id, header, state.position)
        };

        // Encode the batch. A new segment starts with its header, and a copy of the vote and the markers.
        let preamble = if is_new_segment {
            self.preamble()
        } else {
            Vec::new()
        };
        let (buf, locations) = encode_batch(
            &preamble,
            &batch.records,
            id,
            header,
            position,
            is_new_segment,
        );

        let len = buf.len() as u64;
        let start = if is_new_segment { 0 } else { position };
        debug_assert_eq!(
            start,
            align_down(start),
            "a synced page is never written again"
        );
        debug_assert!(
            len <= MAX_BATCH_BYTES,
            "a batch fits the range that recovery reads and zeroes"
        );

        let disk = &self.0.config.disk;
        disk.track(IoSource::RaftLog, file.write_synced(buf, start))
            .await?;

        // The batch is durable. Only now advance the position, and record the locations of the entries.
        let state = &mut *self.0.state.borrow_mut();
        debug_assert_eq!(
            state.sequence, header.first_sequence,
            "only one batch is in flight"
        );
        debug_assert_eq!(state.segments.back().map(|active| active.id), Some(id));
        state.sequence += 1;
        state.position = start + len;
        for (log_id, location) in locations {
            state.index.mark_durable(log_id, location);
        }

        for record in &batch.records {
            match (record, state.segments.back_mut()) {
                (LogRecord::Entry(entry), Some(active)) => {
                    state.durable = Some(entry.log_id);
                    active.max_index = active.max_index.max(entry.log_id.index);
                    active.entry_bytes += record.encoded_len() as u64;
                }
                (LogRecord::Purge(upto), _) => state.durable = state.durable.max(Some(*upto)),
                (LogRecord::Truncate(last), _) => {
                    state.durable = state.durable.min(*last);
                    for segment in &mut state.segments {
                        segment.truncate_after(*last);
                    }
                }
                _ => {}
            }
        }
        state.index.evict();

        let stats = &mut state.stats;
        stats.batches += 1;
        stats.syncs += 1;
        stats.records += batch.records.len() as u64;
        stats.bytes += len;
        stats.flush_us += u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
        Ok(())
    }

    /// Returns the records at the start of each segment: the vote, and the purge and commit markers.
    fn preamble(&self) -> Vec<LogRecord> {
        let state = self.0.state.borrow();
        let index = &state.index;
        let vote = index.vote.map(LogRecord::Vote);
        let purge = index.purged.map(LogRecord::Purge);
        vote.into_iter()
            .chain(purge)
            .chain([LogRecord::Committed(index.committed)])
            .collect()
    }

    /// Switches to the next segment if the active one has no room for a batch; returns true if it switched.
    async fn make_room(&self, bytes: usize) -> io::Result<bool> {
        let fits = {
            let state = self.0.state.borrow();
            let end = state.position + align_up(bytes as u64);
            let active = state.segments.back();
            // Switch away early from a segment that is being erased or is damaged, so that it can be purged. Do this
            // only if the next segment is ready, so that no write has to wait.
            let should_leave = |active: &Segment| {
                let is_damaged = active.verification == Verification::Failed;
                (is_damaged || state.erasure.is_old(active.id)) && state.next.is_some()
            };
            active.is_some_and(|active| end <= active.bytes && !should_leave(active))
        };
        if fits {
            return Ok(false);
        }

        // Wait for the next segment. On a full disk, keep retrying until space is freed.
        let mut waited = false;
        let blank = loop {
            let blank = self.state_unless_failed()?.next.take();
            if let Some(blank) = blank {
                break blank;
            }
            if !waited {
                engine::reach!("wal-waits-for-a-segment");
                waited = true;
                self.0.state.borrow_mut().stats.segment_waits += 1;
            }
            self.prepare_next();
            self.0.prepared.wait().await;
            if self.state_unless_failed()?.next.is_none() && !self.0.preparing.get() {
                engine::reach!("wal-waits-for-space");
                sleep(DISK_FULL_PAUSE).await;
            }
        };

        {
            let mut state = self.0.state.borrow_mut();
            engine::reach!("wal-segment-switched", !state.segments.is_empty());
            debug_assert!(
                state
                    .segments
                    .back()
                    .is_none_or(|last| last.id + 1 == blank.id),
                "segment ids are consecutive, because recovery treats a gap as a lost segment"
            );
            let active = Segment::new(blank.id, blank.file, blank.bytes, state.sequence);
            state.segments.push_back(active);
            state.position = HEADER_PAGE;
        }
        self.prepare_next();
        Ok(true)
    }

    /// Starts preparing the next segment and removing surplus segments, unless that work is already done or in
    /// progress.
    pub(super) fn prepare_next(&self) {
        let nothing_to_do = {
            let state = self.0.state.borrow();
            state.next.is_some() && !state.has_surplus_spare()
        };
        if nothing_to_do || self.0.preparing.replace(true) {
            return;
        }

        let wal = self.clone();
        spawn(async move {
            let result = wal.prepare().await;
            wal.0.preparing.set(false);
            let has_succeeded = result.is_ok();
            let was_full = wal.0.disk_full.replace(false);

            match result {
                // Space may be freed later; `make_room` retries.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    if !was_full {
                        tracing::error!(
                            %error,
                            "cannot create a Raft log segment; free some disk space"
                        );
                    }
                    wal.0.disk_full.set(true);
                }
                // A file has disappeared. The next call of `check_files` stops the node in an orderly way.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    let directory = wal.0.config.directory.display();
                    wal.note_lost(format_args!("a file in the directory {directory}"));
                }
                Err(error) => wal.fail(&format!("cannot prepare a Raft log segment: {error}")),
                Ok(()) if was_full => tracing::info!("the Raft log has disk space again"),
                Ok(()) => {}
            }
            wal.0.prepared.notify();

            // A purge may have created a surplus segment in the meantime.
            if has_succeeded {
                wal.prepare_next();
            }
        });
    }

    /// Removes surplus segments and prepares the next segment. Handles one file at a time, oldest first, so that the
    /// files left by a crash have consecutive ids.
    async fn prepare(&self) -> io::Result<()> {
        // Stop if a file is lost. Continuing could leave a gap in the ids after a file that the operator puts back.
        self.check_nothing_lost()?;

        let config = &self.0.config;
        loop {
            let surplus = {
                let mut state = self.0.state.borrow_mut();
                if state.has_surplus_spare() {
                    state.spares.pop_front()
                } else {
                    None
                }
            };
            let Some(surplus) = surplus else { break };
            engine::reach!("wal-spare-removed");
            summary::remove(&config.directory, surplus.id).await?;
            remove_file(&segment::path(&config.directory, surplus.id)).await?;
            sync_dir(&config.directory).await?;
        }

        if self.0.state.borrow().next.is_some() {
            return Ok(());
        }
        let id = self.0.state.borrow().next_id;
        let blank = self.create_or_recycle(id).await?;

        let mut state = self.0.state.borrow_mut();
        // Advance the id only on success: a skipped id would look like a lost segment.
        state.next_id = id + 1;
        state.next = Some(blank);
        Ok(())
    }

    /// Recycles the oldest spare segment. Creates a new segment instead if there is no spare, or if the log has
    /// outgrown the spare and the disk has room for a longer segment.
    async fn create_or_recycle(&self, id: u64) -> io::Result<BlankSegment> {
        let config = &self.0.config;
        // Measure the disk first. The segment limit and the reserve depend on its size, which a new node does not know
        // yet.
        config.disk.measure().await;
        let reserve = config.disk.metadata_store_reserve_bytes();

        // The new segment should be as long as all segments in use together, within the limits and the free space.
        let (used_bytes, spare_bytes) = {
            let state = self.0.state.borrow();
            let used_bytes: u64 = state.segments.iter().map(|segment| segment.bytes).sum();
            (used_bytes, state.spares.front().map(|spare| spare.bytes))
        };
        let free_bytes = align_down(config.disk.unclaimed_bytes().saturating_sub(reserve));
        let bytes = used_bytes
            .min(free_bytes)
            .clamp(config.min_segment_bytes(), config.max_segment_bytes());

        if spare_bytes.is_none_or(|spare_bytes| spare_bytes < bytes)
            && let Some(growth) = config.disk.claim(bytes, reserve).await
        {
            let created = segment::create(&config.directory, id, bytes).await;
            growth.settle().await;
            match created {
                Err(error)
                    if error.kind() == io::ErrorKind::StorageFull && spare_bytes.is_some() => {}
                created => return created,
            }
        }

        let spare = self.0.state.borrow_mut().spares.pop_front();
        let spare = spare.ok_or(io::ErrorKind::StorageFull)?;
        engine::reach!("wal-segment-recycled");
        let is_old = self.0.state.borrow().erasure.is_old(spare.id);
        summary::remove(&config.directory, spare.id).await?;
        let blank = segment::recycle(&config.directory, spare, id).await?;

        // A spare that is being erased must be zeroed before it is reused.
        if is_old {
            segment::zero(&blank.file, 0, blank.bytes).await?;
            blank.file.sync_data().await?;
        }
        Ok(blank)
    }

    /// Turns the segments that hold only purged entries into spares, oldest first.
    pub(super) fn release_purged(&self) {
        {
            let state = &mut *self.0.state.borrow_mut();
            let Some(purged) = state.index.purged else {
                return;
            };
            while state.segments.len() > 1 && state.segments[0].max_index <= purged.index {
                if let Some(segment) = state.segments.pop_front() {
                    debug_assert!(
                        state
                            .index
                            .location_after(purged.index)
                            .is_none_or(|oldest| oldest.segment > segment.id),
                        "a segment is recycled only when the log needs none of its entries"
                    );
                    state.spares.push_back(segment);
                }
            }
        }
        self.prepare_next();
    }
}

impl Batch {
    fn push(&mut self, record: LogRecord) {
        self.bytes += record.encoded_len();
        self.records.push(record);
    }
}

fn write_failure(error: io::Error) -> String {
    // Segments are allocated before they are used, so a write needs new space only on a copy-on-write file system.
    let advice = match error.kind() {
        io::ErrorKind::StorageFull => {
            ": free some space, for example by deleting file system snapshots, and start the node"
        }
        _ => "",
    };
    format!("cannot write the Raft log: {error}{advice}")
}

/// Encodes a batch, padded to whole pages, and returns it with the locations of its entries.
/// `header` supplies the salt and the batch's sequence number. In a new segment, the header itself
/// is written before the batch.
fn encode_batch(
    preamble: &[LogRecord],
    records: &[LogRecord],
    segment: u64,
    header: Header,
    position: u64,
    is_new_segment: bool,
) -> (Buf, Vec<(LogId, RecordLocation)>) {
    let all_records = preamble.iter().chain(records);
    let mut bytes = Vec::with_capacity(all_records.clone().map(LogRecord::encoded_len).sum());
    let mut locations = Vec::with_capacity(records.len());
    let salt = segment::salt(header.log_salt, segment);
    let record_count = preamble.len() + records.len();

    for (number, record) in all_records.enumerate() {
        let start = bytes.len();
        record.encode(
            salt,
            header.first_sequence,
            number + 1 == record_count,
            &mut bytes,
        );
        if let LogRecord::Entry(entry) = record {
            let offset = u32::try_from(position + start as u64).unwrap_or(u32::MAX);
            let len = u32::try_from(bytes.len() - start).unwrap_or(u32::MAX);
            locations.push((
                entry.log_id,
                RecordLocation {
                    segment,
                    offset,
                    len,
                },
            ));
        }
    }

    let header_bytes = if is_new_segment { ALIGNMENT } else { 0 };
    let mut buf = Buf::with_capacity(header_bytes + bytes.len());
    if is_new_segment {
        buf.extend_from_slice(&segment::header(segment, header));
    }
    buf.extend_from_slice(&bytes);
    buf.pad_to(ALIGNMENT);
    (buf, locations)
}
