//! Tells a command which remote directory belongs to a directory of a synced folder.

use crate::model::{Node, RelPath, STATE_DIR, STATE_FILE};
use crate::state::State;
use crate::status;
use kfs_engines::error::Result;
use proto::Ino;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub enum Counterpart {
    /// The remote directory of the same path, if there is one.
    SamePath,
    /// Sync is stopped, and this directory had the same path at its last run.
    Recorded(Ino),
    /// Sync has not caught up with a change of this path.
    Unknown,
}

impl Counterpart {
    /// `dir` is relative to `folder`. Gives a running sync time to catch up.
    pub async fn of(folder: &Path, dir: &Path) -> Result<Counterpart> {
        let (path, started) = (RelPath::new(dir.as_os_str().as_bytes()), Instant::now());
        while let Some(is_behind) = status::is_behind(folder, &path) {
            if !is_behind || started.elapsed() >= CATCH_UP_TIMEOUT {
                return Ok(if is_behind { Counterpart::Unknown } else { Counterpart::SamePath });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut state = State::open(Some(folder.join(STATE_DIR).join(STATE_FILE)).filter(|file| file.exists()))?;
        if state.meta().root.is_none() {
            return Ok(Counterpart::Unknown);
        }
        let Some(base) = state.snapshot()?.get(&path)? else { return Ok(Counterpart::SamePath) };
        let is_same = base.nodes.local.id == Node::local(&folder.join(dir).symlink_metadata()?).id;
        Ok(if is_same { Counterpart::Recorded(Ino(base.nodes.remote.id.ino)) } else { Counterpart::Unknown })
    }
}
