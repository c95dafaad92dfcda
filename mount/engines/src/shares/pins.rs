//! Remembers other users' public keys on this machine, so that a server cannot replace one unnoticed.

use crate::error::{Error, Hint, Result, bail, ensure, message};
use kfs_client::{KnownKeys, Subject};
use proto::message::{Role, ShareInfo, UserKey};
use std::path::Path;

/// A key that has been accepted.
pub struct Pin {
    known: KnownKeys,
    key: UserKey,
}

impl Pin {
    /// Accepts the key that the user `confirmed`, or else one that matches the pin and the owner's other shares.
    pub fn check(
        state: &Path,
        owner: &UserKey,
        key: &UserKey,
        shares: &[ShareInfo],
        confirmed: Option<&str>,
    ) -> Result<Pin> {
        let pin = Pin { known: KnownKeys::new(state, owner), key: key.clone() };
        let (user, offered) = (&key.name, key.fingerprint());
        if let Some(confirmed) = confirmed {
            ensure!(
                confirmed.trim().eq_ignore_ascii_case(&offered),
                "the server's key for {user} does not match the given fingerprint; check it with {user}, then tell your administrator"
            );
            return Ok(pin);
        }
        let members = shares.iter().filter(|share| share.role == Some(Role::Owner)).flat_map(|share| &share.members);
        let remedy = || Hint::PassFingerprint { user: user.to_string() };
        let known = match pin.known.read(Subject::User(user)).map_err(|error| Error::from(error).with_hint(remedy()))? {
            // A single changed digit means damage, because another key would differ in nearly all.
            Some(pinned) if pinned.bytes().zip(offered.bytes()).filter(|(old, new)| old != new).count() == 1 => {
                bail!(
                    message!("the pinned key {:?} is damaged", pin.known.file(Subject::User(user))).with_hint(remedy())
                )
            }
            Some(pinned) => vec![pinned],
            None => {
                members.filter(|member| member.user.name == *user).map(|member| member.user.fingerprint()).collect()
            }
        };
        if !known.is_empty() && !known.contains(&offered) {
            bail!(message!("the key of {user} has changed, as it does after a password reset").with_hint(remedy()));
        }
        Ok(pin)
    }

    pub fn save(&self) -> Result<()> {
        Ok(self.known.write(Subject::User(&self.key.name), &self.key.fingerprint())?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kfs_support::damage::{self, assert_explains};
    use proto::NamespaceId;
    use proto::keys::PublicKey;
    use proto::message::UserName;

    #[test]
    fn seeded_damage_to_a_pin_is_neither_a_changed_key_nor_a_first_use() {
        let state = tempfile::tempdir().unwrap();
        let key = |name: &str, byte| UserKey::new(UserName::new(name).unwrap(), NamespaceId(1), PublicKey([byte; 32]));
        let (owner, bob, forged) = (key("alice", 1), key("bob", 2), key("bob", 3));
        let check = |key: &UserKey, confirmed: Option<&str>| Pin::check(state.path(), &owner, key, &[], confirmed);
        let pin = check(&bob, None).unwrap();
        pin.save().unwrap();
        assert!(check(&forged, None).is_err_and(|error| error.to_string().contains("has changed")));
        let file = pin.known.file(Subject::User(&bob.name));
        damage::for_each(&file, 60, |_| {
            assert!(check(&forged, None).is_err());
            if let Err(error) = check(&bob, None) {
                assert_explains(&format!("{error:#}; {:?}", error.hints()), &file, "PassFingerprint");
                assert!(!error.to_string().contains("has changed"));
            }
            check(&bob, Some(&bob.fingerprint())).unwrap().save().unwrap();
            assert!(check(&bob, None).is_ok());
        });
    }
}
