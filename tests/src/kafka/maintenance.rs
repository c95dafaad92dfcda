//! Brokers with TLS and SCRAM, and the routine work of their administrators.

use super::tools::Tools;
use super::{Extras, Kafka, Listeners, USER, addresses};
use anyhow::Result;
use std::net::Ipv4Addr;

pub struct MaintainedKafka {
    pub kafka: Kafka,
    tools: Tools,
    rotations: u32,
}

impl MaintainedKafka {
    pub fn start(brokers: usize) -> Result<MaintainedKafka> {
        let properties = [
            "sasl.enabled.mechanisms=SCRAM-SHA-256",
            "listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config=\
             org.apache.kafka.common.security.scram.ScramLoginModule required;",
        ];
        let extras = Extras { properties: properties.map(str::to_owned).into(), ..Extras::default() };
        let kafka = Kafka::start_with(brokers, Listeners::Secured(Ipv4Addr::LOCALHOST), extras)?;
        let mut started = MaintainedKafka { tools: Tools::start(kafka.dir())?, kafka, rotations: 0 };
        started.rotate_password()?;
        Ok(started)
    }

    /// The addresses that need no login.
    pub fn admin_bootstrap(&self) -> String {
        addresses(&self.kafka.brokers, |broker| broker.inner_address)
    }

    /// Invalidates the password at once. [`Kafka::client_properties`] then has the new one.
    pub fn rotate_password(&mut self) -> Result<()> {
        self.rotations += 1;
        let (brokers, password) = (self.admin_bootstrap(), format!("secret-{}", self.rotations));
        self.tools.run(&format!(
            "kafka-configs.sh --bootstrap-server {brokers} --alter --entity-type users --entity-name {USER} \
             --add-config SCRAM-SHA-256=[password={password}]"
        ))?;
        self.kafka.use_login("SCRAM-SHA-256", &password);
        Ok(())
    }

    /// Gives every partition another leader.
    pub fn move_leaders(&mut self) -> Result<()> {
        self.tools.run(&format!("rotate-leaders {}", self.admin_bootstrap()))
    }
}
