//! Expands patterns for the commands that read history. A path that has ever existed is not a pattern.

use super::when::Moment;
use super::{original, past};
use crate::error::Result;
use crate::remote::{Pattern, RemoteError, Tree};
use crate::report::Silent;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::slice::from_ref;

/// Like [`Tree::expand`], for the names that exist at any of `moments`. `None` is the present.
pub async fn expand(home: &Tree, paths: &[OsString], moments: &[Option<&Moment>]) -> Result<Vec<OsString>> {
    let mut expanded = Vec::new();
    for path in paths {
        let mut matches = BTreeSet::new();
        if let Some(dir) = Pattern::base_dir(path)
            && !has_existed(home, path).await?
        {
            for moment in moments {
                let tree = match moment {
                    Some(at) => past::enter(home, from_ref(&dir), at, &Silent).await?,
                    None => home.clone(),
                };
                matches.extend(tree.matches(path).await?);
            }
        }
        expanded.extend(matches.is_empty().then(|| path.clone()));
        expanded.extend(matches);
    }
    Ok(expanded)
}

async fn has_existed(home: &Tree, path: &OsStr) -> Result<bool> {
    let tree = match home.enter(path).await {
        Err(RemoteError::NotFound { .. }) => return Ok(false),
        tree => tree?,
    };
    Ok(tree.find(path).await?.is_some() || !original::all_versions(home, &tree, path).await?.is_empty())
}
