//! The types and pure rules that every step of a round shares.

pub mod checksum;
mod choices;
mod entries;
mod errors;
mod facts;
pub mod host;
mod node;
mod path;
mod policy;
mod questions;
mod reasons;
mod sketch;
mod verdict;

pub use {
    choices::*, entries::*, errors::*, facts::*, node::*, path::*, policy::*, questions::*, reasons::*, sketch::*,
    verdict::*,
};
