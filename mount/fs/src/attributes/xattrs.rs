//! Extended attributes. One reply brings all those of an inode, and they are cached together. Most inodes have none,
//! which `Attr::has_xattrs` shows without a request.

use super::Attributes;
use super::privileges::has_capability;
use crate::error::FsError;
use crate::meta::Xattrs;
use crate::stats::{acl_kind, acl_name, parse_acl};
use bytes::Bytes;
use kfs_client::WaitLimit;
use proto::Ino;
use proto::message::{Acl, AclKind, Attr, Refusal, Rights, Upload, XattrHow};
use std::pin::pin;

/// The allowed name prefixes, as on ext4. The two ACL names are handled separately.
const NAMESPACES: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];
const TRUSTED: &[u8] = b"trusted.";

/// With SELinux enabled the kernel serves this attribute itself, so a request that reaches the mount expects no label.
const SELINUX_LABEL: &[u8] = b"security.selinux";

impl Attributes {
    pub async fn getxattr(&self, ino: u64, name: &[u8], timeout: &WaitLimit) -> Result<Bytes, FsError> {
        if let Some(which) = acl_kind(name) {
            return self.acl(ino, which, timeout).await;
        }
        check_name(name)?;
        let ino = self.kernel.ino(ino);
        // The kernel reads this attribute before it clears capabilities. Use the last attributes, even without a lease.
        if name == Rights::CAPABILITY
            && (ino.namespace().is_share() || !has_capability(&self.last_or_fetch_attr(ino, timeout).await?))
        {
            return Err(FsError::NoAttribute);
        }
        let xattrs = self.xattrs(ino, timeout).await?;
        match xattrs.iter().find(|(n, _)| n == name) {
            Some((_, value)) => Ok(value.clone()),
            // After this error, `ls -l` stops requesting labels for other files.
            None if name == SELINUX_LABEL => Err(FsError::Unsupported("reading an unset SELinux label")),
            None => Err(FsError::NoAttribute),
        }
    }

    /// The NUL-terminated names of the extended attributes. Includes `trusted.*` only with `trusted`.
    pub async fn listxattr(&self, ino: u64, trusted: bool, timeout: &WaitLimit) -> Result<Vec<u8>, FsError> {
        let ino = self.kernel.ino(ino);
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

    /// Sets an extended attribute. For an ACL, use [`Self::set_acl`].
    pub async fn setxattr(
        &self,
        ino: u64,
        name: &[u8],
        value: &[u8],
        how: XattrHow,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        check_name(name)?;
        if name.len() > Upload::MAX_XATTR_NAME_BYTES || value.len() > Upload::MAX_XATTR_VALUE_BYTES {
            return Err(FsError::AttributeTooLarge);
        }
        self.change_xattr(self.kernel.ino(ino), name, Some((value, how)), timeout).await
    }

    pub async fn removexattr(&self, ino: u64, name: &[u8], timeout: &WaitLimit) -> Result<(), FsError> {
        if let Some(which) = acl_kind(name) {
            return self.change_acl(ino, which, None, false, timeout).await;
        }
        check_name(name)?;
        self.change_xattr(self.kernel.ino(ino), name, None, timeout).await
    }

    async fn xattrs(&self, ino: Ino, timeout: &WaitLimit) -> Result<Xattrs, FsError> {
        let (request, last) = (pin!(self.meta.xattrs(ino, timeout)), || self.meta.cache().last_xattrs(ino));
        match ino == self.context.root() {
            // `ls -l` of the mountpoint's parent asks for these.
            true => self.context.or_known(request, || last().unwrap_or_default()).await,
            false => self.context.or_stale(request, || last().map(Ok)).await,
        }
    }

    async fn change_xattr(
        &self,
        ino: Ino,
        name: &[u8],
        value: Option<(&[u8], XattrHow)>,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        self.writer.before_publishing(ino, timeout).await?;
        let upload = match value {
            Some((value, how)) => {
                Upload::SetXattr { ino, name: name.to_vec(), value: self.context.seal_xattr(value), how }
            }
            None => Upload::RemoveXattr { ino, name: name.to_vec() },
        };
        self.changes.wait_for_slot(timeout).await?;
        if let Some(done) =
            self.changes.set_xattr_locally(ino, name, value, &upload, self.writer.files().pending_mtime(ino))
        {
            return done;
        }
        let refetch = |()| self.meta.refetch_xattrs(ino);
        match self.changes.set_xattr_remotely(ino, upload.clone(), timeout).await {
            // This mount's unused reservation and deleted files may be what fills the quota.
            Err(error) if error.is(Refusal::QuotaExceeded) => self.context.client().quota().free_unused(),
            result => return result.map(refetch),
        }
        self.changes.set_xattr_remotely(ino, upload, timeout).await.map(refetch)
    }

    /// Sets an ACL, or removes it if the value has no entry. `keeps_setgid` gets the file's gid as shown, and returns
    /// whether the caller may keep the setgid bit.
    pub async fn set_acl(
        &self,
        ino: u64,
        which: AclKind,
        value: &[u8],
        keeps_setgid: impl Fn(u32) -> bool,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let acl = parse_acl(value)?;
        let clear_setgid = match (which, &acl) {
            (AclKind::Access, Some(_)) => !keeps_setgid(self.getattr(ino, timeout).await?.gid),
            _ => false,
        };
        self.change_acl(ino, which, acl, clear_setgid, timeout).await
    }

    async fn acl(&self, ino: u64, which: AclKind, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        let ino = self.kernel.ino(ino);
        // The last attributes suffice: the kernel has just fetched them, and caches the ACL only until it does so
        // again.
        self.stats.shown_acl(&self.last_or_fetch_attr(ino, timeout).await?, which)
    }

    async fn change_acl(
        &self,
        ino: u64,
        which: AclKind,
        acl: Option<Acl>,
        clear_setgid: bool,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let ino = self.kernel.ino(ino);
        let has = |attr: Attr| attr.rights.is_some_and(|rights| rights.acl(which).is_some());
        if acl.is_none() && self.meta.cached_attr(ino).is_some_and(|attr| !has(attr)) {
            return Ok(());
        }
        self.writer.before_publishing(ino, timeout).await?;
        self.changes.wait_for_slot(timeout).await?;
        if let Some(done) =
            self.changes.set_acl_locally(ino, which, acl.as_ref(), clear_setgid, self.writer.files().pending_mtime(ino))
        {
            return done;
        }
        self.changes.set_acl_remotely(ino, which, acl, clear_setgid, timeout).await
    }
}

fn is_listed(name: &[u8], trusted: bool) -> bool {
    trusted || !name.starts_with(TRUSTED)
}

/// Fails unless the name has a supported prefix and something after it.
fn check_name(name: &[u8]) -> Result<(), FsError> {
    match NAMESPACES.into_iter().find_map(|namespace| name.strip_prefix(namespace)) {
        Some(b"") => Err(FsError::BadFlags),
        Some(_) => Ok(()),
        None => Err(FsError::Unsupported("this extended attribute namespace")),
    }
}
