//! Fetches attributes, names, symlink targets and extended attributes, and caches the replies.

use super::Meta;
use super::cache::{Found, LookupResult, Xattrs};
use crate::error::FsError;
use bytes::Bytes;
use kfs_client::{CallError, Reply, Request, Submitted, WaitLimit, reply};
use proto::message::{Attr, Extension, Lease, Outcome, Refusal, View, covering_lease};
use proto::{Ino, Name};
use std::sync::Arc;

/// A lookup is repeated if this mount changes the inode's names meanwhile.
const MAX_LOOKUP_ATTEMPTS: u32 = 4;

impl Meta {
    /// The current attributes, from the cache or the server.
    pub async fn attr(&self, ino: Ino, timeout: &WaitLimit) -> Result<Attr, FsError> {
        if let Some(attr) = self.cache.attr(self.context.leases(), ino) {
            return Ok(attr);
        }
        let Reply { outcome: mut attr, at, order, granted, continued, .. } =
            self.context.view(View::Getattr { ino }, timeout).await?;
        self.cache.update_from(self.context.leases(), at, order, &granted, &continued, |update| {
            update.attr_and_refresh(&mut attr)
        });
        Ok(attr)
    }

    /// The last cached attributes, fetched only if there are none. For immutable fields, and for checks on open files.
    pub async fn last_or_fetch_attr(&self, ino: Ino, timeout: &WaitLimit) -> Result<Attr, FsError> {
        match self.cache.last_attr(ino) {
            Some(attr) => Ok(attr),
            None => self.attr(ino, timeout).await,
        }
    }

    /// The directory of an empty file, if another mount has changed it since its attributes were fetched. A program
    /// that fills a new file is likely to create the next one there, and the kernel then asks for those attributes.
    pub fn outdated_parent(&self, file: Ino) -> Option<Ino> {
        let dir = self.cache.last_attr(file).filter(|attr| attr.size == 0)?.parent?;
        self.cache.last_attr(dir).filter(|_| self.cached_attr(dir).is_none()).map(|_| dir)
    }

    /// Caches the reply to a `Getattr` that nobody waits for.
    pub fn prefetch_attr(self: &Arc<Self>, getattr: Submitted) {
        self.context.on_background_reply(self, getattr, |meta, reply| {
            if let Some(reply @ Reply { outcome: Outcome::Entry(attr), .. }) = &reply {
                meta.cache.update(meta.context.leases(), reply, |update| update.attr(attr));
            }
        });
    }

    /// Looks a name up on the server. `sent` is the first request, if the caller has sent it.
    pub async fn fetch_name(
        &self,
        dir: Ino,
        name: &Name,
        mut sent: Option<Submitted>,
        timeout: &WaitLimit,
    ) -> Result<Attr, FsError> {
        let client = self.context.client();
        let mut left = MAX_LOOKUP_ATTEMPTS;
        loop {
            left -= 1;
            let send = || client.requests().submit(View::Lookup { dir, name: name.clone() });
            let lookup = sent.take().unwrap_or_else(send);
            client.requests().somebody_waits();
            let reply = client.requests().wait(lookup, timeout).await?;
            match self.cache_lookup(dir, name, reply)? {
                LookupResult::Outdated(_) if left > 0 => {}
                LookupResult::Entry(attr) | LookupResult::Outdated(attr) => return Ok(attr),
                LookupResult::Gone => return Err(FsError::refused(Refusal::NotFound)),
            }
        }
    }

    /// Looks a name up and opens its inode in one request.
    pub async fn open_name(&self, dir: Ino, name: &Name, timeout: &WaitLimit) -> Result<Attr, FsError> {
        let client = self.context.client();
        let request = Request::from(View::Lookup { dir, name: name.clone() }).with_modifier(Extension::Open);
        let lookup = client.requests().submit(request);
        client.requests().somebody_waits();
        match self.cache_lookup(dir, name, client.requests().wait(lookup, timeout).await?)? {
            LookupResult::Entry(attr) | LookupResult::Outdated(attr) => Ok(attr),
            LookupResult::Gone => Err(FsError::refused(Refusal::NotFound)),
        }
    }

    fn cache_lookup(&self, dir: Ino, name: &Name, reply: Result<Reply, CallError>) -> Result<LookupResult, FsError> {
        match reply.and_then(Reply::typed) {
            Ok(Reply { outcome: attr, at, order, granted, continued, .. }) => {
                let mut looked = LookupResult::Gone;
                self.cache.update_from(self.context.leases(), at, order, &granted, &continued, |update| {
                    looked = update.lookup_result(dir, name, attr);
                });
                // This mount may have changed the name since the request.
                Ok(match self.cache.lookup(self.context.leases(), dir, name) {
                    Some(Found::Entry(newer)) => LookupResult::Entry(newer),
                    Some(Found::Absent) => LookupResult::Gone,
                    Some(Found::Inode(_)) | None => looked,
                })
            }
            Err(error) => {
                if let CallError::Refused { refusal: Refusal::NotFound, at, order, granted } = &error {
                    self.cache.update_from(self.context.leases(), *at, *order, granted, &[], |update| {
                        update.name(dir, name, None)
                    });
                }
                Err(error.into())
            }
        }
    }

    pub async fn xattrs(&self, ino: Ino, timeout: &WaitLimit) -> Result<Xattrs, FsError> {
        let attr = self.attr(ino, timeout).await?;
        if let Some(xattrs) = self.cache.xattrs(self.context.leases(), &attr) {
            return Ok(xattrs);
        }
        let reply = self.context.view(View::Xattrs { ino }, timeout).await?;
        self.cache_xattrs(ino, covering_lease(&attr), &reply)
    }

    pub(super) fn cache_xattrs(&self, ino: Ino, lease: Lease, reply: &Reply<reply::Xattrs>) -> Result<Xattrs, FsError> {
        let open = |(name, value): &(serde_bytes::ByteBuf, _)| {
            Ok((name.to_vec(), Bytes::from(self.context.decrypt_xattr(value)?)))
        };
        let xattrs: Xattrs = Arc::new(reply.outcome.iter().map(open).collect::<Result<_, FsError>>()?);
        self.cache.update(self.context.leases(), reply, |update| update.xattrs(lease, ino, xattrs.clone()));
        Ok(xattrs)
    }

    pub async fn fetch_target(&self, ino: Ino, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        let sealed = self.context.view(View::Readlink { ino }, timeout).await?.outcome;
        let target = Bytes::from(self.context.decrypt_target(&sealed)?);
        self.cache.set_target(ino, target.clone());
        Ok(target)
    }
}
