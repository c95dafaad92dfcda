//! `kfs du` and `kfs df`: the space that files and history take.

use super::connection;
use super::share::limit_note;
use super::terminal::Terminal;
use crate::location::{Location, Spellings};
use anyhow::{Result, ensure};
use futures_util::{StreamExt, stream};
use indicatif::BinaryBytes;
use kfs_base::escape::shown;
use kfs_base::{errln, outln};
use kfs_client::connect::Access;
use kfs_client::reply::Statfs;
use kfs_engines::remote::place::{is_visible, path_of, share_path};
use kfs_engines::remote::{Breakdown, Tree, Usage, join};
use kfs_engines::report::{Failures, Reporter, Work};
use proto::message::{HistoryRequest, HistoryUsage, Op, Resource, Role, ShareInfo, View};
use serde_json::json;
use std::ffi::{OsStr, OsString};
use std::pin::pin;

#[derive(clap::Args)]
pub(super) struct DuArgs {
    #[command(flatten)]
    pub access: Access,
    /// Also show each directory up to N levels below the path.
    #[arg(short = 'd', long, value_name = "N")]
    max_depth: Option<usize>,
    /// Show only the total (the default).
    #[arg(short, long, conflicts_with = "max_depth")]
    summarize: bool,
    /// Show sizes with units (the default).
    #[arg(short, long)]
    human_readable: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Remote paths or patterns [default: .].
    pub paths: Vec<OsString>,
}

impl DuArgs {
    /// A lone `-h` prints help, as in every other command.
    pub fn asks_for_help(&self) -> bool {
        self.human_readable && !self.summarize && self.max_depth.is_none() && self.paths.is_empty()
    }
}

#[derive(clap::Args)]
pub(super) struct DfArgs {
    #[command(flatten)]
    access: Access,
    /// Show sizes with units (the default).
    #[arg(short = 'h', long = "human-readable")]
    _human_readable: bool,
    /// Print a JSON object.
    #[arg(long)]
    json: bool,
    /// Use the login of the mount or synced folder that holds this path [default: the working directory].
    path: Option<OsString>,
}

pub(super) async fn du(tree: &Tree, paths: &[OsString], args: &DuArgs, spellings: &Spellings) -> Result<()> {
    let typed = Vec::from_iter(paths.iter().map(|path| spellings.of(path)));
    // The released JSON of a single total has no path.
    let has_path_key = args.max_depth.is_some() || paths.len() > 1 || !args.paths.is_empty() && typed != args.paths;
    let terminal = Terminal::default();
    let failures = Failures::new(&terminal);
    let progress = terminal.progress(Work::Entries("listing"));
    let mut results =
        pin!(Usage::of_each(tree, paths, args.max_depth.unwrap_or(0), &progress).zip(stream::iter(&typed)));
    while let Some((measured, top)) = results.next().await {
        if let Some(sums) = failures.check(measured)? {
            progress.suspend(|| print_usage(top, sums, has_path_key, args))?;
        }
    }
    failures.finish()
}

fn print_usage(top: &OsStr, (subdirs, total): Breakdown, has_path_key: bool, args: &DuArgs) -> Result<()> {
    let subdirs = subdirs.into_iter().map(|(dir, usage)| (join(top, dir.as_os_str()), usage));
    for (path, usage) in subdirs.chain([(top.to_owned(), total)]) {
        let (bytes, files, dirs) = (usage.bytes(), usage.files(), usage.directories);
        if args.json {
            let mut object = json!({ "bytes": bytes, "files": files, "directories": dirs });
            if has_path_key {
                object["path"] = path.to_string_lossy().into();
            }
            outln!("{object}")?;
        } else {
            outln!("{} in {files} files and {dirs} directories: {}", BinaryBytes(bytes), shown(path))?;
        }
    }
    Ok(())
}

pub(super) fn df(args: &DfArgs) -> Result<()> {
    connection::read(Location::find_or_default(&args.access, args.path.clone())?, async |home, _| {
        let (space, mut shares) = (Space::read(home).await?, home.session.shares().await?);
        shares.retain(is_visible);
        shares.sort_by_key(share_path);
        let history = &space.history;
        let history_bytes = history.status.unwrap_or_default().owner_bytes.max(history.bytes);
        if !args.json {
            let cause = match home.session.client().quota().is_limited(Resource::Bytes) {
                false => "the server's disk; you have no quota",
                true => "your quota or the server's disk, whichever is smaller",
            };
            let limit = history.limit_bytes.map(|limit| format!(" of at most {}", BinaryBytes(limit)));
            outln!("limit:     {} ({cause})", BinaryBytes(space.limit_bytes))?;
            outln!("used:      {}, including the shares that you own", BinaryBytes(space.used_bytes))?;
            outln!("available: {}", BinaryBytes(space.available_bytes()))?;
            outln!("history:   {}{}, outside the quota", BinaryBytes(history_bytes), limit.unwrap_or_default())?;
            outln!("snapshots: another {}", BinaryBytes(history.pinned_bytes))?;
        }
        if !args.json && !shares.is_empty() {
            outln!("\n{:>11} {:>11} {:>11}  SHARE", "USED", "AVAILABLE", "HISTORY")?;
        }
        let mut objects = Vec::new();
        for share in &shares {
            let (used, available, history) = match measure_share(home, share).await {
                Ok((used, space)) => (used, space.available_bytes(), space.history.bytes),
                Err(error) => {
                    errln!("kfs: cannot measure {}: {error:#}", path_of(share));
                    continue;
                }
            };
            objects.push(json!({
                "path": String::from_utf8_lossy(&share_path(share)), "owner": share.current_owner(),
                "used_bytes": used, "available_bytes": available, "history_bytes": history,
                "limit_bytes": share.limit_bytes,
            }));
            if !args.json {
                let text = |bytes: Option<u64>| bytes.map_or("-".to_owned(), |bytes| BinaryBytes(bytes).to_string());
                let [used, available, history] = [used, Some(available), Some(history)].map(text);
                outln!("{used:>11} {available:>11} {history:>11}  {}{}", path_of(share), limit_note(share))?;
            }
        }
        if args.json {
            let object = json!({
                "limit_bytes": space.limit_bytes, "used_bytes": space.used_bytes,
                "available_bytes": space.available_bytes(), "history_bytes": history_bytes,
                "history_limit_bytes": history.limit_bytes, "snapshot_bytes": history.pinned_bytes, "shares": objects,
            });
            outln!("{object}")?;
        }
        ensure!(objects.len() == shares.len(), "the list of shares is incomplete; see `kfs shares`");
        Ok(())
    })
}

/// The bytes that a share takes of this user's quota, if they own it, and its owner's space.
async fn measure_share(home: &Tree, share: &ShareInfo) -> Result<(Option<u64>, Space)> {
    let tree = home.in_share(share.namespace, 0).await?;
    let space = Space::read(&tree).await?;
    if share.role != Some(Role::Owner) {
        return Ok((None, space));
    }
    // The server reports only the owner's total.
    let top = tree.resolve(OsStr::new("/")).await?;
    let usage = Usage::measure(&tree, &top, &Terminal::default().progress(Work::Entries("listing"))).await?;
    Ok((Some(usage.bytes()), space))
}

/// The quota of a namespace's owner, and the namespace's history.
struct Space {
    limit_bytes: u64,
    used_bytes: u64,
    history: HistoryUsage,
}

impl Space {
    async fn read(tree: &Tree) -> Result<Space> {
        let root = OsStr::new("/");
        tree.session.barrier().await?;
        let (statfs, history) =
            tokio::join!(tree.ask(root, Op::View(View::Statfs)), tree.session.manage(HistoryRequest::Usage));
        let Statfs { bytes_total, bytes_used, .. } = statfs?;
        Ok(Space { limit_bytes: bytes_total, used_bytes: bytes_used, history: history? })
    }

    fn available_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.used_bytes)
    }
}
