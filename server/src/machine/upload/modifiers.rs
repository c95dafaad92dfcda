//! The variants of create, link and rename for `O_TMPFILE` and `RENAME_WHITEOUT` (machine version 2).

use crate::machine::command::Modifier;
use crate::machine::history;
use crate::machine::rows::{InodeRow, Turn, inode_key};
use proto::Ino;
use proto::message::{Attr, FileKind, NewInode, Outcome, Promise, Refusal, RenameHow, Resource, Upload};

impl Turn<'_> {
    /// Applies a change as its request's modifier asks.
    pub fn upload_with(&mut self, upload: &Upload, modifier: Option<&Modifier>) -> Result<Outcome, Refusal> {
        match (modifier, upload) {
            (Some(Modifier::Content(content)), Upload::Create { dir, name, new }) => {
                self.create_with_content(*dir, name, new, content)
            }
            (Some(Modifier::Tmpfile), Upload::Create { dir, new, .. }) => self.tmpfile(*dir, new),
            (Some(Modifier::Tmpfile), Upload::Link { ino, dir, name }) => self.link(*ino, *dir, name, true),
            (Some(Modifier::Whiteout { .. }), Upload::Rename { how: RenameHow::Exchange, .. }) => Err(Refusal::Invalid),
            (Some(&Modifier::Whiteout { uid, gid }), Upload::Rename { from_dir, from, .. }) => {
                self.results.reads.push(Promise::Dir(*from_dir));
                self.dir(*from_dir)?;
                // The create must not fail after the rename.
                self.find_room(Resource::Inodes, 1, false, |_| 0)?;
                let (kind, ino) = (FileKind::CharDevice, Some(self.next_session_ino()?));
                let renamed = self.upload(upload)?;
                // A rename between two links of one inode does nothing.
                if self.rows.dirent(*from_dir, from).is_none() {
                    let new =
                        NewInode { kind, mode: 0, umask: 0, uid, gid, rdev: 0, target: None, ino, reserved: false };
                    self.create(*from_dir, from, &new)?;
                }
                Ok(renamed)
            }
            _ => self.upload(upload),
        }
    }

    /// Creates an open, unlinked file. It inherits from `dir`, which does not change.
    fn tmpfile(&mut self, dir: Ino, new: &NewInode) -> Result<Outcome, Refusal> {
        self.results.reads.push(Promise::Dir(dir));
        let parent = self.dir(dir)?;
        if new.kind != FileKind::File || new.target.is_some() {
            return Err(Refusal::Invalid);
        }
        self.find_room(Resource::Inodes, 1, new.reserved, |_| 0)?;
        let ino = self.new_ino(new.ino)?;

        let mut attr = Attr::made(ino, &parent.attr, new, self.ctx.time, self.ctx.at);
        attr.unlink(self.ctx.time);
        self.rows
            .put(&inode_key(ino), &InodeRow::new(attr.clone(), self.ctx.begin(), history::first_writer(&self.ctx)));
        self.results.grants.extend([Promise::Dir(dir), Promise::Inode(ino), Promise::Content(ino)]);
        self.results.opened.push(ino);
        self.results.nameless.push(ino);
        Ok(Outcome::Entry(attr))
    }
}
