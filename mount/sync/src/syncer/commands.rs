//! Serves other kfs commands between two rounds.

use super::Syncer;
use crate::status::commands::Backlog;

impl Syncer<'_> {
    pub(super) fn serve_commands(&mut self) {
        for (hold, decision) in self.monitor.commands.take_answers() {
            self.survey.answer(&hold, decision);
            self.deletions.answer(hold, decision, &self.monitor.events);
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
}
