//! Shows progress on stderr: a bar on a terminal, and otherwise an occasional line.

use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use kfs_base::errln;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const LINE_INTERVAL_S: u64 = 10;

pub(crate) struct Progress {
    bar: ProgressBar,
    /// The number of the interval in which the last line was printed.
    printed: AtomicU64,
}

impl Progress {
    pub fn new() -> Progress {
        Progress { bar: ProgressBar::no_length(), printed: AtomicU64::new(0) }
    }

    pub fn start(&self, step: &'static str, total_bytes: Option<u64>) {
        self.show("{spinner} {msg} {elapsed}");
        self.bar.reset();
        self.bar.set_message(step);
        match total_bytes {
            Some(total) => self.bar.set_length(total),
            None => self.bar.unset_length(),
        }
        self.printed.store(0, Ordering::Relaxed);
        if !self.bar.is_hidden() {
            self.bar.enable_steady_tick(Duration::from_millis(200));
        }
    }

    pub fn add(&self, bytes: u64) {
        self.set(self.bar.position() + bytes);
    }

    pub fn set(&self, bytes: u64) {
        // Some steps never report bytes.
        if self.bar.position() == 0 {
            self.show(match self.bar.length() {
                Some(_) => "{spinner} {msg} {wide_bar} {bytes} of {total_bytes}, {eta} left",
                None => "{spinner} {msg} {elapsed}, {bytes} at {bytes_per_sec}",
            });
        }
        self.bar.set_position(bytes);
        let interval = self.bar.elapsed().as_secs() / LINE_INTERVAL_S;
        if self.bar.is_hidden() && self.printed.swap(interval, Ordering::Relaxed) < interval {
            errln!("{}: {}", self.bar.message(), HumanBytes(bytes));
        }
    }

    pub fn finish(&self) {
        self.bar.finish_and_clear();
    }

    fn show(&self, template: &str) {
        self.bar.set_style(ProgressStyle::with_template(template).expect("the template is valid"));
    }
}
