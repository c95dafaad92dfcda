//! Where all programs of kfs have their memory from.
//!
//! Content passes in buffers of half a megabyte. glibc's allocator maps each of them anew, and then a quarter of all time is the
//! kernel's, which clears pages; or, told to keep them, it never gives them back. jemalloc keeps what was freed for a while
//! (Evans, "A Scalable Concurrent malloc(3) Implementation for FreeBSD", 2006). librdkafka's and OpenSSL's memory comes from it
//! too. Huge pages would gain little speed and make an idle mount four times as large.
//!
//! It takes pages to be as large as on the machine that builds it, and does not start where they are larger. Whoever builds for
//! other ARM machines sets `JEMALLOC_SYS_WITH_LG_PAGE=16`.

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Freed memory is kept for up to 8 s. Packs and write buffers are freed in bursts, and with a shorter time the next ones
/// pay a page fault for every 4 KiB.
#[cfg(feature = "jemalloc")]
#[unsafe(export_name = "malloc_conf")] // SAFETY: jemalloc looks for this name, and for a pointer to a string that ends in 0.
static SETTINGS: &[u8; 20] = b"dirty_decay_ms:8000\0";

/// Has a thread give back what a program that is idle has freed: without it only who allocates looks what has lain for long
/// enough. For programs that run for months, once they do not fork any more.
pub fn give_back_when_idle() {
    #[cfg(feature = "jemalloc")]
    if let Err(error) = tikv_jemalloc_ctl::background_thread::write(true) {
        // It costs memory only.
        tracing::debug!("cannot enable the release of unused memory while idle: {error}");
    }
}
