//! Reads and changes the server's files without sync, as commands and mounts do.

use super::cluster::Cluster;
use super::files::{self, Content, Entry, Files, padded};
use super::script::{Command, Edit, User};
use super::users::{grant_to_bob, replace, uploader};
use crate::model::RelPath;
use anyhow::{Context, Result, ensure};
use kfs_engines::history::restore::{self, Leftovers, Mode, Source};
use kfs_engines::history::undelete;
use kfs_engines::remote::place::link_target;
use kfs_engines::remote::{Remote, Tree, join};
use kfs_engines::report::Silent;
use kfs_engines::shares::members;
use kfs_engines::transfer::upload::Overwrite;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, AttrChange, FileKind, Mark, Role};
use proto::{Ino, NamespaceId, Position};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

#[derive(Clone, Default, PartialEq)]
pub struct ServerFiles {
    /// Alice's directory, with each share in place of its link.
    pub alice: Files,
    /// The share that Bob owns.
    pub bob: Files,
    /// Each file once, below the number of its namespace. It includes the shares that have no link.
    pub all: Files,
}

pub struct RemoteUsers {
    alice: Remote,
    /// He can write to every share.
    bob: Remote,
    team: NamespaceId,
    documents: Ino,
    /// By the target of their links.
    shares: BTreeMap<Vec<u8>, NamespaceId>,
    first_marks: BTreeMap<NamespaceId, Mark>,
    contents: BTreeMap<(Ino, Position), Content>,
    state_dir: PathBuf,
}

impl ServerFiles {
    pub fn of(&self, user: User) -> &Files {
        if user == User::Alice { &self.alice } else { &self.bob }
    }
}

impl RemoteUsers {
    pub async fn connect(cluster: &Cluster, state_dir: &Path) -> Result<RemoteUsers> {
        let (alice, bob) = (cluster.connect(User::Alice).await?, cluster.connect(User::Bob).await?);
        let share = bob.client.account().shares().await?.pop().context("the template has no share")?;
        let (team, documents) = (share.namespace, alice.resolve(User::Alice.remote_dir().as_ref()).await?.ino);
        let first_marks = BTreeMap::from([
            (documents.namespace(), alice.session.mark_now().await?),
            (team, bob.in_share(team, 0).await?.session.mark_now().await?),
        ]);
        let (shares, state_dir) = (BTreeMap::from([(link_target(&share), team)]), state_dir.to_owned());
        Ok(RemoteUsers { alice, bob, team, documents, shares, first_marks, contents: BTreeMap::new(), state_dir })
    }

    pub async fn read(&mut self) -> Result<ServerFiles> {
        let home = self.list(Tree::clone(&self.alice), self.documents).await?;
        let mut found = ServerFiles { alice: home.clone(), ..ServerFiles::default() };
        graft(&mut found.all, &"0".into(), &home);
        for id in self.shares.clone().into_values() {
            let tree = self.bob.in_share(id, 0).await?;
            let files = self.list(tree, Ino::root(id)).await?;
            for (link, _) in home.iter().filter(|(_, entry)| entry.ino == Ino::root(id).0) {
                graft(&mut found.alice, link, &files);
            }
            graft(&mut found.all, &id.0.to_string().as_str().into(), &files);
            if id == self.team {
                found.bob = files;
            }
        }
        Ok(found)
    }

    /// `files` is Alice's directory.
    pub async fn edit(&self, edit: &Edit, files: &Files) -> Result<()> {
        let (tree, path) = self.enter(edit.target(), files).await?;
        match edit {
            Edit::Write { path: file, text, size, in_place } => match files.get(file) {
                Some(old) if *in_place && *size <= CHUNK_BYTES => {
                    let (ino, plain) = (Ino(old.ino), padded(text, *size, Some(old)));
                    let change = AttrChange { size: Some(plain.len() as u64), ..AttrChange::default() };
                    tree.session.write(ino, 0, plain.into()).await?;
                    uploader(&tree).set_attributes(ino, change).await?;
                }
                _ => replace(&tree, &path, &padded(text, *size, files.get(file))).await?,
            },
            Edit::LinkRules(_) => anyhow::bail!("only devices make links"),
            Edit::Mkdir(_) => _ = tree.create_dir(&path, tree.parent(&path).await?, 0o755).await?,
            Edit::Move(from, _) => {
                let (source, from) = self.enter(from, files).await?;
                ensure!(source.root == tree.root, "a rename cannot leave its home or share");
                uploader(&tree)
                    .rename(source.parent(&from).await?, tree.parent(&path).await?, Overwrite::Always)
                    .await?;
            }
            Edit::Remove(_) => tree.remove(&path, true).await?,
        }
        Ok(())
    }

    pub async fn run(&mut self, command: &Command, files: &Files) -> Result<()> {
        let (Command::Undelete(path) | Command::Restore { path, .. } | Command::Share(path)) = command;
        // Without the link, the path means the private directory from before it was shared.
        ensure!(files::share_above(path).is_none_or(|link| files.contains_key(&link)), "the share is elsewhere");
        let (live, path) = self.enter(path, files).await?;
        let (source, mode) = match command {
            Command::Share(_) => {
                let granted = members::grant(&self.alice, &path, &grant_to_bob(&self.state_dir), &Silent).await;
                let shares = self.bob.client.account().shares().await?;
                self.shares.extend(shares.iter().map(|share| (link_target(share), share.namespace)));
                return Ok(granted.map(drop)?);
            }
            Command::Undelete(_) => {
                (undelete::find_source(&live, &path, false, &Silent).await?.context("it exists")?, Mode::Keep)
            }
            Command::Restore { deletes, .. } => {
                let mark = *self.first_marks.get(&live.root.namespace()).context("the share is new")?;
                let attr = live.at(mark).resolve(&path).await?;
                (Source::new(mark, attr), if *deletes { Mode::Exact } else { Mode::Replace })
            }
        };
        let target = restore::Target { live: &live, leftovers: &Leftovers::default(), reporter: &Silent };
        let restored = restore::run(target, &path, source, mode).await;
        target.leftovers.remove(&Silent).await;
        Ok(restored.map(drop)?)
    }

    pub async fn set_role(&self, role: Option<Role>) -> Result<()> {
        let (bob, alice) = (&self.bob.client, self.alice.client.account().own_key());
        match role {
            Some(role) => bob.account().grant_share(self.team, &alice, role).await?,
            None => bob.account().revoke_share(self.team, &alice.name).await?,
        };
        Ok(())
    }

    /// Makes Alice the owner again, so that her link is the share's folder.
    pub async fn return_team(&self) -> Result<()> {
        Ok(self.bob.client.account().transfer_share(self.team, &self.alice.client.account().own_key()).await?)
    }

    /// The tree that has the path's last name, and the path in it.
    async fn enter(&self, path: &RelPath, files: &Files) -> Result<(Tree, OsString)> {
        let share = |dir: RelPath| Some((Ino(files.get(&dir)?.ino).namespace(), dir)).filter(|(id, _)| id.is_share());
        let tree = match path.parent().ancestry().filter_map(share).last() {
            Some((id, link)) => self.bob.in_share(id, link.depth() + 2).await?,
            None => Tree::clone(&self.alice),
        };
        Ok((tree, absolute(path)))
    }

    async fn list(&mut self, tree: Tree, root: Ino) -> Result<Files> {
        let (mut files, mut dirs) = (Files::new(), vec![(RelPath::default(), root)]);
        while let Some((dir, ino)) = dirs.pop() {
            for (name, attr) in tree.entries(ino).await? {
                let (path, mut entry) = (dir.join(name.as_bytes()), Entry { ino: attr.ino.0, content: None });
                match attr.kind {
                    _ if files::is_reserved(&path) => continue,
                    FileKind::Dir => dirs.push((path.clone(), attr.ino)),
                    FileKind::Symlink => {
                        let target = tree.readlink(attr.ino).await?;
                        match self.shares.get(&target[..]) {
                            Some(share) => entry.ino = Ino::root(*share).0,
                            None => entry.content = Some(Content::of(&target)),
                        }
                    }
                    _ => entry.content = Some(self.content(&tree, &attr).await?),
                }
                files.insert(path, entry);
            }
        }
        Ok(files)
    }

    async fn content(&mut self, tree: &Tree, attr: &Attr) -> Result<Content> {
        if let Some(known) = self.contents.get(&(attr.ino, attr.version)) {
            return Ok(known.clone());
        }
        let mut bytes = vec![0; attr.size as usize];
        let copy = |offset: u64, part: &[u8]| {
            bytes[offset as usize..][..part.len()].copy_from_slice(part);
            Ok(())
        };
        tree.read_file(OsStr::new("(file)"), attr, copy).await?;
        Ok(self.contents.entry((attr.ino, attr.version)).or_insert(Content::of(&bytes)).clone())
    }
}

fn absolute(path: &RelPath) -> OsString {
    join(User::Alice.remote_dir().as_ref(), path.as_path().as_os_str())
}

fn graft(tree: &mut Files, at: &RelPath, branch: &Files) {
    tree.extend(branch.iter().map(|(path, entry)| (at.join(path.bytes()), entry.clone())));
}
