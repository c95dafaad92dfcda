//! Deterministic simulation of whole kfs clusters: the product code on one thread and in virtual time, with a workload
//! and faults drawn from a seed.
//!
//! Invariants:
//!
//! * The same seed always gives the same run. All randomness comes from the seed, and all time is virtual.
//! * Changing an [`Rng`] label or the order of its draws changes the runs of recorded seeds.
//! * The crate is empty without the `simulation` feature, so a workspace build adds no simulation code to the programs.
//!
//! Read first: `plan.rs` (workloads and faults), `cluster.rs` (runs a plan) and `check.rs` (the guarantees). For faults
//! in an exact order, use [`Script`].
#![cfg(feature = "simulation")]

mod bus;
mod check;
mod cluster;
mod counting;
mod disk;
mod history;
mod integrity;
mod kernel;
mod minimise;
mod model;
mod objects;
mod past;
mod plan;
mod rng;
mod script;
mod servers;
mod sharing;
mod template;
mod trace;
mod work;
mod workload;

pub use bus::StalledPartitions;
pub use cluster::{Counts, Report, run, run_with};
pub use counting::{Count, Kind};
pub use minimise::minimise;
pub use plan::{
    ACTIVE_SERVER, Content, Fault, FaultKind, Forwarding, INLINE_BYTES, Lost, Plan, Range, RenameMode, Step,
};
pub use rng::Rng;
pub use script::{Backup, Mount, Script};
pub use sharing::{open_share, read_file, run_sharing, write_file};
pub use template::{Setup, set_layout};
