//! The sessions that the apply loop has opened, for the tasks beside it.

use crate::state::traffic::Traffic;
use kfs_machine::effect::Peer;
use proto::{NamespaceId, SessionId};
use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};

/// The id of a share's session is 7 unpredictable bytes, this marker and the share's number. Chunk names contain the
/// uploader's session, so downloads find a chunk's share without reading the state.
pub(crate) const SHARE_MARKER: &[u8; 5] = b"share";

/// The live sessions by partition, for authenticating downloads outside the apply loop.
#[derive(Default)]
pub(crate) struct Sessions {
    live: RwLock<BTreeMap<(u32, SessionId), Peer>>,
    pub traffic: Arc<Traffic>,
}

impl Sessions {
    pub fn find(&self, partition: u32, session: SessionId) -> Option<Peer> {
        self.live.read().expect("nobody panics while holding it").get(&(partition, session)).cloned()
    }

    pub fn peers(&self) -> Vec<Peer> {
        self.live.read().expect("nobody panics while holding it").values().cloned().collect()
    }

    pub fn count(&self) -> usize {
        self.live.read().expect("nobody panics while holding it").len()
    }

    pub fn opened(&self, partition: u32, peer: Peer) {
        self.traffic.open(peer.session);
        self.live.write().expect("nobody panics while holding it").insert((partition, peer.session), peer);
    }

    pub fn ended(&self, partition: u32, session: SessionId) {
        self.traffic.end(session);
        self.live.write().expect("nobody panics while holding it").remove(&(partition, session));
    }
}

/// The share that a session belongs to.
pub(crate) fn share_of(session: SessionId) -> Option<NamespaceId> {
    let number = session.0[7..].strip_prefix(SHARE_MARKER)?;
    Some(NamespaceId(u32::from_be_bytes(number.try_into().ok()?))).filter(|namespace| namespace.is_share())
}
