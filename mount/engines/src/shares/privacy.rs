//! Keeps a new share from undoing modes: `/Shared` bypasses the folder's parents, and members read every entry.

use super::inventory::Inventory;
use crate::error::{Context, Hint, Result, bail, ensure};
use crate::remote::Tree;
use crate::report::Reporter;
use crate::transfer::attributes::remote_mode;
use kfs_base::escape::shown;
use proto::message::{Attr, FileKind, Op, View};
use std::ffi::OsStr;

const GROUP: u32 = 0o070;
const OTHERS: u32 = 0o007;
const SEARCH: u32 = 0o111;
/// The group and others can list and enter.
const PUBLIC: u32 = 0o055;
const READ: u32 = 0o444;
const MAX_DEPTH: usize = 2048;

/// Applies the restrictions of the folder's parents to `top`, its attributes.
pub async fn inherit(home: &Tree, path: &OsStr, top: &mut Attr) -> Result<()> {
    let mut next = top.parent;
    for _ in 0..MAX_DEPTH {
        // Stop at the root, whose restrictions apply to `/Shared` anyway.
        let Some(ino) = next.filter(|ino| *ino != home.root) else { return Ok(()) };
        let parent = home.entry(path, Op::View(View::Getattr { ino })).await?;
        narrow(top, &parent)?;
        next = parent.parent;
    }
    bail!("the folder is more than {MAX_DEPTH} directories deep; move it closer to the root")
}

/// Asks before members get entries that only their owner can read. `top` is the folder with its own mode.
pub async fn confirm_private_entries(top: &Attr, inventory: &Inventory, reporter: &dyn Reporter) -> Result<()> {
    let is_private = |attr: &Attr| attr.mode & (GROUP | OTHERS) & READ == 0;
    let entries = || inventory.items().filter(|item| item.attr.kind != FileKind::Symlink);
    let Some(first) = entries().find(|item| is_private(item.attr)) else { return Ok(()) };
    // With a umask of 077, the modes single nothing out.
    if is_private(top) && entries().all(|item| is_private(item.attr)) {
        return Ok(());
    }
    let effect = format!(
        "members can read everything in a share, also the entries that are more private than the others ({}, such as {})",
        entries().filter(|item| is_private(item.attr)).count(),
        shown(inventory.path.join(first.path))
    );
    reporter.confirm(effect, Hint::Consent { alternative: Some("move them out") }).await.context("nothing was shared")
}

/// Restricts the mode and owner of `top`, to keep out the accounts that cannot enter `parent`.
fn narrow(top: &mut Attr, parent: &Attr) -> Result<()> {
    // No mode keeps out a directory's owner, so the owner has to be an account that could read the folder.
    if parent.mode & (GROUP | OTHERS) & SEARCH == 0 && top.uid != parent.uid {
        ensure!(
            remote_mode(top) & PUBLIC == PUBLIC,
            "the folder and a private directory above it belong to different local accounts, and sharing would open it \
             to one of them; move the folder, or give both one owner with chown"
        );
        top.uid = parent.uid;
    }
    let closed: u32 = [GROUP, OTHERS].into_iter().filter(|class| remote_mode(parent) & class & SEARCH == 0).sum();
    let has_acl = top.rights.as_ref().is_some_and(|rights| rights.access.is_some());
    // With another group or an ACL, either class can hold accounts that the parent kept out.
    let has_same_classes = top.gid == parent.gid && !has_acl;
    top.mode &= !if closed == 0 || has_same_classes { closed } else { GROUP | OTHERS };
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::Time;
    use proto::message::Owner;

    #[test]
    fn a_share_admits_only_those_who_passed_its_parent() {
        let (same, other) = (Owner::Namespace, Owner::Number(7));
        let dir = |mode, id| Attr { mode, uid: id, gid: id, ..kfs_support::fixture::file(Time { secs: 0, nanos: 0 }) };
        for (parent, expected) in [
            (dir(0o711, other), (0o2775, same)),
            (dir(0o744, same), (0o2700, same)),
            (dir(0o750, same), (0o2770, same)),
            (dir(0o750, other), (0o2700, same)),
            (dir(0o705, other), (0o2700, same)),
            (dir(0o700, other), (0o2700, other)),
        ] {
            let mut top = dir(0o2775, same);
            narrow(&mut top, &parent).unwrap();
            assert_eq!((top.mode, top.uid), expected, "{:o}", parent.mode);
        }
        assert!(narrow(&mut dir(0o700, same), &dir(0o700, other)).is_err());
    }
}
