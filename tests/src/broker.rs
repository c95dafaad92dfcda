//! The broker for end-to-end tests: embedded, or Apache Kafka with `KFS_TEST_BROKER=kafka`.
//!
//! `KFS_TEST_ROUND_TRIP_MS` puts all clients of that Kafka behind the delay proxy.

use crate::distance::Distance;
use crate::kafka::Kafka;
use crate::link::Site;
use anyhow::{Context, Result, bail};
use kfs_kafka::embedded::EmbeddedBroker;
use std::sync::Mutex;

/// The broker implementation that `KFS_TEST_BROKER` selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Embedded,
    Kafka,
}

impl Kind {
    /// # Panics
    /// If the value is neither `embedded` nor `kafka`, so that a typo cannot silently reduce coverage.
    pub fn from_env() -> Kind {
        match std::env::var("KFS_TEST_BROKER").as_deref() {
            Err(_) | Ok("" | "embedded") => {
                assert!(Distance::from_env().is_none(), "KFS_TEST_ROUND_TRIP_MS needs KFS_TEST_BROKER=kafka");
                Kind::Embedded
            }
            Ok("kafka") => Kind::Kafka,
            Ok(other) => panic!("KFS_TEST_BROKER is {other:?}; it takes `embedded` or `kafka`"),
        }
    }
}

/// The environment variable with the address of a broker that a parent process runs.
pub const PARENT_BROKER_VAR: &str = "KFS_TEST_BOOTSTRAP";

pub struct Broker(Inner);

enum Inner {
    Embedded(EmbeddedBroker),
    Own(Kafka),
    /// The address of a broker that other tests use too.
    Shared(String),
}

impl Broker {
    /// A broker that this test may also stop.
    pub fn own(prefix: &str) -> Result<Broker> {
        match Kind::from_env() {
            Kind::Embedded => Broker::embedded(prefix),
            Kind::Kafka => Broker::own_kafka(prefix),
        }
    }

    /// The directory of a Kafka that this broker has to itself.
    pub fn dir(&self) -> Option<&std::path::Path> {
        if let Inner::Own(kafka) = &self.0 { Some(kafka.dir()) } else { None }
    }

    /// The embedded broker, regardless of the environment.
    pub fn embedded(prefix: &str) -> Result<Broker> {
        Ok(Broker(Inner::Embedded(EmbeddedBroker::start_long_polling(prefix)?)))
    }

    /// A dedicated Apache Kafka, regardless of the environment.
    pub fn own_kafka(_prefix: &str) -> Result<Broker> {
        Ok(Broker(Inner::Own(start_kafka()?)))
    }

    /// Apache Kafka that requires TLS and a password. [`Broker::client_properties`] has the client settings.
    pub fn secured_kafka(_prefix: &str) -> Result<Broker> {
        Ok(Broker(Inner::Own(Kafka::start_secured()?)))
    }

    /// Apache Kafka that mounts reach through the delay proxy, and servers and administrators directly.
    pub fn far_kafka(distance: Distance) -> Result<Broker> {
        Ok(Broker(Inner::Own(Kafka::start_far(distance)?)))
    }

    /// Apache Kafka with TLS and SCRAM, which the clients on the site's links can reach. See [`Kafka::start_at`].
    pub fn kafka_at(site: &Site, socket_buffer_bytes: Option<i32>) -> Result<Broker> {
        Ok(Broker(Inner::Own(Kafka::start_at(site, socket_buffer_bytes)?)))
    }

    /// Three Kafka brokers that survive the loss of one: three replicas, of which two must acknowledge.
    pub fn replicated_kafka(_prefix: &str) -> Result<Broker> {
        Ok(Broker(Inner::Own(Kafka::start(3)?)))
    }

    /// A broker that is already running.
    pub fn at(bootstrap: String) -> Broker {
        Broker(Inner::Shared(bootstrap))
    }

    /// Shares Apache Kafka with other tests, because it takes seconds to start. An embedded broker is not shared.
    pub fn shared(prefix: &str) -> Result<Broker> {
        match Kind::from_env() {
            Kind::Embedded => Broker::embedded(prefix),
            Kind::Kafka => Broker::shared_kafka(),
        }
    }

    /// Real Kafka that other tests use too, regardless of `KFS_TEST_BROKER`.
    pub fn shared_kafka() -> Result<Broker> {
        static KAFKA: Mutex<Option<Kafka>> = Mutex::new(None);
        if let Ok(bootstrap) = std::env::var(PARENT_BROKER_VAR) {
            return Ok(Broker(Inner::Shared(bootstrap)));
        }
        let mut kafka = KAFKA.lock().expect("no test panics while it starts Kafka");
        let kafka = match &*kafka {
            Some(kafka) => kafka,
            None => kafka.insert(start_kafka()?),
        };
        Ok(Broker(Inner::Shared(kafka.far_bootstrap())))
    }

    /// `HOST:PORT[,HOST:PORT...]`
    pub fn bootstrap(&self) -> String {
        match &self.0 {
            Inner::Embedded(broker) => broker.bootstrap_servers().to_owned(),
            Inner::Own(kafka) if Distance::from_env().is_some() => kafka.far_bootstrap(),
            Inner::Own(kafka) => kafka.bootstrap(),
            Inner::Shared(bootstrap) => bootstrap.clone(),
        }
    }

    /// The bootstrap address for mounts, which is the delay proxy's if there is one.
    pub fn bootstrap_of_mounts(&self) -> String {
        match &self.0 {
            Inner::Own(kafka) => kafka.far_bootstrap(),
            Inner::Embedded(_) | Inner::Shared(_) => self.bootstrap(),
        }
    }

    /// The `[kafka]` section of a client's configuration.
    pub fn client_properties(&self) -> &[(&'static str, String)] {
        match &self.0 {
            Inner::Own(kafka) => kafka.client_properties(),
            Inner::Embedded(_) | Inner::Shared(_) => &[],
        }
    }

    /// Makes the broker unreachable until [`Broker::up`]. Apache Kafka is killed.
    ///
    /// Run the test in its own process. The embedded broker binds its port again, and aborts the process if another
    /// thread's child still holds the old socket between fork and exec.
    pub fn down(&mut self) -> Result<()> {
        match &mut self.0 {
            Inner::Embedded(broker) => broker.down().context("stop the embedded broker"),
            Inner::Own(kafka) => {
                kafka.kill(0);
                Ok(())
            }
            Inner::Shared(_) => bail!("other tests use this broker; start one of the test's own"),
        }
    }

    /// Restarts the broker with empty disks. Needs a dedicated Apache Kafka.
    pub fn wipe(&mut self) -> Result<()> {
        match &mut self.0 {
            Inner::Own(kafka) => kafka.wipe(),
            Inner::Embedded(_) | Inner::Shared(_) => bail!("only Kafka of the test's own can lose its disks"),
        }
    }

    pub fn up(&mut self) -> Result<()> {
        match &mut self.0 {
            Inner::Embedded(broker) => broker.up().context("start the embedded broker again"),
            Inner::Own(kafka) => kafka.restart(0),
            Inner::Shared(_) => Ok(()),
        }
    }
}

fn start_kafka() -> Result<Kafka> {
    Distance::from_env().map_or_else(|| Kafka::start(1), Kafka::start_far)
}
