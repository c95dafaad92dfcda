//! Stores the progress of the scrub.

use super::{Index, IndexUpdates, META, PACKS};
use crate::storage::packs::PackError;
use redb::ReadableTable;
use serde::{Deserialize, Serialize};

const SCRUB_PASS: &str = "scrub pass";

/// An unfinished pass over the packs that existed when it started.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct ScrubPass {
    /// Unix time, so that the server's downtime counts towards the scrub period.
    pub started_ms: i64,
    /// The pack and offset to read next.
    pub next: (u64, u32),
    pub end_pack: u64,
}

impl Index {
    pub fn scrub_pass(&self) -> Result<Option<ScrubPass>, PackError> {
        self.read(|read| {
            Ok(read.open_table(META)?.get(SCRUB_PASS)?.and_then(|row| proto::msgpack::decode(row.value()).ok()))
        })
    }

    pub fn save_scrub_pass(&self, pass: Option<ScrubPass>) -> Result<(), PackError> {
        let row = pass.map(|pass| rmp_serde::to_vec_named(&pass).expect("integers can be encoded"));
        self.change(&IndexUpdates::default(), |write| {
            let mut meta = write.open_table(META)?;
            match &row {
                Some(row) => meta.insert(SCRUB_PASS, row.as_slice())?,
                None => meta.remove(SCRUB_PASS)?,
            };
            Ok(())
        })
    }

    /// The used bytes of the packs that a pass has not finished.
    pub fn bytes_to_scrub(&self, pass: &ScrubPass) -> Result<u64, PackError> {
        self.read(|read| {
            let (packs, mut bytes) = (read.open_table(PACKS)?, 0);
            for row in packs.range(pass.next.0..pass.end_pack)? {
                let (_, used) = row?.1.value();
                bytes += used;
            }
            Ok(bytes)
        })
    }
}
