//! Any other remote filesystem, which a program of the user's sets up.

use super::Remote;
use anyhow::{Context, Result, ensure};
use harness::cluster::is_mounted;
use harness::command::{self, SCRIPT_BOUND};
use harness::minio::Endpoint;
use std::path::{Path, PathBuf};
use std::process::Command;

pub struct Scripted {
    program: PathBuf,
    mount: PathBuf,
}

impl Scripted {
    pub fn start(program: &Path) -> Result<Scripted> {
        let mut peer = Scripted { program: std::path::absolute(program)?, mount: PathBuf::new() };
        peer.call("up")?;
        peer.mount = peer.call("mnt")?.trim_end().into();
        // Without a mount, the benchmark would measure the local disk.
        ensure!(is_mounted(&peer.mount), "{program:?} names {:?}, where nothing is mounted", peer.mount);
        Ok(peer)
    }

    /// The peer's name, taken from its program's file name.
    pub fn name(&self) -> String {
        self.program.file_stem().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn call(&self, verb: &str) -> Result<String> {
        let mut program = Command::new(&self.program);
        if let Some(s3) = Endpoint::from_env()? {
            s3.configure(&mut program);
        }
        let called = command::run(program.arg(verb), SCRIPT_BOUND).and_then(|run| run.done());
        Ok(called.with_context(|| format!("{:?} {verb}", self.program))?.text())
    }
}

impl Remote for Scripted {
    fn dir(&self) -> &Path {
        &self.mount
    }

    fn remount(&mut self) -> Result<()> {
        self.call("remount").map(drop)
    }
}

impl Drop for Scripted {
    fn drop(&mut self) {
        if let Err(error) = self.call("down") {
            eprintln!("kfs-bench: {error:#}");
        }
    }
}
