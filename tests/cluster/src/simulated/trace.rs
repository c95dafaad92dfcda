//! The virtual date, and the record of what happens in this thread's run.

use blake3::{Hash, hash};
use std::cell::RefCell;
use std::fmt::Display;
use std::time::Duration;
use tokio::time::Instant;

thread_local! {
    static START: Instant = Instant::now();
    static TRACE: RefCell<Trace> = RefCell::default();
}

/// When each run starts, in milliseconds since 1970.
pub const START_MS: i64 = 1_600_000_000_000;

#[derive(Default, PartialEq)]
pub struct Trace {
    pub lines: Vec<String>,
    /// Covers the bytes and the time of each record in the log.
    records: Option<Hash>,
}

pub fn now_ms() -> i64 {
    START_MS + START.with(Instant::elapsed).as_millis() as i64
}

pub async fn sleep_ms(ms: i64) {
    if ms > 0 {
        tokio::time::sleep(Duration::from_millis(ms as u64)).await;
    }
}

pub fn note(line: impl Display) {
    TRACE.with_borrow_mut(|trace| trace.lines.push(format!("{:>7} {line}", now_ms() - START_MS)));
}

pub fn note_record(value: &[u8]) {
    TRACE.with_borrow_mut(|trace| {
        let earlier = trace.records.unwrap_or_else(|| hash(b""));
        trace.records =
            Some(hash(&[&earlier.as_bytes()[..], &now_ms().to_le_bytes()[..], &hash(value).as_bytes()[..]].concat()));
    });
}

pub fn take() -> Trace {
    TRACE.take()
}
