//! The behaviour that `mount/docs/spec/mounts.md` specifies.

mod bwlimit;
mod crash;
mod interrupts;
mod memory;
pub mod mount8;
mod options;
mod plain_user;
mod recover;
mod refusals;
pub mod restarts;
mod round_trips;
mod tier;
mod unmount;
mod warm;
