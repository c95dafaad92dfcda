//! Requests that machine version 2 adds. The version-1 types are frozen, so an [`Envelope`] wraps them.
//!
//! A version-1 state machine cannot decode an envelope and refuses it with `NotUnderstood`. It therefore never
//! executes the wrapped request without its extension.

use super::account::{AccountRefusal, AccountRequest, AccountResponse};
use super::feed::{FeedRequest, FeedResponse};
use super::history::{Expected, HistoryRequest, HistoryResponse, Mark};
use super::lock::Lock;
use super::{Op, Outcome, Owner, Reply, Request, View};
use crate::ids::Ino;
use crate::seal::{Key, SealError, open_blob, seal_blob};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The body of a `Request` frame that carries an extension.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// Decides ordering, retries and queueing. It must not be a session operation, nor `local` except with
    /// [`Extension::Reserved`].
    pub request: Request,
    pub extension: Extension,
}

impl Envelope {
    pub fn new(request: Request, extension: Extension) -> Envelope {
        Envelope { request, extension }
    }
}

/// Either a call, which wraps [`Extension::CARRIER`] and returns a [`Response`], or a modifier of the wrapped operation.
///
/// The server executes a resent call again, so calls are idempotent. Clients journal no extension but
/// [`Extension::Reserved`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Extension {
    /// Call: versions, snapshots and retention.
    History(HistoryRequest),
    /// Modifier: a [`View`] reads the tree at `mark`, or fails with `Stale` if the mark has expired. With `cache`, the
    /// reply grants leases that the server never invalidates; such a client must read no other tree.
    At { mark: Mark, cache: bool },
    /// Modifier: a rename or removal fails with `Conflict` unless its target is as expected.
    Checked(Expected),
    /// Modifier of [`Extension::CARRIER`]: returns `Done` once other sessions have sent what they completed locally.
    Barrier,
    /// Modifier: a step of moving a directory into a share.
    Relocate(super::Relocate),
    /// Call: the change feed.
    Feed(FeedRequest),
    /// Call: credentials and shares.
    Account(Box<AccountRequest>),
    /// Call: takes over locks from the sessions that this one replaces. Each file gets all of its locks or none.
    /// One call names at most [`MAX_HELD_ON_FILE`](crate::locks::MAX_HELD_ON_FILE) locks.
    Reclaim(Vec<(Ino, Vec<Lock>)>),
    /// Modifier for `O_TMPFILE`: a create ignores its name and makes an open file without links; a link accepts one.
    Tmpfile,
    /// Modifier, from machine version 4: a create makes a complete, closed copy of the file `ino` at `mark`, with its
    /// mode, owners, ACL and times. `TooLarge` if it has extended attributes, or more extents than one write holds.
    Restore { mark: Mark, ino: Ino },
    /// Modifier: a rename leaves a whiteout (character device 0:0) with this owner under the old name.
    Whiteout { uid: Owner, gid: Owner },
    /// A step of a burst of creates.
    Burst(super::Burst),
    /// Modifier, from machine version 3: a metadata read ignores delegations and grants no lease. It can therefore lack
    /// changes that a mount has completed locally.
    NoRecall,
    /// Modifier: a create makes a complete, closed file, or nothing if any part of it is refused.
    Content(Box<super::InitialContent>),
    /// Modifier, from machine version 4: a lookup also opens what it finds, unless that is a directory. The inode then
    /// outlives its last name until the session releases it.
    Open,
    /// Modifier, from machine version 5: a create starts a restore of the inode `ino` at `mark`, and continues its file.
    /// The client supplies content and attributes.
    Continue { mark: Mark, ino: Ino },
    /// Modifier, from machine version 6: the session has reserved quota for the whole length of a clone, which spends
    /// it as a write does. [`Extension::CARRIER`] is unaffected, and so shows whether the server supports this.
    Reserved,
    /// Modifier of [`Extension::CARRIER`], from machine version 7: looks up a whole path instead.
    Path(Box<super::PathLookup>),
    /// Modifier of [`Folder::registration`](super::Folder::registration), from machine version 8: the symlink becomes
    /// this share's folder. With the home's root instead, it records that a search has found no link.
    ///
    /// A new symlink needs no modifier. It becomes the folder of the share in its `rdev`, unless that share has one.
    Folder(crate::NamespaceId),
    /// Modifier, from machine version 8: a create or rename yields a complete, closed file, which can replace another.
    Publish(Box<super::Publish>),
    /// Modifier, from machine version 9: a small extended attribute may exceed the quota, as far as those of mounts may.
    Overdraft,
    /// Wraps [`Extension::CARRIER`], from machine version 9: several operations. A batch of changes takes effect once.
    Batch(super::Batch),
}

impl Extension {
    /// The first machine version with [`Extension::Restore`].
    pub const RESTORE_VERSION: u32 = 4;

    /// The operation that a call wraps. Clients order it after all their earlier requests.
    pub const CARRIER: Op = Op::View(View::Statfs);
}

/// The result of a call. It is the payload of a reply with the outcome `Done`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    History(HistoryResponse),
    Feed(FeedResponse),
    Account(Result<AccountResponse, AccountRefusal>),
    /// The files whose locks the session now holds.
    Reclaimed(Vec<Ino>),
    Preflight(super::PreflightResponse),
}

impl Response {
    const PURPOSE: &str = "kfs response v2";

    pub fn encode(&self) -> Bytes {
        rmp_serde::to_vec_named(self).expect("a response has an encoding").into()
    }

    pub fn decode(payload: &[u8]) -> Option<Response> {
        crate::msgpack::decode(payload).ok()
    }

    /// Encrypts a reply's payload if it is a response: frames only authenticate payloads, and responses contain names.
    pub fn encrypt_payload(key: &Key, reply: &Reply, payload: Bytes) -> Bytes {
        if is_response(reply, &payload) { seal_blob(key, Response::PURPOSE, &[], &payload).into() } else { payload }
    }

    /// Reverses [`Response::encrypt_payload`].
    pub fn decrypt_payload(key: &Key, reply: &Reply, payload: Bytes) -> Result<Bytes, SealError> {
        if !is_response(reply, &payload) {
            return Ok(payload);
        }
        Ok(Bytes::copy_from_slice(&open_blob(key, Response::PURPOSE, &[], &payload)?))
    }
}

fn is_response(reply: &Reply, payload: &[u8]) -> bool {
    !payload.is_empty() && matches!(reply.result, Ok(Outcome::Done))
}
