//! Changes to a user's password and devices, and each device's last login. Partition 0 only.

use super::Accounts;
use super::revocation::Revoked;
use super::users::MAX_DEVICES;
use crate::device_actions;
use crate::features::Feature;
use crate::kv::Kv;
use crate::notice::{Caller, Notice};
use crate::rows::{Key, StoredUser, Transaction, decode, table, user_key};
use crate::sessions;
use proto::Position;
use proto::login::CredentialId;
use proto::message::{AccountRefusal, ActionKind, CredentialChange, Device, UserName};

/// The size limit of a credential. An OPAQUE record and a wrapped key together take 264 bytes.
const MAX_CREDENTIAL_BYTES: usize = 512;

impl Accounts {
    /// Applies a credential change. A refusal has no reply: the client retries, and the apply loop then reports the
    /// reason.
    pub fn change_credential(
        &mut self,
        txn: &mut Transaction,
        name: &UserName,
        by: Option<&Caller>,
        seen: Position,
        change: CredentialChange,
    ) {
        let Some(mut user) = txn.rows.get::<StoredUser>(&user_key(name)) else { return };
        let is_revoked =
            by.is_some_and(|by| sessions::is_revoked(&mut txn.rows, name, by.credential.as_ref(), by.user_seen));
        if is_revoked || self.is_revoking(name) || user.needs(&change, by, seen) != Ok(true) {
            return;
        }
        let (id, new) = match change {
            CredentialChange::Register(new) => (new.id.clone(), Some(new)),
            CredentialChange::Revoke { device } => (CredentialId::Device(device), None),
        };
        let is_added = user.credential(&id).is_none();
        user.credentials.retain(|old| old.id != id);
        user.credentials.extend(new);

        let action = match &id {
            CredentialId::Password => {
                self.state.login_failures.remove(name);
                self.begin_revocation(txn, name, Revoked::Password, by.map(|by| by.session));
                "changed the password".to_owned()
            }
            CredentialId::Device(device) if is_added => {
                format!("added the device {device}")
            }
            CredentialId::Device(device) => {
                txn.rows.delete(&user.login_key(device));
                if let Some(by) = by.filter(|by| by.credential.as_ref() != Some(&id)) {
                    let device = device_actions::shortened(device).to_owned();
                    device_actions::record(txn, by, None, ActionKind::RevokedDevice { device });
                }
                // If a device revokes itself, its requesting session ends last. That tells the client that the others
                // have ended.
                if let Some(by) = by.filter(|by| by.credential.as_ref() == Some(&id)) {
                    self.begin_revocation(txn, name, Revoked::Device(device.clone()), Some(by.session));
                    txn.ctx.at.index += 1;
                }
                self.begin_revocation(txn, name, Revoked::Device(device.clone()), None);
                format!("revoked the device {}", device.escape_debug())
            }
        };
        user.seen = txn.ctx.at;
        txn.rows.put(&user_key(name), &user);
        note_login(txn, name, &id);
        let by = by.map_or("an administrator".to_owned(), Caller::to_string);
        txn.results.notices.push(Notice::Audit(format!("{by} {action} of {name}")));
    }
}

impl StoredUser {
    pub fn devices(&self, kv: &mut dyn Kv) -> Vec<Device> {
        let device = |name: String| {
            let last_login = kv.get(&self.login_key(&name)).map(|row| decode(&row));
            Device::new(name, last_login)
        };
        self.info().devices.into_iter().map(device).collect()
    }

    /// Whether a change is still to be made. `by` is `None` for an administrator.
    pub fn needs(
        &self,
        change: &CredentialChange,
        by: Option<&Caller>,
        seen: Position,
    ) -> Result<bool, AccountRefusal> {
        let is_needed = match change {
            CredentialChange::Revoke { device } => self.credential(&CredentialId::Device(device.clone())).is_some(),
            CredentialChange::Register(new) if self.credentials.contains(new) => false,
            CredentialChange::Register(new) => {
                by.ok_or(AccountRefusal::Invalid)?.require_password()?;
                let is_too_large = new.record.len() + new.wrapped_private_key.len() > MAX_CREDENTIAL_BYTES;
                match &new.id {
                    _ if is_too_large => Err(AccountRefusal::Invalid),
                    CredentialId::Password => Ok(true),
                    CredentialId::Device(name) if !Device::is_valid_name(name) => Err(AccountRefusal::Invalid),
                    id if self.credential(id).is_some() => Err(AccountRefusal::NameTaken),
                    _ if self.credentials.len() > MAX_DEVICES => Err(AccountRefusal::TooManyDevices),
                    CredentialId::Device(_) => Ok(true),
                }?
            }
        };
        if is_needed && seen != self.seen { Err(AccountRefusal::Conflict) } else { Ok(is_needed) }
    }

    fn login_key(&self, device: &str) -> Vec<u8> {
        Key::new(table::LAST_LOGIN).u32(self.namespace.0).bytes(device.as_bytes()).done()
    }
}

pub fn note_login(txn: &mut Transaction, name: &UserName, credential: &CredentialId) {
    if txn.ctx.has(Feature::Accounts)
        && let (Some(_), CredentialId::Device(device)) = (txn.ctx.append_ms, credential)
        && let Some(user) = txn.rows.get::<StoredUser>(&user_key(name))
        && user.credential(credential).is_some()
    {
        let time = txn.ctx.time;
        txn.rows.put(&user.login_key(device), &time);
    }
}
