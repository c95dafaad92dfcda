//! Keeps a local directory from being published just because it has taken the name of a share.

use super::Scan;
use crate::sync::node::{Item, Side};
use crate::sync::plan::renames;

const REASON: &str = "another directory has replaced this share here; rename it to keep it private, or run kfs sync \
                      with --allow-uploads to make it the share's content";

#[derive(Default)]
pub struct ReplacedShares {
    /// Lasts until the base has the directories that the user has accepted.
    is_allowed: bool,
}

impl ReplacedShares {
    pub fn allow(&mut self) {
        self.is_allowed = true;
    }

    pub fn skip_in(&mut self, scan: &mut Scan) {
        let replaced = scan.items.iter().filter(|(_, item)| is_replaced(item));
        let replaced = Vec::from_iter(replaced.map(|(path, _)| path.clone()));
        self.is_allowed &= !replaced.is_empty();
        if self.is_allowed || replaced.is_empty() {
            return;
        }
        let (_, renamed) = renames::find(&scan.items);
        for path in replaced.into_iter().filter(|path| !path.is_within_any(&renamed)) {
            scan.leave_out(&path);
            scan.skipped.insert(path, REASON);
        }
    }
}

fn is_replaced(item: &Item) -> bool {
    item.is_share()
        && item.has_same_id(Side::Remote)
        && item.has_base()
        && !item.has_same_id(Side::Local)
        && item.skip.is_none()
        && item.frozen != Some(Side::Remote)
}
