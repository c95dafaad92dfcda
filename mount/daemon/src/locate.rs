//! Asks the server where an inode is.

use kfs_client::reply::ReplyType;
use kfs_client::{CallError, Client};
use proto::message::{Attr, Listed, Listing, View};
use proto::{Ino, Name};

const PAGE_ENTRIES: u32 = 1024;

/// An inode's directory and name, unless it is gone or has names in several directories.
pub async fn locate(client: &Client, ino: Ino) -> Result<Option<(Ino, Name)>, CallError> {
    let Some(Attr { parent: Some(dir), .. }) = read_metadata(client, View::Getattr { ino }).await? else {
        return Ok(None);
    };
    let mut after = None;
    loop {
        let page = read_metadata(client, View::Readdir { dir, after, limit: PAGE_ENTRIES }).await?;
        let Some(Listing { entries, end, .. }) = page else { return Ok(None) };
        after = entries.last().map(Listed::cursor);
        let entry = entries.into_iter().find(|entry| entry.attr.ino == ino);
        if entry.is_some() || end || after.is_none() {
            return Ok(entry.map(|entry| (dir, entry.name)));
        }
    }
}

pub async fn read_metadata<T: ReplyType>(client: &Client, view: View) -> Result<Option<T>, CallError> {
    match client.requests().ask(view, &client.patience()).await {
        Err(CallError::Refused { .. }) => Ok(None),
        reply => reply.map(Some),
    }
}
