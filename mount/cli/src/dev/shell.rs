//! Connects other shells to `kfs dev`: a file to source, and commands to paste.
//!
//! All files are in the data directory. The user's own configuration and saved logins are neither read nor changed.

use super::data::DataDir;
use kfs_base::escape::quoted;
use kfs_engines::error::{Context, Result};
use std::path::Path;

pub(super) struct Shell<'a> {
    pub data: &'a DataDir,
    /// The mountpoint.
    pub dir: &'a Path,
    pub brokers: &'a str,
    pub user: String,
    pub guest: String,
}

impl Shell<'_> {
    /// Writes the program links, the configurations and the script `env`. Only the configurations have the broker's
    /// port, so a shell that has sourced `env` still works after a restart.
    pub fn write_files(&self) -> Result<()> {
        self.data.link_program("kfs")?;
        self.data.link_program("kfs-mount")?;
        let dir = self.data.shell();
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let write = |name: &str, text: String| {
            let path = dir.join(name);
            std::fs::write(&path, text)
                .with_context(|| format!("cannot write {}", path.display()))
                .map(|()| quoted(&path))
        };
        let config = |credential: &Path| {
            let name = credential.file_name().unwrap_or_default().display();
            format!("brokers = '{}'\ncredential = '../{name}'\n", self.brokers)
        };
        let own = write("user.toml", config(&self.data.credential()))?;
        let guest = write("guest.toml", config(&self.data.guest_credential()))?;
        let (bin, user) = (quoted(self.data.bin()), quoted(&self.user));
        let script = format!(
            "# Source this file to use `kfs dev` from a shell. Each start rewrites it.
unset KFS_BROKERS KFS_USER KFS_PASSWORD_FILE
export PATH={bin}:\"$PATH\"
export KFS_CONFIG={own}
export KFS_DEV_USER={user}
export KFS_DEV_GUEST={guest}
"
        );
        write("env", script).map(drop)
    }

    pub fn source(&self) -> String {
        format!("{}@{}", self.user, self.brokers)
    }

    /// The startup message. Scripts may parse the text, so only a terminal gets the short commands.
    pub fn greeting(&self, is_terminal: bool) -> String {
        format!(
            "kfs dev: {} is mounted on {}
Files and keys are kept in {}; the embedded broker's log is in memory, so use this for evaluation only.

{}

Ctrl-C stops this mount and its server; unmount any second mount first. The files are kept for the next run.",
            self.source(),
            self.dir.display(),
            self.data.dir().display(),
            if is_terminal { self.short_commands() } else { self.standalone_commands() },
        )
    }

    fn short_commands(&self) -> String {
        let Shell { user, guest, .. } = self;
        let (env, dir) = (from_home(&self.data.shell().join("env")), from_home(self.dir));
        format!(
            "In another shell:
  . {env} && cd {dir}
Undelete a file:
  mkdir -p team && echo hello > team/note && rm team/note
  kfs undelete team/note
Share the folder, and read it as the second user:
  kfs share team {guest} --rw
  kfs get --config \"$KFS_DEV_GUEST\" /Shared/{user}/team/note -
Sync it with an ordinary folder:
  kfs sync ~/kfs-copy --init /team --once
Mount a second time:
  mkdir -p ~/kfs-second && kfs-mount ~/kfs-second"
        )
    }

    fn standalone_commands(&self) -> String {
        let Shell { data, brokers, user, guest, .. } = self;
        let [kfs, kfs_mount] = ["kfs", "kfs-mount"].map(|name| quoted(data.bin().join(name)));
        let [credential, guest_credential] = [data.credential(), data.guest_credential()].map(quoted);
        let (source, env) = (self.source(), quoted(data.shell().join("env")));
        let (dir, second) = (quoted(self.dir), quoted(format!("{}-2", self.dir.display())));
        format!(
            "Mount it a second time:
  mkdir -p {second} && {kfs_mount} -o credential={credential} {source} {second}
Work without a mount:
  {kfs} ls -l --brokers {brokers} --credential {credential} /
Show pending changes:
  {kfs} status {dir}
Share a folder with the second user, {guest}, and read it as that user:
  mkdir -p {dir}/team && echo hello > {dir}/team/note && {kfs} share {dir}/team {guest} --rw
  {kfs} get --brokers {brokers} --credential {guest_credential} /Shared/{user}/team/note -
To mount as {guest}, use that credential and the source {guest}@{brokers}.
To omit the paths and flags, first run: . {env}"
        )
    }
}

/// [`quoted`], with `~` for the home directory.
fn from_home(path: &Path) -> String {
    let rest = std::env::home_dir().and_then(|home| path.strip_prefix(home).ok());
    rest.map_or_else(|| quoted(path), |rest| format!("~/{}", quoted(rest)))
}
