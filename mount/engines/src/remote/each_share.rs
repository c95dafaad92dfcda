//! Extends an operation on a home to the shares that its user owns.

use super::Tree;
use super::place::path_of;
use crate::error::{Result, ensure};
use futures_util::{StreamExt, stream};
use proto::Ino;
use proto::message::ShareInfo;

const SHARES_IN_FLIGHT: usize = 8;

/// Runs `work` in each share, also after a failure. The error names each share that has failed.
pub async fn in_each_share<T>(
    home: &Tree,
    shares: &[ShareInfo],
    work: impl AsyncFn(&ShareInfo, &Tree) -> Result<T>,
) -> Result<Vec<T>> {
    let visit = async |share: &ShareInfo| {
        let tree = Tree::live(home.session.open_share(share.namespace).await?, Ino::root(share.namespace));
        let result = work(share, &tree).await;
        tree.close().await;
        result
    };
    let results: Vec<Result<T>> = stream::iter(shares.iter().map(&visit)).buffered(SHARES_IN_FLIGHT).collect().await;
    let describe =
        |(share, result): (&ShareInfo, &Result<T>)| Some(format!("{}: {:#}", path_of(share), result.as_ref().err()?));
    let failures = Vec::from_iter(shares.iter().zip(&results).filter_map(describe));
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    results.into_iter().collect()
}
