//! The types of replies. On the wire all are an [`Outcome`], or a [`Response`] in its payload.
//!
//! A caller names the type that its request returns. Only this module handles a reply of another type.

use super::{CallError, Reply};
use proto::chunk::SealedValue;
use proto::message::{
    AccountRefusal, AccountResponse, Attr, FeedResponse, FormerEntry, HistoryResponse, HistoryUsage, Listing,
    LockHolder, Locked, Mark, Outcome, PreflightResponse, Relative, Response, Snapshot, StoredExtent, Version,
};
use proto::{Ino, Name, Position};

/// What a request returns.
pub trait ReplyType: Sized {
    fn from_wire(outcome: Outcome, payload: &[u8]) -> Result<Self, CallError>;
}

/// For a caller that handles several outcomes.
impl ReplyType for Outcome {
    fn from_wire(outcome: Outcome, _: &[u8]) -> Result<Outcome, CallError> {
        Ok(outcome)
    }
}

impl Reply {
    pub fn typed<T: ReplyType>(self) -> Result<Reply<T>, CallError> {
        let Reply { at, order, stands, session, outcome, payload, granted, continued } = self;
        Ok(Reply { outcome: T::from_wire(outcome, &payload)?, at, order, stands, session, payload, granted, continued })
    }
}

/// See [`Outcome::Extents`].
pub struct Extents {
    pub attr: Attr,
    pub extents: Vec<StoredExtent>,
    pub end: bool,
}

/// See [`Outcome::Statfs`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statfs {
    pub bytes_total: u64,
    pub bytes_used: u64,
    pub inodes_total: u64,
    pub inodes_used: u64,
}

/// See [`Outcome::Renamed`].
pub struct Renamed {
    pub moved: Attr,
    pub other: Option<Box<Attr>>,
}

/// See [`Outcome::Cloned`].
pub struct Cloned {
    pub to: Attr,
    pub len: u64,
}

/// See [`Outcome::Removed`].
pub struct Removed(pub Attr);

/// See [`Outcome::Reserved`].
pub struct Reserved {
    pub amount: u64,
    pub more: bool,
}

pub type Xattrs = Vec<(serde_bytes::ByteBuf, SealedValue)>;

/// Entries of history, and where the next page starts.
pub type HistoryPage<Entry, Next> = (Vec<Entry>, Option<Next>);

/// Implements [`ReplyType`] for each row `type: pattern => value`. The patterns match what `$decode` returns.
macro_rules! reply_types {
    ($decode:expr, $($type:ty: $pattern:pat => $value:expr,)*) => {$(
        impl ReplyType for $type {
            fn from_wire(outcome: Outcome, payload: &[u8]) -> Result<Self, CallError> {
                match $decode(outcome, payload) {
                    $pattern => Ok($value),
                    _ => Err(CallError::WrongAnswer { op: "the request" }),
                }
            }
        }
    )*};
}

reply_types! {
    |outcome, _| outcome,
    Attr: Outcome::Entry(attr) => attr,
    Listing: Outcome::Listing(listing) => listing,
    Vec<Listing>: Outcome::Listings { listings, .. } => listings,
    SealedValue: Outcome::Link(target) => target,
    Xattrs: Outcome::Xattrs(xattrs) => xattrs,
    Extents: Outcome::Extents { attr, extents, end } => Extents { attr, extents, end },
    Statfs: Outcome::Statfs { bytes_total, bytes_used, inodes_total, inodes_used }
        => Statfs { bytes_total, bytes_used, inodes_total, inodes_used },
    Renamed: Outcome::Renamed { moved, other } => Renamed { moved, other },
    Cloned: Outcome::Cloned { to, len } => Cloned { to, len },
    Removed: Outcome::Removed(attr) => Removed(attr),
    Reserved: Outcome::Reserved { amount, more } => Reserved { amount, more },
    Locked: Outcome::Locked(locked) => locked,
    Option<LockHolder>: Outcome::Holder(holder) => holder,
}

reply_types! {
    |_, payload| Response::decode(payload),
    FeedResponse: Some(Response::Feed(response)) => response,
    PreflightResponse: Some(Response::Preflight(response)) => response,
    Result<AccountResponse, AccountRefusal>: Some(Response::Account(result)) => result,
    Mark: Some(Response::History(HistoryResponse::Mark(mark))) => mark,
    HistoryUsage: Some(Response::History(HistoryResponse::Usage(usage))) => usage,
    Vec<Snapshot>: Some(Response::History(HistoryResponse::Snapshots(snapshots))) => snapshots,
    Vec<(Ino, Ino)>: Some(Response::History(HistoryResponse::Successors(successors))) => successors,
    HistoryPage<Version, Position>:
        Some(Response::History(HistoryResponse::Versions { versions, next })) => (versions, next),
    HistoryPage<(Name, Version), Name>:
        Some(Response::History(HistoryResponse::Deleted { entries, next })) => (entries, next),
    HistoryPage<FormerEntry, (Name, Position)>:
        Some(Response::History(HistoryResponse::Former { entries, next })) => (entries, next),
    HistoryPage<Relative, (Ino, Ino)>:
        Some(Response::History(HistoryResponse::Relatives { relatives, next })) => (relatives, next),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_of_another_type_is_an_error() {
        let reserved = || Outcome::Reserved { amount: 7, more: false };
        assert_eq!(Reserved::from_wire(reserved(), &[]).unwrap().amount, 7);
        assert!(matches!(Attr::from_wire(reserved(), &[]), Err(CallError::WrongAnswer { .. })));

        let payload = Response::Feed(FeedResponse::Expired).encode();
        assert_eq!(FeedResponse::from_wire(Outcome::Done, &payload).unwrap(), FeedResponse::Expired);
        assert!(matches!(Mark::from_wire(Outcome::Done, &payload), Err(CallError::WrongAnswer { .. })));
        assert!(matches!(FeedResponse::from_wire(Outcome::Done, &[]), Err(CallError::WrongAnswer { .. })));
    }
}
