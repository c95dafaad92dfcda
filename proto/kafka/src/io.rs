//! Producers and readers, and the [`Log`](proto::log::Log) that they form.

pub(crate) mod adapter;
pub(crate) mod pool;
pub(crate) mod produce;
pub(crate) mod producer;
pub(crate) mod reader;
pub(crate) mod stalled;
pub(crate) mod supervisor;
