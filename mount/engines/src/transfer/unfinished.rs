//! Remembers that a recursive transfer has created its target and has not finished.
//!
//! Repeating the command then continues in that directory, instead of creating a second copy inside it. The record is
//! a file in the state directory. It is written before the target is created, and then gets the target's identity, so
//! that it does not apply to a later directory of the same name.

use super::target::Sources;
use super::{Options, ResumeKey, TargetMode};
use crate::error::{self, Hint, Result};
use crate::job::{Node, Place};
use crate::report::Reporter;
use kfs_base::escape::shown;
use kfs_client::LossMark;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

const DIR: &str = "unfinished";
const LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// The default records nothing.
#[derive(Default)]
pub(super) struct Unfinished {
    file: Option<PathBuf>,
    /// With `-T`, a repeated command has the same target even without the record.
    is_exact: bool,
}

impl Unfinished {
    /// `scope` tells directions and accounts apart.
    pub fn of(scope: &str, local: &Path, remote: &OsStr, sources: Sources, options: Options<'_>) -> Unfinished {
        let is_irrelevant =
            options.target == TargetMode::Inside || options.dry_run && options.target == TargetMode::Exact;
        if sources != Sources::Dir || is_irrelevant {
            return Unfinished::default();
        }
        let [local, remote] = [std::path::absolute(local).unwrap_or_default(), Path::new("/").join(remote)]
            .map(|path| PathBuf::from_iter(path.components()).into_os_string());
        let key = ResumeKey::of(&[scope.as_bytes(), local.as_bytes(), remote.as_bytes()]);
        let file = kfs_client::state_dir().map(|state| state.join(DIR).join(key.to_string()));
        Unfinished { file, is_exact: options.target == TargetMode::Exact }
    }

    /// Whether an earlier run has created this directory. If so, tells the user.
    pub async fn resumes(&self, dir: &Node, target: &OsStr, reporter: &dyn Reporter) -> Result<bool> {
        let identity = &identity(dir);
        let is_empty = async {
            error::ok(match dir.entry() {
                Some(dir) => dir.tree.scan_up_to(dir.attr.ino, 1).await?.is_empty(),
                None => fs::read_dir(target).is_ok_and(|mut entries| entries.next().is_none()),
            })
        };
        match self.file.as_ref().filter(|file| !has_expired(file)).and_then(|file| fs::read(file).ok()) {
            Some(recorded) if recorded == identity.as_bytes() => {}
            // That run ended before its first file, so a directory with entries is not its own.
            Some(recorded) if recorded.is_empty() && is_empty.await? => self.identify(identity, reporter),
            _ => return Ok(false),
        }
        reporter.notice(format!("resuming the unfinished transfer to {}", shown(target)));
        Ok(true)
    }

    pub fn begin(&self, options: Options<'_>, reporter: &dyn Reporter) {
        if (options.update || options.delete || options.move_after.is_some()) && options.target == TargetMode::Auto {
            reporter.advise("creating the target".into(), &[Hint::NameExactTarget]);
        }
        // `identify` reports a failure.
        self.file.iter().for_each(|file| drop(write(file, "")));
    }

    pub fn identify(&self, identity: &str, reporter: &dyn Reporter) {
        if let Some(file) = &self.file
            && let Err(error) = write(file, identity)
            && !self.is_exact
        {
            let file = shown(file);
            reporter
                .advise(format!("cannot record this transfer's target in {file}: {error}"), &[Hint::NameExactTarget]);
        }
    }

    /// Ends the record once the transfer to `top` can no longer be lost.
    pub async fn complete(&self, top: Option<&Place>) {
        if let Some(Place::Remote(tree, _)) = top.filter(|_| self.file.as_ref().is_some_and(|file| file.exists())) {
            let client = tree.session.client();
            // The logout would wait for this, and the command can still be interrupted or fail until then.
            client.durability().wait_until_durable().await;
            if client.durability().check(LossMark::LOGIN).is_err() {
                return;
            }
        }
        self.end();
    }

    pub fn end(&self) {
        self.file.iter().for_each(|file| drop(fs::remove_file(file)));
    }
}

/// A local creation time tells a new directory from a deleted one with the same inode number.
pub(super) fn identity(dir: &Node) -> String {
    let (_, ino) = dir.identity();
    let Node::Local(meta) = dir else { return ino.to_string() };
    let created = meta.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    format!("{ino} {}", created.unwrap_or_default().as_nanos())
}

fn write(file: &Path, identity: &str) -> io::Result<()> {
    let dir = super::dir_of(file);
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    for entry in fs::read_dir(dir)?.flatten() {
        if has_expired(&entry.path()) {
            let _ = fs::remove_file(entry.path());
        }
    }
    let mut file = File::create(file)?;
    file.write_all(identity.as_bytes())?;
    file.sync_all()
}

fn has_expired(file: &Path) -> bool {
    file.metadata().is_ok_and(|meta| super::age_of(&meta) > LIFETIME)
}
