//! A device's credential: lets one machine log in unattended, until revoked.

use super::CredentialId;
use crate::keys::{KeyFileError, SecretFile, encode};
use crate::seal::{hash_of, random};
use std::fmt;
use std::path::Path;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

const FILE: SecretFile = SecretFile {
    title: "kfs device credential, version 1",
    comments: &[
        "Whoever has this file can log in as this user and read and change all that the",
        "user has. If it may have been copied, revoke the device.",
    ],
};

/// The random secret that stands in for a password.
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct DeviceSecret([u8; 32]);

impl DeviceSecret {
    pub fn random() -> DeviceSecret {
        DeviceSecret(random())
    }

    /// The secret as the password for OPAQUE registration and login.
    pub fn as_password(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for DeviceSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DeviceSecret(..)")
    }
}

/// The contents of a device credential file.
#[derive(Clone, Debug)]
pub struct DeviceCredential {
    pub user: String,
    /// The id in [`CredentialId::Device`].
    pub device: String,
    pub secret: DeviceSecret,
    /// The cluster's brokers, as `HOST:PORT[,HOST:PORT]`.
    pub brokers: Option<String>,
}

impl DeviceCredential {
    pub fn id(&self) -> CredentialId {
        CredentialId::Device(self.device.clone())
    }

    /// Writes the file with mode 0600. Fails if the file exists, or if a field is empty or would not round-trip as a
    /// line of text.
    pub fn write(&self, path: &Path) -> Result<(), KeyFileError> {
        let (secret, checksum) = (encode(&self.secret.0), self.checksum());
        let mut fields =
            vec![("user", self.user.as_str()), ("device", &self.device), ("secret", &secret), ("checksum", &checksum)];
        fields.extend(self.brokers.as_deref().map(|brokers| ("brokers", brokers)));
        for (name, value) in &fields {
            if value.is_empty() || value.trim() != *value || value.contains(char::is_control) {
                let reason = format!("its {name} is empty, or has control characters or surrounding spaces");
                return Err(KeyFileError::Format { path: path.to_owned(), title: FILE.title, reason });
            }
        }
        FILE.write(path, &fields)
    }

    /// Reads a file; refuses one that others can read.
    pub fn read(path: &Path) -> Result<DeviceCredential, KeyFileError> {
        let fields = FILE.read(path)?;
        let credential = DeviceCredential {
            user: fields.get("user")?.to_owned(),
            device: fields.get("device")?.to_owned(),
            secret: DeviceSecret(*fields.array("secret")?),
            brokers: fields.find("brokers").map(str::to_owned),
        };
        // Releases up to 0.1.2 write no checksum.
        if fields.find("checksum").is_some_and(|saved| saved != credential.checksum().as_str()) {
            return Err(fields.malformed("its checksum does not match, so it is damaged".to_owned()));
        }
        Ok(credential)
    }

    /// Distinguishes a damaged file from a revoked device. It omits the brokers, which users may edit.
    fn checksum(&self) -> Zeroizing<String> {
        let hashes = [self.user.as_bytes(), self.device.as_bytes(), &self.secret.0].map(hash_of);
        encode(&hash_of(hashes.as_flattened())[..6])
    }
}
