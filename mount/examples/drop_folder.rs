//! Counts the lines of each file that arrives in a remote folder, and resumes after a restart.
//!
//! `drop_folder INBOX OUTBOX` writes the count for `INBOX/NAME` to `OUTBOX/lines/NAME`. It saves `OUTBOX/cursor` only
//! after the result, so a crash can repeat a file but never skip one.

use mount::{Access, ChangeKind, ErrorKind, Kfs};
use std::ffi::OsStr;
use std::io::BufRead;
use std::path::{Path, PathBuf};
use std::time::Duration;

const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The cursor of a quiet folder would expire unless it is saved again.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_secs(3600);

struct Job {
    kfs: Kfs,
    inbox: PathBuf,
    results: PathBuf,
    cursor_file: PathBuf,
}

pub fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args = Vec::from_iter(std::env::args_os().skip(1).map(|arg| Path::new("/").join(arg)));
    let (inbox, outbox) = match &args[..] {
        [inbox, outbox] if !inbox.starts_with(outbox) => (inbox.clone(), outbox),
        _ => return Err("usage: drop_folder INBOX OUTBOX, with remote paths and INBOX outside OUTBOX".into()),
    };
    let kfs = Kfs::connect(&Access::default())?;
    let job = Job { kfs, inbox, results: outbox.join("lines"), cursor_file: outbox.join("cursor") };
    job.kfs.create_dir_all(&job.inbox)?;
    job.kfs.create_dir_all(&job.results)?;
    while let Err(error) = job.run() {
        match error.kind() {
            ErrorKind::Expired => job.kfs.remove(&job.cursor_file)?,
            ErrorKind::Unavailable | ErrorKind::Changed => std::thread::sleep(RETRY_DELAY),
            _ => return Err(error.to_string().into()),
        }
        eprintln!("starting again: {error}");
    }
    Ok(())
}

impl Job {
    fn run(&self) -> mount::Result<()> {
        let since = match self.kfs.read(&self.cursor_file) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            text => String::from_utf8_lossy(&text?).parse().ok(),
        };
        // Watch first, so that no file can arrive unseen during the scan.
        let mut watcher = self.kfs.watch_closed(&self.inbox, since)?;
        if since.is_none() {
            self.scan()?;
            self.kfs.write(&self.cursor_file, watcher.cursor().to_string())?;
        }
        loop {
            if let Some(event) = watcher.recv_timeout(IDLE_SAVE_INTERVAL)? {
                match event.path.file_name() {
                    _ if event.kind == ChangeKind::Rescan => self.scan()?,
                    Some(name) if event.path == self.inbox.join(name) => self.process(name)?,
                    _ => continue,
                }
            }
            self.kfs.write(&self.cursor_file, watcher.cursor().to_string())?;
        }
    }

    /// This can meet a file that is still being written. Its event then corrects the result.
    fn scan(&self) -> mount::Result<()> {
        self.kfs.list(&self.inbox)?.iter().try_for_each(|entry| self.process(&entry.name))
    }

    fn process(&self, name: &OsStr) -> mount::Result<()> {
        const NO_FILE: [ErrorKind; 3] = [ErrorKind::NotFound, ErrorKind::IsADirectory, ErrorKind::InvalidInput];
        let lines = match self.count_lines(name) {
            Err(error) if NO_FILE.contains(&error.kind()) => return Ok(()),
            // One damaged file must not block the later ones.
            Err(error) if error.kind() == ErrorKind::Unreadable => {
                eprintln!("skipped: {error}");
                return Ok(());
            }
            lines => lines?,
        };
        self.kfs.write(self.results.join(name), format!("{lines}\n"))?;
        println!("{name:?}: {lines}");
        Ok(())
    }

    fn count_lines(&self, name: &OsStr) -> mount::Result<u64> {
        let (mut file, mut lines) = (self.kfs.open(self.inbox.join(name))?, 0);
        while file.skip_until(b'\n')? > 0 {
            lines += 1;
        }
        Ok(lines)
    }
}
