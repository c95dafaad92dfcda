//! The data directory: metadata rows, pack files on disk or in a bucket, and free space.

pub(crate) mod backup_age;
pub mod data;
pub(crate) mod data_error;
pub mod disk;
pub mod packs;
pub mod reason;
pub(crate) mod s3;
pub mod store;
pub(crate) mod unreadable;
