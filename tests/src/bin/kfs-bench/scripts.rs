//! Runs shell scripts in which `k` is kfs, `s` is ssh and `r` is rsync, beside the servers or behind a link.

use crate::device::Device;
use crate::far::{COMMAND_BOUND, LinkArgs, Sample, add_user};
use crate::sshd::Sshd;
use anyhow::Result;
use harness::link::{Link, Site};
use harness::{Cluster, Scratch};
use std::path::Path;
use std::process::Command;

const PRELUDE: &str = r#"
    cd "$WORK"; export KFS_LINGER=0
    k() { kfs "$1" --credential "$CREDENTIAL" "${@:2}"; }
    s() { ssh $SSH "$HOST" "cd $SERVED; $*"; }
    r() { rsync -e "ssh $SSH" "$@"; }
"#;

/// One round's user, ssh server, working directory and link.
pub struct Scripts<'a> {
    cluster: &'a Cluster,
    device: Device,
    sshd: Sshd,
    work: Scratch,
    link: Link,
}

pub struct Cost {
    pub seconds: f64,
    /// The IP packets of both directions.
    pub kib: f64,
}

impl<'a> Scripts<'a> {
    pub fn new(site: &Site, cluster: &'a Cluster, link: &LinkArgs, round: usize) -> Result<Scripts<'a>> {
        Ok(Scripts {
            cluster,
            device: add_user(cluster, &format!("user{round}"))?.with_saved_login(cluster)?,
            sshd: Sshd::start_at(site)?,
            work: Scratch::new("jobs"),
            link: site.link(link.conditions())?,
        })
    }

    pub fn dir(&self) -> &Path {
        self.work.path()
    }

    pub fn prepare(&self, script: &str) -> Result<()> {
        harness::command::run(&mut self.command(script), COMMAND_BOUND)?.done().map(drop)
    }

    pub fn cost(&self, script: &str) -> Result<Cost> {
        self.link.take_usage()?;
        let seconds = Sample::of_command(&self.link, &mut self.command(script))?.seconds;
        let usage = self.link.take_usage()?;
        Ok(Cost { seconds, kib: (usage.sent_bytes + usage.received_bytes) as f64 / 1024.0 })
    }

    fn command(&self, script: &str) -> Command {
        let mut command = self.cluster.shell(&format!("{PRELUDE}{script}")).command;
        command.env("WORK", self.work.path());
        command.env("CREDENTIAL", self.device.credential());
        command.env("SERVED", self.sshd.served_dir());
        command.env("HOST", self.sshd.target().split(':').next().unwrap_or_default());
        command.env("SSH", self.sshd.client_args().join(" "));
        command
    }
}
