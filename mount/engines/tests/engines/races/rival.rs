//! The other client, which works in a job's trees while the job runs.

use super::model::{Content, State};
use crate::users::replace;
use kfs_engines::error::Result;
use kfs_engines::remote::Remote;
use kfs_support::random::Random;
use proto::Time;
use proto::message::{AttrChange, Op, Upload};
use std::cell::Cell;
use std::path::{Path, PathBuf};

pub struct Rival<'a> {
    pub home: &'a Remote,
    /// The size of the last version that anyone has written.
    pub last_size: Cell<u64>,
}

impl Rival<'_> {
    /// The size for a version that no other has.
    pub fn next_size(&self) -> u64 {
        self.last_size.update(|size| size + 1);
        self.last_size.get()
    }

    /// Gives the name a new inode, as an editor does.
    pub async fn save(&self, path: &Path) -> Result<()> {
        let tree = self.home.enter_parent(path.as_os_str()).await?;
        replace(&tree, path.as_os_str(), &vec![b'x'; self.next_size() as usize]).await
    }

    pub async fn write_in_place(&self, path: &Path) -> Result<()> {
        let file = self.home.open(path.as_os_str()).await?;
        Ok(file.tree.session.write(file.attr.ino, self.next_size() - 1, "y".into()).await?)
    }

    pub async fn set_mtime(&self, path: &Path, secs: i64) -> Result<()> {
        let file = self.home.open(path.as_os_str()).await?;
        let change = AttrChange { mtime: Some(Time { secs, nanos: 0 }), ..AttrChange::default() };
        file.tree.call(path.as_os_str(), Op::Upload(Upload::Setattr { ino: file.attr.ino, change })).await?;
        Ok(())
    }

    /// Changes an entry of `state`, which is the tree at `top`. `away` is a directory outside the job.
    pub async fn interfere(&self, random: &mut Random, top: &Path, state: &State, away: &Path) -> Result<()> {
        let entries = Vec::from_iter(state);
        if entries.is_empty() {
            return Ok(());
        }
        let (below, content) = *random.pick(&entries);
        let path: PathBuf = top.iter().chain(below).collect();
        let new_name = format!("new{}", self.next_size());
        let choice = random.below(8);
        println!("rival: {choice} on {path:?}");
        match (choice, content) {
            (0, _) => self.rename(&path, &away.join(new_name)).await,
            (1, _) => self.rename(&path, &path.with_file_name(new_name)).await,
            (2, _) => self.home.remove(path.as_os_str(), true).await,
            (3 | 4, Content::File(_)) => self.save(&path).await,
            (5 | 6, Content::File(_)) => self.write_in_place(&path).await,
            (_, Content::File(_)) => self.set_mtime(&path, i64::from(i32::MAX)).await,
            (3, Content::Dir) => self.save(&path.join(new_name)).await,
            (4 | 5, Content::Dir) => self.rename(&path, &away.join(new_name)).await,
            (_, Content::Dir) => {
                self.rename(&path, &away.join(new_name)).await?;
                self.home.mkdir(path.as_os_str(), false, 0o755).await?;
                self.save(&path.join("a")).await
            }
        }
    }

    async fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.home.rename(from.as_os_str(), to.as_os_str()).await?;
        Ok(())
    }
}
