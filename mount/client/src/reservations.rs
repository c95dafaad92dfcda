//! Resources that the client reserves ahead, so that changes need not wait for the server.

mod inodes;
mod ledger;
mod quota;
mod spares;

pub use quota::{Quota, Reservation};
pub use spares::Spares;
