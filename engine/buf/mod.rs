//! Aligned buffers for direct I/O, pooled per core.
//!
//! A [`Buf`] of up to 1 MiB returns to the core's pool when it is dropped. The pool has one size class for each number
//! of pages, so in steady state no memory is allocated and no page faults occur. The pool has its own size limit. The
//! memory that requests use is limited by the memory budget ([`crate::budget`]).

mod allocator;
pub mod huge_pages;
mod memory;
mod striped;

use std::cell::{Cell, RefCell};
use std::ops::{Deref, DerefMut};

pub use allocator::Allocator;
use memory::Memory;
pub use striped::StripedBuf;

use crate::limits::BUFFER_POOL_BYTES;

/// Every capacity is a multiple of this.
const PAGE_BYTES: usize = 4096;
/// The largest capacity that is pooled, in bytes.
const MAX_POOLED_BYTES: usize = 1 << 20;
const CLASSES: usize = MAX_POOLED_BYTES / PAGE_BYTES + 1;

struct Pool {
    /// Free buffers by their number of pages.
    free: RefCell<[Vec<Memory>; CLASSES]>,
    free_bytes: Cell<usize>,
    /// The maximum amount of free memory that the pool keeps, in bytes.
    limit: Cell<usize>,
}

thread_local! {
    static POOL: Pool = const {
        Pool {
            free: RefCell::new([const { Vec::new() }; CLASSES]),
            free_bytes: Cell::new(0),
            limit: Cell::new(BUFFER_POOL_BYTES),
        }
    };
}

/// Sets the maximum amount of free memory that this core's pool keeps, in bytes.
pub(crate) fn limit_pool(bytes: usize) {
    POOL.with(|pool| pool.limit.set(bytes));
}

/// A fixed-capacity buffer aligned to 4096 bytes. Its memory goes to the pool of the core that drops it.
pub struct Buf {
    /// `None` in a buffer without memory.
    memory: Option<Memory>,
    len: usize,
}

/// Returns the size class of a capacity, if buffers of that capacity are pooled.
fn class_of(capacity: usize) -> Option<usize> {
    (capacity > 0 && capacity <= MAX_POOLED_BYTES && capacity.is_multiple_of(PAGE_BYTES))
        .then_some(capacity / PAGE_BYTES)
}

/// Takes `capacity` bytes, a multiple of the page size, from the pool, or allocates them.
fn allocate(capacity: usize) -> Memory {
    let pooled = class_of(capacity).and_then(|class| {
        POOL.with(|pool| {
            let buffer = pool.free.borrow_mut()[class].pop()?;
            pool.free_bytes.set(pool.free_bytes.get() - capacity);
            Some(buffer)
        })
    });
    pooled.unwrap_or_else(|| Memory::zeroed(capacity))
}

impl Buf {
    /// Creates an empty buffer for at least `capacity` bytes. Its memory has arbitrary contents until written.
    pub fn with_capacity(capacity: usize) -> Buf {
        let capacity = capacity.max(1).next_multiple_of(PAGE_BYTES);
        Buf {
            memory: Some(allocate(capacity)),
            len: 0,
        }
    }

    /// Creates a buffer without memory.
    pub fn empty() -> Buf {
        Buf {
            memory: None,
            len: 0,
        }
    }

    /// Returns the capacity in bytes.
    pub fn capacity(&self) -> usize {
        self.memory.as_ref().map_or(0, Memory::length)
    }

    /// Returns a pointer to the whole capacity, for the kernel. The memory does not move while the buffer lives.
    #[cfg(not(sim))]
    pub(crate) fn as_raw_ptr(&self) -> *mut u8 {
        self.memory
            .as_ref()
            .map_or(std::ptr::null_mut(), Memory::pointer)
    }

    /// Sets the length. If the buffer grows, the new bytes have arbitrary contents.
    ///
    /// # Panics
    /// If `len` exceeds the capacity.
    pub fn set_len(&mut self, len: usize) {
        assert!(
            len <= self.capacity(),
            "length {len} exceeds the buffer's capacity of {}",
            self.capacity()
        );
        self.len = len;
    }

    /// Appends `bytes`.
    ///
    /// # Panics
    /// If `bytes` do not fit.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        let start = self.len;
        self.set_len(start + bytes.len());
        self[start..].copy_from_slice(bytes);
    }

    /// Moves the bytes from `at` onwards into a new buffer.
    ///
    /// # Panics
    /// If `at` exceeds the length.
    pub fn split_off(&mut self, at: usize) -> Buf {
        let mut rest = Buf::with_capacity(self.len() - at);
        rest.extend_from_slice(&self[at..]);
        self.set_len(at);
        rest
    }

    /// Pads with zeros to the next multiple of `align`.
    pub fn pad_to(&mut self, align: usize) {
        let start = self.len;
        self.set_len(start.next_multiple_of(align));
        self[start..].fill(0);
    }
}

/// Returns memory to this core's pool if its size is pooled.
fn recycle(memory: Memory) {
    let capacity = memory.length();
    let Some(class) = class_of(capacity) else {
        return;
    };

    // If the thread is exiting, its pool may be gone. The memory is then simply freed.
    let _ = POOL.try_with(|pool| {
        let mut free = pool.free.borrow_mut();
        free[class].push(memory);

        let mut free_bytes = pool.free_bytes.get() + capacity;
        while free_bytes > pool.limit.get() {
            // Evict from the class with the most free memory, whose size may no longer be in demand.
            let fullest = (0..CLASSES).max_by_key(|class| class * free[*class].len());
            match fullest.and_then(|class| free[class].pop()) {
                Some(evicted) => free_bytes -= evicted.length(),
                None => free_bytes = 0,
            }
        }
        pool.free_bytes.set(free_bytes);
    });
}

impl Default for Buf {
    /// Creates a buffer without memory.
    fn default() -> Buf {
        Buf::empty()
    }
}

impl Clone for Buf {
    fn clone(&self) -> Buf {
        let mut copy = Buf::with_capacity(self.len);
        copy.extend_from_slice(self);
        copy
    }
}

impl Drop for Buf {
    fn drop(&mut self) {
        if let Some(memory) = self.memory.take() {
            recycle(memory);
        }
    }
}

impl Deref for Buf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.memory
            .as_ref()
            .map_or(&[], |memory| &memory.bytes()[..self.len])
    }
}

impl DerefMut for Buf {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.memory
            .as_mut()
            .map_or(&mut [], |memory| &mut memory.bytes_mut()[..self.len])
    }
}

impl std::fmt::Debug for Buf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Buf({} of {} bytes)", self.len, self.capacity())
    }
}

/// Whether all bytes are zero.
pub fn is_zero(bytes: &[u8]) -> bool {
    // Comparing slices calls memcmp, which is fast in an unoptimised build too.
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes
        .chunks(ZEROS.len())
        .all(|chunk| chunk == &ZEROS[..chunk.len()])
}
