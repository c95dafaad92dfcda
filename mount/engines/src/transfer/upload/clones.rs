//! Lists the remote files that an upload may reuse, and clones their ranges.

use super::requests::Requests;
use crate::remote::session::SessionError;
use crate::transfer::delta::{Basis, Reuse};
use crate::transfer::extents::end_of;
use bytes::Bytes;
use futures_util::future::join_all;
use kfs_client::Request;
use kfs_client::reply::Extents;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Op, Outcome, Range, StoredExtent, Upload, View};
use proto::{Ino, Position};
use std::collections::BTreeMap;

const PAGE_EXTENTS: u32 = 1000;
/// Bounds the memory for a basis: 128 GiB in whole chunks.
const MAX_EXTENTS: usize = 1 << 18;

/// `None` if the file is gone or is being written.
pub async fn read_basis(requests: &Requests, ino: Ino) -> Result<Option<Basis>, SessionError> {
    let (mut all, mut version) = (Vec::<StoredExtent>::new(), None);
    loop {
        let view = View::Extents { ino, from: all.last().map_or(0, end_of), limit: PAGE_EXTENTS };
        let Some(Extents { attr, extents, end }) = unless_refused(requests.view(view).await)? else {
            return Ok(None);
        };
        let is_valid = |extent: &StoredExtent| (1..=CHUNK_BYTES).contains(&(extent.len as usize));
        if *version.get_or_insert(attr.version) != attr.version || extents.is_empty() || !extents.iter().all(is_valid) {
            return Ok(None);
        }
        all.extend(extents);
        if end || all.len() >= MAX_EXTENTS {
            return Ok(Some(Basis::new(attr, all)));
        }
    }
}

/// Clones the ranges. After `false`, a source has changed, and the ranges may hold anything.
pub async fn clone_all(requests: &Requests, reuses: &[(Reuse, Bytes)], to: Ino) -> Result<bool, SessionError> {
    let (mut runs, mut versions) = (Vec::<(Range, u64)>::new(), BTreeMap::<Ino, Position>::new());
    for (Reuse { extent, ino, version, source_offset, .. }, plain) in reuses {
        let next = Range { ino: *ino, offset: *source_offset, len: plain.len() as u64 };
        versions.insert(*ino, *version);
        match runs.last_mut() {
            Some((run, at))
                if (run.ino, run.offset + run.len, *at + run.len) == (*ino, next.offset, extent.offset()) =>
            {
                run.len += next.len;
            }
            _ => runs.push((next, extent.offset())),
        }
    }
    let (client, wait_limit) = (&requests.client, &requests.client.patience());
    let clone = |&(from, to_offset): &(Range, u64)| {
        let request = Request::new(Op::Upload(Upload::Clone { from, to, to_offset }));
        client.requests().call_batched(request.assuming(requests.assumptions(Vec::new())), wait_limit)
    };
    for (reply, (run, _)) in join_all(runs.iter().map(clone)).await.into_iter().zip(&runs) {
        let outcome = unless_refused(reply.map(|reply| reply.outcome).map_err(SessionError::from))?;
        if !matches!(outcome, Some(Outcome::Cloned { len, .. }) if len == run.len) {
            return Ok(false);
        }
    }
    // This needs its own round trip, because a read can overtake queued clones.
    for (ino, version) in versions {
        if unless_refused(requests.attributes(ino).await)?.is_none_or(|attr| attr.version != version) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn unless_refused<T>(result: Result<T, SessionError>) -> Result<Option<T>, SessionError> {
    match result {
        Err(SessionError::Refused(_)) => Ok(None),
        result => result.map(Some),
    }
}
