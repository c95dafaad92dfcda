//! Scripts with several servers.

use super::Script;
use crate::plan::{ACTIVE_SERVER, FaultKind, Forwarding};
use crate::servers::FollowUp;
use crate::template::{Setup, template, users_template};
use kfs_machine::MACHINE_VERSION;
use proto::log::Log;
use std::sync::Arc;
use std::time::Duration;

impl Script {
    /// Runs `count` servers, each of which reaches the broker through `link(number, log)`. At the current machine version
    /// the users are those of [`Script::run_with_users`].
    pub fn run_with_servers<T>(
        count: u8,
        version: u32,
        forwarding: Forwarding,
        link: impl Fn(usize, Arc<dyn Log>) -> Arc<dyn Log> + Send + Sync + 'static,
        test: impl AsyncFnOnce(&mut Script) -> T,
    ) -> T {
        let template =
            if version == MACHINE_VERSION { users_template(count) } else { template(count, version, Setup::Readme) };
        Script::run_configured(template, version, |servers| servers.configure(forwarding, Box::new(link)), test)
    }

    pub fn active_server(&self) -> usize {
        self.servers.resolve_target(ACTIVE_SERVER)
    }

    /// Begins a fault. A server that it stops or pauses stays so.
    pub fn fault_on(&mut self, server: usize, what: &FaultKind) {
        self.servers.begin(server, what);
    }

    /// Restarts a server with support for the next machine version.
    pub async fn upgrade(&mut self, server: usize) {
        let mut due = self.servers.begin(server, &FaultKind::ServerUpgrade { for_ms: 0 });
        while let Some((ms, _)) = due {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            due = self.servers.execute(server, FollowUp::Replace).expect("the server restarts");
        }
        self.servers.settle().await.expect("the server becomes ready");
    }
}
