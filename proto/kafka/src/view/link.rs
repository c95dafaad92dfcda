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
    lanes: [usize; 4],
    /// For each [`Channel`], whether a large transfer has been announced and its pool has yet to see that.
    is_expected: [bool; 4],
    /// New bulk consumers start with the size that the last one chose.
    pub bulk_fetch_size: Option<FetchSize>,
}

/// The traffic that one pool of lanes carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Channel {
    Chunks,
    Bulk,
    Requests,
    Replies,
}

impl Channel {
    pub fn new(direction: Direction, is_bulk: bool) -> Channel {
        match (direction, is_bulk) {
            (Direction::Up, true) => Channel::Chunks,
            (Direction::Down, true) => Channel::Bulk,
            (Direction::Up, false) => Channel::Requests,
            (Direction::Down, false) => Channel::Replies,
        }
    }

    pub fn direction(self) -> Direction {
        match self {
            Channel::Chunks | Channel::Requests => Direction::Up,
            Channel::Bulk | Channel::Replies => Direction::Down,
        }
    }

    pub fn is_bulk(self) -> bool {
        matches!(self, Channel::Chunks | Channel::Bulk)
    }
}

impl Link {
    pub fn status(&self) -> LinkStatus {
        let LinkState { disrupted_at, slow_download_bytes, lanes, .. } = *self.state();
        LinkStatus {
            since_disruption: disrupted_at.map(|at| at.elapsed()),
            slow_download_bytes,
            extra_upload_connections: lanes[Channel::Chunks as usize],
            extra_download_connections: lanes[Channel::Bulk as usize],
            extra_request_connections: lanes[Channel::Requests as usize],
            extra_reply_connections: lanes[Channel::Replies as usize],
        }
    }

    pub fn set_lanes(&self, channel: Channel, lanes: usize) {
        self.state().lanes[channel as usize] = lanes;
    }

    pub fn expect_transfer(&self, channel: Channel) {
        self.state().is_expected[channel as usize] = true;
    }

    pub fn is_expected(&self, channel: Channel) -> bool {
        self.state().is_expected[channel as usize]
    }

    pub fn take_expected(&self, channel: Channel) -> bool {
        std::mem::take(&mut self.state().is_expected[channel as usize])
    }

    pub fn state(&self) -> MutexGuard<'_, LinkState> {
        lock(&self.0)
    }
}
