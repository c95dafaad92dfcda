//! The programs under test: `kfs-server`, `kfs` and `kfs-mount`.
//!
//! Cargo does not build other packages' binaries for a test. So this package has the multi-call binary `kfs-programs`,
//! which selects one of the real `main` functions by `argv[0]`. It is never stale, uses the test profile, and is linked
//! only once.

use crate::run;
use anyhow::{Context, Result};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::OnceLock;

/// The programs' names.
pub const NAMES: [&str; 3] = ["kfs-server", "kfs", "kfs-mount"];

/// Runs the kfs program that `argv[0]` names. Returns `None` for any other name.
pub fn dispatch() -> Option<ExitCode> {
    let args: Vec<OsString> = std::env::args_os().collect();
    let name = Path::new(args.first()?).file_name()?.to_str()?.to_owned();
    match name.as_str() {
        "kfs-server" => Some(server::cli::main(args)),
        "kfs" | "kfs-mount" => Some(kfs_cli::main()),
        _ => None,
    }
}

/// A directory that contains the three programs.
#[derive(Clone, Debug)]
pub struct Programs {
    dir: PathBuf,
}

impl Programs {
    /// Puts `executable`, which must [`dispatch`], under the three names into the
    /// run's directory, where other users reach them too. `KFS_TEST_PROGRAMS=DIR` selects other programs instead.
    pub fn install(executable: &str) -> Result<Programs> {
        if let Some(dir) = std::env::var_os("KFS_TEST_PROGRAMS") {
            return Ok(Programs::at(std::path::absolute(dir)?));
        }
        static INSTALLED: OnceLock<PathBuf> = OnceLock::new();
        let dir = INSTALLED.get_or_init(|| run::root().join("bin"));
        if !dir.exists() {
            // Install with one atomic rename, because tests run concurrently.
            let new = tempfile::Builder::new()
                .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o755))
                .tempdir_in(run::root())?
                .keep();
            for name in NAMES {
                let path = new.join(name);
                let linked = match name {
                    // Hard links, so that each program's executable path has its own name.
                    "kfs-server" => {
                        std::fs::hard_link(executable, &path).or_else(|_| std::fs::copy(executable, &path).map(drop))
                    }
                    _ => std::fs::hard_link(new.join("kfs-server"), &path),
                };
                linked.with_context(|| format!("put {executable} at {path:?}"))?;
            }
            if std::fs::rename(&new, dir).is_err() {
                // Another test was quicker.
                std::fs::remove_dir_all(&new)?;
            }
        }
        Ok(Programs { dir: dir.clone() })
    }

    /// Programs that were built or installed elsewhere.
    pub fn at(dir: impl Into<PathBuf>) -> Programs {
        Programs { dir: dir.into() }
    }

    /// The directory to add to `PATH`.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn command(&self, name: &str) -> Command {
        assert!(NAMES.contains(&name), "{name} is no program of kfs");
        Command::new(self.dir.join(name))
    }
}
