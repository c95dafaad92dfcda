//! `kfs diff`: a unified diff of a text file, or the changed names in a directory.

use crate::list::to_json;
use crate::location::FolderSync;
use crate::terminal::Terminal;
use kfs_base::escape::printable;
use kfs_base::outln;
use kfs_client::connect::Access;
use kfs_engines::error::{Error, Kind, Result, ensure};
use kfs_engines::history::compare::{self, Change, Pair};
use kfs_engines::history::when::{self, Moment};
use kfs_engines::history::{glob, past};
use kfs_engines::remote::{Entry, Pattern, Tree};
use proto::message::{Attr, FileKind, When};
use std::ffi::{OsStr, OsString};
use std::io::IsTerminal;
use std::os::unix::ffi::OsStrExt;
use std::slice::from_ref;
use std::time::Duration;

const MAX_TEXT_BYTES: u64 = 16 << 20;
/// The time limit for computing a diff. After it, the diff is still correct but may not be the shortest.
const DIFF_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub struct DiffArgs {
    #[command(flatten)]
    pub access: Access,
    #[arg(long, value_name = "WHEN", help = format!("{} [default: the previous version of a file]", when::HELP))]
    at: Option<Moment>,
    /// The version to compare with [default: the current one].
    #[arg(long, value_name = "WHEN", requires = "at")]
    pub to: Option<Moment>,
    /// Print one JSON object per changed name.
    #[arg(long)]
    json: bool,
    #[arg(help = super::PATH_HELP)]
    pub path: OsString,
}

pub async fn run(home: &Tree, args: &DiffArgs, sync: &FolderSync) -> Result<()> {
    if args.to.is_none() {
        let scope = Pattern::base_dir(&args.path).unwrap_or_else(|| args.path.clone());
        sync.before_reading(&[scope], &Terminal::default()).await?;
    }
    for path in glob::expand(home, from_ref(&args.path), &[args.at.as_ref(), args.to.as_ref()]).await? {
        let (live, terminal) = (&home.enter(&path).await?, &Terminal::default());
        let open = async |at: &Moment| past::open(home, live, from_ref(&path), at, terminal).await;
        let (old, new) = match (&args.at, &args.to) {
            (Some(at), Some(to)) => (Some(open(at).await?), open(to).await?),
            (Some(at), None) => {
                (Some(open(at).await?), live.at_with_shares(live.session.mark_now().await?, Some(When::Now)))
            }
            (None, _) if path != args.path && live.kind_at(&path).await? == Some(FileKind::Dir) => {
                kfs_base::errln!("kfs: skipped the directory {}, which needs --at", printable(path.as_bytes()));
                continue;
            }
            (None, _) => {
                let now = live.session.mark_now().await?;
                (past::previous(home, live, now, &path, terminal).await?, live.at(now))
            }
        };
        match old {
            Some(old) => print_diff(old, new, &path, args).await?,
            None => kfs_base::errln!("kfs: history has no earlier version of {}", printable(path.as_bytes())),
        }
    }
    Ok(())
}

async fn print_diff(old: Tree, new: Tree, path: &OsStr, args: &DiffArgs) -> Result<()> {
    let shown = printable(path.as_bytes());
    let top = Pair::open(&old, &new, path).await?;
    ensure!(
        top.before.is_some() || top.after.is_some(),
        Error::new(Kind::NotFound, format!("{shown}: no such file or directory in either version"))
    );
    if !args.json
        && let Some(before) = text(top.before.as_ref()).await?
        && let Some(after) = text(top.after.as_ref()).await?
    {
        if before == after && args.at.is_none() {
            kfs_base::errln!("kfs: that version has the same text; pass an id from `kfs versions` to --at");
        }
        let diff = similar::TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(&before, &after);
        let name = shown.trim_start_matches('/');
        return print_patch(&diff.unified_diff().header(&format!("a/{name}"), &format!("b/{name}")).to_string());
    }
    let print = |path: &OsStr, change, attr: &Attr| print_change(path, change, attr, args.json);
    compare::changes(top, &Terminal::default(), print).await
}

/// The content of a text file; empty for a missing file, `None` for anything else.
async fn text(entry: Option<&Entry>) -> Result<Option<String>> {
    let Some(Entry { tree, path, attr }) = entry else { return Ok(Some(String::new())) };
    if attr.kind != FileKind::File || attr.size > MAX_TEXT_BYTES || attr.allocated != attr.size {
        return Ok(None);
    }
    let mut content = Vec::new();
    let append = |_, bytes: &[u8]| {
        content.extend_from_slice(bytes);
        Ok(())
    };
    tree.read_file(path, attr, append).await?;
    Ok(String::from_utf8(content).ok().filter(|text| !text.contains('\0')))
}

/// Escapes control characters for a terminal. A pipe gets the exact text, so that patch(1) can apply it.
fn print_patch(patch: &str) -> Result<()> {
    let is_terminal = std::io::stdout().is_terminal();
    for line in patch.split_terminator('\n') {
        if is_terminal {
            outln!("{}", line.split('\t').map(|part| printable(part.as_bytes())).collect::<Vec<_>>().join("\t"))?;
        } else {
            outln!("{line}")?;
        }
    }
    Ok(())
}

fn print_change(path: &OsStr, change: Change, attr: &Attr, json: bool) -> Result<()> {
    let word = match change {
        Change::Added => "added",
        Change::Deleted => "deleted",
        Change::Modified => "modified",
    };
    if json {
        let mut object = to_json(path.as_bytes(), attr);
        object["change"] = word.into();
        return Ok(outln!("{object}")?);
    }
    Ok(outln!("{word:<8} {}", printable(path.as_bytes()))?)
}
