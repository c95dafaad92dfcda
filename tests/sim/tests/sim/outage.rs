//! Mounts that sleep or lose their connection.

mod calls;
mod failed_writes;
mod locks;
mod quota;
mod reads;
mod saves;

use bytes::Bytes;
use kfs_client::{WaitLimit, set_aside};
use kfs_fs::error::FsError;
use kfs_fs::{Caller, CreateHow, ROOT};
use kfs_sim::{Mount, Script};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const USER: Caller = Caller { uid: 1000, gid: 1000, umask: 0 };
/// Sessions expire after 60 s. The simulator keeps their locks for 40 s more, in place of 24 hours.
const LONG_OUTAGE: Duration = Duration::from_secs(75);

fn wait_limit() -> WaitLimit {
    WaitLimit::within(Duration::from_secs(120))
}

fn with_laptop(test: impl AsyncFnOnce(&Script, Mount)) {
    Script::run(async |script| test(script, script.mount(0, |_| ()).await).await);
}

/// An open file.
struct File<'a> {
    mount: &'a Mount,
    handle: u64,
}

impl<'a> File<'a> {
    /// The file contains "old".
    async fn create(mount: &'a Mount, dir: u64, name: &str) -> File<'a> {
        let created =
            mount.fs.files().create(USER, dir, name.as_bytes(), 0o644, CreateHow::default(), &wait_limit()).await;
        let file = File { mount, handle: created.expect("creates").1.handle };
        file.save("old").await.expect("writes");
        file
    }

    async fn open(mount: &'a Mount, name: &str) -> File<'a> {
        let stat = mount.fs.names().lookup(ROOT, name.as_bytes(), &wait_limit()).await.expect("the file exists");
        File { mount, handle: mount.fs.files().open(stat.ino, false, &wait_limit()).await.expect("opens").handle }
    }

    async fn write(&self, text: &str) -> Result<(), FsError> {
        self.mount.fs.files().write(self.handle, 0, text.as_bytes(), &wait_limit()).await.map(drop)
    }

    async fn save(&self, text: &str) -> Result<(), FsError> {
        self.write(text).await?;
        self.mount.fs.files().fsync(self.handle, &wait_limit()).await?;
        self.mount.fs.flusher().sync_all(LONG_OUTAGE).await
    }

    async fn read(&self) -> Result<Bytes, FsError> {
        self.mount.fs.files().read(self.handle, 0, 100, &wait_limit()).await
    }
}
