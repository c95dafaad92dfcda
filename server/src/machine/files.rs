//! Owns what sessions keep alive outside the tree: unlinked files and unreferenced uploads.
//!
//! An unlinked file stays until every session that may have it open has released it, or has ended without a successor.

mod uploads;

pub(super) use uploads::{Uploads, UploadsState};

use super::displaced::Displaced;
use proto::{Ino, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// The unlinked files that sessions may still have open.
pub struct OpenFiles {
    pub state: OpenFilesState,
}

/// The part of [`OpenFiles`] that checkpoints store.
#[derive(Clone)]
pub struct OpenFilesState {
    /// Inodes without names, and who may have them open.
    pub nameless: BTreeMap<Ino, BTreeSet<SessionId>>,
    /// Inodes without names that nobody has open any more, and that are still to be taken out.
    pub forsaken: BTreeSet<Ino>,
    pub displaced: Displaced,
}

impl OpenFiles {
    pub fn restore(state: OpenFilesState) -> OpenFiles {
        OpenFiles { state }
    }

    pub fn state(&self) -> &OpenFilesState {
        &self.state
    }
}
