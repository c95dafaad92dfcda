//! The behaviour that `server/docs/spec/storage.md` specifies.

mod backup;
mod check;
pub mod disk_full;
mod minio;
mod rekey;
mod restore_points;
