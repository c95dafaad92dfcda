//! Prefetches names in large directories. The state in `meta/large.rs` decides what to request.

use super::Fs;
use super::meta::Look;
use bytes::Bytes;
use proto::message::{Op, View};
use proto::{Ino, Name};
use tokio::time::Instant;

impl Fs {
    /// A program has looked at a name. If the directory is a large one, sets on its way what it will miss next.
    pub(super) fn look_further(&self, dir: Ino, name: &Name, look: Look) {
        let bounds = &self.config().dirs;
        let asked = self.inner.meta.with_large_dir(dir, |large, listed| {
            let due = large.looked(name, look, bounds)?;
            Some((self.asks_for_listing(dir)?, due, large.ask(dir, due, listed, bounds)))
        });
        let Some((asking, due, mut view)) = asked.flatten() else { return };
        if let View::Lookups { names, .. } = &mut view {
            names.retain(|name| self.inner.meta.cached_name(dir, name).is_none());
            if names.is_empty() {
                return;
            }
        }
        let submitted = self.client().submit(Op::View(view.clone()), Bytes::new());
        let sent = Instant::now();
        self.take_ahead(submitted, move |fs, reply| {
            if let Some(reply) = reply {
                fs.inner.meta.learn_further(dir, &view, &reply);
                fs.inner.meta.with_large_dir(dir, |large, _| large.answered(due, &reply.outcome, sent.elapsed()));
            }
            drop(asking);
        });
    }
}
