//! sshfs, connected to an sshd of this run's own.

use super::Mountable;
use anyhow::{Context, Result};
use harness::command::{self, sh};
use harness::distance::{DelayProxy, Distance};
use harness::process::Process;
use harness::run::{self, Scratch};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const READY_BOUND: Duration = Duration::from_secs(30);

pub struct Sshfs {
    mount: PathBuf,
    port: u16,
    options: &'static str,
    _far: Option<DelayProxy>,
    _sshd: Process,
    // Declared last, so that it is removed after sshd has stopped.
    dir: Scratch,
}

impl Sshfs {
    pub fn start(distance: Option<Distance>) -> Result<Sshfs> {
        let dir = Scratch::new("sshfs");
        let port = run::free_port();
        let script = r#"
            for program in sshfs sshd ssh-keygen; do
                command -v "$program" > /dev/null || { echo "please install $program (sshfs, openssh-server)" >&2; exit 1; }
            done
            mkdir -p /run/sshd "$1/remote" "$1/mnt" "$1/second"
            ssh-keygen -q -t ed25519 -N '' -f "$1/host"
            ssh-keygen -q -t ed25519 -N '' -f "$1/id"
            cp "$1/id.pub" "$1/authorized_keys"
            command -v sshd
        "#;
        let sshd = sh(dir.path(), script, &[dir.path()])?;
        let at = |name: &str| dir.join(name).display().to_string();
        let config = format!(
            "Port {port}\nListenAddress 127.0.0.1\nHostKey {}\nAuthorizedKeysFile {}\nStrictModes no\n\
             PermitRootLogin prohibit-password\nPasswordAuthentication no\nUsePAM no\nPidFile none\n\
             Subsystem sftp internal-sftp\n",
            at("host"),
            at("authorized_keys")
        );
        std::fs::write(dir.join("config"), config)?;
        // sshd overwrites its environment, where the harness's cleanup looks for its marker variable. A parent-death
        // signal stops it instead.
        let program = sshd.trim();
        let mut sshd = Command::new("setpriv");
        sshd.args(["--pdeathsig", "KILL", program, "-D", "-e", "-f"]).arg(dir.join("config"));
        let sshd = Process::start("sshd", &mut sshd, &dir.join("sshd.log"))?;
        run::wait_for("sshd", READY_BOUND, || TcpStream::connect(("127.0.0.1", port)).ok())?;
        let far = distance.map(|distance| DelayProxy::from(port, distance)).transpose()?;
        let port = far.as_ref().map_or(port, DelayProxy::port);
        let sshfs = Sshfs { mount: dir.join("mnt"), port, options: "", _far: far, _sshd: sshd, dir };
        sshfs.mount_at(&sshfs.mount)?;
        Ok(sshfs)
    }

    /// From the next mount on, sshfs caches for a minute, without noticing other clients' changes.
    pub fn enable_caches(&mut self) {
        self.options = ",kernel_cache,dcache_timeout=60,attr_timeout=60,entry_timeout=60,negative_timeout=5";
    }

    /// Runs `work` on another mount of the same directory.
    pub fn with_second_mount<T>(&self, work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let second = self.dir.join("second");
        self.mount_at(&second)?;
        let result = work(&second);
        unmount(&second).and(result)
    }

    fn mount_at(&self, mountpoint: &Path) -> Result<()> {
        let user = std::env::var("USER").unwrap_or_else(|_| "root".to_owned());
        let options = format!(
            "StrictHostKeyChecking=no,UserKnownHostsFile=/dev/null,LogLevel=ERROR,IdentityFile={}{}",
            self.dir.join("id").display(),
            self.options
        );
        let mut command = Command::new("sshfs");
        command.args(["-p", &self.port.to_string(), "-o", &options]);
        command.arg(format!("{user}@127.0.0.1:{}", self.dir.join("remote").display())).arg(mountpoint);
        command::run(&mut command, READY_BOUND)?.done().context("sshfs does not mount")?;
        Ok(())
    }
}

impl Mountable for Sshfs {
    fn mountpoint(&self) -> &Path {
        &self.mount
    }

    fn unmount(&mut self) -> Result<()> {
        unmount(&self.mount)
    }

    fn mount(&mut self) -> Result<()> {
        self.mount_at(&self.mount)
    }
}

fn unmount(mountpoint: &Path) -> Result<()> {
    command::run(Command::new("umount").arg(mountpoint), READY_BOUND)?.done().map(drop)
}

impl Drop for Sshfs {
    fn drop(&mut self) {
        // The harness removes leftover mounts when the run ends.
        let _ = command::run(Command::new("umount").arg("-l").arg(&self.mount), READY_BOUND);
    }
}
