//! Lets Kafka's threads end before the exit handlers of OpenSSL and Kerberos free the state that they use.
//!
//! The programs skip all handlers instead ([`kfs_base::exit`]), which a library must not do.

use std::ffi::c_int;
use std::sync::Once;

const MAX_WAIT_MS: c_int = 2000;

// SAFETY: this is the declaration in rdkafka.h. The function only reads counters and sleeps.
unsafe extern "C" {
    safe fn rd_kafka_wait_destroyed(timeout_ms: c_int) -> c_int;
}

/// Registers the exit handler once. Call this after creating a Kafka client, because the last handler registered runs
/// first.
pub fn register_handler() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // SAFETY: the handler is a plain function.
        unsafe { libc::atexit(wait_for_kafka) };
    });
}

extern "C" fn wait_for_kafka() {
    rd_kafka_wait_destroyed(MAX_WAIT_MS);
}
