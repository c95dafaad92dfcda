//! Resources that the client reserves ahead, so that changes need not wait for the server.

mod inodes;
mod ledger;
mod quota;

pub use inodes::InodePool;
pub use quota::Quota;
