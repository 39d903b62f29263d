//! The simulator's file API. Operations go to the simulated disks of the current process's machine, with random latency
//! and injected faults.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::disk::{Completion, Disk, FileId, OpenMode, WHOLE_FILE};
use super::durable::{Deletion, announce};
use super::faults::{Fault, FaultRates};
use super::world::{Event, NodeId, ProcessId, SLOW, World, current_process, try_with, with};
use crate::buf::Buf;
use crate::io::{ALIGNMENT, FileSystemSize, SpaceReuse, WritePath, oneshot};

/// Latency range of a normal operation.
const LATENCY: [Duration; 2] = [Duration::from_micros(10), Duration::from_micros(200)];
/// Range of the extra latency of a late operation.
const LATE: [Duration; 2] = [Duration::from_micros(200), Duration::from_millis(10)];
/// Transferring this many bytes doubles the latency of an operation.
const BYTES_PER_LATENCY: usize = 256 << 10;
/// One in this many failed reads leaves its page unreadable.
const BAD_PAGE_ONE_IN: u64 = 4;
const EIO: i32 = 5;
const EROFS: i32 = 30;

/// A file open for direct I/O. All cores may share it.
pub struct File {
    node: NodeId,
    process: ProcessId,
    file: FileId,
    path: Arc<Path>,
}

/// Returns the id of the disk that holds `path` for the current process.
fn disk_id(world: &World, path: &Path) -> io::Result<NodeId> {
    let node = world
        .node_of(current_process())
        .ok_or_else(|| io::Error::other("the process has stopped"))?;
    Ok(world.disk_at(node, path))
}

fn disk<'a>(world: &'a mut World, path: &Path) -> io::Result<&'a mut Disk> {
    let node = disk_id(world, path)?;
    Ok(&mut world.nodes[node].disk)
}

fn disk_of(path: &Path) -> io::Result<NodeId> {
    with(|world| disk_id(world, path))
}

fn eio() -> io::Error {
    io::Error::from_raw_os_error(EIO)
}

/// Applies `change` to a disk after the latency of an operation on `bytes` bytes, unless the process stops
/// first.
async fn operate<T: 'static>(
    node: NodeId,
    bytes: usize,
    change: impl FnOnce(&mut World, NodeId) -> io::Result<T> + 'static,
) -> io::Result<T> {
    operate_for(node, |_, _| Duration::ZERO, bytes, change).await
}

/// Like [`operate`], with additional latency.
async fn operate_for<T: 'static>(
    node: NodeId,
    extra_latency: impl FnOnce(&mut World, NodeId) -> Duration,
    bytes: usize,
    change: impl FnOnce(&mut World, NodeId) -> io::Result<T> + 'static,
) -> io::Result<T> {
    let (sender, receiver) = oneshot();
    with(|world| {
        let process = current_process();
        let mut latency = world.delay(LATENCY[0], LATENCY[1]);
        latency +=
            latency.mul_f64(bytes as f64 / BYTES_PER_LATENCY as f64) + extra_latency(world, node);

        if world.random.chance(world.nodes[node].rates.late) {
            latency += world.delay(LATE[0], LATE[1]);
        }
        if world.random.chance(world.nodes[node].rates.slow) {
            latency = world.delay(SLOW[0], SLOW[1]);
            world.fault(Fault::SlowDisk, || {
                format!("an operation takes {latency:?}")
            });
        }
        latency = world.slow_delay(node).unwrap_or(latency);
        latency += Duration::from_nanos(world.nodes[node].hung_until.saturating_sub(world.now));

        let run = move |world: &mut World| {
            if world.is_alive(process) {
                let result = change(world, node);
                sender.send(result);
            }
        };
        world.after(latency, Event::Run(Box::new(run)));
    });

    receiver.await.unwrap_or_else(|_| Err(eio()))
}

impl File {
    async fn open_with(path: &Path, mode: OpenMode) -> io::Result<File> {
        let create = mode == OpenMode::Create;
        let path: Arc<Path> = path.into();
        let process = current_process();
        let opened = path.clone();
        let (node, file) = operate(disk_of(&path)?, 0, move |world, node| {
            if create {
                may_fail_to_write(world, node, &opened)?;
            }
            world.trace(|| format!("open {} create={create}", opened.display()));
            let file = world.nodes[node].disk.open(&opened, mode, world.now)?;
            Ok((node, file))
        })
        .await?;

        Ok(File {
            node,
            process,
            file,
            path,
        })
    }

    /// Returns the disk on which the file was opened, even if that disk has since been unmounted.
    fn disk(&self) -> io::Result<NodeId> {
        disk_of(&self.path).map(|_| self.node)
    }

    /// Opens an existing file for reading and writing.
    pub async fn open(path: &Path) -> io::Result<File> {
        File::open_with(path, OpenMode::Existing).await
    }

    /// The same as [`File::open`], because a simulated disk overwrites in place.
    pub async fn open_to_overwrite(path: &Path) -> io::Result<File> {
        File::open(path).await
    }

    /// Creates a file, or truncates an existing one.
    pub async fn create(path: &Path) -> io::Result<File> {
        File::open_with(path, OpenMode::Create).await
    }

    /// Reads up to `len` bytes at `pos`. Both must be multiples of the alignment. Returns fewer bytes at the end of the
    /// file.
    pub async fn read_at(&self, pos: u64, len: usize) -> io::Result<Buf> {
        assert!(pos.is_multiple_of(ALIGNMENT as u64) && len.is_multiple_of(ALIGNMENT));
        let file = self.file;
        let path = self.path.clone();

        let retries = |world: &mut World, node: NodeId| {
            let node = &world.nodes[node];
            if node.disk.is_bad(file, pos, len) {
                node.retry_time
            } else {
                Duration::ZERO
            }
        };

        operate_for(self.disk()?, retries, len, move |world, node| {
            may_flip_bit(world, node, file, &path, pos, len);
            may_fail_to_read(world, node, file, &path, pos, len)?;

            let mut buf = Buf::with_capacity(len);
            world.nodes[node]
                .disk
                .read(file, pos, len, |page| buf.extend_from_slice(page));
            world.hash_bytes(&buf);
            Ok(buf)
        })
        .await
    }

    /// Writes the whole of `buf` at `pos`, and returns the buffer. Its length must be a multiple of the alignment.
    pub async fn write_at(&self, buf: Buf, pos: u64) -> io::Result<Buf> {
        assert!(pos.is_multiple_of(ALIGNMENT as u64) && buf.len().is_multiple_of(ALIGNMENT));
        let file = self.file;
        let path = self.path.clone();
        let bytes: Rc<[u8]> = Rc::from(&buf[..]);
        let length = bytes.len();
        let node = self.disk()?;

        let number = with(|world| {
            world.hash_bytes(&bytes);
            world.trace(|| format!("write {} at {pos}, {length} bytes", path.display()));
            world.nodes[node]
                .disk
                .begin_write(file, pos, bytes)
                .inspect_err(|_| {
                    let path = path.clone();
                    world.fault(Fault::NoSpace, || format!("write of {}", path.display()));
                })
        })?;

        operate(self.disk()?, length, move |world, node| {
            if let Err(error) = may_fail_to_write(world, node, &path) {
                let World { nodes, random, .. } = world;
                nodes[node]
                    .disk
                    .end_write(number, Completion::Partial, random);
                return Err(error);
            }

            let rates = world.nodes[node].rates;
            let misdirected =
                world.random.chance(rates.misdirected_write) && rates.may_damage(&path);
            let World { nodes, random, .. } = world;
            if misdirected {
                let offset = nodes[node].disk.misdirect_write(number, random);
                world.damaged.insert(path.to_path_buf());
                world.fault(Fault::MisdirectedWrite, || {
                    format!("{}: {length} bytes for {pos} at {offset}", path.display())
                });
            } else {
                nodes[node]
                    .disk
                    .end_write(number, Completion::Whole, random);
            }
            Ok(())
        })
        .await?;
        Ok(buf)
    }

    /// Like [`File::write_at`], but also makes these bytes durable. Earlier writes become durable only with
    /// [`File::sync_data`].
    pub async fn write_synced(&self, buf: Buf, pos: u64) -> io::Result<()> {
        let written = self.write_at(buf, pos).await?;
        self.sync_range(pos..pos + written.len() as u64).await
    }

    /// Makes all completed writes durable, together with the file size that is needed to read them back.
    pub async fn sync_data(&self) -> io::Result<()> {
        self.sync_range(WHOLE_FILE).await
    }

    async fn sync_range(&self, bytes: Range<u64>) -> io::Result<()> {
        let file = self.file;
        let path = self.path.clone();
        let node = self.disk()?;
        let upto = with(|world| world.nodes[node].disk.writes());

        let extra = |world: &mut World, node: NodeId| {
            let longest = world.nodes[node].rates.sync_us;
            world.delay(Duration::ZERO, Duration::from_micros(longest.into()))
        };

        operate_for(self.disk()?, extra, 0, move |world, node| {
            world.trace(|| format!("sync {}", path.display()));
            if let Err(error) = may_fail_to_sync(world, node, &path) {
                let World { nodes, random, .. } = world;
                nodes[node].disk.fail_sync(file, random);
                return Err(error);
            }

            world.nodes[node].disk.sync(file, bytes, upto);
            Ok(())
        })
        .await
    }

    /// Reserves space for `len` bytes from `pos` on, and extends the file if necessary.
    pub async fn allocate(&self, pos: u64, len: u64) -> io::Result<()> {
        let file = self.file;
        let path = self.path.clone();
        operate(self.disk()?, 0, move |world, node| {
            may_fail_to_write(world, node, &path)?;
            let reserved = world.nodes[node].disk.allocate(file, pos, len);
            if reserved.is_err() {
                world.fault(Fault::NoSpace, || {
                    format!("reserving for {}", path.display())
                });
            }
            reserved
        })
        .await
    }

    /// Returns the space of a range to the file system. The range reads as zeros afterwards.
    pub async fn punch_hole(&self, pos: u64, len: u64) -> io::Result<()> {
        let file = self.file;
        let path = self.path.clone();
        operate(self.disk()?, 0, move |world, node| {
            may_fail_to_write(world, node, &path)?;
            world.trace(|| format!("punch {} at {pos}, {len} bytes", path.display()));
            let World { nodes, random, .. } = world;
            nodes[node].disk.punch_hole(file, pos, len, random);
            Ok(())
        })
        .await
    }

    /// Returns how the space of the file's unused ranges can be reused or freed.
    pub async fn space_reuse(&self) -> io::Result<SpaceReuse> {
        Ok(SpaceReuse::Any)
    }

    /// Truncates or extends the file to `len` bytes.
    pub async fn truncate(&self, len: u64) -> io::Result<()> {
        let file = self.file;
        let path = self.path.clone();
        operate(self.disk()?, 0, move |world, node| {
            may_fail_to_write(world, node, &path)?;
            world.nodes[node].disk.truncate(file, len);
            Ok(())
        })
        .await
    }

    /// Returns the length in bytes.
    pub async fn len(&self) -> io::Result<u64> {
        self.disk()
            .map(|node| with(|world| world.nodes[node].disk.length(self.file)))
    }

    /// Whether `path` refers to this file. That is no longer so once the file has been removed, renamed or replaced.
    pub async fn is_at(&self, path: &Path) -> io::Result<bool> {
        let is_same_disk = disk_of(path)? == self.node;
        let named = with(|world| world.nodes[self.node].disk.find(path));
        Ok(is_same_disk && named == Some(self.file))
    }

    /// Closes the file. Dropping it closes it too, but reports no errors.
    pub async fn close(self) -> io::Result<()> {
        drop(self);
        Ok(())
    }
}

impl Drop for File {
    fn drop(&mut self) {
        try_with(|world| {
            // The handles of a killed process were closed with it.
            if world.is_alive(self.process) {
                world.nodes[self.node].disk.close(self.file);
            }
        });
    }
}

fn may_flip_bit(world: &mut World, node: NodeId, file: FileId, path: &Path, pos: u64, len: usize) {
    if world.random.chance(world.nodes[node].rates.bit_rot)
        && world.nodes[node].rates.may_damage(path)
    {
        let World { nodes, random, .. } = world;
        if let Some(offset) = nodes[node].disk.flip_bit(file, pos, len as u64, random) {
            world.damaged.insert(path.to_owned());
            world.fault(Fault::BitRot, || format!("{} at {offset}", path.display()));
        }
    }
}

fn may_fail_to_read(
    world: &mut World,
    node: NodeId,
    file: FileId,
    path: &Path,
    pos: u64,
    len: usize,
) -> io::Result<()> {
    if world.random.chance(world.nodes[node].rates.read_error) {
        world.fault(Fault::ReadError, || format!("{} at {pos}", path.display()));
        if world.random.one_in(BAD_PAGE_ONE_IN) && world.nodes[node].rates.may_damage(path) {
            world.nodes[node].disk.mark_bad(file, pos);
        }
        return Err(eio());
    }

    if world.nodes[node].is_dead || world.nodes[node].disk.is_bad(file, pos, len) {
        Err(eio())
    } else {
        Ok(())
    }
}

fn may_fail_to_write(world: &mut World, node: NodeId, path: &Path) -> io::Result<()> {
    if world.nodes[node].is_dead {
        return Err(eio());
    }

    let (until, writable) = world.nodes[node].read_only;
    if until > world.now && writable.is_none_or(|directory| !path.starts_with(directory)) {
        world.fault(Fault::ReadOnlyDisk, || {
            format!("node {node}: {}", path.display())
        });
        return Err(io::Error::from_raw_os_error(EROFS));
    }

    if world.random.chance(world.nodes[node].rates.write_error) {
        world.fault(Fault::WriteError, || format!("{}", path.display()));
        return Err(eio());
    }

    Ok(())
}

fn may_fail_to_sync(world: &mut World, node: NodeId, path: &Path) -> io::Result<()> {
    let FaultRates {
        sync_error,
        sync_errors_in,
        ..
    } = world.nodes[node].rates;
    let name = path
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default();

    if world.nodes[node].is_dead {
        return Err(eio());
    }

    if world.random.chance(sync_error) && name.starts_with(sync_errors_in) {
        world.fault(Fault::SyncError, || format!("{}", path.display()));
        return Err(eio());
    }

    Ok(())
}

/// Makes entries created, renamed or removed in `path` durable.
pub async fn sync_dir(path: &Path) -> io::Result<()> {
    let path = path.to_owned();
    let upto = with(|world| disk(world, &path).map(|disk| disk.writes()))?;
    operate(disk_of(&path)?, 0, move |world, node| {
        may_fail_to_sync(world, node, &path)?;
        world.nodes[node].disk.sync_directory(&path, upto)
    })
    .await
}

/// Renames a file within one file system, replacing the target.
pub async fn rename(from: &Path, to: &Path) -> io::Result<()> {
    announce(Deletion::File(from));
    let from = from.to_owned();
    let to = to.to_owned();
    operate(disk_of(&from)?, 0, move |world, node| {
        may_fail_to_write(world, node, &from)?;
        world.trace(|| format!("rename {} to {}", from.display(), to.display()));
        world.nodes[node].disk.rename(&from, &to)
    })
    .await
}

/// Removes a file.
pub async fn remove_file(path: &Path) -> io::Result<()> {
    announce(Deletion::File(path));
    let path = path.to_owned();
    operate(disk_of(&path)?, 0, move |world, node| {
        may_fail_to_write(world, node, &path)?;
        world.trace(|| format!("remove {}", path.display()));
        world.nodes[node].disk.remove(&path)
    })
    .await
}

/// Creates a directory and its parents.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    with(|world| {
        disk(world, path)?.make_directory(path);
        Ok(())
    })
}

/// Returns the entries of a directory, sorted by name.
pub fn read_dir(path: &Path) -> io::Result<Vec<PathBuf>> {
    with(|world| disk(world, path)?.entries(path))
}

/// Whether a file exists.
pub fn file_exists(path: &Path) -> bool {
    with(|world| disk(world, path).is_ok_and(|disk| disk.find(path).is_some()))
}

/// Returns a number that identifies a file across restarts and renames. A file-level copy has a different identity.
pub fn file_identity(path: &Path) -> io::Result<u128> {
    with(|world| disk(world, path)?.identity(path))
}

/// Reads a whole file of at most `limit` bytes.
pub fn read_small_file(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    with(|world| {
        let disk = disk(world, path)?;
        let file = disk
            .find(path)
            .ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;

        let length = disk.length(file);
        if length > limit {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the file is larger than its limit",
            ));
        }

        let mut bytes = Vec::with_capacity(length as usize);
        disk.read(file, 0, length as usize, |page| {
            bytes.extend_from_slice(page)
        });
        Ok(bytes)
    })
}

/// Returns the bytes available to a writer on the file system of `path`.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    with(|world| {
        let now = world.now;
        let disk = disk(world, path)?;
        let free = disk.free_bytes();
        disk.free_seen.push((now, free));
        Ok(free)
    })
}

/// Returns the entries of a directory, sorted by name. Creates the directory and its parents if it does not exist.
pub async fn list_or_create_dir(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !file_exists(path) {
        create_dir_all(path)?;
    }
    read_dir(path)
}

/// Returns the name and the inode number of each entry of a directory, in any order.
pub async fn list_inodes(path: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let entries = with(|world| {
        let disk = disk(world, path)?;
        // Directories have no inodes here.
        let name_and_inode =
            |path: &PathBuf| Some((path.file_name()?.into(), disk.find(path).unwrap_or(0)));
        Ok(disk
            .entries(path)?
            .iter()
            .filter_map(name_and_inode)
            .collect())
    });

    crate::io::yield_now().await;
    entries
}

/// Returns the size and the free space of the file system of `path`. A real file system answers from memory, so the
/// call only yields to other tasks, and has no disk latency.
pub async fn measure_file_system(path: &Path) -> io::Result<FileSystemSize> {
    let total_bytes = with(|world| disk(world, path).map(|disk| disk.total_bytes()))?;
    let free_bytes = free_bytes(path)?;
    crate::io::yield_now().await;
    Ok(FileSystemSize {
        total_bytes,
        free_bytes,
        device: 0,
    })
}

/// A placeholder for the threads of an isolated directory. Simulated disks share nothing, so they need no isolation.
#[derive(Debug)]
#[must_use]
pub struct Isolation;

/// Returns `None`, because simulated writes use neither a ring nor threads.
pub fn write_path_of(_directory: &Path) -> Option<WritePath> {
    None
}

/// Does nothing in a simulation; see [`Isolation`].
pub fn isolate(_directory: &Path) -> Isolation {
    Isolation
}
