//! Plans in files. Unlike a seed, a file keeps its steps and faults when the generator changes.

use super::Plan;
use anyhow::{Context, Result};
use std::path::Path;

impl Plan {
    pub fn load(file: &Path) -> Result<Plan> {
        let text = std::fs::read(file).with_context(|| format!("cannot read {file:?}"))?;
        serde_json::from_slice(&text).with_context(|| format!("{file:?} is not a plan"))
    }

    pub fn store(&self, file: &Path) -> Result<()> {
        std::fs::write(file, serde_json::to_string(self)? + "\n").with_context(|| format!("cannot write {file:?}"))
    }
}
