//! The types of the public API that the components share.

mod config;
mod error;
mod request;
mod status;
mod timeout;

pub use config::{ClientConfig, JournalConfig, Secret};
pub use error::{AccountError, CallError, ConnectError, ExtensionError};
pub use request::{Known, MAX_WAITING, Own, Reply, Terms};
pub use status::{ClientStatus, Counters, JournalStatus, Trouble, Unanswered, describe, describe_inode};
pub use timeout::{Interrupt, Patience};
