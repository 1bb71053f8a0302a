//! Tunes glibc's allocator, and asks for huge pages.

use std::mem::MaybeUninit;

/// Blocks from this size on get their own mapping, which returns to the kernel when they are freed.
#[cfg(target_env = "gnu")]
const MMAP_THRESHOLD: libc::c_int = 512 * 1024;

/// Makes glibc's allocator use one heap for all threads, and return large blocks to the kernel. Call it
/// before threads start.
///
/// By default, each thread keeps the memory that it has freed. A task that reads a long list from Kubernetes
/// moves between the runtime's threads, so the heap of each would grow and stay large.
pub fn share_heap_between_threads() {
    #[cfg(target_env = "gnu")]
    for (parameter, value) in [(libc::M_ARENA_MAX, 1), (libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD)] {
        // SAFETY: the call has no pointers, and changes only where later blocks come from. If it fails, the
        // default stays.
        unsafe { libc::mallopt(parameter, value) };
    }
}

/// Makes glibc's allocator return all free pages to the kernel. By itself, it returns only those at the end
/// of the heap.
pub fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call has no pointers, and changes no block that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Asks the kernel to use huge pages for memory that is not written yet. That saves page faults and misses of
/// the TLB.
pub fn prefer_huge_pages<T>(memory: &mut [MaybeUninit<T>]) {
    /// The size of a transparent huge page on machines with pages of 4 KiB.
    const HUGE_PAGE: usize = 2 * 1024 * 1024;
    let start = memory.as_mut_ptr().cast::<u8>();
    let len = size_of_val(memory);
    let skipped = start.align_offset(HUGE_PAGE);
    if skipped < len {
        // SAFETY: the advice changes no content. If it fails, the pages stay small.
        unsafe { libc::madvise(start.wrapping_add(skipped).cast(), len - skipped, libc::MADV_HUGEPAGE) };
    }
}
