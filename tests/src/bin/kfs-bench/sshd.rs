//! An sshd that serves sshfs, scp and rsync, on loopback or at the site of a link.

use anyhow::Result;
use harness::cluster::READY_BOUND;
use harness::distance::{DelayProxy, Distance};
use harness::link::Site;
use harness::{Process, Scratch, run, sh};
use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::process::Command;

pub struct Sshd {
    host: Ipv4Addr,
    port: u16,
    _far: Option<DelayProxy>,
    _process: Process,
    // Declared last, so that it is removed after sshd has stopped.
    dir: Scratch,
}

impl Sshd {
    /// On loopback, behind a delay proxy if there is a distance.
    pub fn start(distance: Option<Distance>) -> Result<Sshd> {
        Sshd::start_with(Ipv4Addr::LOCALHOST, distance, &[])
    }

    pub fn start_at(_site: &Site) -> Result<Sshd> {
        // A session would never notice that its link is gone. A PID namespace ends it together with the listener.
        Sshd::start_with(Site::ADDRESS, None, &["unshare", "--pid", "--kill-child"])
    }

    fn start_with(host: Ipv4Addr, distance: Option<Distance>, wrapper: &[&str]) -> Result<Sshd> {
        let dir = Scratch::new("sshd");
        let port = run::free_port();
        let script = r#"
            for program in sshd ssh-keygen; do
                command -v "$program" > /dev/null || { echo "please install $program (openssh-server)" >&2; exit 1; }
            done
            mkdir -p /run/sshd "$1/remote"
            ssh-keygen -q -t ed25519 -N '' -f "$1/host"
            ssh-keygen -q -t ed25519 -N '' -f "$1/id"
            cp "$1/id.pub" "$1/authorized_keys"
            command -v sshd
        "#;
        let sshd = sh(dir.path(), script, &[dir.path()])?;
        let at = |name: &str| dir.join(name).display().to_string();
        let config = format!(
            "Port {port}\nListenAddress {host}\nHostKey {}\nAuthorizedKeysFile {}\nStrictModes no\n\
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
        sshd.args(["--pdeathsig", "KILL"]).args(wrapper).args([program, "-D", "-e", "-f"]).arg(dir.join("config"));
        let sshd = Process::start("sshd", &mut sshd, &dir.join("sshd.log"))?;
        run::wait_for("sshd", READY_BOUND, || TcpStream::connect((host, port)).ok())?;
        let far = distance.map(|distance| DelayProxy::from(port, distance)).transpose()?;
        let port = far.as_ref().map_or(port, DelayProxy::port);
        Ok(Sshd { host, port, _far: far, _process: sshd, dir })
    }

    /// The local path of the served directory.
    pub fn served_dir(&self) -> PathBuf {
        self.dir.join("remote")
    }

    /// The served directory as `USER@HOST:PATH`.
    pub fn target(&self) -> String {
        let user = std::env::var("USER").unwrap_or_else(|_| "root".to_owned());
        format!("{user}@{}:{}", self.host, self.served_dir().display())
    }

    /// The arguments that connect ssh, scp or sshfs to this server.
    pub fn client_args(&self) -> Vec<String> {
        let (port, identity) =
            (format!("-oPort={}", self.port), format!("-oIdentityFile={}", self.dir.join("id").display()));
        [port.as_str(), &identity, "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null", "-oLogLevel=ERROR"]
            .map(str::to_owned)
            .into()
    }
}
