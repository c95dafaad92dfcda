//! The memory allocator of all kfs programs.
//!
//! Content passes through buffers of 512 KiB. glibc either maps each buffer afresh, so that the kernel spends a quarter
//! of all CPU time zeroing pages, or is tuned to keep them and then never releases them. jemalloc keeps freed memory
//! for a limited time (Evans, "A Scalable Concurrent malloc(3) Implementation for FreeBSD", 2006). librdkafka and
//! OpenSSL allocate from it too. Huge pages would gain little speed and make an idle mount four times as large.
//!
//! jemalloc fails to start with larger pages than it was built for. The bundled one allows 64 KiB on 64-bit Arm. A
//! system library, which `packaging/install` prefers, has the limit that its distribution chose.

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Freed memory is kept for up to 8 s. Packs and write buffers are freed in bursts, and with a shorter time the next ones
/// pay a page fault for every 4 KiB.
#[cfg(feature = "jemalloc")]
#[unsafe(export_name = "malloc_conf")] // SAFETY: jemalloc looks for this name, and for a pointer to a string that ends in 0.
static SETTINGS: &[u8; 20] = b"dirty_decay_ms:8000\0";

/// Starts a background thread that returns freed memory to the kernel. Without it, jemalloc does that only during
/// allocations. Long-running programs call this after their last fork.
pub fn give_back_when_idle() {
    #[cfg(feature = "jemalloc")]
    if let Err(error) = tikv_jemalloc_ctl::background_thread::write(true) {
        // The program still works, but keeps more memory.
        tracing::debug!("cannot enable the release of unused memory while idle: {error}");
    }
}
