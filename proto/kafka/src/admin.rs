//! Administration: topics, checks of the cluster, and the publisher of events.

pub mod audit;
pub mod doctor;
pub(crate) mod inspect;
pub mod publisher;
pub mod topics;
