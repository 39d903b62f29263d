//! The global allocator. It is mimalloc, which keeps freed buffers mapped. With the system allocator, every large
//! buffer would cause new page faults.
//!
//! This module replaces the `mimalloc` crate, which always calls mimalloc's functions for aligned blocks. Those
//! functions take twice as many instructions.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::c_long;

use libmimalloc_sys as mimalloc;

use super::{PAGE_BYTES, huge_pages};

/// mimalloc, for `#[global_allocator]`.
pub struct Allocator;

impl Allocator {
    /// Makes the allocator return free memory to the kernel after one second, in blocks of 64 KiB. By default, it waits
    /// four seconds, and keeps every 2 MiB block that is partly in use. The memory budget has no room for that.
    pub fn return_memory_promptly() {
        const BLOCK_KIB: c_long = 64;

        // SAFETY: the calls only store numbers, which mimalloc reads at each purge.
        unsafe {
            mimalloc::mi_option_set_default(mimalloc::mi_option_arena_purge_mult, 1);
            mimalloc::mi_option_set_default(mimalloc::mi_option_arena_purge_min_size, BLOCK_KIB);
        }
    }

    /// Makes the allocator return free ranges of 512 KiB or more immediately. This lowers the peak memory of a busy
    /// node by about 50 MiB, but a large upload takes up to 30 % more CPU time.
    pub fn return_large_ranges_at_once() {
        const RANGE_KIB: c_long = 512;

        let option = mimalloc::mi_option_arena_purge_immediate_size;
        // SAFETY: the call only stores a number, which mimalloc reads whenever a range becomes free.
        unsafe { mimalloc::mi_option_set_default(option, RANGE_KIB) };
    }
}

/// Whether every block from mimalloc already satisfies the alignment of `layout`. Its blocks consist of whole words.
fn is_word_aligned(layout: Layout) -> bool {
    layout.align() <= size_of::<usize>()
}

// SAFETY: mimalloc returns null or an unused block of the requested size and alignment, on any thread, and never
// unwinds.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: any size is allowed, and the alignment is a power of two.
        unsafe {
            if is_word_aligned(layout) {
                mimalloc::mi_malloc(layout.size()).cast()
            } else {
                mimalloc::mi_malloc_aligned(layout.size(), layout.align()).cast()
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // Only I/O buffers are aligned to a page.
        if layout.align() == PAGE_BYTES
            && let Some(block) = huge_pages::allocate_zeroed(layout)
        {
            return block.as_ptr();
        }

        // SAFETY: as for `alloc`.
        unsafe { mimalloc::mi_zalloc_aligned(layout.size(), layout.align()).cast() }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: the caller guarantees that the block came from this allocator.
        unsafe { mimalloc::mi_free(block.cast()) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the block came from this allocator.
        unsafe { mimalloc::mi_realloc_aligned(block.cast(), new_size, layout.align()).cast() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_of_every_size_have_their_alignment() {
        for alignment in [1, 8, 16, 64, 4096] {
            for size in 1..300 {
                let layout = Layout::from_size_align(size, alignment).unwrap();
                // SAFETY: the size is not zero, and each block is freed once.
                unsafe {
                    for block in [(); 4].map(|()| Allocator.alloc(layout)) {
                        assert!(!block.is_null() && block.addr().is_multiple_of(alignment));
                        Allocator.dealloc(block, layout);
                    }
                }
            }
        }
    }
}
