//! Sealing and opening with the namespace's keys, and its errors in one place.

use super::Context;
use crate::error::FsError;
use proto::chunk::{SealedValue, ValuePurpose};

impl Context {
    pub fn seal_target(&self, target: &[u8]) -> SealedValue {
        self.keys().seal_value(ValuePurpose::SymlinkTarget, target)
    }

    pub fn open_target(&self, sealed: &SealedValue) -> Result<Vec<u8>, FsError> {
        let opened = self.keys().open_value(ValuePurpose::SymlinkTarget, sealed);
        opened.map_err(|e| FsError::Sealed { what: "a symlink's target", reason: e.to_string() })
    }

    pub fn seal_xattr(&self, value: &[u8]) -> SealedValue {
        self.keys().seal_value(ValuePurpose::Xattr, value)
    }

    pub fn open_xattr(&self, sealed: &SealedValue) -> Result<Vec<u8>, FsError> {
        let opened = self.keys().open_value(ValuePurpose::Xattr, sealed);
        opened.map_err(|e| FsError::Sealed { what: "an extended attribute", reason: e.to_string() })
    }
}
