//! Adds, imports, lists and removes users, and resets passwords.
//!
//! Keys are generated here and leave only encrypted. A user's private key is wrapped with a key that only the user's
//! login yields. The namespace key is encrypted to the user and to the cluster's recovery key.

use super::account_list::{self, Row};
use super::fingerprints::{Holder, Kind};
use super::{Admin, AdminError, CONFLICT_TRIES};
use proto::keys::{ClusterKey, KeyPair, NamespaceKey, PublicKey};
use proto::login::{CredentialId, DeviceCredential, register};
use proto::message::{
    self, AdminOutcome, NewCredential, NewUser, Refusal, SealedNamespaceKey, UserInfo, UserKey, UserName,
};
use proto::{NamespaceId, Position};
use std::collections::BTreeMap;
use zeroize::Zeroizing;

/// Users staged in one record of an import: about 1 KB each.
const USERS_PER_RECORD: usize = 400;

/// The most invalid lines that a failed import lists.
const PROBLEMS_SHOWN: usize = 20;

/// The key generation of a new namespace.
const FIRST_KEY_EPOCH: u32 = 1;

/// A user to be added.
pub struct UserSpec {
    pub name: UserName,
    pub uid: u32,
    pub gid: u32,
    pub password: Zeroizing<Vec<u8>>,
    /// A device that can log in as this user as well.
    pub device: Option<DeviceCredential>,
}

impl Admin {
    /// Adds users with their namespaces, all or none.
    pub async fn user_add(&mut self, specs: &[UserSpec]) -> Result<(), AdminError> {
        let tried = match specs {
            [one] => format!("add the user {}", one.name),
            _ => format!("add {} users", specs.len()),
        };
        // Password hashing takes 0.1 s per user by design, so it happens once, before the namespace numbers are known.
        let registered = register_all(&self.cluster, specs)?;
        for _ in 0..CONFLICT_TRIES {
            let next_namespace = self.unused_namespaces(&tried, specs.len()).await?;
            let mut users = Vec::with_capacity(specs.len());
            for (number, registered) in (next_namespace.0..).zip(&registered) {
                users.push(registered.user(&self.recovery, NamespaceId(number))?);
            }
            let mut batches: Vec<Vec<NewUser>> = users.chunks(USERS_PER_RECORD).map(<[_]>::to_vec).collect();
            let last = batches.pop().unwrap_or_default();
            for users in batches {
                let staged = self.change(message::Admin::UserStage { users }).await?;
                staged.map_err(|reason| AdminError::Refused { tried: tried.clone(), reason })?;
            }
            let add = message::Admin::UserAdd { first_namespace: next_namespace, users: last };
            match self.change(add).await? {
                Ok(_) => {
                    self.fingerprints.record(registered.iter().flat_map(
                        |Registered { name, namespace_key, pair, .. }| {
                            [
                                (name, Kind::Home, namespace_key.fingerprint()),
                                (name, Kind::User, fingerprint(name, pair)),
                            ]
                        },
                    ));
                    return Ok(());
                }
                Err(Refusal::Conflict) => {}
                Err(reason) => return Err(AdminError::Refused { tried, reason }),
            }
        }
        Err(AdminError::Refused { tried, reason: Refusal::Conflict })
    }

    /// Resets a user's password, and returns the user's new key pair. Revokes the user's devices and sessions.
    ///
    /// Only the user can decrypt the old private key, so the pair is replaced. The recovery key decrypts the namespace
    /// key, which is then encrypted to the new pair.
    pub async fn user_passwd(
        &mut self,
        name: &UserName,
        password: &[u8],
        recovery: &KeyPair,
    ) -> Result<KeyPair, AdminError> {
        let tried = format!("change the password of {name}");
        let keys =
            |reason: &dyn std::fmt::Display| AdminError::Keys { tried: tried.clone(), reason: reason.to_string() };
        for _ in 0..CONFLICT_TRIES {
            let (home, namespace, seen) = self.home_key(&tried, name, recovery).await?;
            let pair = new_pair(&home);
            let credential = register_one(&self.cluster, name, CredentialId::Password, password, &pair)?;
            let sealed = |to: &KeyPair| seal_to(&home, &to.public(), namespace).map_err(|e| keys(&e));
            let change = message::Admin::UserPasswd {
                user: name.clone(),
                seen,
                credential,
                public_key: pair.public().as_bytes().to_vec(),
                namespace_keys: vec![sealed(recovery)?, sealed(&pair)?],
            };
            match self.change(change).await? {
                Ok(_) => {
                    self.fingerprints.record([(name, Kind::User, fingerprint(name, &pair))]);
                    return Ok(pair);
                }
                Err(Refusal::Conflict) => {}
                Err(reason) => return Err(AdminError::Refused { tried, reason }),
            }
        }
        Err(AdminError::Refused { tried, reason: Refusal::Conflict })
    }

    /// Decrypts and verifies the recovery copy of a user's home key. Also returns the home, and the position of the
    /// user's last change.
    pub(super) async fn home_key(
        &mut self,
        tried: &str,
        name: &UserName,
        recovery: &KeyPair,
    ) -> Result<(NamespaceKey, NamespaceId, Position), AdminError> {
        let outcome = self.query(tried, message::Admin::User { user: name.clone() }).await?;
        let AdminOutcome::User { info, seen, namespace_keys } = outcome else {
            return Err(AdminError::WrongAnswer { tried: tried.into() });
        };
        let failed = |reason: &str| AdminError::Keys { tried: tried.into(), reason: reason.into() };
        let Some(copy) = namespace_keys.iter().find(|key| key.recipient == recovery.public().as_bytes()) else {
            return Err(failed("the recovery key is not this cluster's: it decrypts none of the namespace's keys"));
        };
        let key = recovery.open_namespace_key(info.namespace, copy.key_epoch, &copy.sealed);
        let key = key.map_err(|error| failed(&error.to_string()))?;
        self.fingerprints.check_home(name, &key, Holder::Current).map_err(|error| failed(&format!("{error:#}")))?;
        Ok((key, info.namespace, seen))
    }

    /// Registers another device for a user. `pair` is the user's key pair.
    pub async fn device_add(
        &mut self,
        name: &UserName,
        device: &DeviceCredential,
        pair: &KeyPair,
    ) -> Result<(), AdminError> {
        let tried = format!("add a device credential for {name}");
        let credential = register_one(&self.cluster, name, device.id(), device.secret.as_password(), pair)?;
        for _ in 0..CONFLICT_TRIES {
            let outcome = self.query(&tried, message::Admin::User { user: name.clone() }).await?;
            let AdminOutcome::User { seen, .. } = outcome else { return Err(AdminError::WrongAnswer { tried }) };
            let add = message::Admin::DeviceAdd { user: name.clone(), seen, credential: credential.clone() };
            match self.change(add).await? {
                Ok(_) => return Ok(()),
                Err(Refusal::Conflict) => {}
                Err(reason) => return Err(AdminError::Refused { tried, reason }),
            }
        }
        Err(AdminError::Refused { tried, reason: Refusal::Conflict })
    }

    /// Removes a user's account. The active server frees the user's data later.
    pub async fn user_remove(&mut self, name: &UserName) -> Result<(), AdminError> {
        let removed = self.change(message::Admin::UserRemove { user: name.clone() }).await?;
        let refused = |reason| AdminError::Refused { tried: format!("remove the user {name}"), reason };
        removed.map(|_| ()).map_err(refused)
    }

    /// All users, by name.
    pub async fn user_list(&mut self) -> Result<Vec<UserInfo>, AdminError> {
        let tried = "list the users";
        let mut all: Vec<UserInfo> = Vec::new();
        loop {
            let after = all.last().map(|user| user.name.clone());
            match self.query(tried, message::Admin::UserList { after }).await? {
                AdminOutcome::Users { users, end } => {
                    let end = end || users.is_empty();
                    all.extend(users);
                    if end {
                        return Ok(all);
                    }
                }
                _ => return Err(AdminError::WrongAnswer { tried: tried.into() }),
            }
        }
    }

    /// Adds the users of a file with lines `name:password`, all or none. Returns their number.
    pub async fn user_import(
        &mut self,
        file: &str,
        text: &str,
        owner: impl Fn(&UserName) -> (u32, u32),
    ) -> Result<usize, AdminError> {
        let existing = self.user_list().await?.into_iter().map(|user| user.name).collect();
        let specs = read_import(text, owner, &existing).map_err(|problems| AdminError::Import {
            file: file.into(),
            problems: problems.len(),
            list: format_problems(&problems),
        })?;
        if !specs.is_empty() {
            self.user_add(&specs).await?;
        }
        Ok(specs.len())
    }
}

/// The users of an import, or every line that cannot be imported with the reason.
fn read_import(
    text: &str,
    owner: impl Fn(&UserName) -> (u32, u32),
    existing: &std::collections::BTreeSet<UserName>,
) -> Result<Vec<UserSpec>, Vec<(usize, String)>> {
    let mut specs = Vec::new();
    let mut problems = Vec::new();
    let mut seen: BTreeMap<UserName, usize> = BTreeMap::new();
    for Row { line: number, name, password, .. } in account_list::rows(text) {
        let Some(password) = password else {
            problems.push((number, "is not `name:password`".to_owned()));
            continue;
        };
        let name = match UserName::new(name) {
            Ok(name) => name,
            Err(error) => {
                problems.push((number, error.to_string()));
                continue;
            }
        };
        if password.is_empty() {
            problems.push((number, format!("has no password for {name}")));
        } else if let Some(first) = seen.get(&name) {
            problems.push((number, format!("{name} is on line {first} already")));
        } else if existing.contains(&name) {
            problems.push((number, format!("the user {name} exists already")));
        } else {
            let password = Zeroizing::new(password.as_bytes().to_vec());
            let (uid, gid) = owner(&name);
            specs.push(UserSpec { name: name.clone(), uid, gid, password, device: None });
        }
        seen.entry(name).or_insert(number);
    }
    if problems.is_empty() { Ok(specs) } else { Err(problems) }
}

fn format_problems(problems: &[(usize, String)]) -> String {
    let mut lines: Vec<_> =
        problems.iter().take(PROBLEMS_SHOWN).map(|(line, what)| format!("  line {line}: {what}")).collect();
    if problems.len() > PROBLEMS_SHOWN {
        lines.push(format!("  and {} more", problems.len() - PROBLEMS_SHOWN));
    }
    lines.join("\n")
}

/// A new user's keys and credentials. The namespace key is not encrypted yet, because that needs the namespace number.
struct Registered {
    name: UserName,
    uid: u32,
    gid: u32,
    pair: KeyPair,
    credentials: Vec<NewCredential>,
    namespace_key: NamespaceKey,
}

impl Registered {
    fn new(cluster: &ClusterKey, spec: &UserSpec) -> Result<Registered, AdminError> {
        let namespace_key = NamespaceKey::generate(FIRST_KEY_EPOCH);
        let pair = new_pair(&namespace_key);
        let mut credentials = vec![register_one(cluster, &spec.name, CredentialId::Password, &spec.password, &pair)?];
        if let Some(device) = &spec.device {
            let secret = device.secret.as_password();
            credentials.push(register_one(cluster, &spec.name, device.id(), secret, &pair)?);
        }
        Ok(Registered { name: spec.name.clone(), uid: spec.uid, gid: spec.gid, pair, credentials, namespace_key })
    }

    fn user(&self, recovery: &PublicKey, namespace: NamespaceId) -> Result<NewUser, AdminError> {
        let sealed = |to| {
            seal_to(&self.namespace_key, to, namespace).map_err(|e| AdminError::Keys {
                tried: format!("encrypt the namespace key of {}", self.name),
                reason: e.to_string(),
            })
        };
        Ok(NewUser {
            name: self.name.clone(),
            uid: self.uid,
            gid: self.gid,
            credentials: self.credentials.clone(),
            public_key: self.pair.public().as_bytes().to_vec(),
            namespace_keys: vec![sealed(&self.pair.public())?, sealed(recovery)?],
        })
    }
}

/// Registers every user, on all cores.
fn register_all(cluster: &ClusterKey, specs: &[UserSpec]) -> Result<Vec<Registered>, AdminError> {
    #[cfg(feature = "simulation")]
    if proto::simulation::is_on() {
        return specs.iter().map(|spec| Registered::new(cluster, spec)).collect();
    }
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let share = specs.len().div_ceil(threads).max(1);
    std::thread::scope(|scope| {
        let workers: Vec<_> = specs
            .chunks(share)
            .map(|part| {
                scope.spawn(|| part.iter().map(|spec| Registered::new(cluster, spec)).collect::<Result<Vec<_>, _>>())
            })
            .collect();
        let mut all = Vec::with_capacity(specs.len());
        for worker in workers {
            all.extend(worker.join().expect("registering does not panic")?);
        }
        Ok(all)
    })
}

fn fingerprint(name: &UserName, pair: &KeyPair) -> String {
    UserKey::new(name.clone(), NamespaceId(0), pair.public()).fingerprint()
}

fn new_pair(home: &NamespaceKey) -> KeyPair {
    KeyPair::generate().bind_to(home).expect("a new pair is not bound yet")
}

fn register_one(
    cluster: &ClusterKey,
    user: &UserName,
    id: CredentialId,
    password: &[u8],
    pair: &KeyPair,
) -> Result<NewCredential, AdminError> {
    let registered = register(cluster, user.as_str(), &id, password)
        .map_err(|e| AdminError::Keys { tried: format!("register {user}"), reason: e.to_string() })?;
    let wrapped_private_key = pair.wrap(&registered.export_key, user.as_str(), &id);
    Ok(NewCredential { id, record: registered.record, wrapped_private_key })
}

fn seal_to(
    key: &NamespaceKey,
    recipient: &PublicKey,
    namespace: NamespaceId,
) -> Result<SealedNamespaceKey, proto::keys::KeyError> {
    let sealed = key.seal_to(recipient, namespace)?;
    Ok(SealedNamespaceKey { key_epoch: key.epoch, recipient: recipient.as_bytes().to_vec(), sealed })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_names_every_line_that_is_wrong() {
        let existing = [UserName::new("old").expect("a name")].into();
        let text = "ann:secret\n\nno colon\nann:again\nold:x\n-bad:x\nbob:\ncarl:a:b\n";
        let problems = read_import(text, |_| (1, 2), &existing).err().expect("refused");
        let lines: Vec<_> = problems.iter().map(|(line, _)| *line).collect();
        assert_eq!(lines, [3, 4, 5, 6, 7]);
        let good = read_import("ann:secret\ncarl:a:b\n", |_| (1, 2), &existing).expect("good");
        assert_eq!(good.len(), 2);
        assert_eq!(good[1].password.as_slice(), b"a:b");
    }
}
