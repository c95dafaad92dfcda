//! Scripts with several users.

use super::Script;
use crate::cluster::{client_clock, client_config};
use crate::template::{PASSWORD, users_template};
use kfs_client::{ClientConfig, Secret};
use proto::simulation::Node;
use server::admin::Admin;
use std::sync::Arc;

impl Script {
    /// [`Script::run`] with three users, who each have the devices `sim` and `spare`.
    pub fn run_with_users<T>(test: impl AsyncFnOnce(&mut Script) -> T) -> T {
        Script::run_on(users_template(1), test)
    }

    /// The configuration of a user's device, without a journal.
    pub fn device(&self, user: usize, device: usize) -> ClientConfig {
        let log = Arc::new(self.bus.log(&format!("user{user}-device{device}"), Node::new()));
        let clock = client_clock(&self.bus, (2 * user + device) as u32, Arc::default());
        client_config(log, &self.template.devices[user][device], clock, None)
    }

    /// The configuration for a password login. `None` uses the user's initial password.
    pub fn password(&self, user: usize, password: Option<&str>) -> ClientConfig {
        ClientConfig {
            secret: Secret::Password(password.unwrap_or(PASSWORD).to_owned().into()),
            ..self.device(user, 0)
        }
    }

    pub async fn admin(&self) -> Admin {
        let log = Arc::new(self.bus.log("admin", Node::new()));
        self.servers.admin(log).await.expect("the administrator connects")
    }
}
