//! An allocator that erases small blocks when they are freed.
//!
//! rustls erases a secret when it drops it, but not when it moves it. Each step of a handshake moves the secrets
//! to a new block, and frees the old one. Without this allocator, they would stay there until the block is reused.

use std::alloc::{GlobalAlloc, Layout, System};

/// Larger blocks hold no keys, and erasing them would touch pages that were never used.
const MAX_ERASED_LEN: usize = 4096;

/// The system's allocator, which also erases freed blocks. Blocks that grow are not erased: keys have fixed sizes.
#[derive(Debug)]
pub struct ErasingAllocator;

#[expect(unsafe_code, reason = "the trait is unsafe")]
// SAFETY: Each method passes its arguments to `System` unchanged, and so keeps its guarantees.
unsafe impl GlobalAlloc for ErasingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: The caller meets the conditions of this method.
        unsafe { System.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: The caller meets the conditions of this method.
        unsafe { System.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: The caller meets the conditions of this method.
        unsafe { System.realloc(block, layout, new_size) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if layout.size() <= MAX_ERASED_LEN {
            // SAFETY: The block has this size, and its owner has given it up.
            unsafe { block.write_bytes(0, layout.size()) };
        }
        // Without `black_box`, the compiler would remove the writes to a block that is freed next.
        // SAFETY: The caller meets the conditions of this method.
        unsafe { System.dealloc(std::hint::black_box(block), layout) }
    }
}
