//! Confines transparent huge pages to the I/O buffers.
//!
//! Buffers need huge pages: without them, a large GET takes 1.5 times as much CPU time. For all other blocks, huge
//! pages are harmful. The allocator returns free memory in pieces of 64 KiB, and the kernel's `khugepaged` later fills
//! these holes again to form a huge page. The process then slowly grows, although it allocates no more memory.
//!
//! So buffers get a mimalloc *arena* (a reserved range of addresses) of their own, and the kernel is advised against
//! huge pages for the rest of the heap. The kernel still fills the holes between buffers, so their arena can stay as
//! large as it was at its peak. The memory budget limits that peak.

#![allow(unsafe_code)]

use std::alloc::Layout;
use std::ffi::c_int;
use std::fs::read_to_string;
use std::io;
use std::ops::Range;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

use libmimalloc_sys as mimalloc;
use rustix::process::{Resource, getrlimit};

/// The size of the largest huge page that is worth its waste. On arm64, a huge page can have 512 MiB.
const HUGE_PAGE_BYTES_MAX: usize = 8 << 20;
/// The number of buffers that bypass their arena after it was found full. An attempt on a full arena is slow, because
/// mimalloc then returns all free memory of the process to the kernel.
const BYPASSES_WHEN_FULL: u32 = 4096;

/// The heap that allocates from the arena of the buffers, or null until [`confine_to_buffers`] has succeeded.
static BUFFER_HEAP: AtomicPtr<mimalloc::mi_heap_t> = AtomicPtr::new(ptr::null_mut());
static BYPASSES_LEFT: AtomicU32 = AtomicU32::new(0);

/// Why huge pages cannot be confined to the buffers.
#[derive(Debug, thiserror::Error)]
pub enum HugePageError {
    /// The reserved addresses would count against the limit, and might leave too few for anything else.
    #[error(
        "the address space is limited: remove the limit (`ulimit -v`, or LimitAS in systemd), then restart"
    )]
    LimitedAddressSpace,
    /// The kernel or mimalloc refused the addresses.
    #[error("cannot reserve addresses: {0}")]
    Reserve(io::Error),
    /// The process cannot list its mappings.
    #[error("cannot read /proc/self/maps: {0}")]
    ReadMappings(io::Error),
    /// The kernel refused the advice.
    #[error("madvise failed: {0}")]
    Advise(io::Error),
}

/// What an arena is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Buffers,
    OtherBlocks,
}

/// Returns whether the kernel offers transparent huge pages of a size that suits the buffers.
pub fn are_available() -> bool {
    let read_setting = |name: &str| {
        read_to_string(format!("/sys/kernel/mm/transparent_hugepage/{name}")).unwrap_or_default()
    };

    let page_bytes = read_setting("hpage_pmd_size").trim().parse::<usize>();
    page_bytes.is_ok_and(|bytes| bytes <= HUGE_PAGE_BYTES_MAX)
        && !read_setting("enabled").contains("[never]")
}

/// Reserves addresses for `budget_bytes` of buffers, with huge pages, and for as many bytes of other blocks, without
/// them. Call this once, at startup. It only affects the blocks of [`super::Allocator`].
///
/// Further buffers are allocated like other blocks. If those outgrow their addresses by more than mimalloc's first
/// arena of 1 GiB, the kernel's default applies to the excess.
///
/// # Errors
/// See [`HugePageError`]. The allocator still works after an error, but any block may be in a huge page.
pub fn confine_to_buffers(budget_bytes: usize) -> Result<(), HugePageError> {
    if getrlimit(Resource::As).current.is_some() {
        return Err(HugePageError::LimitedAddressSpace);
    }

    // Stop mimalloc from asking for huge pages for each arena that it reserves.
    // SAFETY: the call only stores a number, which mimalloc reads whenever it maps memory.
    unsafe { mimalloc::mi_option_disable(mimalloc::mi_option_allow_thp) };

    // Many kernels use huge pages without being asked. Reserve the addresses of the other blocks now, so that the
    // advice against huge pages covers them as well as the arena that is already in use.
    let buffers = reserve_arena(budget_bytes, Purpose::Buffers).map_err(HugePageError::Reserve)?;
    reserve_arena(budget_bytes, Purpose::OtherBlocks).map_err(HugePageError::Reserve)?;

    let maps = read_to_string("/proc/self/maps").map_err(HugePageError::ReadMappings)?;
    for mapping in anonymous_mappings(&maps) {
        advise(mapping, libc::MADV_NOHUGEPAGE).map_err(HugePageError::Advise)?;
    }
    advise(addresses_of(buffers), libc::MADV_HUGEPAGE).map_err(HugePageError::Advise)?;

    // SAFETY: the arena exists, and is never released.
    let heap = unsafe { mimalloc::mi_heap_new_in_arena(buffers) };
    if heap.is_null() {
        return Err(HugePageError::Reserve(io::ErrorKind::OutOfMemory.into()));
    }
    BUFFER_HEAP.store(heap, Ordering::Release);
    Ok(())
}

/// Allocates a zeroed block in the arena of the buffers. Returns `None` if there is no such arena, or if the arena is
/// full or was full recently. The block is freed like any other.
///
/// If a thread's first buffer finds the arena full, mimalloc prints "unable to allocate memory for a thread local
/// heap". That line is harmless, because the buffer is then allocated elsewhere.
pub(super) fn allocate_zeroed(layout: Layout) -> Option<NonNull<u8>> {
    let heap = NonNull::new(BUFFER_HEAP.load(Ordering::Acquire))?;

    // Threads may overwrite each other's counts, which only changes when the arena is tried again.
    if let Some(left) = BYPASSES_LEFT.load(Ordering::Relaxed).checked_sub(1) {
        BYPASSES_LEFT.store(left, Ordering::Relaxed);
        return None;
    }

    // SAFETY: the heap is never deleted, and any thread may allocate from it. The alignment is a power of two.
    let block =
        unsafe { mimalloc::mi_heap_zalloc_aligned(heap.as_ptr(), layout.size(), layout.align()) };
    if block.is_null() {
        BYPASSES_LEFT.store(BYPASSES_WHEN_FULL, Ordering::Relaxed);
    }
    NonNull::new(block.cast())
}

/// Reserves `bytes` of addresses, which take no memory until they are used.
fn reserve_arena(bytes: usize, purpose: Purpose) -> io::Result<mimalloc::mi_arena_id_t> {
    // A kernel that does not overcommit charges for all writable addresses. In that case, let mimalloc make them
    // writable piece by piece, as it does in its own arenas.
    let overcommit_mode = read_to_string("/proc/sys/vm/overcommit_memory").unwrap_or_default();
    let is_writable = overcommit_mode.trim() != "2";
    let allows_hugetlb = false;
    let is_exclusive = purpose == Purpose::Buffers;

    let mut arena = ptr::null_mut();
    // SAFETY: any size is allowed, and `arena` is valid for a write.
    let status = unsafe {
        mimalloc::mi_reserve_os_memory_ex(
            bytes,
            is_writable,
            allows_hugetlb,
            is_exclusive,
            &raw mut arena,
        )
    };
    match status {
        0 => Ok(arena),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

fn addresses_of(arena: mimalloc::mi_arena_id_t) -> Range<usize> {
    let mut bytes = 0;
    // SAFETY: the arena exists, and `bytes` is valid for a write.
    let start = unsafe { mimalloc::mi_arena_area(arena, &raw mut bytes) }.addr();
    start..start + bytes
}

/// Returns the addresses of the anonymous mappings in `maps`, which is the text of `/proc/self/maps`.
fn anonymous_mappings(maps: &str) -> impl Iterator<Item = Range<usize>> {
    maps.lines().filter_map(|line| {
        // The fields are the addresses, permissions, offset, device, inode and name.
        let mut fields = line.split_whitespace();
        let (start, end) = fields.next()?.split_once('-')?;
        let is_anonymous = fields.nth(4).is_none_or(|name| name.starts_with("[anon:"));

        let start = usize::from_str_radix(start, 16).ok()?;
        let end = usize::from_str_radix(end, 16).ok()?;
        is_anonymous.then_some(start..end)
    })
}

/// Gives the kernel `advice`, which is for or against huge pages.
fn advise(addresses: Range<usize>, advice: c_int) -> io::Result<()> {
    let start = ptr::without_provenance_mut(addresses.start);
    // SAFETY: advice on huge pages changes neither the contents of memory nor the access to it.
    if unsafe { libc::madvise(start, addresses.len(), advice) } == 0 {
        return Ok(());
    }

    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        // Another thread has unmapped some of the addresses.
        Some(libc::ENOMEM) => Ok(()),
        _ => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::alloc::GlobalAlloc;

    use super::*;
    use crate::buf::{Allocator, PAGE_BYTES};

    #[test]
    fn buffers_overflow_a_full_arena_and_later_return_to_it() {
        const ARENA_MIB: usize = 64;
        let large = Layout::from_size_align(1 << 20, PAGE_BYTES).unwrap();
        let small = Layout::from_size_align(PAGE_BYTES, PAGE_BYTES).unwrap();
        if !are_available() || getrlimit(Resource::As).current.is_some() {
            return;
        }
        confine_to_buffers(ARENA_MIB << 20).unwrap();

        // SAFETY: the sizes are not zero, and each block is freed once, after its last use.
        unsafe {
            let heap = BUFFER_HEAP.load(Ordering::Acquire);
            let is_in_arena = |block: *mut u8| mimalloc::mi_heap_contains(heap, block.cast());

            let blocks = [(); 2 * ARENA_MIB].map(|()| Allocator.alloc_zeroed(large));
            assert!(blocks.iter().all(|block| !block.is_null()));
            assert!(is_in_arena(blocks[0]));
            assert!(!is_in_arena(blocks[ARENA_MIB]));
            for block in blocks {
                Allocator.dealloc(block, large);
            }

            let first_in_arena = (0..=BYPASSES_WHEN_FULL).position(|_| {
                let block = Allocator.alloc_zeroed(small);
                let has_returned = is_in_arena(block);
                Allocator.dealloc(block, small);
                has_returned
            });
            assert!(first_in_arena.is_some_and(|position| position > 0));
        }
    }

    #[test]
    fn only_anonymous_mappings_are_selected() {
        let maps = "1000-2000 r-xp 00000000 fe:00 4711     /usr/bin/hamster\n\
                    3000-5000 rw-p 00000000 00:00 0 \n\
                    6000-9000 ---p 00000000 00:00 0        [anon:mimalloc]\n\
                    a000-b000 rw-p 00000000 00:00 0        [stack]\n";

        let selected: Vec<_> = anonymous_mappings(maps).collect();
        assert_eq!(selected, [0x3000..0x5000, 0x6000..0x9000]);
    }
}
