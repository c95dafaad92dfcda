//! Tells a damaged database from a failing disk.

use super::{Error, Kind};
use std::io::ErrorKind::{InvalidData, UnexpectedEof};

impl From<redb::Error> for Error {
    fn from(error: redb::Error) -> Error {
        let kind = match &error {
            redb::Error::Corrupted(_) | redb::Error::RepairAborted | redb::Error::UpgradeRequired(_) => Kind::Damaged,
            redb::Error::Io(io) if matches!(io.kind(), InvalidData | UnexpectedEof) => Kind::Damaged,
            redb::Error::Io(io) => Kind::Local(io.kind()),
            _ => Kind::Other,
        };
        Error::with_source(kind, error)
    }
}

macro_rules! like_any_redb_error {
    ($($type:ident),+) => {$(
        impl From<redb::$type> for Error {
            fn from(error: redb::$type) -> Error {
                redb::Error::from(error).into()
            }
        }
    )+};
}

like_any_redb_error!(CommitError, DatabaseError, StorageError, TableError, TransactionError);
