//! Bursts: a session that creates files in quick succession keeps its directories while others read them.

use crate::ids::Ino;
use serde::{Deserialize, Serialize};

/// A step of a burst, from machine version 3. All but `Acquire` wrap [`Extension::CARRIER`](super::Extension::CARRIER).
///
/// During a burst the server may send a *flush request*: an invalidation of no leases. The session confirms it after
/// all changes that it has completed locally, and keeps its delegations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Burst {
    /// Starts or renews the burst. `dir` is the directory of the latest create.
    Renew {
        dir: Ino,
    },
    /// Modifier of a directory's `Getattr`: invalidates other sessions' leases, delegates the directory and starts a time
    /// slice, during which other bursts do not recall it. Fails with `Conflict` if the directory has to stay shared.
    /// The returned attributes must not be cached.
    ///
    /// From machine version 6, it also delegates the attributes of a file with links in several directories, without a
    /// time slice.
    Acquire,
    /// Ends the time slice. The delegation stays unless a request waits for it.
    Yield {
        dir: Ino,
    },
    End,
}
