//! The path of a share in its members' trees.

use proto::message::ShareInfo;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The virtual directory in the root that holds `OWNER/NAME`. A real entry of this name hides it.
pub const SHARED: &str = "Shared";

pub fn relative_path(share: &ShareInfo) -> PathBuf {
    Path::new(SHARED).join(share.owner.as_str()).join(OsStr::from_bytes(share.name.as_bytes()))
}
