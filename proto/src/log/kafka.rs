//! The log on real Kafka, through `rdkafka`, whose types never leave this module.
//!
//! * Up to four [producers](producer) open on first use: durable or transient (their `acks` differ), and control or
//!   bulk (so that a large record never delays a small one).
//! * Each [consumer](reader) has a polling thread and explicit offsets. There are no consumer groups.
//! * Content also travels on a [pool] of extra connections while that helps.
//! * All clients are opened from one [view] of the cluster, which knows its brokers, leaders and credentials.
//! * One [policy](super::connection) decides when a producer or consumer is replaced.
//! * Every blocking call ends within the settings' timeout.
//! * The embedded broker is recognised by its cluster id. It does not wake a waiting fetch, so consumers poll it.
//!
//! The modules form layers, which `tests/tidy` lists and enforces: settings, logins, sockets, the view, producers and
//! readers, and administration.

pub mod acl;
mod adapter;
pub mod audit;
mod baseline;
mod budget;
mod client;
mod cluster;
mod command;
mod diagnosis;
pub mod doctor;
pub mod faults;
pub mod incidents;
mod inspect;
mod link;
pub(crate) mod msk;
mod native;
pub mod policy;
mod pool;
mod produce;
mod producer;
pub(crate) mod properties;
pub mod publisher;
mod query;
mod reader;
pub(crate) mod script;
mod settings;
mod sockets;
mod stalled;
mod supervisor;
#[cfg(test)]
mod tests;
pub(crate) mod tls;
mod token;
pub mod topics;
mod view;
mod warm_up;

pub use adapter::KafkaLog;
pub(crate) use baseline::CONFIG_READER;
pub(crate) use client::check_property;
pub(super) use client::is_interruption;
pub(super) use diagnosis::SUBJECT as FAULT_SUBJECT;
pub use settings::KafkaSettings;
pub(crate) use settings::is_secret;
pub use topics::{create_topics, mending_commands, missing_topics, topic_commands};
