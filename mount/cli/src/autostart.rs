//! `kfs autostart`: prepares a mount at boot or a sync at login, or removes one.

pub(super) mod fstab;
mod user_unit;

pub(super) use fstab::boot_mounts;

use kfs_engines::error::{Context, Result, ensure};
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Mount DIR now and at every boot, through /etc/fstab. Run it with sudo.
    Mount {
        /// The mountpoint. It is created if it is missing.
        dir: PathBuf,
        /// Further mount options, such as cache_dir=/var/cache/kfs [default: those of the last run for DIR].
        #[arg(short = 'o', long, value_name = "OPTIONS")]
        options: Option<String>,
        /// Use the saved login of this kfs user [default: that of the last run for DIR, or else the most recent one].
        #[arg(long)]
        user: Option<String>,
        /// Unmount DIR, and remove its line and its copy of the login.
        #[arg(long, conflicts_with_all = ["options", "user"])]
        remove: bool,
    },
    /// Sync DIR now and at every login, through a systemd user unit.
    Sync {
        /// The local folder.
        dir: PathBuf,
        /// First pair DIR with this remote directory, as `kfs sync --init` does.
        #[arg(long, value_name = "REMOTE")]
        init: Option<OsString>,
        /// Confirm that --init pairs a synced folder with another remote directory.
        #[arg(short, long, requires = "init")]
        yes: bool,
        /// Stop the sync, and remove its unit. The folder stays paired.
        #[arg(long, conflicts_with = "init")]
        remove: bool,
    },
}

pub(super) fn run(command: &Command) -> Result<()> {
    match command {
        Command::Mount { dir, remove: true, .. } => fstab::remove(dir),
        Command::Mount { dir, options, user, .. } => fstab::add(dir, options.as_deref(), user.clone()),
        Command::Sync { dir, remove: true, .. } => user_unit::remove(dir),
        Command::Sync { dir, init, yes, .. } => user_unit::add(dir, init.clone(), *yes),
    }
}

/// Returns the program's output. Its errors go to stderr.
fn call(command: &mut std::process::Command) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stderr(Stdio::inherit()).output().with_context(|| format!("cannot run {program}"))?;
    ensure!(output.status.success(), "{program} has failed");
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}
