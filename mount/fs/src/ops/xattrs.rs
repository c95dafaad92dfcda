//! Extended attributes. All of an inode's come with one answer and are kept
//! together; most inodes have none, which their attributes already say.

use super::acls::{acl_kind, acl_name};
use super::privileges::has_capability;
use crate::Fs;
use crate::error::FsError;
use crate::meta::Xattrs;
use bytes::Bytes;
use kfs_client::Patience;
use proto::Ino;
use proto::message::{AclKind, Refusal, Rights, Upload, XattrHow};
use std::pin::pin;

/// What attributes' names may begin with, beside the two of access control lists: as ext4 has it.
const NAMESPACES: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];
const TRUSTED: &[u8] = b"trusted.";

/// A file's label. Where the kernel uses labels it answers for them itself, so who asks here has none to expect.
const SELINUX_LABEL: &[u8] = b"security.selinux";

impl Fs {
    pub async fn getxattr(&self, ino: u64, name: &[u8], timeout: &Patience) -> Result<Bytes, FsError> {
        if let Some(which) = acl_kind(name) {
            return self.acl(ino, which, timeout).await;
        }
        check_name(name)?;
        let ino = self.ino(ino);
        // The kernel asks this one before it takes it away, whatever became of the promise.
        if name == Rights::CAPABILITY
            && (ino.namespace().is_share() || !has_capability(&self.last_or_fetch_attr(ino, timeout).await?))
        {
            return Err(FsError::NoAttribute);
        }
        let xattrs = self.xattrs(ino, timeout).await?;
        match xattrs.iter().find(|(n, _)| n == name) {
            Some((_, value)) => Ok(value.clone()),
            // Then `ls -l` asks of no other file.
            None if name == SELINUX_LABEL => Err(FsError::Unsupported("reading an unset SELinux label")),
            None => Err(FsError::NoAttribute),
        }
    }

    /// The names, each with a NUL behind it; those in `trusted.` only if asked for.
    pub async fn listxattr(&self, ino: u64, trusted: bool, timeout: &Patience) -> Result<Vec<u8>, FsError> {
        let ino = self.ino(ino);
        let xattrs = self.xattrs(ino, timeout).await?;
        let rights = self.last_or_fetch_attr(ino, timeout).await?.rights.unwrap_or_default();
        let acls = [AclKind::Access, AclKind::Default].into_iter().filter(|which| rights.acl(*which).is_some());
        let mut names = Vec::new();
        let mut add = |name: &[u8]| {
            names.extend_from_slice(name);
            names.push(0);
        };
        acls.for_each(|which| add(acl_name(which)));
        let others = xattrs.iter().map(|(name, _)| &name[..]);
        let others = others.filter(|name| *name != Rights::CAPABILITY || !ino.namespace().is_share());
        others.filter(|name| is_listed(name, trusted)).for_each(add);
        Ok(names)
    }

    /// An access control list goes by [`Fs::set_acl`].
    pub async fn setxattr(
        &self,
        ino: u64,
        name: &[u8],
        value: &[u8],
        how: XattrHow,
        timeout: &Patience,
    ) -> Result<(), FsError> {
        check_name(name)?;
        if name.len() > Upload::MAX_XATTR_NAME_BYTES || value.len() > Upload::MAX_XATTR_VALUE_BYTES {
            return Err(FsError::AttributeTooLarge);
        }
        self.change_xattr(self.ino(ino), name, Some((value, how)), timeout).await
    }

    pub async fn removexattr(&self, ino: u64, name: &[u8], timeout: &Patience) -> Result<(), FsError> {
        if let Some(which) = acl_kind(name) {
            return self.change_acl(ino, which, None, false, timeout).await;
        }
        check_name(name)?;
        self.change_xattr(self.ino(ino), name, None, timeout).await
    }

    async fn xattrs(&self, ino: Ino, timeout: &Patience) -> Result<Xattrs, FsError> {
        let volume = self.volume(ino);
        let (request, last) = (pin!(volume.meta().xattrs(ino, timeout)), || volume.meta().last_xattrs(ino));
        match ino == self.inner.root {
            // `ls -l` of the mountpoint's parent asks for these.
            true => volume.context().or_known(request, || last().unwrap_or_default()).await,
            false => volume.context().or_stale(request, || last().map(Ok)).await,
        }
    }

    async fn change_xattr(
        &self,
        ino: Ino,
        name: &[u8],
        value: Option<(&[u8], XattrHow)>,
        timeout: &Patience,
    ) -> Result<(), FsError> {
        let volume = self.volume(ino);
        volume.writer().before_publishing(ino, timeout).await?;
        let upload = match value {
            Some((value, how)) => {
                Upload::SetXattr { ino, name: name.to_vec(), value: volume.context().seal_xattr(value), how }
            }
            None => Upload::RemoveXattr { ino, name: name.to_vec() },
        };
        volume.meta().wait_for_slot(timeout).await?;
        if let Some(done) =
            volume.meta().set_xattr_locally(ino, name, value, &upload, volume.writer().pending_mtime(ino))
        {
            return done;
        }
        let refetch = |()| volume.meta().refetch_xattrs(ino);
        match volume.meta().set_xattr_remotely(ino, upload.clone(), timeout).await {
            // This mount's unused reservation and deleted files may be what fills the quota.
            Err(error) if error.is(Refusal::QuotaExceeded) => volume.client().free_unused(),
            result => return result.map(refetch),
        }
        volume.meta().set_xattr_remotely(ino, upload, timeout).await.map(refetch)
    }
}

pub(super) fn is_listed(name: &[u8], trusted: bool) -> bool {
    trusted || !name.starts_with(TRUSTED)
}

/// Whether an attribute may have this name at all.
fn check_name(name: &[u8]) -> Result<(), FsError> {
    match NAMESPACES.into_iter().find_map(|namespace| name.strip_prefix(namespace)) {
        Some(b"") => Err(FsError::BadFlags),
        Some(_) => Ok(()),
        None => Err(FsError::Unsupported("this extended attribute namespace")),
    }
}
