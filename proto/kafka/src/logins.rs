//! Credentials for Kafka: tokens, IAM and TLS.

pub(crate) mod command;
pub mod msk;
pub mod tls;
pub(crate) mod token;
