//! Clients that log in with a device credential, which needs no password hash, and that choose their link to Kafka.

use anyhow::{Context, Result};
use harness::cluster::Invocation;
use harness::{Cluster, Mount};
use std::path::{Path, PathBuf};

pub struct Device {
    user: String,
    credential: PathBuf,
}

impl Device {
    pub fn of_new_user(cluster: &Cluster, user: &str) -> Result<Device> {
        let (password, credential) = (cluster.password_file(user), cluster.dir().join(format!("{user}.cred")));
        std::fs::write(&password, Cluster::password(user))?;
        let add = cluster.server_command(&["user", "add", user]).arg("--password-file").arg(password);
        add.arg("--credential").arg(&credential).finish()?;
        Ok(Device { user: user.to_owned(), credential })
    }

    /// Another device of the user, with a saved login. Only that remembers a link.
    pub fn with_saved_login(self, cluster: &Cluster) -> Result<Device> {
        let home = cluster.dir().join(format!("{}.config", self.user));
        let mut login = cluster.command("kfs");
        login.args(["login", "--user", &self.user, "--password-file"]).arg(cluster.password_file(&self.user));
        Invocation::from(login).env("XDG_CONFIG_HOME", &home).finish()?;
        let saved = std::fs::read_dir(home.join("kfs/logins"))?.next().context("no login is saved")??;
        Ok(Device { credential: saved.path().join("credential"), ..self })
    }

    pub fn credential(&self) -> &Path {
        &self.credential
    }

    /// Builds the command `kfs ARGS` with this device's credential.
    pub fn kfs(&self, cluster: &Cluster, args: &[&str]) -> Invocation {
        let mut command = cluster.command("kfs");
        command.args(args).arg("--credential").arg(&self.credential);
        // A helper would serve later commands, also those on the other side of a link.
        command.env("KFS_LINGER", "0");
        command.into()
    }

    /// Each mount has its own state directory, as on a machine of its own.
    pub fn mount(&self, cluster: &Cluster, brokers: &str, options: &[&str]) -> Result<Mount> {
        let (dir, credential) = (cluster.mountpoint()?, format!("credential={}", self.credential.display()));
        let mut command = cluster.command("kfs-mount");
        command.env("XDG_STATE_HOME", dir.with_extension("state"));
        command.arg("-o").arg([options, &[credential.as_str()]].concat().join(","));
        command.arg(format!("{}@{brokers}", self.user)).arg(&dir);
        Mount::start(command.into(), dir)
    }
}
