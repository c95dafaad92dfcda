//! Reads the tree at several marks when a run is over, and compares it with the model at those positions.

use super::cluster::wait_limit;
use super::model::{Model, Times, put};
use super::work::TEST_XATTR;
use anyhow::{Context, Result, bail, ensure};
use kfs_client::{CallError, Client, Reply, Request, part};
use proto::Position;
use proto::chunk::ValuePurpose;
use proto::message::{
    Attr, Extension, FileKind, HistoryRequest, HistoryResponse, Mark, MarkId, Outcome, Refusal, Response, View, When,
};
use std::collections::BTreeMap;

/// Marks read per run, in addition to a snapshot.
const SAMPLES: u64 = 3;

/// One inode as a mark showed it.
pub struct PastInode {
    mark: Mark,
    attr: Attr,
    entries: BTreeMap<Vec<u8>, u64>,
    content: Option<Vec<u8>>,
    xattr: Option<Vec<u8>>,
}

/// Reads evenly spaced marks, then a snapshot of one after a purge. Skips content if a fault may have destroyed some.
pub async fn read(client: &Client, with_content: bool) -> Result<Vec<PastInode>> {
    let newest = resolve(client, When::Now).await?.context("the current tree has no mark")?;
    let mut inodes = Vec::new();
    let mut snapshot = None;
    for id in (1..=SAMPLES).map(|sample| MarkId(newest.id.0 * sample / (SAMPLES + 1))).chain([newest.id]) {
        let Some(mark) = resolve(client, When::Mark(id)).await? else { continue };
        let result = match snapshot {
            None => {
                let create = HistoryRequest::CreateSnapshot { name: "sim".into(), mark };
                history(client, create).await.map(|_| snapshot = Some(mark))
            }
            Some(_) => read_tree(client, mark, with_content, &mut inodes).await,
        };
        // History expires within seconds here.
        if result.is_err() && resolve(client, When::Mark(id)).await?.is_some() {
            result?;
        }
    }
    if let Some(mark) = snapshot {
        let after = resolve(client, When::Mark(MarkId(mark.id.0 + 1))).await?;
        if after.is_some() {
            history(client, HistoryRequest::Purge { before: after })
                .await
                .map(drop)
                .or_else(|error| ignore(error, Refusal::Stale))
                .or_else(|error| ignore(error, Refusal::NotPermitted))?;
        }
        read_tree(client, mark, with_content, &mut inodes).await?;
        history(client, HistoryRequest::DeleteSnapshot { name: "sim".into() }).await?;
    }
    Ok(inodes)
}

pub fn compare(inodes: &[PastInode], model: &Model) -> Result<(), String> {
    for PastInode { mark, attr, entries, content, xattr } in inodes {
        let is_before = |at: &Position| *at < mark.at;
        let expected = model.versions.get(&attr.ino.0).and_then(|all| all.iter().rfind(|(at, _)| is_before(at)));
        let is_equal = expected.is_some_and(|(_, inode)| {
            (inode.kind, inode.mode, inode.nlink, &inode.entries, &inode.mark)
                == (attr.kind, attr.mode, attr.nlink, entries, xattr)
                && inode.times.is_none_or(|times| times.effective == Times { mtime: attr.mtime, ctime: attr.ctime })
                && content.as_ref().is_none_or(|content| *content == *inode.content)
        });
        if !is_equal {
            return Err(format!("mark {} at {} differs from the model in {attr:?}", mark.id.0, mark.at));
        }
    }
    Ok(())
}

async fn read_tree(client: &Client, mark: Mark, with_content: bool, inodes: &mut Vec<PastInode>) -> Result<()> {
    let Outcome::Entry(root) = view(client, mark, View::Getattr { ino: client.root() }).await?.outcome else {
        bail!("no root")
    };
    let mut left = vec![root];
    while let Some(attr) = left.pop() {
        let (ino, mut entries, mut content, mut xattr) = (attr.ino, BTreeMap::new(), None, None);
        if attr.kind == FileKind::Dir {
            let reply = view(client, mark, View::Readdir { dir: ino, after: None, limit: 1000 }).await?;
            let Outcome::Listing(listing) = reply.outcome else { bail!("no listing") };
            ensure!(listing.end, "simulated directories fit one page");
            entries.extend(listing.entries.iter().map(|entry| (entry.name.as_bytes().to_vec(), entry.attr.ino.0)));
            left.extend(listing.entries.into_iter().map(|entry| entry.attr));
        } else if attr.kind == FileKind::File && with_content {
            content = Some(read_file(client, mark, &attr).await?);
        }
        if attr.has_xattrs
            && let Outcome::Xattrs(all) = view(client, mark, View::Xattrs { ino }).await?.outcome
        {
            let found = all.iter().find(|(name, _)| name[..] == *TEST_XATTR);
            xattr = found.map(|(_, value)| client.keys().open_value(ValuePurpose::Xattr, value)).transpose()?;
        }
        inodes.push(PastInode { mark, attr, entries, content, xattr });
    }
    Ok(())
}

async fn read_file(client: &Client, mark: Mark, attr: &Attr) -> Result<Vec<u8>> {
    let (mut content, mut from) = (vec![0; attr.size as usize], 0);
    while from < attr.size {
        let reply = view(client, mark, View::Extents { ino: attr.ino, from, limit: 1000 }).await?;
        let Outcome::Extents { extents, end, .. } = reply.outcome else { bail!("no extents") };
        for extent in extents {
            let sealed = match extent.inline {
                Some((at, len)) => part(&reply.payload, at, len).context("short payload")?,
                None => client.content().download(&extent.chunk, Some(0), &wait_limit()).await?,
            };
            let plain = client.keys().open_content(&extent.key, &extent.chunk.hash, &sealed)?;
            put(
                &mut content,
                extent.offset as usize,
                &part(&plain, extent.chunk_from, extent.len).context("short chunk")?,
            );
            from = extent.offset + u64::from(extent.len);
        }
        if end {
            break;
        }
    }
    Ok(content)
}

async fn view(client: &Client, mark: Mark, view: View) -> Result<Reply> {
    Ok(client
        .requests()
        .call(Request::from(view).with_modifier(Extension::At { mark, cache: false }), &wait_limit())
        .await?)
}

async fn history(client: &Client, request: HistoryRequest) -> Result<Response> {
    let reply = client.requests().call(Extension::History(request), &wait_limit()).await?;
    Response::decode(&reply.payload).context("the reply has no response")
}

async fn resolve(client: &Client, when: When) -> Result<Option<Mark>> {
    match history(client, HistoryRequest::Resolve(when)).await {
        Ok(Response::History(HistoryResponse::Mark(mark))) => Ok(Some(mark)),
        Ok(other) => bail!("no mark in {other:?}"),
        Err(error) => ignore(error, Refusal::NotFound).map(|()| None),
    }
}

fn ignore(error: anyhow::Error, refusal: Refusal) -> Result<()> {
    match error.downcast_ref::<CallError>() {
        Some(call) if call.refusal() == Some(refusal) => Ok(()),
        _ => Err(error),
    }
}
