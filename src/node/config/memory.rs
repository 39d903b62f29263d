//! Divides `--memory` among the buffers of the cores, the replies of other servers, and the caches of the metadata.
//!
//! The index of the node's shards grows with the data and cannot be evicted, so its memory is taken from the block
//! cache. The default budget is chosen without knowing the amount of data, so it grows with the index for as long as
//! the machine has room.
//!
//! The budget does not cover the state of connections, each core's caches of buckets, policies and
//! identities, or messages from other nodes that wait for a slow disk.

use std::fs::read_to_string;
use std::path::Path;

use engine::budget::CoreMemory;
use engine::buf::{Allocator, huge_pages};
use raft::state::kv::StoreMemory;

use crate::error::{Error, Result};

const MIB: u64 = 1 << 20;
/// The memory for the program, its stacks and rings, and the queues of the logs.
const OVERHEAD_BYTES: u64 = 32 * MIB;
/// The minimum memory for the metadata and the replies of other servers together.
const METADATA_MIN_BYTES: u64 = 32 * MIB;
const REPLIES_MIN_BYTES: u64 = 12 * MIB;
const REPLIES_MAX_BYTES: u64 = 256 * MIB;
/// A thread that reads metadata from the disk (*cold* metadata, which is not cached) holds up to 2 MiB outside the
/// budget, so the node gets one such thread per this many bytes of budget.
const BYTES_PER_COLD_READER: u64 = 32 * MIB;
/// The default budget is this amount for each core, plus the same amount for the node.
const DEFAULT_BYTES_PER_CORE: u64 = 256 * MIB;

/// The sizes of a node's buffers and caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    /// The budget that the other fields divide, bytes.
    pub total: u64,
    /// The memory that the index may take beyond `total`, bytes.
    pub index_allowance: u64,
    /// The share of each core.
    pub core: CoreMemory,
    /// The memory for replies of other servers that are held at the same time, bytes.
    pub replies: usize,
    /// The memory for cached version records, for all cores together, bytes.
    pub row_cache: usize,
    /// The share of the metadata store.
    pub store: StoreMemory,
    /// The limit on the threads that read metadata from the disk at the same time.
    pub cold_readers: usize,
}

impl MemoryPlan {
    /// Divides the `requested` bytes, or else the default budget. The default is capped at half of
    /// `machine_bytes`, but is never below the minimum that the cores need.
    ///
    /// # Errors
    /// Fails if `requested` or the machine's memory is too small for this many cores, or if `requested` exceeds the
    /// machine's memory.
    pub fn new(
        requested: Option<u64>,
        cores: u16,
        machine_bytes: Option<u64>,
    ) -> Result<MemoryPlan> {
        let cores = u64::from(cores);
        let machine_bytes = machine_bytes.unwrap_or(u64::MAX);
        let min_bytes = OVERHEAD_BYTES + METADATA_MIN_BYTES + cores * CoreMemory::MIN_BYTES as u64;
        let or_fewer_cores = if cores > 1 {
            ", or use fewer cores"
        } else {
            ""
        };

        let total = match requested {
            Some(requested) if requested < min_bytes => {
                return Err(Error::usage(format!(
                    "--memory {} is too little with --cores {cores}: give at least \
                     {}MiB{or_fewer_cores}",
                    if requested < MIB {
                        format!("{requested} (bytes)")
                    } else {
                        format!("{}MiB", requested / MIB)
                    },
                    min_bytes.div_ceil(MIB)
                )));
            }
            Some(requested) if requested > machine_bytes => {
                return Err(Error::usage(format!(
                    "--memory {}MiB exceeds the {}MiB of this machine or container: give less",
                    requested / MIB,
                    machine_bytes / MIB
                )));
            }
            Some(requested) => requested,
            None if min_bytes > machine_bytes => {
                return Err(Error::refused(format!(
                    "with --cores {cores} this node needs {}MiB of memory, but this machine or \
                     container has {}MiB: give it more{or_fewer_cores}",
                    min_bytes.div_ceil(MIB),
                    machine_bytes / MIB
                )));
            }
            None => ((cores + 1) * DEFAULT_BYTES_PER_CORE)
                .min(machine_bytes / 2)
                .max(min_bytes),
        };

        // Two thirds of the machine's memory are considered safe. The rest is for the memory that the budget does not
        // cover.
        let safe_bytes = machine_bytes / 3 * 2;
        if total > safe_bytes {
            tracing::warn!(
                "buffers and caches may take {} of the {} MiB of this machine or container, which \
                 leaves little for connections: give it more memory, or lower --memory or --cores",
                total / MIB,
                machine_bytes / MIB
            );
        }

        // The cores get three fifths, but leave the minimum for the metadata.
        let available = total - OVERHEAD_BYTES;
        let for_cores = (available / 5 * 3).min(available - METADATA_MIN_BYTES);
        let mut core = CoreMemory::within((for_cores / cores) as usize);
        // Once the budget exceeds twice the default per core, half of the excess goes to the block cache.
        core.block_cache += (total / 2 / cores).saturating_sub(DEFAULT_BYTES_PER_CORE) as usize;

        // Of the rest, replies get an eighth. The row cache gets a quarter of what remains, and the store three
        // quarters.
        let rest = available - cores * core.total() as u64;
        let replies = (rest / 8).clamp(REPLIES_MIN_BYTES, REPLIES_MAX_BYTES);
        let metadata = rest - replies;

        Ok(MemoryPlan {
            total,
            index_allowance: match requested {
                Some(_) => 0,
                None => safe_bytes.saturating_sub(total),
            },
            core,
            replies: replies as usize,
            row_cache: (metadata / 4) as usize,
            store: StoreMemory::within(metadata / 4 * 3),
            cold_readers: total.div_ceil(BYTES_PER_COLD_READER) as usize,
        })
    }

    /// Limits the free memory that the allocator keeps. With a small budget, the allocator also trades speed for
    /// memory.
    pub fn configure_allocator(&self) {
        Allocator::return_memory_promptly();

        let is_small = self.total < 2 * DEFAULT_BYTES_PER_CORE;
        if is_small {
            Allocator::return_large_ranges_at_once();
        }

        // Even among the buffers, partly used huge pages waste tens of MiB.
        if is_small || !huge_pages::are_available() {
            turn_off_huge_pages();
        } else if let Err(error) = huge_pages::confine_to_buffers(self.total as usize) {
            tracing::warn!(%error, "cannot use huge pages for the buffers, so large requests take more CPU time");
            turn_off_huge_pages();
        }
    }
}

fn turn_off_huge_pages() {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::warn!(%error, "cannot turn off transparent huge pages, so the node may use more \
             memory than --memory");
    }
}

/// Returns the largest number of cores that fit into the `requested` bytes, or else into the default budget. The result
/// is at least 1, so on a very small machine [`MemoryPlan::new`] takes more than half of the memory.
pub fn cores_that_fit(requested: Option<u64>, machine_bytes: Option<u64>) -> u16 {
    let budget_bytes = requested.unwrap_or(machine_bytes.unwrap_or(u64::MAX) / 2);
    let for_cores = budget_bytes.saturating_sub(OVERHEAD_BYTES + METADATA_MIN_BYTES);
    (for_cores / CoreMemory::MIN_BYTES as u64).clamp(1, u16::MAX.into()) as u16
}

/// Returns the machine's memory in bytes, or the lowest limit of this process's control groups if that is less.
pub fn of_machine() -> Option<u64> {
    let info = read_to_string("/proc/meminfo").ok()?;
    let kib: u64 = info
        .strip_prefix("MemTotal:")?
        .split_whitespace()
        .next()?
        .parse()
        .ok()?;

    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = group_limit(Path::new("/sys/fs/cgroup"), &groups);
    Some(limit.unwrap_or(u64::MAX).min(kib << 10))
}

/// Returns the lowest memory limit in bytes of the control groups that are mounted at `root`. `groups` is the text of
/// `/proc/self/cgroup`.
fn group_limit(root: &Path, groups: &str) -> Option<u64> {
    // With cgroup v2 the controller's name is empty. A container may see its own group as the root, so read every
    // level.
    let limits = |mount: &Path, controller: &str, file: &str| {
        let group = groups.lines().find_map(|line| {
            let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
            controllers
                .split(',')
                .any(|name| name == controller)
                .then_some(group)
        });
        Path::new(group.unwrap_or_default())
            .ancestors()
            .filter_map(|level| read_to_string(mount.join(level).join(file)).ok())
            .filter_map(|text| text.trim().parse::<u64>().ok())
            .min()
    };

    let version_1 = limits(&root.join("memory"), "memory", "memory.limit_in_bytes");
    let version_2 = limits(root, "", "memory.max");
    version_1.into_iter().chain(version_2).min()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_default_follows_the_cores_and_leaves_half_of_a_small_machine() {
        let plan = |cores, machine| MemoryPlan::new(None, cores, Some(machine * MIB)).unwrap();
        assert_eq!(plan(2, 24_000).total, 768 * MIB);
        assert_eq!(plan(2, 24_000).core.bodies, CoreMemory::default().bodies);
        assert_eq!(plan(2, 512).total, 256 * MIB);
        assert_eq!(plan(2, 128).total, 116 * MIB);
        assert!(of_machine().is_some_and(|bytes| bytes > 64 * MIB));
    }

    #[test]
    fn the_default_cores_fit_half_of_the_machine_or_all_of_the_requested_memory() {
        let on_machine = |mib| cores_that_fit(None, Some(mib * MIB));
        assert_eq!([50, 100, 256, 512, 4096].map(on_machine), [1, 1, 2, 7, 76]);
        assert_eq!(cores_that_fit(Some(128 * MIB), Some(4096 * MIB)), 2);
        assert_eq!(cores_that_fit(None, None), u16::MAX);
    }

    #[test]
    fn the_lowest_limit_of_any_level_and_version_of_the_control_groups_counts() {
        let root = tempfile::tempdir().unwrap();
        let limit_with = |file: &str, text: &str| {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            group_limit(
                root.path(),
                "5:cpu:/other\n4:memory:/slice/unit\n0::/pod/node\n",
            )
        };

        assert_eq!(limit_with("pod/node/memory.max", "max\n"), None);
        assert_eq!(
            limit_with("memory/other/memory.limit_in_bytes", "1\n"),
            None
        );
        assert_eq!(limit_with("memory.max", "900\n"), Some(900));
        assert_eq!(limit_with("pod/memory.max", "800\n"), Some(800));
        assert_eq!(
            limit_with("memory/memory.limit_in_bytes", "700\n"),
            Some(700)
        );
        assert_eq!(
            limit_with("memory/slice/memory.limit_in_bytes", "600\n"),
            Some(600)
        );
    }

    #[test]
    fn only_the_default_budget_grows_with_the_index() {
        let plan = |requested| MemoryPlan::new(requested, 2, Some(3072 * MIB)).unwrap();
        assert_eq!(plan(None).index_allowance, (2048 - 768) * MIB);
        assert_eq!(plan(Some(768 * MIB)).index_allowance, 0);
    }

    #[test]
    fn the_cache_of_blocks_grows_with_the_budget() {
        let plan = MemoryPlan::new(Some(16_384 * MIB), 8, None).unwrap();
        assert_eq!(8 * plan.core.block_cache as u64, 6400 * MIB);
    }

    #[test]
    fn too_little_and_too_much_are_refused_with_the_limit() {
        let refusal = |given, cores| {
            MemoryPlan::new(Some(given * MIB), cores, Some(1024 * MIB))
                .unwrap_err()
                .to_string()
        };
        assert!(
            refusal(128, 8).contains("at least 272MiB"),
            "{}",
            refusal(128, 8)
        );
        assert!(
            MemoryPlan::new(None, 32, Some(512 * MIB))
                .unwrap_err()
                .to_string()
                .contains("needs 896MiB")
        );
        assert!(refusal(2048, 1).contains("1024MiB"));
    }

    proptest! {
        #[test]
        fn the_default_cores_always_have_a_plan(mib in 90_u64..10_000, cpus in 1_u16..=256, is_requested: bool) {
            let bytes = Some(mib * MIB);
            let requested = bytes.filter(|_| is_requested);
            let cores = cpus.min(cores_that_fit(requested, bytes));
            prop_assert!(MemoryPlan::new(requested, cores, bytes).is_ok());
        }

        #[test]
        fn the_parts_never_exceed_the_budget(mib in 90_u64..100_000, cores in 1_u16..200) {
            if let Ok(plan) = MemoryPlan::new(Some(mib * MIB), cores, None) {
                let parts = u64::from(cores) * plan.core.total() as u64
                    + (plan.replies + plan.row_cache) as u64
                    + plan.store.total();
                prop_assert!(OVERHEAD_BYTES + parts <= mib * MIB, "{plan:?}");
            }
        }
    }
}
