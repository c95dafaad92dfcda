//! Scripts with several servers.

use super::Script;
use crate::plan::{ACTIVE_SERVER, FaultKind, Forwarding};
use crate::template::users_template;
use proto::log::Log;
use std::sync::Arc;

impl Script {
    /// Runs `count` servers, each of which reaches the broker through `link(number, log)`. The users are those of
    /// [`Script::run_with_users`].
    pub fn run_with_servers<T>(
        count: u8,
        forwarding: Forwarding,
        link: impl Fn(usize, Arc<dyn Log>) -> Arc<dyn Log> + Send + Sync + 'static,
        test: impl AsyncFnOnce(&mut Script) -> T,
    ) -> T {
        Script::run_configured(users_template(count), |servers| servers.configure(forwarding, Box::new(link)), test)
    }

    pub fn active_server(&self) -> usize {
        self.servers.resolve_target(ACTIVE_SERVER)
    }

    /// Begins a fault. A server that it stops or pauses stays so.
    pub fn fault_on(&mut self, server: usize, what: &FaultKind) {
        self.servers.begin(server, what);
    }
}
