//! The log on real Kafka, through `rdkafka`, whose types never leave this crate.
//!
//! * Up to four [producers](io::producer) open on first use: durable or transient (their `acks` differ), and control or
//!   bulk (so that a large record never delays a small one).
//! * Each [consumer](io::reader) has a polling thread and explicit offsets. There are no consumer groups.
//! * Content also travels on a [pool](io::pool) of extra connections while that helps.
//! * All clients are opened from one [view] of the cluster, which knows its brokers, leaders and credentials.
//! * One [policy](crate::connection) decides when a producer or consumer is replaced.
//! * Every blocking call ends within the settings' timeout.
//! * The embedded broker is recognised by its cluster id. It does not wake a waiting fetch, so consumers poll it.
//!
//! Each folder may use those before it: `connection`, `settings`, `logins`, `sockets`, `view`, `io`, `admin`.

pub mod admin;
pub mod connection;
#[cfg(test)]
mod contract_tests;
pub mod embedded;
mod io;
pub mod logins;
pub mod metrics;
pub mod settings;
pub mod sockets;
#[cfg(test)]
mod tests;
pub mod view;

pub use admin::topics::{create_topics, missing_topics, topic_commands};
pub use io::adapter::{KafkaLog, MIN_PREPARED_BYTES};
pub use settings::baseline::CONFIG_READER;
pub use settings::{KafkaSettings, is_secret};
pub use sockets::client::check_property;
