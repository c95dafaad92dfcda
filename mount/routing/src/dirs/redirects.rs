//! The symlinks in `/Shared/OWNER` that lead to shares' directories in the home.

use super::choice::Link;
use bytes::Bytes;
use kfs_client::WaitLimit;
use kfs_fs::error::FsError;
use kfs_fs::{Fs, ROOT};
use proto::NamespaceId;
use std::collections::BTreeMap;
use std::ops::Range;

/// The inode numbers of these symlinks: in namespace 0, between the owners' directories and `.kfs-history`.
const NUMBERS: Range<u64> = 1 << 31..1 << 32;
const TO_ROOT: &[u8] = b"../../";

pub fn is_redirect(ino: u64) -> bool {
    NUMBERS.contains(&ino)
}

/// The path from `/Shared/OWNER` to `link`. `None` if the link is outside the mount, or too deep for a symlink.
pub async fn target_for(home: &Fs, link: &Link, timeout: &WaitLimit) -> Result<Option<Bytes>, FsError> {
    let (mut dir, mut path) = (link.dir, link.name.as_bytes().to_vec());
    while TO_ROOT.len() + path.len() < libc::PATH_MAX as usize {
        if dir == ROOT {
            return Ok(Some([TO_ROOT, &path[..]].concat().into()));
        }
        let Some((parent, name)) = home.find_entry(dir, timeout).await? else { break };
        (dir, path) = (parent, [name.as_bytes(), &path[..]].join(&b'/'));
    }
    Ok(None)
}

#[derive(Default)]
pub struct Redirects {
    by_share: BTreeMap<NamespaceId, (u64, Bytes)>,
    issued: u64,
}

impl Redirects {
    /// The inode number of a share's symlink in `/Shared/OWNER`. A new target gets a new number, because the kernel
    /// caches targets by inode.
    pub fn number(&mut self, share: NamespaceId, target: Bytes) -> u64 {
        if let Some((ino, _)) = self.by_share.get(&share).filter(|(_, known)| *known == target) {
            return *ino;
        }
        let ino = NUMBERS.start + self.issued % (NUMBERS.end - NUMBERS.start);
        self.issued += 1;
        self.by_share.insert(share, (ino, target));
        ino
    }

    pub fn target(&self, ino: u64) -> Option<Bytes> {
        self.by_share.values().find(|(number, _)| *number == ino).map(|(_, target)| target.clone())
    }
}
