//! Helpers for the tests of several crates. This crate uses only `proto`, so it adds little to their builds.

pub mod damage;
pub mod fixture;
pub mod fuzz;
pub mod random;
