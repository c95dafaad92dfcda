//! Chooses a new user's default uid and gid from the local account of the same name, and warns of similar names.

use crate::admin::Admin;
use kfs_base::errln;
use proto::message::UserName;
use std::collections::BTreeMap;
use std::process::{Command, Stdio};

/// The most names that one `getent` call gets.
const NAMES_PER_LOOKUP: usize = 500;

/// Uids and gids by name.
pub(super) struct Accounts {
    found: BTreeMap<String, (u32, u32)>,
    /// The values of `--uid` and `--gid`.
    given: (Option<u32>, Option<u32>),
}

impl Accounts {
    /// Looks up these names with `getent`, which also covers directory services such as LDAP.
    pub fn of<'a>(names: impl Iterator<Item = &'a str>, uid: Option<u32>, gid: Option<u32>) -> Accounts {
        let mut found = BTreeMap::new();
        let names: Vec<&str> = names.filter(|name| UserName::new(name).is_ok()).collect();
        if uid.is_none() || gid.is_none() {
            for names in names.chunks(NAMES_PER_LOOKUP) {
                let mut getent = Command::new("getent");
                // Ignore the exit code, which is nonzero if any name is unknown.
                let output = getent.arg("passwd").args(names).stdin(Stdio::null()).stderr(Stdio::null()).output();
                let text = output.map(|output| output.stdout).unwrap_or_default();
                found.extend(String::from_utf8_lossy(&text).lines().filter_map(account));
            }
        }
        Accounts { found, given: (uid, gid) }
    }

    /// The uid and gid for the user's files: from the flags, else the local account, else this process.
    pub fn owner(&self, name: &UserName) -> (u32, u32) {
        let own = || (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
        let (uid, gid) = self.found.get(name.as_str()).copied().unwrap_or_else(own);
        (self.given.0.unwrap_or(uid), self.given.1.unwrap_or(gid))
    }
}

/// Warns if one of the `added` names differs from another user's only in case. A failure is ignored, because the users
/// exist by now.
pub(super) async fn warn_of_similar_names<'a>(admin: &mut Admin, added: impl IntoIterator<Item = &'a str>) {
    let mut spellings = BTreeMap::from_iter(added.into_iter().map(|name| (name.to_lowercase(), Vec::new())));
    for user in admin.user_list().await.unwrap_or_default() {
        spellings.entry(user.name.as_str().to_lowercase()).and_modify(|names| names.push(user.name.to_string()));
    }
    for names in spellings.values().filter(|names| names.len() > 1) {
        errln!(
            "kfs-server: warning: {} are different users, so a folder can be shared with the wrong one; if that is a \
             mistake, remove the new one with `kfs-server user remove`",
            names.join(" and ")
        );
    }
}

fn account(line: &str) -> Option<(String, (u32, u32))> {
    let mut fields = line.split(':');
    let name = fields.next()?.to_owned();
    Some((name, (fields.nth(1)?.parse().ok()?, fields.next()?.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_the_account_of_that_name() {
        let name = UserName::new("nobody").expect("a name");
        let accounts = |gid| Accounts::of(["nobody", "-x", "no-such-account"].into_iter(), None, gid);
        assert_eq!(accounts(Some(7)).owner(&name), (65534, 7));
        let own = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
        assert_eq!(accounts(None).owner(&UserName::new("no-such-account").expect("a name")), own);
    }
}
