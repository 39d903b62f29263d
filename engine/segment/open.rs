//! Recovers a store's directory at startup: lists the segment files, replays the log, and picks the segment to append
//! to. [`crate::segment`] defines the terms.
//!
//! |     | found                                                | cause                                                 | action                                          |
//! |-----|------------------------------------------------------|-------------------------------------------------------|-------------------------------------------------|
//! | S1  | `new-`                                               | zero-filling was interrupted                          | removed                                         |
//! | S2  | `free-` of a possible length                         | awaiting reuse; its contents are irrelevant           | kept                                            |
//! | S3  | `free-` with the header of its next use              | reuse was interrupted before the rename               | kept; the next use has another reuse nonce      |
//! | S4  | `free-` of another length, or with copy-on-write     | damage, or created with different limits or by 0.3    | removed                                         |
//! | S5  | `log-` whose first page does not verify              | damage                                                | reported, replayed, its header written again    |
//! | S6  | `log-` with the header of another core or id         | a misplaced file                                      | reported, left alone, never reused              |
//! | S7  | `log-` shorter than its header says                  | damage                                                | as S11                                          |
//! | S8  | `log-` with a footer                                 | sealed                                                | replayed from the footer                        |
//! | S9  | ... whose trailer does not verify                    | sealing was interrupted, or harmless corruption       | replayed from its batches, sealed again         |
//! | S10 | ... whose entries do not verify, all batches intact  | as S9                                                 | as S9                                           |
//! | S11 | ... and batches are missing                          | damage                                                | replayed from its batches, reported, withheld   |
//! | S12 | `log-` without a footer, the last with a batch       | the active segment                                    | replayed from its batches, appended to          |
//! | S13 | ... not the last with a batch                        | abandoned after a failed write, or not fully sealed   | replayed from its batches, sealed now           |
//! | S14 | ... the last unsealed, but later segments are sealed | as S13; new batches must come after those segments    | sealed now, a new segment is started            |
//! | S15 | `log-` without any batch, the last                   | prepared, not used yet                                | becomes the next segment                        |
//! | S16 | ... not the last                                     | its first write failed                                | kept for reuse, under a new id                  |
//! | S17 | `log-` whose blobs have copies in later segments     | compaction or freeing was interrupted                 | the later copies win; compacted again           |
//! | S18 | a `log-` file is missing                             | operator error; not detectable here                   | its blobs are not found, all others are         |
//! | S19 | `extent-` with a range that no publish record claims | reserved or freed when the process ended              | the range is free                               |
//! | S20 | `extent-` of length 0                                | created, and not grown yet                            | grows when needed                               |
//! | S21 | `extent-` too short for its published extents        | damage                                                | reported, sealed; the entry stays, reads fail   |
//! | S22 | no `extent-` of an id that a publish record names    | damage                                                | as S21; the id is not used again                |
//! | S23 | publish records that overlap                         | the earlier was never acknowledged, or is deleted     | the later record wins                           |
//! | S24 | some extents of a blob, but not the last             | publishing was interrupted                            | reads fail; deleted as an orphan                |
//! | S25 | bytes of an earlier use after the last batch         | the file was recycled                                 | treated as the end of the log                   |
//! | S26 | `log-` whose first and last pages do not verify      | damage in two places                                  | reported, withheld                              |
//! | S27 | `log-` with batches, and no salt in its last page    | written by version 0.3, or damage                     | a copy of its header is written there           |
//! | S28 | `log-` with the footer of a clean shutdown, the last | the active segment                                    | as S8; appended to if its batches verify        |
//! | S29 | ... not the last                                     | not continued at startup, as by version 0.3           | as S8                                           |
//! | S30 | `log-` whose footer is in a summary                  | sealed some time ago                                  | replayed from the summary, and not opened       |
//! | S31 | ... that is damaged, or was made from another inode  | damage, or the file was replaced                      | as without a summary, but never appended to     |
//!
//! An unreadable page is reported as damage and treated as zeros. The page may have held publish records, and a later
//! startup may be able to read it. After any damage, the free space of S19 is therefore *withheld* from reuse until all
//! referenced blobs have been found ([`Store::end_withholding`](super::Store::end_withholding)).
//!
//! [`super::recovery`] has the cases for single batches, and [`super::damaged`] describes the log segments that are
//! withheld.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use super::config::Config;
use super::extent::Extents;
use super::identity::{Identity, MISPLACED, identify, salt_at_end};
use super::load::{load_batches, scan};
use super::log::ActiveSegment;
use super::log_usage::Stage;
use super::names::{self, FileRole, Span, core_dir, file_name};
use super::parts::Parts;
use super::prepare::{FreeFile, PreparedSegment, open_free_file};
use super::recovery::{Damage, Report};
use super::shared::SharedStore;
use super::state::{StoreState, slot_offset};
use super::summary::{Summaries, SummaryReader};
use crate::drives::{Disk, StoreUsage};
use crate::error::{Corrupt, Error, Result, busy};
use crate::format::{LogSummary, PAGE_BYTES, Salt, SegmentClass, SegmentEntry};
use crate::io::{self, File, SpaceReuse};

/// Entries replayed at a time. The core serves requests in between.
const ENTRIES_PER_STEP: usize = 64;

fn open_error(error: &std::io::Error) -> Error {
    Error::io("open a directory of segments", error)
}

/// Ignores an error that is due to a read-only file system, so that the store still opens and its shards can be read.
/// Skipping a sync is safe there: such a file system has either written all data that it had accepted, or never will.
fn ignore_read_only_error(result: std::io::Result<()>) -> Result<()> {
    match result {
        Err(error) if error.kind() != ErrorKind::ReadOnlyFilesystem => Err(open_error(&error)),
        _ => Ok(()),
    }
}

/// Opens a store's directory, creating it if necessary. Returns the parts of the store and the segment to append to.
pub(super) async fn open(config: Config) -> Result<(Rc<Parts>, Option<ActiveSegment>)> {
    config.disk.note_opening_step();
    let dir = core_dir(&config.drive_dir, config.core);
    let mut files: BTreeMap<FileRole, Vec<u32>> = BTreeMap::new();
    let paths = io::list_or_create_dir(&dir)
        .await
        .map_err(|error| open_error(&error))?;
    let spans: Vec<Span> = paths.iter().filter_map(|path| Span::parse(path)).collect();
    for path in paths {
        if let Some((role, id)) = names::parse(&path) {
            files.entry(role).or_default().push(id);
        }
    }

    // Never write to a log segment whose id a summary covers. Startup reads the summary instead of the segment, so it
    // would miss batches that are appended to that segment, or to a new segment with the same id.
    let first_writable = spans.iter().map(|span| span.last.saturating_add(1)).max();
    let next_id = files.values().flatten().max().map_or(1, |id| id + 1);
    let next_id = next_id.max(first_writable.unwrap_or(0));

    let mut take_ids = |role: FileRole| files.remove(&role).unwrap_or_default();
    for id in take_ids(FileRole::New) {
        crate::reach!("unfilled-segment-removed");
        ignore_read_only_error(io::remove_file(&dir.join(file_name(FileRole::New, id))).await)?;
    }

    let mut state = StoreState::default();
    load_extents(
        &config,
        &dir,
        &take_ids(FileRole::Extent),
        &mut state.extents,
    )
    .await?;
    let report = Report::default();
    let mut replay = Replay {
        config: &config,
        dir: &dir,
        state,
        report,
        summaries: Summaries::default(),
        unsealed: Vec::new(),
        closed: None,
        missing_headers: Vec::new(),
        newest: 0,
    };
    replay.replay_logs(take_ids(FileRole::Log), spans).await?;

    let Replay {
        mut state,
        mut report,
        summaries,
        unsealed,
        closed,
        missing_headers,
        newest,
        ..
    } = replay;
    let newest = newest.max(first_writable.unwrap_or(0));

    // The id of a lost extent segment is still referenced by its blobs, and must not be reused.
    let next_id = next_id.max(state.extents.newest_id() + 1);
    for id in Vec::from_iter(state.extents.ids()) {
        state.extents.finish_recovery(id, report.damaged > 0);
        io::yield_if_needed().await;
    }
    state.index.end_recovery();
    report.entries = state.index.len();

    let shared = SharedStore::new(config.clone(), dir.clone(), next_id, state, report);
    let parts = Rc::new(Parts::new(shared, summaries));
    for id in take_ids(FileRole::Free) {
        adopt_free(&parts, id).await?;
    }

    // Make the recovered state durable before anything new is built on it.
    sync_recovered(&parts.shared, &unsealed).await?;
    for header in missing_headers {
        header.restore(&parts).await;
    }

    // Choose the active segment. The segment that a clean shutdown has sealed qualifies only if it is the newest.
    let mut active = resume(&parts, unsealed, newest).await?;
    if let Some(log) = closed.filter(|log| log.id == newest)
        && has_intact_batches(&parts.shared, &log).await?
    {
        active = parts.writer.reopen_log(log).await;
    }

    parts.watch.begin_watching().await?;
    config.disk.measure().await;
    Ok((parts, active))
}

/// Whether a sealed log segment could be replayed without its footer, which is lost once the segment is continued. This
/// needs a scan, because neither reads nor the scrub would notice a damaged publish record.
async fn has_intact_batches(shared: &SharedStore, log: &ActiveSegment) -> Result<bool> {
    let scanned = scan(&log.file, log.salt(), log.tail).await?;
    let is_intact = scanned.bad.is_empty()
        && !scanned.salvaged
        && scanned.tail == log.tail
        && scanned.entries.len() == log.entries.len();
    if !is_intact {
        let directory = shared.dir.display();
        tracing::warn!(%directory, segment = log.id, "a log segment has a damaged batch, and is \
             indexed by its footer from now on; check the drive");
    }
    Ok(is_intact)
}

async fn load_extents(
    config: &Config,
    dir: &Path,
    ids: &[u32],
    extents: &mut Extents,
) -> Result<()> {
    for &id in ids {
        let file = File::open(&dir.join(file_name(FileRole::Extent, id)))
            .await
            .map_err(|error| open_error(&error))?;
        let length = file.len().await.map_err(|error| open_error(&error))?;
        crate::reach!("extent-file-not-grown-yet", length == 0);
        extents.add_segment(id, io::align_down(length));

        match file
            .space_reuse()
            .await
            .map_err(|error| open_error(&error))?
        {
            SpaceReuse::Any => {}
            SpaceReuse::OverwriteOnly => extents.avoid_holes(),
            SpaceReuse::PunchOnly => extents.seal(id),
        }

        let key = (config.core, SegmentClass::Extent, id);
        config.open_files.insert(key, Arc::new(file));
        config.disk.note_opening_step();
    }
    Ok(())
}

async fn adopt_free(parts: &Parts, id: u32) -> Result<()> {
    let path = parts.shared.dir.join(file_name(FileRole::Free, id));
    let opened = open_free_file(&path, |length| parts.preallocator.is_log_length(length)).await;
    if let Ok(Some((_, length))) = opened {
        crate::reach!("free-segment-found-at-open");
        parts.preallocator.add_free_file(FreeFile { length, id });
    }
    ignore_read_only_error(opened.map(drop))
}

/// An undamaged log segment without an intact footer.
struct UnsealedSegment {
    segment: ActiveSegment,
    /// Its footer or its last batch is torn, so the segment must be sealed even if it is the newest.
    must_seal: bool,
}

/// A page that should hold the header of a log segment, but does not.
struct MissingHeader {
    file: Arc<File>,
    salt: Salt,
    length: u64,
    offset: u64,
}

impl MissingHeader {
    /// Writes the page, which also makes a disk remap a bad sector. The segment is usable even if this fails.
    async fn restore(self, parts: &Parts) {
        let page = parts.preallocator.header_page(self.salt, self.length);
        if let Err(error) = self.file.write_synced(page, self.offset).await {
            let directory = parts.shared.dir.display();
            tracing::warn!(
                %directory,
                segment = self.salt.segment,
                %error,
                "cannot restore the header of a log segment; the segment is still usable, but check the drive"
            );
        }
    }
}

/// Adds the memory of the index to its disk's usage while the store is still being opened. Dropping this value removes
/// it again.
struct ReplayMemory<'a> {
    disk: &'a Disk,
    published: StoreUsage,
}

impl ReplayMemory<'_> {
    fn new(disk: &Disk) -> ReplayMemory<'_> {
        ReplayMemory {
            disk,
            published: StoreUsage::default(),
        }
    }

    fn publish(&mut self, index_bytes: usize) {
        let old = self.published;
        self.published.index_bytes = index_bytes as u64;
        self.disk.replace_usage(old, self.published);
    }
}

impl Drop for ReplayMemory<'_> {
    fn drop(&mut self) {
        self.publish(0);
    }
}

/// The replay of a directory's log segments.
struct Replay<'a> {
    config: &'a Config,
    dir: &'a Path,
    state: StoreState,
    report: Report,
    summaries: Summaries,
    /// The undamaged segments without a footer, in the order of their ids.
    unsealed: Vec<UnsealedSegment>,
    /// The last segment that a clean shutdown has sealed.
    closed: Option<ActiveSegment>,
    missing_headers: Vec<MissingHeader>,
    /// The last segment that holds batches, or is damaged and may hold some.
    newest: u32,
}

impl Replay<'_> {
    /// Replays the log segments with these ids, in order, and then checks the extents. `spans` lists the summaries.
    async fn replay_logs(&mut self, ids: Vec<u32>, spans: Vec<Span>) -> Result<()> {
        let disk = &self.config.disk;
        disk.note_logs_found(ids.len());
        let mut memory = ReplayMemory::new(disk);
        let summaries = &mut self.summaries;
        let mut reader = SummaryReader::new(self.config, spans, summaries).await?;

        for id in ids {
            // The path of a missing drive may lead to another drive's files by now.
            if disk.missing_cause().is_some() {
                return Err(Error::Busy(busy::DRIVE_MISSING));
            }

            match reader.take(id, &mut self.summaries).await {
                Some(summary) => self.replay_summary(summary).await,
                None => self.replay_log(id).await?,
            }
            disk.note_log_replayed();
            memory.publish(self.state.memory_bytes());
        }

        for table in 0..self.state.index.tables() {
            self.check_extents(table);
            disk.note_opening_step();
            io::yield_if_needed().await;
        }
        Ok(())
    }

    async fn replay_summary(&mut self, log: LogSummary) {
        crate::reach!("log-loaded-from-a-summary");
        let id = log.salt.segment;

        // Replay in the stage `Sealing`, in which the segment is not a candidate for compaction. In the stage `Sealed`,
        // each entry would update the segment's place in the order of compaction.
        let logs = &mut self.state.logs;
        logs.add(id, log.salt.reuse_nonce, log.length, Stage::Sealing);
        logs.add_used(id, log.tail - PAGE_BYTES as u64);
        self.replay_entries(id, &log.entries).await;
        self.state.logs.set_stage(id, Stage::Sealed);
        self.report.from_summary += 1;
    }

    async fn replay_log(&mut self, id: u32) -> Result<()> {
        let path = self.dir.join(file_name(FileRole::Log, id));
        let file = Arc::new(
            File::open(&path)
                .await
                .map_err(|error| open_error(&error))?,
        );
        let Some(Identity { salt, length, .. }) = self.identify_log(id, &file).await? else {
            return Ok(());
        };

        let loaded = load_batches(&file, salt, length).await?;
        let stage = if loaded.from_footer {
            Stage::Sealed
        } else if loaded.bad.is_empty() {
            Stage::Unsealed
        } else {
            Stage::Damaged
        };

        self.state.logs.add(id, salt.reuse_nonce, length, stage);
        if stage == Stage::Sealed {
            self.summaries.add_sealed(id);
        } else if stage == Stage::Damaged {
            self.state.damaged.withhold(id);
        }
        if loaded.tail > PAGE_BYTES as u64 || stage == Stage::Damaged {
            self.newest = id;
        }
        self.state
            .logs
            .add_used(id, loaded.tail - PAGE_BYTES as u64);

        self.report.from_footer += usize::from(loaded.from_footer);
        self.report.scanned += usize::from(!loaded.from_footer);
        self.report.torn_tails += usize::from(loaded.torn || loaded.salvaged);
        self.report.torn_footers += usize::from(loaded.footer_torn);
        for damage in &loaded.bad {
            self.report.add(damage.clone());
        }

        self.replay_entries(id, &loaded.entries).await;
        if !loaded.entries.is_empty() {
            let key = (self.config.core, SegmentClass::Log, id);
            self.config.open_files.insert(key, file.clone());
        }

        // Remember the segments that may still be appended to or need a footer. Nothing is written during the replay.
        let segment = ActiveSegment {
            id,
            reuse_nonce: salt.reuse_nonce,
            length,
            file,
            tail: loaded.tail,
            batch: loaded.batch,
            entries: loaded.entries,
        };
        if stage == Stage::Unsealed {
            if segment.batch > 0 && salt_at_end(&segment.file, length).await? != Some(salt) {
                self.missing_headers.push(MissingHeader {
                    file: segment.file.clone(),
                    salt,
                    length,
                    offset: length - PAGE_BYTES as u64,
                });
            }
            self.unsealed.push(UnsealedSegment {
                segment,
                must_seal: loaded.footer_torn || loaded.salvaged,
            });
        } else if stage == Stage::Sealed && segment.batch > 0 {
            // Only the footer of a clean shutdown records the number of the last batch.
            self.closed = Some(segment);
        }
        io::yield_if_needed().await;
        Ok(())
    }

    async fn replay_entries(&mut self, id: u32, entries: &[SegmentEntry]) {
        for step in entries.chunks(ENTRIES_PER_STEP) {
            for entry in step {
                self.state.replay(entry, id);
            }
            io::yield_if_needed().await;
        }
    }

    /// Identifies a log segment, and reports a damaged header. Returns `None` if the segment cannot be replayed.
    async fn identify_log(&mut self, id: u32, file: &Arc<File>) -> Result<Option<Identity>> {
        let file_bytes = file.len().await.map_err(|error| open_error(&error))?;
        let damage = |cause| Damage {
            segment: id,
            offset: 0,
            data_id: None,
            cause,
        };

        let identity = match identify(file, self.config.core, id, file_bytes).await {
            Err(Error::Corrupt(cause)) => {
                self.report.add(damage(cause));
                self.state.logs.add(id, 0, file_bytes, Stage::Damaged);
                // A withheld segment is freed once an inventory has found all shards of this drive. A misplaced file
                // must never be freed in that way, because it may hold the shards of another drive. So it is kept
                // without being withheld.
                if cause != MISPLACED {
                    self.state.damaged.withhold(id);
                }
                self.newest = id;
                return Ok(None);
            }
            identified => identified?,
        };

        if let Some(cause) = identity.header_damage {
            self.report.add(damage(cause));
            self.missing_headers.push(MissingHeader {
                file: file.clone(),
                salt: identity.salt,
                length: identity.length,
                offset: 0,
            });
        }
        Ok(Some(identity))
    }

    /// Reports the extents that lie outside their files.
    ///
    /// They stay in the index, so that a read fails with an error instead of "not found". Their segments are sealed,
    /// because a file that grew again would give their ranges to a second owner.
    fn check_extents(&mut self, table: usize) {
        let entries = self.state.index.entries_in(table);
        for (key, slot) in entries.filter(|(_, slot)| slot.in_extent) {
            let offset = slot_offset(slot);
            let end = offset + u64::from(slot.length);
            if !self.state.extents.in_file(slot.segment, end) {
                crate::reach!("extent-outside-its-file");
                self.state.extents.seal(slot.segment);
                let data_id = Some(key.data_id);
                self.report.add(Damage {
                    segment: slot.segment,
                    offset,
                    data_id,
                    cause: Corrupt::Short,
                });
            }
        }
    }
}

/// Syncs the directory and the batches, which a killed process may have written without syncing them. Otherwise a later
/// power failure could lose data on which acknowledged writes depend.
async fn sync_recovered(shared: &SharedStore, unsealed: &[UnsealedSegment]) -> Result<()> {
    ignore_read_only_error(io::sync_dir(&shared.dir).await)?;
    for UnsealedSegment { segment, .. } in unsealed {
        if segment.batch > 0 {
            ignore_read_only_error(segment.file.sync_data().await)?;
        }
    }
    Ok(())
}

/// Picks the segment to append to, keeps one empty segment to follow it, and seals or retires the other segments.
///
/// Segments are replayed in the order of their ids, so nothing may be appended to a segment older than `newest`, the
/// last segment that is not empty.
async fn resume(
    parts: &Parts,
    unsealed: Vec<UnsealedSegment>,
    newest: u32,
) -> Result<Option<ActiveSegment>> {
    let mut active = None;
    for UnsealedSegment { segment, must_seal } in unsealed.into_iter().rev() {
        let id = segment.id;
        let is_next =
            segment.batch == 0 && id > newest && parts.preallocator.is_log_length(segment.length);

        if segment.batch > 0 && id == newest && !must_seal {
            parts.writer.continue_log(&segment);
            active = Some(segment);
        } else if segment.batch > 0 {
            crate::reach!("log-sealed-at-open");
            crate::reach!("last-log-sealed-at-open", id == newest);
            parts.writer.seal_in_background(segment).await;
        } else {
            parts.shared.state_mut().logs.remove(id);
            let ActiveSegment {
                reuse_nonce,
                length,
                file,
                ..
            } = segment;
            let prepared = PreparedSegment {
                id,
                reuse_nonce,
                length,
                file,
            };
            if is_next && parts.preallocator.offer_ready(prepared) {
                crate::reach!("prepared-log-kept-at-open");
                continue;
            }

            crate::reach!("unused-log-retired-at-open");
            match parts.preallocator.retire(id, length).await {
                // On a read-only file system, leave the empty segment for the next startup.
                Err(Error::Io {
                    kind: ErrorKind::ReadOnlyFilesystem,
                    ..
                }) => {}
                retired => retired?,
            }
        }
    }
    Ok(active)
}
