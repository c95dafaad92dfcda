//! Finds the remote deletions that `kfs restore --delete` has made. They are deliberate and can be undone, so no
//! machine holds them.

use crate::model::{Item, Items, Side};
use crate::plan::{Action, Step};
use crate::remote::Namespaces;
use anyhow::Result;
use proto::Ino;
use proto::message::{FeedRequest, FeedResponse};
use std::collections::BTreeMap;

/// For each remote file that the last plan found deleted, whether a restore did that.
#[derive(Default)]
pub struct Restores(BTreeMap<Ino, bool>);

impl Restores {
    pub async fn observe(&mut self, items: &Items, actions: &[Action], remote: &Namespaces) -> Result<()> {
        let deletions = actions.iter().filter(|action| action.step == Step::Delete(Side::Local));
        let files = deletions.filter_map(|action| deleted_file(&items[&action.path]));
        let mut found = BTreeMap::from_iter(files.map(|ino| (ino, self.0.get(&ino) == Some(&true))));
        let new = Vec::from_iter(found.keys().copied().filter(|ino| !self.0.contains_key(ino)));
        let namespaces = new.chunk_by(|one, next| one.namespace() == next.namespace());
        for files in namespaces.flat_map(|files| files.chunks(FeedRequest::MAX_FILES)) {
            let request = FeedRequest::DeletedByRestore { files: files.to_vec() };
            if let Some(FeedResponse::Files(deleted)) = remote.of(files[0]).client.query_feed(request).await? {
                found.extend(deleted.into_iter().map(|ino| (ino, true)));
            }
        }
        self.0 = found;
        Ok(())
    }

    pub fn has_deleted(&self, item: &Item) -> bool {
        deleted_file(item).is_some_and(|ino| self.0.get(&ino) == Some(&true))
    }
}

fn deleted_file(item: &Item) -> Option<Ino> {
    item.before(Side::Remote).filter(|node| !node.is_dir()).map(|node| node.ino())
}
