//! A simulated disk and file system that can lose unsynced data in every way that a real one can.
//!
//! Readers see a write immediately, but the write is durable only after a data sync that began later. A sync makes no
//! more data durable than Linux promises, and a failed sync makes nothing durable. After a power loss:
//! - An unsynced page is any version written since the last sync, or a mixture of the sectors of such versions.
//! - A directory has its synced entries, plus a prefix of the later changes.
//! - A file has any length that it has had since the last sync.
//!
//! The disk also accounts for space: reserving and writing consume it, and punching holes frees it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::directory::{Change, Directory};
use super::random::Random;
use crate::buf::is_zero;

/// The unit of reading, writing and reserving.
pub const PAGE: u64 = 4096;
const ZEROS: [u8; PAGE as usize] = [0; PAGE as usize];
/// The unit that a disk writes atomically.
const SECTOR: usize = 512;
/// Maximum number of unsynced versions kept per page. Beyond that, a random unsynced version is dropped.
const VERSIONS: usize = 4;

/// The range that a sync of a whole file covers.
pub const WHOLE_FILE: Range<u64> = 0..u64::MAX;

pub type FileId = u64;
type Bytes = Option<Rc<[u8]>>;

/// The versions of a page, each with the number of its write. The durable version comes first, then the unsynced ones.
#[derive(Clone)]
struct Page(Vec<(u64, Bytes)>);

#[derive(Clone, Default)]
struct Inode {
    /// When the file was created or copied, in nanoseconds.
    born: u64,
    pages: BTreeMap<u64, Page>,
    /// Pages with unsynced versions.
    dirty: BTreeSet<u64>,
    /// The file's lengths, each with the number of its write. The durable length comes first, then the unsynced ones.
    lengths: Vec<(u64, u64)>,
    /// Space is reserved for all pages below this one, except for `holes`.
    reserved: u64,
    /// Pages below `reserved` that have no space allocated.
    holes: BTreeSet<u64>,
    handles: usize,
    /// Pages that can't be read until they are rewritten.
    bad_pages: BTreeSet<u64>,
    /// Whether a bit of the file has flipped, or a write to the file was misdirected.
    is_corrupt: bool,
}

/// A disk with its file system.
#[derive(Clone)]
pub struct Disk {
    inodes: BTreeMap<FileId, Inode>,
    directories: BTreeMap<PathBuf, Directory>,
    last_id: u64,
    writes: u64,
    pages_used: u64,
    pages_total: u64,
    /// Pages taken by other programs.
    pub pages_taken: u64,
    /// The time and result of each query of the free bytes.
    pub free_seen: Vec<(u64, u64)>,
    /// Writes in flight at the device, so that a killed process's writes can still take effect.
    in_flight: BTreeMap<u64, Write>,
}

#[derive(Clone)]
struct Write {
    file: FileId,
    position: u64,
    bytes: Rc<[u8]>,
}

/// How a file is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    Existing,
    /// The file is created if it does not exist, and truncated if it does.
    Create,
}

/// How much of a write takes effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Completion {
    Whole,
    /// A random subset of its pages.
    Partial,
}

/// What a power failure may do to unsynced data.
#[derive(Clone, Copy)]
pub struct Unsynced {
    /// A page, a length or a directory may have an earlier version than the last.
    pub may_be_lost: bool,
    /// A page may be a mixture of the sectors of two versions.
    pub may_be_torn: bool,
}

impl Unsynced {
    pub const KEPT: Unsynced = Unsynced {
        may_be_lost: false,
        may_be_torn: false,
    };
    pub const LOST_OR_TORN: Unsynced = Unsynced {
        may_be_lost: true,
        may_be_torn: true,
    };

    /// Chooses which of `count` versions survives. Returns its index, where 0 is the oldest version.
    fn survivor(self, count: usize, random: &mut Random) -> usize {
        if self.may_be_lost {
            random.index(count)
        } else {
            count - 1
        }
    }
}

/// The effects of a power failure.
#[derive(Default)]
pub struct Losses {
    pub torn: u64,
    pub lost: u64,
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        format!("{}: no such file", path.display()),
    )
}

/// Returns `ENOSPC`.
pub fn no_space() -> io::Error {
    io::Error::from_raw_os_error(28)
}

fn split(path: &Path) -> (PathBuf, OsString) {
    let parent = path.parent().map(Path::to_owned).unwrap_or_default();
    (
        parent,
        path.file_name().map(OsString::from).unwrap_or_default(),
    )
}

fn page_bytes(bytes: &[u8]) -> Bytes {
    // Pages of zeros take no memory: logs are zeroed ahead of use.
    (!is_zero(bytes)).then(|| Rc::from(bytes))
}

impl Page {
    fn current(&self) -> &Bytes {
        self.0.last().map_or(&None, |(_, bytes)| bytes)
    }

    fn write(&mut self, number: u64, bytes: Bytes, random: &mut Random) {
        if self.0.len() > VERSIONS {
            let victim = 1 + random.index(self.0.len() - 1);
            self.0.remove(victim);
        }
        self.0.push((number, bytes));
    }
}

impl Inode {
    fn length(&self) -> u64 {
        self.lengths.last().map_or(0, |(_, length)| *length)
    }

    fn space(&self) -> u64 {
        self.reserved - self.holes.len() as u64
    }

    fn write_page(&mut self, page: u64, number: u64, bytes: Bytes, random: &mut Random) {
        let versions = self
            .pages
            .entry(page)
            .or_insert_with(|| Page(vec![(0, None)]));
        versions.write(number, bytes, random);
        self.dirty.insert(page);
    }

    /// Makes a range of bytes durable as of the write with number `upto`, together with the length that is needed to
    /// read the range.
    fn sync(&mut self, bytes: Range<u64>, upto: u64) {
        let pages = &mut self.pages;
        self.dirty.retain(|page| {
            if !bytes.contains(&(page * PAGE)) {
                return true;
            }
            let Some(Page(versions)) = pages.get_mut(page) else {
                return false;
            };

            let last = versions
                .iter()
                .rposition(|(number, _)| *number <= upto)
                .unwrap_or(0);
            versions.drain(..last);
            versions.len() > 1
        });

        let last = self
            .lengths
            .iter()
            .rposition(|(number, _)| *number <= upto)
            .unwrap_or(0);
        if bytes == WHOLE_FILE {
            self.lengths.drain(..last);
        } else if let Some(&(_, length)) = self.lengths.get(last) {
            for (_, earlier) in &mut self.lengths[..last] {
                *earlier = length.min(bytes.end).max(*earlier);
            }
            self.lengths.dedup_by_key(|(_, length)| *length);
        }
    }

    /// Simulates a failed sync: readers now see a random version of each dirty page, and of the length. None of these
    /// versions becomes durable.
    fn fail_sync(&mut self, random: &mut Random) {
        fn choose<T>(versions: &mut Vec<T>, random: &mut Random) {
            let chosen = random.index(versions.len());
            versions.truncate(chosen + 1);
            versions.drain(1..chosen.max(1));
        }

        for page in &self.dirty {
            if let Some(Page(versions)) = self.pages.get_mut(page) {
                choose(versions, random);
            }
        }
        if self.lengths.len() > 1 {
            choose(&mut self.lengths, random);
        }
    }

    /// Returns the file without its unsynced writes.
    fn durable(&self) -> Inode {
        let pages = self.pages.iter().filter_map(|(number, Page(versions))| {
            let (_, bytes) = versions.first()?;
            Some((*number, Page(vec![(0, Some(bytes.clone()?))])))
        });
        Inode {
            born: self.born,
            pages: pages.collect(),
            lengths: vec![(0, self.lengths.first().map_or(0, |(_, length)| *length))],
            bad_pages: self.bad_pages.clone(),
            is_corrupt: self.is_corrupt,
            ..Inode::default()
        }
    }

    /// Simulates a power failure: reduces every page, and the length, to a single one of its versions.
    fn settle(&mut self, unsynced: Unsynced, losses: &mut Losses, random: &mut Random) {
        for page in std::mem::take(&mut self.dirty) {
            let Some(Page(versions)) = self.pages.get_mut(&page) else {
                continue;
            };

            let chosen = unsynced.survivor(versions.len(), random);
            losses.lost += u64::from(chosen + 1 < versions.len());
            let mut bytes = versions[chosen].1.clone();

            if unsynced.may_be_torn && random.one_in(3) {
                let other = versions[random.index(versions.len())].1.clone();
                if other != bytes {
                    losses.torn += 1;
                    bytes = tear(&bytes, &other, random);
                }
            }

            *versions = vec![(0, bytes)];
        }

        if self.lengths.len() > 1 {
            let chosen = unsynced.survivor(self.lengths.len(), random);
            self.lengths = vec![(0, self.lengths[chosen].1)];
        }

        let length = self.length();
        self.pages.retain(|page, _| page * PAGE < length);
        // A file system commits a length together with its blocks, so a lost length takes no space.
        self.holes.split_off(&length.div_ceil(PAGE));
        self.reserved = self.reserved.min(length.div_ceil(PAGE));
    }
}

/// Builds a torn page: each sector comes from `a` or `b` at random.
fn tear(a: &Bytes, b: &Bytes, random: &mut Random) -> Bytes {
    let a = a.as_deref().unwrap_or(&ZEROS);
    let b = b.as_deref().unwrap_or(&ZEROS);
    let mut mixed = a.to_vec();
    for (to, from) in mixed.chunks_mut(SECTOR).zip(b.chunks(SECTOR)) {
        if random.one_in(2) {
            to.copy_from_slice(from);
        }
    }
    page_bytes(&mixed)
}

impl Disk {
    /// Creates an empty disk of `bytes` bytes.
    pub fn new(bytes: u64) -> Disk {
        Disk {
            inodes: BTreeMap::new(),
            directories: BTreeMap::new(),
            last_id: 0,
            writes: 0,
            pages_used: 0,
            pages_total: bytes / PAGE,
            pages_taken: 0,
            free_seen: Vec::new(),
            in_flight: BTreeMap::new(),
        }
    }

    /// Returns an unlimited disk that has only the [durable](super::durable::DurableFiles) files of a directory.
    pub fn durable(&self, path: &Path) -> Disk {
        let mut disk = Disk::new(u64::MAX / 2);
        disk.last_id = self.last_id;

        let may_be_lost = path.ancestors().map(split).any(|(parent, name)| {
            let parent = self.directories.get(&parent);
            parent.is_some_and(|parent| parent.may_lose(&name))
        });
        let Some(directory) = self.directories.get(path).filter(|_| !may_be_lost) else {
            return disk;
        };

        let mut durable = Directory::default();
        for (name, file) in directory.durable_files() {
            disk.inodes.insert(file, self.inodes[&file].durable());
            durable.change(0, name, Change::AddFile(file));
        }
        disk.directories.insert(path.to_owned(), durable);
        disk
    }

    /// Returns the number of free bytes.
    pub fn free_bytes(&self) -> u64 {
        self.pages_free() * PAGE
    }

    pub fn total_bytes(&self) -> u64 {
        self.pages_total.saturating_mul(PAGE)
    }

    fn pages_free(&self) -> u64 {
        self.pages_total
            .saturating_sub(self.pages_used + self.pages_taken)
    }

    /// Returns the sequence number of the last write.
    pub fn writes(&self) -> u64 {
        self.writes
    }

    fn next_write(&mut self) -> u64 {
        self.writes += 1;
        self.writes
    }

    fn inode(&mut self, file: FileId) -> &mut Inode {
        self.inodes.entry(file).or_default()
    }

    /// Makes a directory and its parents. Each is durable after a sync of its own parent.
    pub fn make_directory(&mut self, path: &Path) {
        if path.as_os_str().is_empty() || self.directories.contains_key(path) {
            return;
        }
        self.directories
            .insert(path.to_owned(), Directory::default());

        if let Some(parent) = path.parent() {
            self.make_directory(parent);
            // This fails only at the top of a relative path, which has no directory above it.
            let _ = self.change(path, Change::AddSubdirectory);
        }
    }

    /// Changes the entry of `path` in its directory.
    fn change(&mut self, path: &Path, change: Change) -> io::Result<()> {
        let (parent, name) = split(path);
        let number = self.next_write();
        let directory = self.directories.get_mut(&parent);
        let directory = directory.ok_or_else(|| not_found(&parent))?;
        directory.change(number, name, change);
        Ok(())
    }

    /// Returns the entries of a directory (files and directories), sorted.
    pub fn entries(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let directory = self.directories.get(path).ok_or_else(|| not_found(path))?;
        let files = directory.files().keys().map(|name| path.join(name));
        let subdirectories = self
            .directories
            .keys()
            .filter(|other| other.parent() == Some(path))
            .cloned();
        let mut entries: Vec<PathBuf> = files.chain(subdirectories).collect();
        entries.sort();
        Ok(entries)
    }

    /// Looks up a file by path.
    pub fn find(&self, path: &Path) -> Option<FileId> {
        let (parent, name) = split(path);
        self.directories.get(&parent)?.files().get(&name).copied()
    }

    /// Returns the birth time and the inode number of a file, packed into one number.
    pub fn identity(&self, path: &Path) -> io::Result<u128> {
        let file = self.find(path).ok_or_else(|| not_found(path))?;
        Ok(u128::from(self.inodes[&file].born) << 64 | u128::from(file))
    }

    /// Gives every file a new birth time, as a file-level copy does.
    pub fn set_birth_times(&mut self, now: u64) {
        for inode in self.inodes.values_mut() {
            inode.born = now;
        }
    }

    /// Opens a file.
    pub fn open(&mut self, path: &Path, mode: OpenMode, now: u64) -> io::Result<FileId> {
        let create = mode == OpenMode::Create;
        let file = match self.find(path) {
            Some(file) => file,
            None if create => self.create(path, now)?,
            None => return Err(not_found(path)),
        };

        if create {
            self.truncate(file, 0);
        }
        self.inode(file).handles += 1;
        Ok(file)
    }

    fn create(&mut self, path: &Path, born: u64) -> io::Result<FileId> {
        let file = self.last_id + 1;
        self.change(path, Change::AddFile(file))?;
        self.last_id = file;
        self.inodes.insert(
            file,
            Inode {
                born,
                lengths: vec![(0, 0)],
                ..Inode::default()
            },
        );
        Ok(file)
    }

    /// Closes a handle. A file without names and handles is deleted.
    pub fn close(&mut self, file: FileId) {
        if let Some(inode) = self.inodes.get_mut(&file) {
            inode.handles = inode.handles.saturating_sub(1);
        }
        self.delete_unreferenced(&[file]);
    }

    fn delete_unreferenced(&mut self, files: &[FileId]) {
        for file in files {
            let open = self.inodes.get(file).is_some_and(|inode| inode.handles > 0);
            if !open
                && !self
                    .directories
                    .values()
                    .any(|directory| directory.refers_to(*file))
            {
                let space = self.inodes.remove(file).map_or(0, |inode| inode.space());
                self.pages_used -= space;
            }
        }
    }

    /// Renames a file within a directory.
    pub fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let file = self.find(from).ok_or_else(|| not_found(from))?;
        let replaced = self.find(to);
        self.change(from, Change::RemoveFile)?;
        self.change(to, Change::AddFile(file))?;
        self.delete_unreferenced(replaced.as_slice());
        Ok(())
    }

    /// Removes a file's name.
    pub fn remove(&mut self, path: &Path) -> io::Result<()> {
        let file = self.find(path).ok_or_else(|| not_found(path))?;
        self.change(path, Change::RemoveFile)?;
        self.delete_unreferenced(&[file]);
        Ok(())
    }

    /// Makes the changes of a directory durable, up to the write with number `upto`.
    pub fn sync_directory(&mut self, path: &Path, upto: u64) -> io::Result<()> {
        let directory = self.directories.get_mut(path);
        let directory = directory.ok_or_else(|| not_found(path))?;
        let unnamed = directory.sync(|number, _| number <= upto);
        self.delete_unreferenced(&unnamed);
        Ok(())
    }

    /// Makes durable the directory entries that lead to `path`, and no others. No system call can do that, but a test
    /// must not sync changes that a node has left unsynced.
    pub fn sync_entry(&mut self, path: &Path) {
        for (parent, name) in path.ancestors().map(split) {
            if let Some(directory) = self.directories.get_mut(&parent) {
                let unnamed = directory.sync(|_, changed| changed == name);
                self.delete_unreferenced(&unnamed);
            }
        }
    }

    /// Returns a file's length in bytes.
    pub fn length(&self, file: FileId) -> u64 {
        self.inodes.get(&file).map_or(0, Inode::length)
    }

    /// Calls `visit`, page by page, with up to `length` bytes of a file from `position` on.
    pub fn read(&self, file: FileId, position: u64, length: usize, mut visit: impl FnMut(&[u8])) {
        let Some(inode) = self.inodes.get(&file) else {
            return;
        };

        let end = inode.length().min(position.saturating_add(length as u64));
        for offset in (position..end).step_by(PAGE as usize) {
            let page = inode
                .pages
                .get(&(offset / PAGE))
                .and_then(|page| page.current().as_deref());
            visit(&page.unwrap_or(&ZEROS)[..PAGE.min(end - offset) as usize]);
        }
    }

    /// Whether a range has a page that can't be read.
    pub fn is_bad(&self, file: FileId, position: u64, length: usize) -> bool {
        let pages = position / PAGE..(position + length as u64).div_ceil(PAGE);
        self.inodes
            .get(&file)
            .is_some_and(|inode| inode.bad_pages.range(pages).next().is_some())
    }

    /// Allocates space for a range of pages that is written or reserved.
    fn take_space(&mut self, file: FileId, from: u64, to: u64) -> io::Result<()> {
        let free = self.pages_free();
        let inode = self.inode(file);
        let holes = inode.holes.range(from..to).count() as u64;
        // The gap between the old end and the range stays a hole.
        let new_pages = to.saturating_sub(inode.reserved.max(from));
        let needed_pages = new_pages + holes;
        if needed_pages > free {
            return Err(no_space());
        }

        inode.holes.retain(|hole| !(from..to).contains(hole));
        inode.holes.extend(inode.reserved..from.max(inode.reserved));
        inode.reserved = inode.reserved.max(to);
        self.pages_used += needed_pages;
        Ok(())
    }

    fn grow(&mut self, file: FileId, length: u64) {
        let number = self.next_write();
        let inode = self.inode(file);
        if inode.length() < length {
            inode.lengths.push((number, length));
        }
    }

    /// Begins a write and returns its number.
    pub fn begin_write(&mut self, file: FileId, position: u64, bytes: Rc<[u8]>) -> io::Result<u64> {
        self.take_space(
            file,
            position / PAGE,
            (position + bytes.len() as u64).div_ceil(PAGE),
        )?;

        let number = self.next_write();
        self.in_flight.insert(
            number,
            Write {
                file,
                position,
                bytes,
            },
        );
        Ok(number)
    }

    /// Completes a write, so that readers see it.
    pub fn end_write(&mut self, number: u64, completion: Completion, random: &mut Random) {
        let Some(Write {
            file,
            position,
            bytes,
        }) = self.in_flight.remove(&number)
        else {
            return;
        };

        let mut length = 0;
        let number = self.next_write();
        for (page, chunk) in bytes.chunks(PAGE as usize).enumerate() {
            if completion == Completion::Partial && random.one_in(2) {
                continue;
            }
            let index = position / PAGE + page as u64;
            let inode = self.inode(file);
            inode.bad_pages.remove(&index);
            inode.write_page(index, number, page_bytes(chunk), random);
            length = (index + 1) * PAGE;
        }

        self.grow(file, length);
    }

    /// Completes a write at a random offset in its file. Returns that offset.
    pub fn misdirect_write(&mut self, number: u64, random: &mut Random) -> u64 {
        let Some(write) = self.in_flight.get_mut(&number) else {
            return 0;
        };

        let file = write.file;
        let length = write.bytes.len() as u64;
        let pages = self
            .inodes
            .get(&file)
            .map_or(0, Inode::length)
            .saturating_sub(length)
            / PAGE;
        let position = random.below(pages + 1) * PAGE;

        self.inode(file).is_corrupt = true;
        if let Some(write) = self.in_flight.get_mut(&number) {
            write.position = position;
        }
        self.end_write(number, Completion::Whole, random);
        position
    }

    /// Makes a range of a file durable, up to the write with number `upto`.
    pub fn sync(&mut self, file: FileId, bytes: Range<u64>, upto: u64) {
        self.inode(file).sync(bytes, upto);
    }

    /// Simulates a failed sync: each dirty page reverts to a random one of its versions, and readers see that version
    /// too.
    pub fn fail_sync(&mut self, file: FileId, random: &mut Random) {
        self.inode(file).fail_sync(random);
    }

    /// Reserves space for `length` bytes from `position` on, and extends the file if necessary.
    pub fn allocate(&mut self, file: FileId, position: u64, length: u64) -> io::Result<()> {
        let end = position + length;
        self.take_space(file, position / PAGE, end.div_ceil(PAGE))?;
        self.grow(file, end);
        Ok(())
    }

    /// Frees the space of a range, which reads as zeros afterwards.
    pub fn punch_hole(&mut self, file: FileId, position: u64, length: u64, random: &mut Random) {
        let number = self.next_write();
        let inode = self.inode(file);
        let end = ((position + length) / PAGE).min(inode.reserved);

        let mut freed = 0;
        for page in position.div_ceil(PAGE)..end {
            freed += u64::from(inode.holes.insert(page));
            if inode.pages.contains_key(&page) {
                inode.write_page(page, number, None, random);
            }
        }
        self.pages_used -= freed;
    }

    /// Truncates or extends a file.
    pub fn truncate(&mut self, file: FileId, length: u64) {
        let number = self.next_write();
        let inode = self.inode(file);
        if inode.length() == length {
            return;
        }

        inode.lengths.push((number, length));
        let pages = length.div_ceil(PAGE);
        let before = inode.space();

        // Record the removed pages as unsynced zeros. They then read as zeros if the file grows again, but a power
        // failure may restore their old contents.
        for (page, Page(versions)) in inode.pages.range_mut(pages..) {
            versions.push((number, None));
            inode.dirty.insert(*page);
        }

        inode.holes.split_off(&pages);
        inode.reserved = inode.reserved.min(pages);
        let after = inode.space();
        self.pages_used -= before - after;
    }

    /// Simulates killing the process: each write in flight takes effect fully, in part or not at all. Completed writes
    /// stay visible.
    pub fn kill(&mut self, random: &mut Random) {
        let in_flight: Vec<u64> = self.in_flight.keys().copied().collect();
        for number in in_flight {
            match random.below(3) {
                0 => {
                    self.in_flight.remove(&number);
                }
                1 => self.end_write(number, Completion::Partial, random),
                _ => self.end_write(number, Completion::Whole, random),
            }
        }

        for inode in self.inodes.values_mut() {
            inode.handles = 0;
        }
        let files: Vec<FileId> = self.inodes.keys().copied().collect();
        self.delete_unreferenced(&files);
    }

    /// Cuts the power: unsynced data may end up in any state that `unsynced` allows.
    pub fn power_off(&mut self, unsynced: Unsynced, random: &mut Random) -> Losses {
        self.kill(random);
        let mut losses = Losses::default();

        let mut lost_directories = Vec::new();
        for (path, directory) in &mut self.directories {
            // Any prefix of the changes may survive, including the empty one.
            let changes = directory.unsynced_changes();
            let kept = unsynced.survivor(changes + 1, random);
            losses.lost += (changes - kept) as u64;
            lost_directories.extend(directory.power_off(kept).iter().map(|name| path.join(name)));
        }
        self.directories
            .retain(|path, _| !lost_directories.iter().any(|lost| path.starts_with(lost)));

        for inode in self.inodes.values_mut() {
            let before = inode.space();
            inode.settle(unsynced, &mut losses, random);
            self.pages_used -= before - inode.space();
        }

        let files: Vec<FileId> = self.inodes.keys().copied().collect();
        self.delete_unreferenced(&files);
        losses
    }

    /// Flips one bit in a non-zero page within a byte range of a file. Returns the byte's offset, or `None` if there is
    /// no such page.
    pub fn flip_bit(
        &mut self,
        file: FileId,
        position: u64,
        length: u64,
        random: &mut Random,
    ) -> Option<u64> {
        let inode = self.inodes.get_mut(&file)?;
        let pages = position / PAGE..(position + length).div_ceil(PAGE);
        let non_zero_pages: Vec<u64> = inode
            .pages
            .range(pages)
            .filter(|(_, page)| page.current().is_some())
            .map(|(number, _)| *number)
            .collect();
        let number = *non_zero_pages.get(random.index(non_zero_pages.len()))?;

        let bit = random.index(PAGE as usize * 8);
        let versions = &mut inode.pages.get_mut(&number)?.0;
        let (_, current) = versions.last_mut()?;
        let mut bytes = current.as_ref()?.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        *current = page_bytes(&bytes);
        inode.is_corrupt = true;
        Some(number * PAGE + bit as u64 / 8)
    }

    /// Makes a page unreadable until it is rewritten.
    pub fn mark_bad(&mut self, file: FileId, position: u64) {
        self.inode(file).bad_pages.insert(position / PAGE);
    }

    /// Whether there are pages that can't be read.
    pub fn has_bad_pages(&self) -> bool {
        self.inodes
            .values()
            .any(|inode| !inode.bad_pages.is_empty())
    }

    /// Whether a fault has damaged a file.
    pub fn has_damaged_files(&self) -> bool {
        let mut files = self.inodes.values();
        self.has_bad_pages() || files.any(|inode| inode.is_corrupt)
    }

    /// Returns the space that a file occupies, in bytes.
    pub fn allocated_bytes(&self, file: FileId) -> u64 {
        self.inodes.get(&file).map_or(0, Inode::space) * PAGE
    }

    /// Returns the paths and ids of all files.
    pub fn files(&self) -> Vec<(PathBuf, FileId)> {
        let mut files = Vec::new();
        for (path, directory) in &self.directories {
            for (name, file) in directory.files() {
                files.push((path.join(name), *file));
            }
        }
        files
    }
}
