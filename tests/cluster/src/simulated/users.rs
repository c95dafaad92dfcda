//! The two users, and the files that they start with.

use super::cluster::user_name;
use anyhow::Result;
use indicatif::ProgressBar;
use kfs_engines::remote::{Remote, Tree, join};
use kfs_engines::report::Silent;
use kfs_engines::shares::members::{self, Grant};
use kfs_engines::transfer::flow::{Flow, Rate};
use kfs_engines::transfer::upload::{Block, Inherit, Overwrite, Target, Uploader};
use proto::chunk::CHUNK_BYTES;
use proto::message::Role;
use std::ffi::{OsStr, OsString};
use std::path::Path;

pub const PADDING: u8 = b'#';
pub const FILLER_BYTES: usize = 14;
const DIRECTORIES: [&str; 6] = ["", "work", "work/old", "club", "team", "team/art"];
const FILES: [&str; 9] =
    ["a", "work/b", "work/c.log", "work/old/d", "club/e", "team/f", "team/art/g", "team/art/h.log", ".kfsignore"];

/// Alice syncs a directory of her home that links to the share. Bob owns the share, and syncs only that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User {
    Alice,
    Bob,
}

impl User {
    pub fn name(self) -> &'static str {
        if self == User::Alice { "alice" } else { "bob" }
    }

    pub fn remote_dir(self) -> &'static str {
        if self == User::Alice { "/Documents" } else { "/Shared/alice/team" }
    }
}

/// Creates the files and the share that each run starts with.
pub async fn populate(alice: &Remote, state_dir: &Path) -> Result<()> {
    for dir in DIRECTORIES {
        alice.mkdir(&absolute(dir), false, 0o755).await?;
    }
    for path in FILES {
        let stem = Path::new(path).file_stem().unwrap().to_string_lossy().to_uppercase();
        let content = if path == ".kfsignore" { b"*.key\n".to_vec() } else { fill(&stem, 20, None) };
        replace(alice, &absolute(path), &content).await?;
    }
    let (team, grant) = (absolute("team"), grant_to_bob(state_dir));
    members::grant(alice, &team, &grant, &Silent).await?;
    members::transfer(alice, &team, &grant, &Silent).await?;
    alice.close().await;
    Ok(())
}

pub async fn replace(tree: &Tree, path: &OsStr, bytes: &[u8]) -> kfs_engines::error::Result<()> {
    let ((dir, name), uploader, flow) = (tree.parent(path).await?, uploader(tree), Flow::new(Rate::default()));
    let target = Target {
        dir,
        name,
        mode: 0o644,
        mtime: None,
        overwrite: Overwrite::Always,
        inherit: Inherit::Nothing,
        guards: Vec::new(),
    };
    let mut blocks = bytes.chunks(CHUNK_BYTES).map(|block| Block::Data(block.to_vec()));
    let (allowance, progress) = (flow.admit(0).await, ProgressBar::hidden());
    let uploaded = uploader.send(&target, None, None, async || Ok(blocks.next()), &allowance, &progress).await?;
    uploader.publish(uploaded, &target).await.map(drop)
}

pub fn uploader(tree: &Tree) -> Uploader {
    Uploader::tagged(tree.session.client().clone(), "000000000000-")
}

pub fn grant_to_bob(state_dir: &Path) -> Grant {
    let (members, state_dir) = (vec![user_name(User::Bob)], state_dir.to_owned());
    Grant { members, role: Role::Writer, limit: None, name: None, fingerprint: None, state_dir }
}

/// A text, followed up to `size` by repetitions of a line: the `kept` one, or one that depends on the text.
pub fn fill(text: &str, size: usize, kept: Option<Vec<u8>>) -> Vec<u8> {
    let line = [kept.unwrap_or_else(|| blake3::hash(text.as_bytes()).as_bytes()[..FILLER_BYTES].to_vec()), vec![b'\n']]
        .concat();
    let mut bytes = [text.as_bytes(), &[PADDING, b'\n'], &line.repeat(size.div_ceil(line.len()))].concat();
    bytes.truncate(size.max(text.len()));
    bytes
}

fn absolute(path: &str) -> OsString {
    join(User::Alice.remote_dir().as_ref(), path.as_ref())
}
