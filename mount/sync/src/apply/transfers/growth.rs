//! Keeps a file that never stops growing from keeping sync busy.

use crate::model::{Busy, RelPath};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Each transfer reads the whole file, so the pause after it is a second for this many bytes.
const BYTES_PER_PAUSE_SECOND: u64 = 32 << 20;
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(300);
/// After this many transfers, `--once` takes a file only when its size has settled.
const MAX_TRANSFERS: u32 = 2;
const SETTLE_TIME: Duration = Duration::from_secs(1);

pub struct Growth {
    once: bool,
    files: BTreeMap<RelPath, Grown>,
}

struct Grown {
    transfers: u32,
    size: u64,
    seen: Instant,
}

impl Growth {
    pub fn new(once: bool) -> Growth {
        Growth { once, files: BTreeMap::new() }
    }

    /// Notes the transfer of a file that had grown.
    pub fn record(&mut self, path: &RelPath, size: u64, now: Instant) {
        let transfers = self.files.get(path).map_or(1, |file| file.transfers.saturating_add(1));
        self.files.insert(path.clone(), Grown { transfers, size, seen: now });
    }

    /// How long a background transfer of the file should wait.
    pub fn admit(&mut self, path: &RelPath, size: u64, now: Instant) -> Result<Duration, Busy> {
        let Some(file) = self.files.get_mut(path) else { return Ok(Duration::ZERO) };
        if !self.once {
            return Ok(file.pause_end().saturating_duration_since(now));
        }
        if size != file.size {
            (file.size, file.seen) = (size, now);
        }
        if file.transfers < MAX_TRANSFERS || now >= file.seen + SETTLE_TIME {
            Ok(Duration::ZERO)
        } else {
            Err(Busy::Changed)
        }
    }

    pub fn expire(&mut self, now: Instant) {
        self.files.retain(|_, file| self.once || file.pause_end() > now);
    }
}

impl Grown {
    fn pause_end(&self) -> Instant {
        self.seen + Duration::from_secs(self.size / BYTES_PER_PAUSE_SECOND).clamp(MIN_PAUSE, MAX_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_growing_file_is_paced_and_does_not_keep_once_running() {
        let (path, now) = (&RelPath::new(b"log"), Instant::now());
        let [mut live, mut once] = [false, true].map(Growth::new);
        live.record(path, 1 << 30, now);
        assert_eq!(live.admit(path, 2 << 30, now + MIN_PAUSE).unwrap().as_secs(), 30);
        for size in [1, 2] {
            assert!(once.admit(path, size, now).unwrap().is_zero());
            once.record(path, size, now);
        }
        assert!(once.admit(path, 3, now + SETTLE_TIME).is_err());
        assert!(once.admit(path, 3, now + 2 * SETTLE_TIME).is_ok());
    }
}
