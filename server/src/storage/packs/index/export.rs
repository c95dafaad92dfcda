//! Reads the whole index in one transaction, and pins the packs that restore points need.

use super::keys::fresh_key;
use super::{CHUNKS, ChunkLocation, FRESH, Index, IndexUpdates, LOCATIONS, PINS, STAGED};
use crate::storage::packs::export::{Exported, ExportedChunk};
use crate::storage::packs::{NeededChunks, PackError};
use anyhow::{Context, Result};
use bytes::Bytes;
use proto::NamespaceId;
use redb::{ReadableDatabase, ReadableTable};
use std::sync::atomic::Ordering;

impl Index {
    pub fn is_exporting(&self) -> bool {
        self.exporting.load(Ordering::SeqCst)
    }

    pub fn set_exporting(&self, exporting: bool) {
        self.exporting.store(exporting, Ordering::SeqCst);
    }

    /// Visits the chunks that are `needed`, or that a later request may still reference.
    pub fn export(&self, needed: &NeededChunks, visit: &mut dyn FnMut(Exported) -> Result<()>) -> Result<()> {
        let read = self.database.begin_read()?;
        let (located, locations) = (read.open_table(CHUNKS)?, read.open_table(LOCATIONS)?);
        let (uploads, staged) = (read.open_table(FRESH)?, read.open_table(STAGED)?);
        let select = |key: &[u8], offset: u32, bytes: u32| -> Result<Option<ExportedChunk>> {
            let name = self.name(key)?;
            let fresh = uploads.get(fresh_key(&name).as_slice())?.map(|namespace| NamespaceId(namespace.value()));
            Ok((fresh.is_some() || needed.contains(&name)).then_some(ExportedChunk { name, fresh, offset, bytes }))
        };
        let (mut number, mut chunks) = (0, Vec::new());
        for row in locations.iter()? {
            let (_, key) = row?;
            let location = located.get(key.value())?.and_then(|location| ChunkLocation::decode(location.value()));
            let location = location.context("the pack index is damaged; run `kfs-server check`")?;
            if location.pack != number && !chunks.is_empty() {
                visit(Exported::Pack { number, chunks: std::mem::take(&mut chunks) })?;
            }
            number = location.pack;
            chunks.extend(select(key.value(), location.offset, location.bytes)?);
        }
        if !chunks.is_empty() {
            visit(Exported::Pack { number, chunks })?;
        }
        for row in staged.iter()? {
            let (key, content) = row?;
            if let Some(chunk) = select(key.value(), 0, content.value().len() as u32)? {
                visit(Exported::Unpacked { chunk, content: Bytes::copy_from_slice(content.value()) })?;
            }
        }
        Ok(())
    }

    pub fn pin(&self, packs: &[u64], point: u64) -> Result<(), PackError> {
        self.change(&IndexUpdates::default(), |write| {
            let mut pins = write.open_table(PINS)?;
            Ok(packs.iter().try_for_each(|pack| pins.insert(pack, point).map(drop))?)
        })
    }

    pub fn unpin_before(&self, point: u64) -> Result<(), PackError> {
        self.change(&IndexUpdates::default(), |write| {
            Ok(write.open_table(PINS)?.retain(|_, newest| newest >= point)?)
        })
    }

    pub fn is_pinned(&self, pack: u64) -> Result<bool, PackError> {
        self.read(|read| Ok(read.open_table(PINS)?.get(pack)?.is_some()))
    }
}
