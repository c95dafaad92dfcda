//! What a log's clients have observed about the network link.

use crate::connection::FetchSize;
use crate::sockets::Direction;
use kfs_base::mutex::lock;
use proto::log::LinkStatus;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

/// The state of the network link, shared by the clients of one log.
#[derive(Clone, Default)]
pub(crate) struct Link(Arc<Mutex<LinkState>>);

#[derive(Default)]
pub(crate) struct LinkState {
    pub disrupted_at: Option<Instant>,
    pub slow_download_bytes: u64,
    upload_lanes: usize,
    download_lanes: usize,
    /// For each [`Direction`], whether a large transfer has been announced and its pool has yet to see that.
    is_expected: [bool; 2],
    /// New bulk consumers start with the size that the last one chose.
    pub bulk_fetch_size: Option<FetchSize>,
}

impl Link {
    pub fn status(&self) -> LinkStatus {
        let LinkState { disrupted_at, slow_download_bytes, upload_lanes, download_lanes, .. } = *self.state();
        LinkStatus {
            since_disruption: disrupted_at.map(|at| at.elapsed()),
            slow_download_bytes,
            extra_upload_connections: upload_lanes,
            extra_download_connections: download_lanes,
        }
    }

    pub fn set_lanes(&self, direction: Direction, lanes: usize) {
        match direction {
            Direction::Up => self.state().upload_lanes = lanes,
            Direction::Down => self.state().download_lanes = lanes,
        }
    }

    pub fn expect_transfer(&self, direction: Direction) {
        self.state().is_expected[direction as usize] = true;
    }

    pub fn take_expected(&self, direction: Direction) -> bool {
        std::mem::take(&mut self.state().is_expected[direction as usize])
    }

    pub fn state(&self) -> MutexGuard<'_, LinkState> {
        lock(&self.0)
    }
}
