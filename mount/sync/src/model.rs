//! The types and pure rules that every step of a round shares.

pub mod checksum;
mod choices;
mod errors;
pub mod host;
mod node;
mod path;
mod policy;
mod questions;
mod sketch;

pub use {choices::*, errors::*, node::*, path::*, policy::*, questions::*, sketch::*};
