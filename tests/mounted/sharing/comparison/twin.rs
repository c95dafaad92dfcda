//! One of the two compared users, and the trees that the comparison reads.

use super::{SOLO, TEAM};
use crate::shared;
use anyhow::{Context, Result, ensure};
use harness::cluster::Invocation;
use harness::{Mount, Scratch};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

pub type Tree = BTreeMap<PathBuf, Entry>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    Dir {
        mode: u32,
    },
    File {
        mode: u32,
        text: String,
    },
    /// No operation makes one, so it is a shared folder that shows as a link.
    Symlink(PathBuf),
}

/// Where the shared folders are now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folders {
    pub team: PathBuf,
    pub solo: Option<PathBuf>,
}

pub struct Twin {
    pub user: String,
    pub mount: Mount,
    /// Holds the synced folder and the downloads.
    pub dir: Scratch,
    members_mount: Option<Mount>,
}

impl Twin {
    pub fn new(user: &str) -> Result<Twin> {
        shared().user_add(user)?;
        let mount = shared().mount(user)?;
        let twin = Twin { user: user.to_owned(), mount, dir: Scratch::new(user), members_mount: None };
        twin.shell(&format!("cd $MOUNT; mkdir -p {TEAM} {SOLO}; kfs flush .")).finish()?;
        Ok(twin)
    }

    pub fn share(&mut self) -> Result<()> {
        let member = format!("{}-member", self.user);
        shared().user_add(&member)?;
        let script = format!("kfs share /{TEAM} $1 --rw; kfs share /{SOLO} $1; kfs unshare /{SOLO} $1");
        self.shell(&script).arg(&member).finish()?;
        self.members_mount = Some(shared().mount(&member)?);
        Ok(())
    }

    pub fn populate(&self) -> Result<()> {
        let script = format!(
            "cd $MOUNT; for dir in top/d{{0,1,2}} {{{TEAM},{SOLO}}}{{,/d0}}; do
                mkdir -p $dir; for file in $dir/f{{0,1}}; do echo $file >$file; done
            done; kfs flush ."
        );
        self.shell(&script).finish().map(drop)
    }

    /// A script of this user, in the local directory.
    pub fn shell(&self, script: &str) -> Invocation {
        let mut shell = shared()
            .shell(&format!("set -o pipefail; umask 022; {script}"))
            .env("KFS_USER", &self.user)
            .env("KFS_PASSWORD_FILE", shared().password_file(&self.user))
            .env("KFS_SYNC_NOTIFY", "none")
            .env("MOUNT", self.mount.path())
            .env("FOLDER", self.dir.join("folder"))
            .env("OUT", self.download());
        shell.command.current_dir(self.dir.path());
        shell
    }

    /// The target of downloads.
    pub fn download(&self) -> PathBuf {
        self.dir.join("out")
    }

    pub fn tree(&self) -> Result<Tree> {
        read(&self.mount.join("top"), Path::new("top"))
    }

    pub fn synced_tree(&self) -> Result<Tree> {
        read(&self.dir.join("folder/top"), Path::new("top"))
    }

    pub fn members_tree(&self) -> Result<Tree> {
        let mount = self.members_mount.as_ref().context("this twin shares nothing")?;
        read(&mount.join(format!("Shared/{}/team", self.user)), Path::new(""))
    }

    pub fn folders(&self) -> Result<Folders> {
        let listed = self
            .shell("cd $MOUNT; env -u KFS_CONFIG -u KFS_USER -u KFS_PASSWORD_FILE kfs shares --json")
            .finish()?
            .text();
        let shares: Vec<Value> = listed.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        let folder = |name: &str| {
            let share = shares.iter().find(|share| share["path"] == format!("/Shared/{}/{name}", self.user))?;
            Some(PathBuf::from(share["folder"].as_str()?.trim_start_matches('/')))
        };
        let team = folder("team").with_context(|| format!("the share with a member has no folder: {listed}"))?;
        Ok(Folders { team, solo: folder("solo") })
    }
}

impl Folders {
    pub fn iter(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.team].into_iter().chain(&self.solo)
    }

    pub fn holding(&self, path: &Path) -> Option<&PathBuf> {
        self.iter().find(|folder| path.starts_with(folder))
    }
}

/// The entry at `local` and all below it, under the name `name`.
pub fn read(local: &Path, name: &Path) -> Result<Tree> {
    let context = || format!("cannot read {local:?}");
    let metadata = fs::symlink_metadata(local).with_context(context)?;
    let mode = metadata.permissions().mode() & 0o7777;
    let mut tree = Tree::new();
    let entry = if metadata.is_dir() {
        for child in fs::read_dir(local).with_context(context)? {
            let child = child.with_context(context)?;
            tree.append(&mut read(&child.path(), &name.join(child.file_name()))?);
        }
        Entry::Dir { mode }
    } else if metadata.is_symlink() {
        Entry::Symlink(fs::read_link(local).with_context(context)?)
    } else {
        Entry::File { mode, text: fs::read_to_string(local).with_context(context)? }
    };
    tree.insert(name.to_owned(), entry);
    Ok(tree)
}

pub fn ensure_equal(subject: &str, expected: &Tree, found: &Tree) -> Result<()> {
    let paths = BTreeSet::from_iter(expected.keys().chain(found.keys()));
    let differing = paths.into_iter().filter(|path| expected.get(*path) != found.get(*path));
    let lines = differing.map(|path| format!("\n  {path:?}: {:?}, not {:?}", found.get(path), expected.get(path)));
    ensure!(expected == found, "{subject} differ:{}", String::from_iter(lines));
    Ok(())
}
