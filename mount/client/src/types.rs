//! The types of the public API that the components share.

mod config;
mod error;
pub mod reply;
mod request;
mod status;
mod timeout;

pub use config::{ClientConfig, FlushedSessions, JournalConfig, Loan, Secret, Start};
pub use error::{AccountError, CallError, ConnectError};
pub use request::{MAX_WAITING, Reply, RequestOptions, SessionPosition, UsedDelegations};
pub use status::{ClientStatus, Counters, JournalStatus, LastFault, PendingChange, describe, describe_inode};
pub use timeout::{Interrupt, WaitLimit};
