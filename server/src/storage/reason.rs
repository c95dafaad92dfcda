//! Why a storage call has failed: the text for the operator, and the cause that selects a remedy.

use crate::storage::s3::S3Error;
use std::error::Error;
use std::fmt;
use std::io::{self, ErrorKind};

#[derive(Clone, Debug)]
pub struct Reason {
    text: String,
    pub(crate) cause: Cause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    FullDisk,
    FullBucket,
    /// The text says how to repair it.
    Damage,
    Other,
}

impl Reason {
    pub(crate) fn new(cause: Cause, text: impl fmt::Display) -> Reason {
        Reason { text: text.to_string(), cause }
    }

    pub(crate) fn other(text: impl fmt::Display) -> Reason {
        Reason::new(Cause::Other, text)
    }

    /// Finds the cause among the error's sources.
    pub(crate) fn of(error: &(dyn Error + 'static)) -> Reason {
        let mut causes = std::iter::successors(Some(error), |error| (*error).source()).filter_map(own_cause);
        Reason::new(causes.next().unwrap_or(Cause::Other), error)
    }

    pub(crate) fn fix(&self) -> Option<&'static str> {
        match self.cause {
            Cause::FullDisk => Some("enlarge the disk or delete other programs' files from it (never kfs's own)"),
            Cause::FullBucket | Cause::Damage | Cause::Other => None,
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}

fn own_cause(error: &(dyn Error + 'static)) -> Option<Cause> {
    if error.downcast_ref().is_some_and(S3Error::lacks_space) {
        return Some(Cause::FullBucket);
    }
    let io = match error.downcast_ref() {
        // redb does not name it as a source.
        Some(redb::Error::Io(io)) => io,
        _ => error.downcast_ref::<io::Error>()?,
    };
    matches!(io.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded).then_some(Cause::FullDisk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_recognised_by_its_type_and_not_by_a_text() {
        let full = || io::Error::from(rustix::io::Errno::NOSPC);
        let in_store = object_store::Error::Generic { store: "local", source: full().into() };
        let reasons = [Reason::of(&full()), Reason::of(&redb::Error::Io(full())), Reason::of(&in_store)];
        assert_eq!(reasons.map(|reason| reason.cause), [Cause::FullDisk; 3]);
        assert_eq!(Reason::of(&io::Error::other(format!("cannot open {}", full()))).cause, Cause::Other);
    }
}
