//! The names under which shares appear, and which namespace a remote path is in.

use crate::remote::session::{Session, SessionError};
use crate::remote::tree::{Descent, Fetch, Tree};
use bytes::Bytes;
use kfs_base::escape::printable;
use proto::message::{Attr, FileKind, Folder, Op, Refusal, Role, ShareInfo, View};
use proto::{Ino, Name, NamespaceId};
use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

pub use kfs_client::share_path::{SHARED, relative_path};

/// A name that leads to the shares from every directory of the home, so that links to shares work wherever they move.
pub const ALIAS: &str = ".kfs-shared";

/// Where a remote path leads.
pub enum Place {
    Home,
    /// A virtual directory with these entries. Each is a share, or else an owner's virtual directory.
    Directory(BTreeMap<Vec<u8>, Option<NamespaceId>>),
    /// The first `depth` names of the path lead to the share's root.
    Share {
        share: Box<ShareInfo>,
        depth: usize,
    },
}

/// Whether the user can see the share: it is complete, and they are its owner or a member.
pub fn is_visible(share: &ShareInfo) -> bool {
    share.is_committed && share.role.is_some()
}

/// The target of the symlink that replaces a shared directory.
pub fn link_target(share: &ShareInfo) -> Vec<u8> {
    [ALIAS.as_bytes(), share.owner.as_str().as_bytes(), share.name.as_bytes()].join(&b'/')
}

pub fn is_link_target(target: &[u8]) -> bool {
    target.strip_prefix(ALIAS.as_bytes()).is_some_and(|rest| rest.starts_with(b"/"))
}

/// Whether the inode may be a link to a share, judging without its target. Shares do not nest, so only a home has any.
pub fn may_link_to_share(attr: &Attr) -> bool {
    attr.kind == FileKind::Symlink && attr.size >= ALIAS.len() as u64 && !attr.ino.namespace().is_share()
}

/// Whether the share is complete, and the user owns it. Only then is a link its folder, which jobs enter unasked.
pub fn is_own(share: &ShareInfo) -> bool {
    share.is_committed && share.role == Some(Role::Owner)
}

/// Whether a symlink with this target is the share's folder, and so appears as its root directory.
///
/// The target is checked too, because it is encrypted: a server cannot point a folder at another share.
pub fn is_folder(link: &Attr, target: &[u8], share: &ShareInfo, is_past: bool) -> bool {
    // The attributes may be from before the registration.
    let is_registered = link.folder_of() == Some(share.namespace) || share.folder == Folder::At(link.ino);
    (is_registered || is_past && link.mode == Folder::LINK_MODE) && is_own(share) && link_target(share) == target
}

/// The permission bits, without the tag of [`Folder::LINK_MODE`].
pub fn shown_mode(kind: FileKind, mode: u32) -> u32 {
    if kind == FileKind::Symlink { mode & 0o777 } else { mode }
}

/// The tag that `kfs share` stores as `rdev` in its copy of a directory. Only untagged directories have 0.
pub fn source_tag(dir: Ino) -> u32 {
    let [a, b, c, d, ..] = *blake3::hash(&dir.0.to_le_bytes()).as_bytes();
    u32::from_le_bytes([a, b, c, d]).max(1)
}

/// `rdev` without a [`source_tag`] or a folder's share.
pub fn device_number(attr: &Attr) -> u32 {
    if matches!(attr.kind, FileKind::Dir | FileKind::Symlink) { 0 } else { attr.rdev }
}

/// Whether `copy` is the directory that replaced `source` when `share` was made.
pub fn is_shared_copy(share: &ShareInfo, source: Ino, copy: &Attr) -> bool {
    let is_below = (share.origin.namespace(), share.namespace) == (source.namespace(), copy.ino.namespace())
        && (copy.kind, copy.rdev) == (FileKind::Dir, source_tag(source));
    is_below || (share.origin, Ino::root(share.namespace)) == (source, copy.ino)
}

pub fn share_path(share: &ShareInfo) -> Vec<u8> {
    Path::new("/").join(relative_path(share)).into_os_string().into_vec()
}

/// [`share_path`], escaped for messages.
pub fn path_of(share: &ShareInfo) -> String {
    printable(&share_path(share))
}

/// Where a path from the root of `home` leads, if the user has these shares.
pub async fn locate(home: &Session, names: &[Name], shares: &[ShareInfo]) -> Result<Place, SessionError> {
    let tree = Tree::live(home.clone(), home.client().root());
    let exit = Exit::of(&tree, names, &tree.descend(tree.root, names, Fetch::Attributes).await?).await?;
    exit.map_or(Ok(Place::Home), |exit| exit.place(names, shares))
}

/// The name at which a path may leave the home.
pub(super) struct Exit {
    /// Counts that name too.
    pub depth: usize,
    /// The link to a share, unless the path leads through the virtual directory of all shares.
    pub link: Option<Ino>,
    /// The target of a link to a share. `None` for the virtual directory of all shares.
    target: Option<Bytes>,
}

impl Exit {
    pub async fn of(home: &Tree, names: &[Name], found: &Descent) -> Result<Option<Exit>, SessionError> {
        let depth = names.len() - found.missing;
        let Some(link) = found.last.as_ref().filter(|attr| may_link_to_share(attr)) else {
            let is_entrance =
                |name: &Name| name.as_bytes() == ALIAS.as_bytes() || depth == 0 && name.as_bytes() == SHARED.as_bytes();
            let leaves = found.is_in_directory() && names.get(depth).is_some_and(is_entrance);
            return Ok(leaves.then_some(Exit { depth: depth + 1, link: None, target: None }));
        };
        let target = home.target_of(link.ino, found.target.clone()).await?;
        // Restoring the backup of a mount can store its `Shared` symlink.
        if target == ALIAS.as_bytes() {
            return Ok(Some(Exit { depth, link: None, target: None }));
        }
        Ok(is_link_target(&target).then_some(Exit { depth, link: Some(link.ino), target: Some(target) }))
    }

    pub fn place(&self, names: &[Name], shares: &[ShareInfo]) -> Result<Place, SessionError> {
        let depth = self.depth;
        let Some(target) = &self.target else { return below_shared(&names[depth..], depth, shares) };
        let share = shares.iter().find(|share| link_target(share) == *target);
        Ok(share.map_or(Place::Home, |share| Place::Share { share: Box::new(share.clone()), depth }))
    }
}

fn below_shared(names: &[Name], depth: usize, shares: &[ShareInfo]) -> Result<Place, SessionError> {
    let Some(owner) = names.first() else {
        return Ok(Place::Directory(shares.iter().map(|share| (share.owner.as_str().into(), None)).collect()));
    };
    let mut owned = shares.iter().filter(|share| share.owner.as_str().as_bytes() == owner.as_bytes()).peekable();
    let place = match names.get(1) {
        Some(name) => owned
            .find(|share| share.name == *name)
            .map(|share| Place::Share { share: Box::new(share.clone()), depth: depth + 2 }),
        None => {
            let entry = |share: &ShareInfo| (share.name.as_bytes().into(), Some(share.namespace));
            owned.peek().is_some().then(|| Place::Directory(owned.map(entry).collect()))
        }
    };
    // Do not return `Place::Home`, or `mkdir -p` would create a real directory that hides all shares.
    place.ok_or(SessionError::Refused(Refusal::NotFound))
}

pub async fn lookup(session: &Session, dir: Ino, name: &Name) -> Result<Option<Attr>, SessionError> {
    match session.ask(Op::View(View::Lookup { dir, name: name.clone() }), None).await {
        Err(SessionError::Refused(Refusal::NotFound)) => Ok(None),
        found => found.map(Some),
    }
}
