//! Finds the leases whose cached data a change by this session has outdated.

use proto::Ino;
use proto::message::{Attr, Delete, Lease, Op, Outcome, Upload};

/// The leases that cover everything a request has changed; none for a read. Listing too many is harmless.
pub(crate) fn touched(op: &Op, outcome: &Outcome) -> Vec<Lease> {
    let mut out = Vec::new();
    let inode = |out: &mut Vec<Lease>, ino: Ino| {
        out.extend([Lease::Dir(ino), Lease::Inode(ino), Lease::Content(ino)]);
    };
    let attr = |out: &mut Vec<Lease>, attr: &Attr| {
        out.extend([Lease::Dir(attr.ino), Lease::Inode(attr.ino), Lease::Content(attr.ino)]);
        out.extend(attr.parent.map(Lease::Dir));
    };
    match op {
        Op::View(_) | Op::Lock(_) | Op::Session(_) => return out,
        Op::Upload(upload) => match upload {
            // The cached attributes and content stay valid.
            Upload::Accessed { .. } | Upload::Merge { .. } => {}
            Upload::Create { dir, .. } => out.push(Lease::Dir(*dir)),
            Upload::Link { ino, dir, .. } => {
                out.push(Lease::Dir(*dir));
                inode(&mut out, *ino);
            }
            Upload::Rename { from_dir, to_dir, .. } => out.extend([Lease::Dir(*from_dir), Lease::Dir(*to_dir)]),
            Upload::Setattr { ino, .. }
            | Upload::Write { ino, .. }
            | Upload::SetXattr { ino, .. }
            | Upload::RemoveXattr { ino, .. }
            | Upload::SetAcl { ino, .. }
            | Upload::Fallocate { ino, .. }
            | Upload::Clone { to: ino, .. } => inode(&mut out, *ino),
        },
        Op::Delete(Delete::Unlink { dir, .. } | Delete::Rmdir { dir, .. }) => out.push(Lease::Dir(*dir)),
    }
    match outcome {
        Outcome::Entry(entry) => attr(&mut out, entry),
        Outcome::Cloned { to, .. } => attr(&mut out, to),
        Outcome::Removed(removed) => attr(&mut out, removed),
        Outcome::Renamed { moved, other } => {
            attr(&mut out, moved);
            other.iter().for_each(|other| attr(&mut out, other));
        }
        _ => {}
    }
    out.sort_unstable();
    out.dedup();
    out
}
