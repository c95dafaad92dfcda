//! The programs that carry an edited file across a simulated link.

use crate::device::Device;
use crate::peers::timed;
use crate::sshd::Sshd;
use crate::sync::syncthing::Pair;
use anyhow::{Context, Result, ensure};
use harness::command::{self, SCRIPT_BOUND};
use harness::distance::{DelayProxy, Distance};
use harness::{Cluster, Process, Scratch, run};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

pub trait Tool {
    /// Transfers a file of `dir` and verifies the copy. Returns the seconds that the transfer took.
    fn send(&self, dir: &Path, file: &str) -> Result<f64>;

    /// The sender's link, and then the receiver's if a server lies between them.
    fn links(&self) -> Vec<&DelayProxy>;

    fn history_bytes(&self) -> Result<Option<u64>> {
        Ok(None)
    }
}

pub struct KfsSync<'a> {
    folders: SyncedFolders,
    account: Account<'a>,
    links: [&'a DelayProxy; 2],
}

impl<'a> KfsSync<'a> {
    pub fn start(cluster: &'a Cluster, links: [&'a DelayProxy; 2]) -> Result<KfsSync<'a>> {
        let (account, mut folders) = (Account::new(cluster, "sync")?, SyncedFolders::new()?);
        for (folder, link) in [folders.sender(), folders.receiver()].iter().zip(links) {
            let mut sync = account.kfs_behind(link, &["sync", "--init", "/edits"]);
            folders.processes.push(Process::start("kfs sync", sync.arg(folder), &folder.with_extension("log"))?);
        }
        Ok(KfsSync { folders, account, links })
    }
}

impl Tool for KfsSync<'_> {
    fn send(&self, dir: &Path, file: &str) -> Result<f64> {
        self.folders.save(dir, file)
    }

    fn links(&self) -> Vec<&DelayProxy> {
        self.links.into()
    }

    fn history_bytes(&self) -> Result<Option<u64>> {
        self.account.history_bytes().map(Some)
    }
}

pub struct KfsPut<'a> {
    account: Account<'a>,
    link: &'a DelayProxy,
}

impl<'a> KfsPut<'a> {
    pub fn new(cluster: &'a Cluster, link: &'a DelayProxy) -> Result<KfsPut<'a>> {
        Ok(KfsPut { account: Account::new(cluster, "put")?, link })
    }
}

impl Tool for KfsPut<'_> {
    fn send(&self, dir: &Path, file: &str) -> Result<f64> {
        let (source, remote) = (dir.join(file), format!("/{file}"));
        let seconds = time_command(self.account.kfs_behind(self.link, &["put"]).arg(&source).arg(&remote))?;
        ensure!(self.account.output(&["get", &remote, "-"])? == fs::read(source)?, "the copy of {file} differs");
        Ok(seconds)
    }

    fn links(&self) -> Vec<&DelayProxy> {
        vec![self.link]
    }

    fn history_bytes(&self) -> Result<Option<u64>> {
        self.account.history_bytes().map(Some)
    }
}

pub struct Rsync(Sshd);

impl Rsync {
    pub fn start(distance: Distance) -> Result<Rsync> {
        Sshd::start(Some(distance)).map(Rsync)
    }
}

impl Tool for Rsync {
    fn send(&self, dir: &Path, file: &str) -> Result<f64> {
        let (source, ssh) = (dir.join(file), format!("ssh {}", self.0.client_args().join(" ")));
        let mut rsync = Command::new("rsync");
        let seconds = time_command(rsync.args(["-z", "--ignore-times", "-e", &ssh]).arg(&source).arg(self.0.target()))?;
        ensure!(fs::read(self.0.served_dir().join(file))? == fs::read(source)?, "the copy of {file} differs");
        Ok(seconds)
    }

    fn links(&self) -> Vec<&DelayProxy> {
        Vec::from_iter(self.0.link())
    }
}

pub struct Syncthing {
    folders: SyncedFolders,
    link: DelayProxy,
}

impl Syncthing {
    pub fn start(distance: Distance) -> Result<Syncthing> {
        let mut folders = SyncedFolders::new()?;
        let (pair, link) = Pair::configure_far(folders.dir.path(), &[folders.receiver(), folders.sender()], distance)?;
        folders.processes = pair.start()?;
        Ok(Syncthing { folders, link })
    }
}

impl Tool for Syncthing {
    fn send(&self, dir: &Path, file: &str) -> Result<f64> {
        self.folders.save(dir, file)
    }

    fn links(&self) -> Vec<&DelayProxy> {
        vec![&self.link]
    }
}

/// A kfs user whose history holds the edits of one tool.
struct Account<'a> {
    cluster: &'a Cluster,
    device: Device,
}

impl<'a> Account<'a> {
    fn new(cluster: &'a Cluster, user: &str) -> Result<Account<'a>> {
        Ok(Account { cluster, device: Device::of_new_user(cluster, user)? })
    }

    /// Each link stands for a machine, so it has its own state and cache directories.
    fn kfs_behind(&self, link: &DelayProxy, args: &[&str]) -> Command {
        let machine = self.cluster.dir().join(link.port().to_string());
        let kfs = self.device.kfs(self.cluster, args).arg("--brokers").arg(link.address());
        kfs.env("XDG_STATE_HOME", machine.join("state")).env("XDG_CACHE_HOME", machine.join("cache")).command
    }

    /// Runs `kfs ARGS` beside the server, where its traffic does not count.
    fn output(&self, args: &[&str]) -> Result<Vec<u8>> {
        Ok(self.device.kfs(self.cluster, args).finish()?.stdout)
    }

    fn history_bytes(&self) -> Result<u64> {
        let usage: serde_json::Value = serde_json::from_slice(&self.output(&["history", "--json"])?)?;
        usage["bytes"].as_u64().with_context(|| format!("no bytes in {usage}"))
    }
}

/// Two folders, and the processes that keep them equal.
struct SyncedFolders {
    processes: Vec<Process>,
    dir: Scratch,
}

impl SyncedFolders {
    fn new() -> Result<SyncedFolders> {
        let folders = SyncedFolders { processes: Vec::new(), dir: Scratch::new("folders") };
        [folders.sender(), folders.receiver()].iter().try_for_each(fs::create_dir)?;
        Ok(folders)
    }

    fn sender(&self) -> PathBuf {
        self.dir.join("sender")
    }

    fn receiver(&self) -> PathBuf {
        self.dir.join("receiver")
    }

    /// Renames a copy of the file into the sender's folder. Returns the seconds until the receiver has it.
    fn save(&self, dir: &Path, file: &str) -> Result<f64> {
        let (content, staged, copy) = (fs::read(dir.join(file))?, self.dir.join("staged"), self.receiver().join(file));
        fs::write(&staged, &content)?;
        // Reading the copy at every poll would take CPU time from the transfer.
        let version = || copy.metadata().ok().map(|stat| (stat.ino(), stat.ctime(), stat.ctime_nsec()));
        let (mut seen, started) = (version(), Instant::now());
        fs::rename(staged, self.sender().join(file))?;
        let arrival = || {
            let (before, seconds) = (std::mem::replace(&mut seen, version()), started.elapsed().as_secs_f64());
            (before != seen && fs::read(&copy).is_ok_and(|copied| copied == content)).then_some(seconds)
        };
        run::wait_for(file, SCRIPT_BOUND, arrival)
            .with_context(|| self.processes.iter().map(Process::output).collect::<String>())
    }
}

fn time_command(command: &mut Command) -> Result<f64> {
    timed(|| command::run(command, SCRIPT_BOUND)?.done().map(drop))
}
