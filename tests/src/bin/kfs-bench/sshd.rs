//! An sshd on loopback that serves sshfs and rsync, optionally behind a simulated link.

use anyhow::Result;
use harness::cluster::READY_BOUND;
use harness::distance::{DelayProxy, Distance};
use harness::{Process, Scratch, run, sh};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;

pub struct Sshd {
    port: u16,
    far: Option<DelayProxy>,
    _process: Process,
    // Declared last, so that it is removed after sshd has stopped.
    dir: Scratch,
}

impl Sshd {
    pub fn start(distance: Option<Distance>) -> Result<Sshd> {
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
        Ok(Sshd { port, far, _process: sshd, dir })
    }

    pub fn link(&self) -> Option<&DelayProxy> {
        self.far.as_ref()
    }

    /// The local path of the served directory.
    pub fn served_dir(&self) -> PathBuf {
        self.dir.join("remote")
    }

    /// The served directory as `USER@HOST:PATH`.
    pub fn target(&self) -> String {
        let user = std::env::var("USER").unwrap_or_else(|_| "root".to_owned());
        format!("{user}@127.0.0.1:{}", self.served_dir().display())
    }

    /// The arguments that connect ssh or sshfs to this server.
    pub fn client_args(&self) -> Vec<String> {
        let (port, identity) = (self.port.to_string(), format!("-oIdentityFile={}", self.dir.join("id").display()));
        ["-p", &port, &identity, "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null", "-oLogLevel=ERROR"]
            .map(str::to_owned)
            .into()
    }
}
