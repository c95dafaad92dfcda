//! The programs that carry an edited file across a link.

use crate::device::Device;
use crate::far;
use crate::peers::timed;
use crate::sshd::Sshd;
use crate::sync::syncthing::Pair;
use anyhow::{Context, Result, ensure};
use harness::command::{self, SCRIPT_BOUND};
use harness::link::{Link, Site};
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
    fn links(&self) -> Vec<&Link>;

    fn history_bytes(&self) -> Result<Option<u64>> {
        Ok(None)
    }
}

pub struct KfsSync<'a> {
    folders: SyncedFolders,
    account: Account<'a>,
    links: [Link; 2],
}

impl<'a> KfsSync<'a> {
    pub fn start(cluster: &'a Cluster, links: [Link; 2]) -> Result<KfsSync<'a>> {
        let (account, mut folders) = (Account::new(cluster, "sync")?, SyncedFolders::new()?);
        for (folder, link) in [folders.sender(), folders.receiver()].iter().zip(&links) {
            let mut sync = account.kfs_behind(link, &["sync", "--init", "/edits"]);
            let start = || Process::start("kfs sync", sync.arg(folder), &folder.with_extension("log"));
            folders.processes.push(link.on_client(start)?);
        }
        Ok(KfsSync { folders, account, links })
    }
}

impl Tool for KfsSync<'_> {
    fn send(&self, dir: &Path, file: &str) -> Result<f64> {
        self.folders.save(dir, file)
    }

    fn links(&self) -> Vec<&Link> {
        self.links.iter().collect()
    }

    fn history_bytes(&self) -> Result<Option<u64>> {
        self.account.history_bytes().map(Some)
    }
}

pub struct KfsPut<'a> {
    account: Account<'a>,
    link: Link,
}

impl<'a> KfsPut<'a> {
    pub fn new(cluster: &'a Cluster, link: Link) -> Result<KfsPut<'a>> {
        Ok(KfsPut { account: Account::new(cluster, "put")?, link })
    }
}

impl Tool for KfsPut<'_> {
    fn send(&self, dir: &Path, file: &str) -> Result<f64> {
        let (source, remote) = (dir.join(file), format!("/{file}"));
        let seconds =
            time_command(&self.link, self.account.kfs_behind(&self.link, &["put"]).arg(&source).arg(&remote))?;
        ensure!(self.account.output(&["get", &remote, "-"])? == fs::read(source)?, "the copy of {file} differs");
        Ok(seconds)
    }

    fn links(&self) -> Vec<&Link> {
        vec![&self.link]
    }

    fn history_bytes(&self) -> Result<Option<u64>> {
        self.account.history_bytes().map(Some)
    }
}

pub struct Rsync {
    sshd: Sshd,
    link: Link,
}

impl Rsync {
    pub fn start(site: &Site, link: Link) -> Result<Rsync> {
        Ok(Rsync { sshd: Sshd::start_at(site)?, link })
    }
}

impl Tool for Rsync {
    fn send(&self, dir: &Path, file: &str) -> Result<f64> {
        let (source, ssh) = (dir.join(file), format!("ssh {}", self.sshd.client_args().join(" ")));
        let mut rsync = Command::new("rsync");
        rsync.args(["-z", "--ignore-times", "-e", &ssh]).arg(&source).arg(self.sshd.target());
        let seconds = time_command(&self.link, &mut rsync)?;
        ensure!(fs::read(self.sshd.served_dir().join(file))? == fs::read(source)?, "the copy of {file} differs");
        Ok(seconds)
    }

    fn links(&self) -> Vec<&Link> {
        vec![&self.link]
    }
}

pub struct Syncthing {
    folders: SyncedFolders,
    link: Link,
}

impl Syncthing {
    pub fn start(link: Link) -> Result<Syncthing> {
        let mut folders = SyncedFolders::new()?;
        folders.processes = Pair::start_far(folders.dir.path(), &[folders.receiver(), folders.sender()], &link)?;
        Ok(Syncthing { folders, link })
    }
}

impl Tool for Syncthing {
    fn send(&self, dir: &Path, file: &str) -> Result<f64> {
        self.folders.save(dir, file)
    }

    fn links(&self) -> Vec<&Link> {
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
        Ok(Account { cluster, device: far::add_user(cluster, user)? })
    }

    /// Each link stands for a machine, so it has its own state and cache directories.
    fn kfs_behind(&self, link: &Link, args: &[&str]) -> Command {
        let machine = self.cluster.dir().join(link.address().to_string());
        let kfs = self.device.kfs(self.cluster, args);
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

fn time_command(link: &Link, command: &mut Command) -> Result<f64> {
    link.on_client(|| timed(|| command::run(command, SCRIPT_BOUND)?.done().map(drop)))
}
