//! Page-aligned heap allocations, which the kernel can read and write with direct I/O.

#![allow(unsafe_code)]

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ptr::NonNull;

use super::PAGE_BYTES;

/// Page-aligned memory of a fixed length with one owner.
pub struct Memory {
    start: NonNull<u8>,
    layout: Layout,
}

// SAFETY: `Memory` owns its allocation, and any thread may use and free it.
unsafe impl Send for Memory {}
// SAFETY: `Memory` has no interior mutability. Its bytes change only through an exclusive borrow, or while the buffer
// that owns it is handed to the kernel.
unsafe impl Sync for Memory {}

impl Memory {
    /// Allocates `length` zeroed bytes. `length` must not be 0.
    pub fn zeroed(length: usize) -> Memory {
        assert!(length > 0, "the length must not be 0");
        let layout = Layout::from_size_align(length, PAGE_BYTES)
            .unwrap_or_else(|_| panic!("cannot allocate {length} bytes: the size is too large"));

        // SAFETY: the layout's size is not 0.
        let start = unsafe { alloc_zeroed(layout) };
        let start = NonNull::new(start).unwrap_or_else(|| handle_alloc_error(layout));
        Memory { start, layout }
    }

    /// Returns the length in bytes.
    pub fn length(&self) -> usize {
        self.layout.size()
    }

    /// Returns a pointer to the first byte.
    #[cfg(not(sim))]
    pub fn pointer(&self) -> *mut u8 {
        self.start.as_ptr()
    }

    /// Returns the memory as a slice.
    pub fn bytes(&self) -> &[u8] {
        // SAFETY: `length` bytes are allocated and initialised at `start`, and the slice has the lifetime of the borrow
        // of `self`.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.length()) }
    }

    /// Returns the memory as a mutable slice.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: as for `bytes`, and `self` is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.length()) }
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        // SAFETY: `start` was allocated with this layout and is freed once.
        unsafe { dealloc(self.start.as_ptr(), self.layout) };
    }
}
