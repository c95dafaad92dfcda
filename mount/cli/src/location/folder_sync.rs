//! Lets a command, which acts on the server, wait for the sync of the folder that it runs in.

use super::{Origin, from_root};
use kfs_base::escape::shown;
use kfs_engines::error::{Result, bail, ensure};
use kfs_engines::report::Reporter;
use kfs_sync::status::commands;
use kfs_sync::status::lag::Lag;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

const NOTICE_AFTER: Duration = Duration::from_secs(2);

/// Waits for the sync of the folder that a command runs in. The methods take remote paths, and ignore those that do not
/// overlap the folder.
#[derive(Default)]
pub struct FolderSync {
    dir: PathBuf,
    /// `None` outside a synced folder.
    remote_root: Option<PathBuf>,
    /// Sync is stopped, but has nothing to send for the command's paths.
    has_sent_all: bool,
}

impl FolderSync {
    pub const TIMEOUT: Duration = Duration::from_secs(30);

    pub(super) fn of(origin: Option<&Origin>) -> FolderSync {
        let Some(Origin::Folder { dir, pairing }) = origin else { return FolderSync::default() };
        FolderSync { dir: dir.clone(), remote_root: Some(from_root(&pairing.remote)), has_sent_all: false }
    }

    pub fn is_in_folder(&self) -> bool {
        self.remote_root.is_some()
    }

    /// The folder, if no sync is running there.
    pub fn stopped_folder(&self) -> Option<PathBuf> {
        (self.is_in_folder() && !kfs_sync::status::is_running(&self.dir)).then(|| self.dir.clone())
    }

    pub fn having_sent_all(self, has_sent_all: bool) -> FolderSync {
        FolderSync { has_sent_all, ..self }
    }

    /// Like [`Self::before_reading`], but fails unless the server lacks only what sync leaves out on purpose.
    pub async fn before_snapshot(&self, paths: &[OsString], reporter: &dyn Reporter) -> Result<()> {
        match self.wait(paths, reporter).await? {
            lag @ (None | Some(Lag::Omitted { .. } | Lag::Unknown)) => self.warn(lag, reporter),
            Some(lag) => bail!("no snapshot was created, because it would lack changes: {}", lag.describe(&self.dir)),
        }
        Ok(())
    }

    /// Waits until the server has the folder's changes, or warns.
    pub async fn before_reading(&self, paths: &[OsString], reporter: &dyn Reporter) -> Result<()> {
        self.warn(self.wait(paths, reporter).await?, reporter);
        Ok(())
    }

    /// Like [`Self::before_reading`], but fails if sync is still busy with `paths`, because a late upload could undo
    /// the restore.
    pub async fn before_replacing(&self, paths: &[OsString], reporter: &dyn Reporter) -> Result<()> {
        let lag = self.wait(paths, reporter).await?;
        ensure!(lag != Some(Lag::Busy), "nothing was restored: {}, or stop it", Lag::Busy.describe(&self.dir));
        self.warn(lag, reporter);
        Ok(())
    }

    /// Returns whether the folder has the restored paths now. Fails if sync is stuck there.
    pub async fn after_restoring(&self, paths: &[OsString], reporter: &dyn Reporter) -> Result<bool> {
        // The status does not list ignored and unselected paths.
        let missing = || self.local(paths).into_iter().find(|path| self.dir.join(path).symlink_metadata().is_err());
        let lag =
            self.wait(paths, reporter).await?.or_else(|| missing().map(|path| Lag::Omitted { path: shown(path) }));
        let Some(lag) = lag else { return Ok(true) };
        let message = format!("the folder may lack what was restored: {}", lag.describe(&self.dir));
        ensure!(!lag.is_stuck(), message);
        // The wait before the restore has warned of a stopped sync.
        if !matches!(lag, Lag::Stopped { .. }) {
            reporter.notice(format!("warning: {message}"));
        }
        Ok(false)
    }

    fn warn(&self, lag: Option<Lag>, reporter: &dyn Reporter) {
        if let Some(cause) = lag.map(|lag| lag.describe(&self.dir)) {
            reporter.notice(format!("warning: this command acts on the server, which may lack local changes: {cause}"));
        }
    }

    async fn wait(&self, paths: &[OsString], reporter: &dyn Reporter) -> Result<Option<Lag>> {
        let (dir, paths) = (self.dir.clone(), self.local(paths));
        if paths.is_empty() {
            return Ok(None);
        }
        if self.has_sent_all {
            return Ok(Lag::of_last_run(&dir, &paths));
        }
        let mut waiting = tokio::task::spawn_blocking(move || commands::wait(&dir, &paths, Self::TIMEOUT));
        if let Ok(lag) = tokio::time::timeout(NOTICE_AFTER, &mut waiting).await {
            return Ok(lag?);
        }
        reporter.notice(format!("waiting up to {} s for the sync of {}", Self::TIMEOUT.as_secs(), shown(&self.dir)));
        Ok(waiting.await?)
    }

    /// Makes remote paths relative to the folder. An ancestor of the folder becomes the empty path: the whole folder.
    pub fn local(&self, paths: &[OsString]) -> Vec<PathBuf> {
        let local = |path: PathBuf| {
            let root = self.remote_root.as_ref()?;
            path.strip_prefix(root).ok().map(PathBuf::from).or_else(|| root.starts_with(&path).then(PathBuf::new))
        };
        paths.iter().map(from_root).filter_map(local).collect()
    }
}
