//! Resolves a path within one namespace: with one request, or name by name at [`MarkId::LEGACY`].

use super::{ExtentPage, PAGE_EXTENTS, Tree};
use crate::remote::session::SessionError;
use bytes::Bytes;
use futures_util::future::try_join_all;
use kfs_client::OpenInode;
use proto::chunk::SealedValue;
use proto::message::{Attr, Extension, FileKind, MarkId, Op, Outcome, PathLookup, Refusal, View};
use proto::{Ino, Name};

/// What to fetch of the file at the end of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fetch {
    Attributes,
    /// Also the first extents, which opens the file.
    Content,
}

/// How far a path leads.
#[derive(Default)]
pub struct Descent {
    /// The entry of the last name that was found.
    pub last: Option<Attr>,
    /// The number of names after it.
    pub missing: usize,
    /// The target of `last`, if that is a symlink and the reply had it.
    pub target: Option<SealedValue>,
    pub page: Option<ExtentPage>,
    /// Keeps the file of `page` open.
    pub open: Option<OpenInode>,
}

impl Descent {
    pub fn is_in_directory(&self) -> bool {
        self.last.as_ref().is_none_or(|attr| attr.kind == FileKind::Dir)
    }

    /// The inode that the descent from `start` has reached.
    pub fn ino(&self, start: Ino) -> Ino {
        self.last.as_ref().map_or(start, |attr| attr.ino)
    }

    /// Fails like the lookup of the first missing name, if more than `allowed` are missing.
    pub fn ensure_found(&self, allowed: usize) -> Result<(), SessionError> {
        match self.missing {
            1.. if !self.is_in_directory() => Err(SessionError::Refused(Refusal::NotDirectory)),
            missing if missing > allowed => Err(SessionError::Refused(Refusal::NotFound)),
            _ => Ok(()),
        }
    }
}

impl Tree {
    /// Follows `names` from `start`, until one is missing or not a directory.
    pub(crate) async fn descend(&self, start: Ino, names: &[Name], fetch: Fetch) -> Result<Descent, SessionError> {
        let mut found = Descent { missing: names.len(), ..Descent::default() };
        let mut expected = if fetch == Fetch::Content { self.expect_open() } else { None };
        while found.missing > 0 && found.is_in_directory() {
            let (count, reply) = self.look_up(found.ino(start), &names[names.len() - found.missing..], fetch).await;
            match reply {
                Ok((Outcome::Entry(attr), _)) => found.last = Some(attr),
                Ok((Outcome::Extents { attr, extents, end }, payload)) => {
                    found.last = Some(attr.clone());
                    found.open = expected.take().map(|open| open.found(attr.ino));
                    found.page = Some(ExtentPage::new(attr, extents, end, payload));
                }
                Ok((Outcome::Listing(mut listing), _)) if listing.entries.len() <= count => {
                    found.missing -= listing.entries.len();
                    if let Some(last) = listing.entries.pop() {
                        (found.last, found.target) = (Some(last.attr), last.target);
                    }
                    break;
                }
                Ok(_) => return Err(SessionError::wrong_reply()),
                Err(SessionError::Refused(Refusal::NotFound)) => break,
                Err(error) => return Err(error),
            }
            found.missing -= count;
        }
        Ok(found)
    }

    /// The entry of each of `names` from the root, as far as they exist. It takes as long as one descent.
    pub(crate) async fn entries_along(&self, names: &[Name]) -> Result<Vec<Attr>, SessionError> {
        let mut entries = Vec::<Attr>::new();
        for names in names.chunks(PathLookup::MAX_NAMES) {
            let start = entries.last().map_or(self.root, |dir| dir.ino);
            // The reply for a whole path has only its last entry.
            let descents =
                Vec::from_iter((1..=names.len()).map(|count| self.descend(start, &names[..count], Fetch::Attributes)));
            let descents = match try_join_all(descents).await {
                // `start` has been deleted.
                Err(SessionError::Refused(Refusal::Stale)) if !self.is_past() => break,
                descents => descents?,
            };
            for found in descents {
                let leads_on = found.missing == 0 && found.is_in_directory();
                entries.extend(found.last.filter(|_| found.missing == 0));
                if !leads_on {
                    return Ok(entries);
                }
            }
        }
        Ok(entries)
    }

    /// Sends one request for the first of `names`. Returns how many it covers, and its reply.
    async fn look_up(&self, dir: Ino, names: &[Name], fetch: Fetch) -> (usize, Result<(Outcome, Bytes), SessionError>) {
        if self.mark.is_none_or(|mark| mark.id != MarkId::LEGACY) {
            let count = names.len().min(PathLookup::MAX_NAMES);
            let extents = if fetch == Fetch::Content && count == names.len() { PAGE_EXTENTS } else { 0 };
            let lookup = PathLookup::new(dir, names[..count].to_vec(), extents, self.mark);
            return (count, self.session.request(Extension::CARRIER, Some(Extension::Path(Box::new(lookup)))).await);
        }
        (1, self.send(Op::View(View::Lookup { dir, name: names[0].clone() })).await)
    }
}
