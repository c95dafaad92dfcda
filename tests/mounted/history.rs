//! The behaviour that `mount/docs/spec/history.md` specifies.

mod history_dir;
mod versions;
