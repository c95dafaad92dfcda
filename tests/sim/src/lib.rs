//! Whole clusters of the real code in one thread and in virtual time: from one seed,
//! with every fault that it draws, twice the same.
//!
//! * [`plan`] is what a seed draws; [`run`] runs it; [`minimise`] makes a failing one smaller.
//! * The world: [`bus`] (the broker and the network), [`disk`], [`servers`], and [`cluster`], which
//!   starts, crashes and pauses machines. The programs: [`work`].
//! * What is promised: [`history`] notes what was seen, [`model`] says what each request
//!   must give, [`check`] holds one against the other.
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
pub use template::set_layout;
