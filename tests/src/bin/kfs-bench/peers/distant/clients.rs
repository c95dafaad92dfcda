//! The two kinds of client machine that run the tasks. Their data is stored at the site, without crossing the link.

use super::tasks::{STORED, Task, UPLOAD, VIDEO};
use crate::device::Device;
use crate::far::{self, Sample};
use crate::peers::Mountable;
use crate::peers::sshfs::Sshfs;
use crate::sshd::Sshd;
use crate::through;
use anyhow::{Context, Result};
use harness::cluster::is_mounted;
use harness::link::{Link, Site};
use harness::{Cluster, Mount, Scratch, sh};
use std::path::Path;
use std::process::Command;

pub trait Client: Send {
    fn name(&self, task: Task) -> &'static str;

    /// Unmounts, and mounts again if the task has a script.
    fn prepare(&mut self, task: Task) -> Result<()>;

    /// Returns `None` if this tool has no such task.
    fn run(&mut self, task: Task) -> Result<Option<Sample>>;
}

pub struct Kfs<'a> {
    mount: Option<Mount>,
    device: Device,
    cluster: &'a Cluster,
    link: Link,
    data: &'a Path,
}

impl<'a> Kfs<'a> {
    pub fn new(cluster: &'a Cluster, user: &str, link: Link, data: &'a Path) -> Result<Kfs<'a>> {
        let device = far::add_user(cluster, user)?;
        let near = device.mount(cluster, &cluster.broker.bootstrap(), &[])?;
        store(data, near.path())?;
        near.unmount()?;
        // A machine's first command also pins the user's keys.
        device.kfs(cluster, &["ls", "/"]).finish()?;
        Ok(Kfs { mount: None, device, cluster, link, data })
    }

    /// Logs in, and sends a large file each way.
    pub fn with_known_link(self) -> Result<Kfs<'a>> {
        let known = Kfs { device: self.device.with_saved_login(self.cluster)?, ..self };
        known.run_command(&["put", VIDEO, "/earlier"], &known.data.join(STORED))?;
        download(known.data, |dir| known.run_command(&["get", "/earlier", VIDEO], dir))?;
        Ok(known)
    }

    fn mount(&self) -> Result<Mount> {
        self.device.mount(self.cluster, &self.cluster.broker.bootstrap(), &[])
    }

    fn run_command(&self, args: &[&str], dir: &Path) -> Result<Sample> {
        Sample::of_kfs(&self.link, self.cluster, &self.device, args, dir)
    }

    fn with_memory_of_mount(&self, sample: Sample) -> Result<Sample> {
        let pid = self.mount.as_ref().context("nothing is mounted")?.pid();
        Ok(Sample { peak_mib: through::memory_mib(pid, "VmHWM:")?, ..sample })
    }
}

impl Client for Kfs<'_> {
    fn name(&self, _: Task) -> &'static str {
        "kfs"
    }

    fn prepare(&mut self, task: Task) -> Result<()> {
        self.mount.take().map(|mount| mount.unmount()).transpose()?;
        self.mount = task.script().map(|_| self.link.on_client(|| self.mount())).transpose()?;
        Ok(())
    }

    fn run(&mut self, task: Task) -> Result<Option<Sample>> {
        let sample = match task {
            Task::Put => self.run_command(&["put", UPLOAD, "/sent"], self.data)?,
            Task::Get => download(self.data, |dir| self.run_command(&["get", &format!("/{VIDEO}"), VIDEO], dir))?,
            Task::Mount => {
                let mut mount = None;
                let sample = Sample::of(&self.link, || self.mount().map(|started| mount = Some(started)))?;
                self.mount = mount;
                self.with_memory_of_mount(sample)?
            }
            _ => {
                let mut script = script(task, self.mount.as_ref().context("nothing is mounted")?.path(), self.data)?;
                self.cluster.set_env(&mut script);
                self.with_memory_of_mount(Sample::of_command(&self.link, &mut script)?)?
            }
        };
        Ok(Some(sample))
    }
}

/// sshfs with its caches on, and scp.
pub struct Ssh<'a> {
    sshfs: Sshfs,
    link: Link,
    data: &'a Path,
}

impl<'a> Ssh<'a> {
    pub fn new(site: &Site, link: Link, data: &'a Path) -> Result<Ssh<'a>> {
        let mut sshfs = Sshfs::unmounted(Sshd::start_at(site)?)?;
        sshfs.enable_caches();
        store(data, &sshfs.sshd().served_dir())?;
        Ok(Ssh { sshfs, link, data })
    }

    fn scp(&self, args: [&str; 2], dir: &Path) -> Result<Sample> {
        let mut scp = Command::new("scp");
        Sample::of_command(&self.link, scp.args(self.sshfs.sshd().client_args()).args(args).current_dir(dir))
    }
}

impl Client for Ssh<'_> {
    fn name(&self, task: Task) -> &'static str {
        task.peer()
    }

    fn prepare(&mut self, task: Task) -> Result<()> {
        if is_mounted(self.sshfs.mountpoint()) {
            self.sshfs.unmount()?;
        }
        task.script().map_or(Ok(()), |_| self.link.on_client(|| self.sshfs.mount()))
    }

    fn run(&mut self, task: Task) -> Result<Option<Sample>> {
        let remote = self.sshfs.sshd().target();
        let sample = match task {
            Task::Put => self.scp([UPLOAD, &format!("{remote}/sent")], self.data)?,
            Task::Get => download(self.data, |dir| self.scp([&format!("{remote}/{VIDEO}"), VIDEO], dir))?,
            Task::Versions => return Ok(None),
            Task::Mount => Sample::of(&self.link, || self.sshfs.mount())?,
            _ => Sample::of_command(&self.link, &mut script(task, self.sshfs.mountpoint(), self.data)?)?,
        };
        Ok(Some(sample))
    }
}

fn store(data: &Path, remote: &Path) -> Result<()> {
    sh(&data.join(STORED), r#"cp -r . "$1"; sync "$1"/video "$1""#, &[remote]).map(drop)
}

/// Lets `get` download [`VIDEO`] into an empty directory, and verifies the copy.
fn download(data: &Path, get: impl FnOnce(&Path) -> Result<Sample>) -> Result<Sample> {
    let dir = Scratch::new("download");
    let sample = get(dir.path())?;
    sh(dir.path(), r#"cmp "$1" "$2""#, &[VIDEO.as_ref(), &data.join(STORED).join(VIDEO)])?;
    Ok(sample)
}

fn script(task: Task, mountpoint: &Path, data: &Path) -> Result<Command> {
    let (script, mut bash) = (task.script().context("the task has no script")?, Command::new("bash"));
    bash.args(["-euo", "pipefail", "-c", script, "script"]).arg(data).current_dir(mountpoint);
    Ok(bash)
}
