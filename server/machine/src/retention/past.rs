//! Serves reads of the tree at a mark.

use super::Retention;
use crate::command::PastView;
use crate::effect::Effect;
use crate::features::Feature;
use crate::history::{self, Paging};
use crate::rows::Transaction;
use crate::sessions::{ReplyTo, Sessions};
use crate::tree::{self, NoOthers};
use bytes::Bytes;
use proto::message::{Lease, Mark, MarkId, Outcome, Refusal, Reply, View};

impl Retention {
    /// Serves a read at a mark. History never changes, so the read waits for no session and its leases are not tracked.
    pub fn serve_at_mark(
        &mut self,
        txn: &mut Transaction,
        sessions: &Sessions,
        to: ReplyTo,
        view: &PastView,
        mark: &Mark,
        cache: bool,
    ) {
        let mut granted: Vec<Lease> = Vec::new();
        let result = self.read_at(txn, view, mark, &mut granted);
        granted.retain(|_| cache);
        granted.sort_unstable();
        granted.dedup();
        let payload = result.as_ref().map(|(_, payload)| payload.clone()).unwrap_or_default();
        let session = &sessions.live()[&to.session];
        txn.results.effects.push(Effect::Answer {
            to: sessions.reader(to.session).expect("a request's session lives"),
            number: to.number,
            request: to.request,
            after_checkpoint: None,
            answer: Reply {
                granted,
                ..Reply::bare(txn.ctx.at, session.last_notification, result.map(|(outcome, _)| outcome))
            },
            payload,
        });
    }

    pub fn read_at(
        &mut self,
        txn: &mut Transaction,
        view: &PastView,
        mark: &Mark,
        granted: &mut Vec<Lease>,
    ) -> Result<(Outcome, Bytes), Refusal> {
        if !history::is_readable(txn, mark) {
            return Err(Refusal::Stale);
        }
        let (now, is_paged) = (txn.ctx.now, txn.ctx.has(Feature::HistoryPolicy) && mark.id != MarkId::LEGACY);
        let paging = is_paged.then(|| Paging::new(&mut self.state.gaps));
        let mut rows = history::paged_past(txn, mark.at, paging);
        let (mut result, grants) =
            rows.read(now, |past| (view_at(past, view, mark), std::mem::take(&mut past.results.grants)));
        if let (Some(paging), Ok((outcome, _))) = (rows.paging, &mut result) {
            paging.finish(outcome)?;
        }
        *granted = grants;
        result
    }
}

fn view_at(txn: &mut Transaction, view: &PastView, mark: &Mark) -> Result<(Outcome, Bytes), Refusal> {
    let view = match view {
        PastView::Single(view) => view,
        PastView::Path(_) if mark.id == MarkId::LEGACY => return Err(Refusal::Stale),
        PastView::Path(path) => return tree::lookup_path(txn, path, &NoOthers),
    };
    if mark.id == MarkId::LEGACY {
        let ino = match view {
            View::Lookup { dir, name } => {
                txn.dir(*dir)?;
                txn.rows.dirent(*dir, name).ok_or(Refusal::NotFound)?.ino
            }
            View::Getattr { ino }
            | View::Readlink { ino }
            | View::Xattrs { ino }
            | View::Extents { ino, .. }
            | View::Layout { ino, .. } => *ino,
            _ => return Err(Refusal::Stale),
        };
        if !history::is_complete(txn, ino) {
            return Err(Refusal::Stale);
        }
    }
    tree::view(txn, view, &NoOthers)
}
