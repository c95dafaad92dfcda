//! Ends lock waits on FUSE_INTERRUPT. The kernel restarts the call or returns `EINTR`, as the signal's handler asks.
//!
//! The kernel restarts only lock calls, so other calls must know which signal came: see [`kfs_sys::interrupt`].

use fuser::RequestId;
use kfs_client::Interrupt;
use kfs_sys::interrupt::PATIENCE;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::watch;

/// The number of interrupts that are kept. Each is needed for about [`PATIENCE`].
const MAX_RECENT_INTERRUPTS: usize = 16_384;

/// The most recently interrupted requests. Requests do not register, so they cost nothing without a signal.
#[derive(Default)]
pub(super) struct Interrupts(watch::Sender<VecDeque<RequestId>>);

impl Interrupts {
    pub fn add(&self, request: RequestId) {
        self.0.send_modify(|recent| {
            recent.truncate(MAX_RECENT_INTERRUPTS - 1);
            recent.push_front(request);
        });
    }

    /// An interrupt that fires once the kernel has interrupted `request`.
    pub fn of(self: &Arc<Self>, request: RequestId) -> Interrupt {
        let interrupts = self.clone();
        Arc::new(move || {
            let mut recent = interrupts.0.subscribe();
            Box::pin(async move {
                // A fast interval timer must not cancel every attempt before the server can reply.
                tokio::time::sleep(PATIENCE).await;
                let _ = recent.wait_for(|recent| recent.contains(&request)).await;
            })
        })
    }
}
