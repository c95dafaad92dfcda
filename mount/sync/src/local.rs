//! The local folder: reading and changing it, and the ignore rules in it.

pub mod conflict;
pub mod disk;
pub mod git;
pub mod modes;
pub mod rules;
pub mod side_file;
pub mod trash;
mod walk;

pub use disk::{Disk, Staged, hash_blocks, is_mountpoint, is_open_for_writing, stat};
pub use rules::{OuterRules, Patterns, RuleFile, RuleKind, RuleLine, Rules, Syntax};
pub use walk::Walk;
