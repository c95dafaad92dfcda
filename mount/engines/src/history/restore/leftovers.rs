//! Removes a restore's temporary files: its own after a failure or Ctrl-C, and those of killed restores.

use crate::remote::session::{Session, SessionError};
use crate::remote::{RESTORE_PREFIX, RemoteError, Tree};
use crate::report::Reporter;
use futures_util::future::join_all;
use proto::message::{Attr, AttrChange, Delete, Listed, Listing, Op, Outcome, Upload, View};
use proto::{Ino, Name, SessionId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::time::Duration;

const REMOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most pages to search for leftovers, so that restoring one file does not list all of a huge directory.
const SWEPT_PAGES: usize = 16;
const PAGE_ENTRIES: u32 = 1000;
/// The first page is small, because a command sweeps many directories at once.
const FIRST_PAGE_ENTRIES: u32 = 128;
const PAGE_BYTES: u64 = 512 << 10;

pub fn is_leftover(name: &Name) -> bool {
    let id = name.as_bytes().strip_prefix(RESTORE_PREFIX.as_bytes());
    id.is_some_and(|id| id.len() >= 16 && id.iter().all(u8::is_ascii_hexdigit))
}

/// The prefix of the temporary files for `target`. Concurrent restores of other names have other prefixes.
fn prefix_for(target: &Name) -> String {
    format!("{RESTORE_PREFIX}{}", &blake3::hash(target.as_bytes()).to_hex()[..8])
}

fn random_name(target: &Name) -> Name {
    Name::new(format!("{}{}", prefix_for(target), SessionId::random()).as_bytes()).expect("a valid name")
}

/// The temporary files of one command, and the directories that it has searched for older ones.
#[derive(Default)]
pub struct Leftovers {
    files: RefCell<BTreeMap<Name, (Session, Ino)>>,
    swept: RefCell<BTreeSet<Ino>>,
}

impl Leftovers {
    pub fn temporary_name(&self, session: &Session, dir: Ino, target: &Name) -> Name {
        let name = random_name(target);
        self.files.borrow_mut().insert(name.clone(), (session.clone(), dir));
        name
    }

    pub fn renamed(&self, name: &Name) {
        self.files.borrow_mut().remove(name);
    }

    /// Removes those of `names` that are temporary files. A restore that still uses one skips its entry.
    pub async fn discard(&self, session: &Session, dir: Ino, names: impl IntoIterator<Item = &Name>) {
        for name in names.into_iter().filter(|name| is_leftover(name)) {
            let result = session.request(Op::Delete(Delete::Unlink { dir, name: name.clone() }), None).await;
            // The session of a killed restore keeps the file, and its quota, until the session expires.
            if let Ok((Outcome::Removed(Attr { ino, nlink: 0, allocated: 1.., .. }), _)) = result {
                let change = AttrChange { size: Some(0), ..AttrChange::default() };
                let _ = session.request(Op::Upload(Upload::Setattr { ino, change }), None).await;
            }
            if !matches!(result, Err(SessionError::Failed(_))) {
                self.files.borrow_mut().remove(name);
            }
        }
    }

    /// Looks for the files of killed restores of `target`. A command lists each directory once.
    pub async fn sweep(&self, live: &Tree, dir: Ino, target: &Name) -> Result<(), RemoteError> {
        let (pages, mut after) = (if self.swept.borrow_mut().insert(dir) { SWEPT_PAGES } else { 0 }, None);
        let prefix = prefix_for(target);
        for number in 0..pages {
            let _reservation = if number > 0 { Some(live.reserve(PAGE_BYTES).await) } else { None };
            let limit = if number > 0 { PAGE_ENTRIES } else { FIRST_PAGE_ENTRIES };
            let view = Op::View(View::Readdir { dir, after, limit });
            let page: Listing = live.ask(OsStr::new("(directory)"), view).await?;
            let names = page.entries.iter().map(|entry| &entry.name);
            self.discard(&live.session, dir, names.filter(|name| name.as_bytes().starts_with(prefix.as_bytes()))).await;
            if page.end {
                break;
            }
            after = page.entries.last().map(Listed::cursor);
        }
        Ok(())
    }

    pub async fn remove(&self, reporter: &dyn Reporter) {
        let files = self.files.borrow().clone();
        let removals = join_all(files.iter().map(|(name, (session, dir))| self.discard(session, *dir, [name])));
        if tokio::time::timeout(REMOVE_TIMEOUT, removals).await.is_err() || !self.files.borrow().is_empty() {
            reporter.notice(format!("cannot remove the temporary files {RESTORE_PREFIX}*; run the command again"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_names_are_leftovers() {
        let notes = Name::new(&b".kfs-restore-notes"[..]).unwrap();
        assert!(is_leftover(&random_name(&notes)));
        assert!(!is_leftover(&notes));
    }
}
