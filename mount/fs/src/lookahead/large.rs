//! Prefetches names in large directories. The state in `meta/large.rs` decides what to request.

use super::Lookahead;
use crate::meta::LookupOutcome;
use proto::message::View;
use proto::{Ino, Name};
use std::sync::Arc;
use tokio::time::Instant;

impl Lookahead {
    /// Records a lookup. In a large directory, prefetches the names that are likely to miss next.
    pub(super) fn prefetch_in_large_dir(self: &Arc<Self>, dir: Ino, name: &Name, outcome: LookupOutcome) {
        let bounds = &self.context.config().dirs;
        let requested = self.meta.with_large_dir(dir, |large, listed| {
            let due = large.record_lookup(name, outcome, bounds)?;
            Some((self.begin_listing_request(dir)?, due, large.next_request(dir, due, listed, bounds)))
        });
        let Some((request_guard, due, mut view)) = requested.flatten() else { return };
        if let View::Lookups { names, .. } = &mut view {
            names.retain(|name| self.meta.cached_name(dir, name).is_none());
            if names.is_empty() {
                return;
            }
        }
        let submitted = self.context.client().requests().submit(view.clone());
        let sent = Instant::now();
        self.context.on_background_reply(self, submitted, move |lookahead, reply| {
            if let Some(reply) = reply {
                lookahead.meta.cache_prefetched(dir, &view, &reply);
                lookahead.meta.with_large_dir(dir, |large, _| large.record_reply(due, &reply.outcome, sent.elapsed()));
            }
            drop(request_guard);
        });
    }
}
