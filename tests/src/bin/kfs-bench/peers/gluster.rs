//! GlusterFS with one brick, and the client caches that version 10 enables by default.
//!
//! It runs without glusterd, which would tell the client the brick's own port and so bypass the delay.

use super::Mountable;
use anyhow::{Context, Result};
use harness::cluster::{READY_BOUND, is_mounted};
use harness::distance::{DelayProxy, Distance};
use harness::{Process, Scratch, run, sh};
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

const BRICK_LAYERS: [&str; 3] = ["features/access-control", "features/locks", "performance/io-threads"];
const CLIENT_LAYERS: [&str; 7] = [
    "cluster/distribute",
    "features/utime",
    "performance/write-behind",
    "performance/open-behind",
    "performance/quick-read",
    "performance/md-cache",
    "performance/io-threads",
];

pub struct Gluster {
    mountpoint: PathBuf,
    client: Option<Process>,
    _far: Option<DelayProxy>,
    _brick: Process,
    dir: Scratch,
}

impl Gluster {
    pub fn start(distance: Option<Distance>) -> Result<Gluster> {
        let (dir, port) = (Scratch::new("gluster"), run::free_port());
        sh(dir.path(), "mkdir -p mnt brick/.glusterfs", &[])?;
        let far = distance.map(|distance| DelayProxy::from(port, distance)).transpose()?;
        let (export, tcp) =
            (format!("layer{}", BRICK_LAYERS.len()), "option transport-type tcp\noption transport.address-family inet");
        let storage = format!("storage/posix\noption directory {}", dir.join("brick").display());
        let server = format!(
            "protocol/server\n{tcp}\noption transport.socket.bind-address 127.0.0.1\n\
             option transport.socket.listen-port {port}\noption auth.addr.{export}.allow 127.0.0.1"
        );
        let client = format!(
            "protocol/client\n{tcp}\noption remote-host 127.0.0.1\noption remote-port {}\noption remote-subvolume {export}",
            far.as_ref().map_or(port, DelayProxy::port)
        );
        fs::write(dir.join("glusterfsd.vol"), volume_file(&storage, &[&BRICK_LAYERS[..], &[&server]].concat()))?;
        fs::write(dir.join("glusterfs.vol"), volume_file(&client, &CLIENT_LAYERS))?;
        let brick = start("glusterfsd", &dir, None)?;
        run::wait_for("the brick", READY_BOUND, || TcpStream::connect(("127.0.0.1", port)).ok())
            .with_context(|| brick.output())?;
        let mut gluster = Gluster { mountpoint: dir.join("mnt"), client: None, _far: far, _brick: brick, dir };
        gluster.mount()?;
        Ok(gluster)
    }
}

impl Mountable for Gluster {
    fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }

    fn mount(&mut self) -> Result<()> {
        let client = self.client.insert(start("glusterfs", &self.dir, Some(&self.mountpoint))?);
        let ready = || (is_mounted(&self.mountpoint) && self.mountpoint.is_dir()).then_some(());
        run::wait_for("GlusterFS", READY_BOUND, ready).with_context(|| client.output())
    }

    fn unmount(&mut self) -> Result<()> {
        let Some(mut client) = self.client.take() else { return Ok(()) };
        sh(self.dir.path(), "umount mnt", &[])?;
        client.wait(READY_BOUND).map(drop)
    }
}

impl Drop for Gluster {
    fn drop(&mut self) {
        if let Err(error) = self.unmount() {
            eprintln!("kfs-bench: {error:#}");
        }
    }
}

fn start(program: &str, dir: &Scratch, mountpoint: Option<&Path>) -> Result<Process> {
    let (mut command, file) = (Command::new(program), dir.join(program));
    command
        .args(["--no-daemon", "--log-file=/dev/stderr", "--volfile"])
        .arg(file.with_extension("vol"))
        .args(mountpoint);
    Process::start(program, &mut command, &file.with_extension("log")).context("install glusterfs-server")
}

/// Stacks translators, each given as its type and option lines.
fn volume_file(lowest: &str, layers: &[&str]) -> String {
    let mut text = format!("volume layer0\ntype {lowest}\nend-volume\n");
    for (below, layer) in layers.iter().enumerate() {
        text += &format!("volume layer{}\ntype {layer}\nsubvolumes layer{below}\nend-volume\n", below + 1);
    }
    text
}
