//! Names the files whose content no server can repair, for the log, `/health` and `status`.

use super::{Maintenance, offload};
use crate::error::ServerError;
use crate::state::query::Query;
use crate::storage::unreadable::Search;
use std::time::Duration;
use tokio::time::Instant;

/// The most files that are named. `kfs-server check` lists all.
const MAX_FILES: usize = 20;
const MIN_PAUSE: Duration = Duration::from_secs(5);
/// A search reads every extent, so it pauses this many times as long as it took.
const PAUSE_FACTOR: u32 = 100;

/// Repeats the search while there is damage, because users may replace or delete the files.
#[derive(Default)]
pub(super) struct DamageSearch {
    due: Option<Instant>,
}

impl DamageSearch {
    pub async fn round(&mut self, maintenance: &Maintenance) -> Result<(), ServerError> {
        let start = Instant::now();
        if self.due.is_some_and(|due| start < due) {
            return Ok(());
        }
        let chunks = maintenance.packs.unrepairable();
        if chunks.is_empty() {
            maintenance.packs.set_damaged_files(Vec::new());
            return Ok(());
        }
        let mut search = Search::new(chunks);
        for partition in 0..maintenance.cluster.layout().request_partitions() {
            let fork = maintenance.queries.send(|reply| Query::Fork { partition, applied: 0, reply }).await;
            let Some(mut fork) = fork.flatten() else { return Ok(()) };
            search = offload(move || Ok(search.add(&mut fork.rows).map(|()| search))).await??;
        }
        let mut files = search.finish();
        files.truncate(MAX_FILES);
        let known = maintenance.packs.damaged_files();
        files.iter().filter(|file| !known.contains(file)).for_each(|file| tracing::error!("{file}"));
        maintenance.packs.set_damaged_files(files);
        self.due = Some(Instant::now() + MIN_PAUSE.max(start.elapsed() * PAUSE_FACTOR));
        Ok(())
    }
}
