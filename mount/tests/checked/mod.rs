//! Whatever a test has done, what its server leaves behind is sound.

use server::disk::Disk;
use std::path::Path;
use std::time::{Duration, Instant};

/// For a server that has ended to let go of its files.
const WAIT: Duration = Duration::from_secs(30);

/// A temporary directory with a server's in it, `data`, which is checked before it goes. The server must have ended by then.
pub struct Checked(pub tempfile::TempDir);

impl Checked {
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Checked {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        let (data, since) = (self.path().join("data"), Instant::now());
        let check = move || {
            loop {
                match server::check::check(&data, None, &Disk::default()) {
                    Ok(report) => return report,
                    // One in this process lets go of its files only when its last task ends.
                    Err(error) => assert!(since.elapsed() < WAIT, "{error}"),
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        };
        // Outside of the test's runtime.
        let report = std::thread::spawn(check).join().expect("can be checked");
        assert_eq!(report.violations().told, Vec::<String>::new());
    }
}
