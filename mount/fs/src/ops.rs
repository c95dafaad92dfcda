//! The public operations of [`Fs`](super::Fs). Each resolves its handle or inode, then calls the volume's components.
//!
//! The only state here belongs to the mount: open handles, unsent access times, the last statfs reply and recent
//! removals.

mod accessed;
mod acls;
mod allocate;
mod attrs;
mod dir;
mod handles;
mod locks;
mod modifiers;
mod names;
mod offline;
mod open;
mod owners;
mod past;
mod peek;
mod privileges;
mod quota;
mod read;
mod removed;
mod replace;
mod scan;
mod sibling;
mod statfs;
mod sync;
mod truncate;
mod ttl;
mod unsent;
mod warm;
mod watch;
mod write;
mod xattrs;

pub use accessed::AccessTimes;
pub use acls::acl_kind;
pub use allocate::COPIED_HERE_BYTES;
pub use attrs::{SetAttr, SetTime, Stat};
pub use dir::DirEntry;
pub use handles::Handles;
pub use names::NewNode;
pub use open::{CreateHow, OpenHow, Opened};
pub use past::{PAST_TTL, Past, PastFile};
pub use replace::Saves;
pub use scan::unless_removed;
pub use statfs::{LastStatfs, Statfs};
pub use ttl::KernelTtl;
pub use unsent::Unsent;
pub use write::WriteHow;
