//! `kfs du` and `kfs df`: the space that files and history take.

use super::connection;
use super::share::limit_note;
use super::terminal::Terminal;
use crate::location::{Location, Spellings};
use futures_util::{StreamExt, stream};
use indicatif::BinaryBytes;
use kfs_base::escape::shown;
use kfs_base::{errln, outln};
use kfs_client::Account;
use kfs_client::connect::Access;
use kfs_client::reply::Statfs;
use kfs_engines::error::{Result, ensure};
use kfs_engines::remote::place::{is_own, is_visible, path_of, share_path};
use kfs_engines::remote::{Breakdown, Tree, Usage, join, strip_scheme};
use kfs_engines::report::{Failures, Reporter, Work};
use proto::message::{HistoryRequest, HistoryUsage, Op, Resource, View};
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
    let is_expanded = args.paths.first().is_some_and(|given| strip_scheme(given).unwrap_or(given) != typed[0]);
    let has_path_key = args.max_depth.is_some() || paths.len() > 1 || is_expanded;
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
    connection::read(Location::for_account(&args.access, args.path.clone())?, async |home, _| {
        let (space, shares) = tokio::join!(Space::read(home), home.session.account(Account::shares_with_usage));
        let space = space?;
        let mut shares = shares?;
        shares.retain(is_visible);
        shares.sort_by_key(share_path);
        let history = &space.history;
        let owned = || shares.iter().filter(|share| is_own(share)).filter_map(|share| share.usage.as_deref());
        let history_bytes = history.bytes + owned().map(|usage| usage.history_bytes).sum::<u64>();
        let snapshot_bytes = history.pinned_bytes + owned().map(|usage| usage.pinned_bytes).sum::<u64>();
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
            outln!("snapshots: another {}", BinaryBytes(snapshot_bytes))?;
        }
        if !args.json && !shares.is_empty() {
            outln!("\n{:>11} {:>11} {:>11}  SHARE", "USED", "AVAILABLE", "HISTORY")?;
        }
        let mut objects = Vec::new();
        for share in &shares {
            let Some(usage) = &share.usage else {
                errln!("kfs: cannot measure {}: {}", path_of(share), kfs_client::suspension(share).unwrap_or_default());
                continue;
            };
            let used = is_own(share).then_some(usage.used_bytes);
            let available = usage.free.bytes;
            let history = usage.history_bytes;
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
                "history_limit_bytes": history.limit_bytes, "snapshot_bytes": snapshot_bytes, "shares": objects,
            });
            outln!("{object}")?;
        }
        ensure!(objects.len() == shares.len(), "the list of shares is incomplete; see `kfs shares`");
        Ok(())
    })
}

/// The user's quota, and the history of the home.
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
