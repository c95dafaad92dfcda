//! Manages the user's password and devices through the home session.

use super::{Account, Retry};
use crate::types::AccountError;
use proto::Position;
use proto::login::{CredentialId, DeviceCredential, Registration};
use proto::message::{
    AccountRefusal, AccountRequest, AccountResponse, CredentialChange, Device, DeviceAction, NewCredential,
};
use zeroize::Zeroizing;

impl Account {
    pub async fn devices(&self) -> Result<Vec<Device>, AccountError> {
        Ok(self.devices_as_of().await?.0)
    }

    /// Lets a device log in. The client must have logged in with the password.
    pub async fn add_device(&self, device: &DeviceCredential) -> Result<(), AccountError> {
        self.register(device.id(), device.secret.as_password()).await
    }

    /// Returns once the device's sessions have ended. An unknown name is no error. A client that revokes its own
    /// device loses its session, and gets [`crate::CallError::ShutOut`] or [`AccountRefusal::Revoked`].
    pub async fn revoke_device(&self, name: &str) -> Result<(), AccountError> {
        self.change_credential(CredentialChange::Revoke { device: name.to_owned() }).await
    }

    /// The destructive actions of a current or revoked device, in no order.
    pub async fn device_actions(&self, name: &str) -> Result<Vec<DeviceAction>, AccountError> {
        let (mut all, mut wanted) = (Vec::new(), Some(0));
        while let Some(page) = wanted {
            let request = AccountRequest::DeviceActions { device: name.to_owned(), page };
            let AccountResponse::DeviceActions { actions, next } = self.request(request).await? else {
                return Err(AccountError::UNEXPECTED);
            };
            all.extend(actions);
            wanted = next.filter(|next| *next > page);
        }
        Ok(all)
    }

    /// Ends the other sessions that used the old password. The client must have logged in with it.
    pub async fn change_password(&self, new: &str) -> Result<(), AccountError> {
        self.register(CredentialId::Password, new.as_bytes()).await
    }

    async fn devices_as_of(&self) -> Result<(Vec<Device>, Position), AccountError> {
        match self.request(AccountRequest::Devices).await? {
            AccountResponse::Devices { devices, seen } => Ok((devices, seen)),
            _ => Err(AccountError::UNEXPECTED),
        }
    }

    async fn register(&self, id: CredentialId, secret: &[u8]) -> Result<(), AccountError> {
        let (user, pair) = (self.context.config.user.clone(), &self.context.identity.pair);
        // After a password reset this client may hold an outdated private key, which would lock the user out.
        if self.user_key(&user).await?.public_key != pair.public() {
            return Err(AccountRefusal::Revoked.into());
        }
        let (registration, message) = Registration::start(secret).map_err(AccountError::keys)?;
        let start = AccountRequest::StartRegistration { credential: id.clone(), message: message.into() };
        let AccountResponse::Registration(response) = self.request(start).await? else {
            return Err(AccountError::UNEXPECTED);
        };
        let (secret, pair) = (Zeroizing::new(secret.to_vec()), pair.clone());
        let finish = move || {
            let registered = registration.finish(&secret, &response, user.as_str(), &id).map_err(AccountError::keys)?;
            let wrapped_private_key = pair.wrap(&registered.export_key, user.as_str(), &id);
            Ok::<_, AccountError>(NewCredential { id, record: registered.record, wrapped_private_key })
        };
        let credential = proto::task::offload(finish).await.map_err(AccountError::keys)??;
        self.change_credential(CredentialChange::Register(credential)).await
    }

    async fn change_credential(&self, change: CredentialChange) -> Result<(), AccountError> {
        let retry = Retry::new(self.context.config.timeout);
        loop {
            let (_, seen) = self.devices_as_of().await?;
            match self.request(AccountRequest::ChangeCredential { seen, change: change.clone() }).await {
                Err(AccountError::Refused(AccountRefusal::Conflict)) => retry.wait().await?,
                result => return result.map(drop),
            }
        }
    }
}
