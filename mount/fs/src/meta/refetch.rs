//! With `offline_reads`, fetches in the background the metadata that this mount's own changes have made unknown.
//!
//! Without that option, the mount fetches metadata on its next use, which is too late during an outage.

use super::Meta;
use super::content::extents_view;
use super::pending::Touched;
use kfs_client::Reply;
use kfs_client::reply::{Extents, ReplyType};
use proto::Ino;
use proto::message::{Attr, View, covering_lease};
use std::sync::Arc;

impl Meta {
    pub fn refetch_xattrs(self: &Arc<Self>, ino: Ino) {
        self.refetch(View::Xattrs { ino }, move |meta, reply| {
            if let Some(attr) = meta.cache.last_attr(ino) {
                // The next getxattr reports a value that cannot be decrypted.
                let _ = meta.cache_xattrs(ino, covering_lease(&attr), &reply);
            }
        });
    }

    /// Fetches an extent map page by page, until it is complete or the cache has dropped an earlier page.
    pub(super) fn refetch_extents(self: &Arc<Self>, ino: Ino, from: u64) {
        self.refetch::<Extents>(extents_view(ino, from), move |meta, reply| {
            let version = Some(reply.outcome.attr.version);
            meta.cache_extents(from, reply);
            if version.max(meta.cache.mapped_version(ino)) < meta.cache.newest_version(ino) {
                // Another task has processed the reply to a later write first, so this page came too late.
                meta.cache.forget_extents(ino);
                meta.refetch_extents(ino, 0);
            } else if let Some(gap) = meta.cache.unmapped(ino).filter(|gap| !gap.is_empty() && gap.start > from) {
                meta.refetch_extents(ino, gap.start);
            }
        });
    }

    /// Corrects the last known names and attributes, which show a change that the server has refused.
    pub(super) fn refetch_refused(self: &Arc<Self>, touched: &Touched) {
        for &(dir, ref name) in &touched.names {
            let view = View::Lookups { dir, names: vec![name.name.clone()] };
            self.refetch(view.clone(), move |meta, reply| meta.cache_prefetched(dir, &view, &reply));
        }
        for &ino in &touched.inodes {
            self.refetch::<Attr>(View::Getattr { ino }, move |meta, reply| {
                let attr = &reply.outcome;
                meta.cache.update(meta.context.leases(), &reply, |update| update.attr(attr));
                if attr.has_xattrs {
                    meta.refetch_xattrs(ino);
                }
            });
        }
    }

    fn refetch<T: ReplyType>(self: &Arc<Self>, view: View, apply: impl FnOnce(Arc<Meta>, Reply<T>) + Send + 'static) {
        if !self.context.config().offline_reads {
            return;
        }
        let submitted = self.context.client().requests().submit(view);
        self.context.on_background_reply(self, submitted, |meta, reply| {
            if let Some(Ok(reply)) = reply.map(Reply::typed) {
                apply(meta, reply);
            }
        });
    }
}
