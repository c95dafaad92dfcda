//! Encrypts and decrypts symlink targets and extended attributes with the namespace's keys.

use super::Context;
use crate::error::FsError;
use proto::chunk::{SealedValue, ValuePurpose};

impl Context {
    pub fn seal_target(&self, target: &[u8]) -> SealedValue {
        self.keys().seal_value(ValuePurpose::SymlinkTarget, target)
    }

    pub fn decrypt_target(&self, sealed: &SealedValue) -> Result<Vec<u8>, FsError> {
        let decrypted = self.keys().open_value(ValuePurpose::SymlinkTarget, sealed);
        decrypted.map_err(|e| FsError::Sealed { what: "a symlink's target", reason: e.to_string() })
    }

    pub fn seal_xattr(&self, value: &[u8]) -> SealedValue {
        self.keys().seal_value(ValuePurpose::Xattr, value)
    }

    pub fn decrypt_xattr(&self, sealed: &SealedValue) -> Result<Vec<u8>, FsError> {
        let decrypted = self.keys().open_value(ValuePurpose::Xattr, sealed);
        decrypted.map_err(|e| FsError::Sealed { what: "an extended attribute", reason: e.to_string() })
    }
}
