//! Serves other kfs commands between two rounds.

use super::Syncer;
use crate::model::RelPath;
use crate::status::commands::Backlog;
use crate::status::path::{Evidence, PathStatus};
use kfs_engines::error::Result;

impl Syncer<'_> {
    pub(super) fn serve_commands(&mut self) {
        for (hold, decision) in self.monitor.commands.take_answers() {
            self.survey.answer(&hold, decision);
            self.deletions.answer(hold, decision, &self.monitor.events);
        }
        for (channel, path) in std::mem::take(&mut self.askers) {
            // Without an answer, the command falls back on the report.
            if let Ok(status) = self.explain(&path) {
                let _ = channel.send(&status);
            }
        }
        let guard = &self.deletions.guard;
        self.monitor.answer_waiters(|| {
            let transfers = self.transfers.paths();
            // Without a transfer, these depend on a path that has failed.
            let dependent =
                self.dependencies.paths().chain(self.survey.unfinished.pending()).filter(|_| !transfers.is_empty());
            let waiting = guard.unconfirmed().chain(self.retries.unreported()).chain(dependent);
            Backlog { busy: waiting.chain(&transfers).cloned().collect(), held: guard.held(), growing: &self.growing }
        });
    }

    fn explain(&mut self, path: &RelPath) -> Result<Option<PathStatus>> {
        let evidence = Evidence {
            inspected: self.survey.inspect(path, &self.disk, &self.pairing, &mut self.ledger.state)?,
            is_deletion_held: self.deletions.guard.held().contains_key(path),
            is_pending: self.pending(&self.transfers.paths()).any(|pending| path.is_within(pending)),
            has_base: true,
        };
        Ok(PathStatus::new(&self.disk.root, path, evidence, &self.monitor.report()))
    }
}
