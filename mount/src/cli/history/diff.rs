//! `kfs diff`: a unified diff of a text file, or the changed names in a directory.

use crate::cli::list::to_json;
use crate::cli::terminal::Terminal;
use crate::location::FolderSync;
use kfs_client::connect::Access;
use kfs_engines::history::compare::{self, Change, Pair};
use kfs_engines::history::past;
use kfs_engines::history::when::{self, Moment};
use kfs_engines::remote::Tree;
use kfs_sys::text::printable;
use proto::message::{Attr, FileKind};
use proto::outln;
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
    #[arg(long, value_name = "WHEN", help = when::HELP)]
    at: Moment,
    /// The version to compare with [default: the current one].
    #[arg(long, value_name = "WHEN")]
    to: Option<Moment>,
    /// Print one JSON object per changed name.
    #[arg(long)]
    json: bool,
    #[arg(help = super::PATH_HELP)]
    pub path: OsString,
}

pub async fn run(home: &Tree, args: &DiffArgs, sync: &FolderSync) -> anyhow::Result<()> {
    let (path, shown) = (&args.path, printable(args.path.as_bytes()));
    if args.to.is_none() {
        sync.before_reading(from_ref(path), &Terminal::default()).await?;
    }
    let tree = &home.enter(path).await?;
    let old = past::open(home, tree, from_ref(path), &args.at, &Terminal::default()).await?;
    let new = match &args.to {
        Some(to) => past::open(home, tree, from_ref(path), to, &Terminal::default()).await?,
        None => tree.at(tree.session.mark_now().await?),
    };
    let (before, after) = tokio::try_join!(old.find(path), new.find(path))?;
    anyhow::ensure!(before.is_some() || after.is_some(), "{shown}: no such file or directory in either version");
    if !args.json
        && let Some(before) = text(&old, path, before.as_ref()).await?
        && let Some(after) = text(&new, path, after.as_ref()).await?
    {
        let diff = similar::TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(&before, &after);
        let name = shown.trim_start_matches('/');
        return print_patch(&diff.unified_diff().header(&format!("a/{name}"), &format!("b/{name}")).to_string());
    }
    let print = |path: &OsStr, change, attr: &Attr| print_change(path, change, attr, args.json);
    compare::changes((&old, &new), Pair { path: path.clone(), before, after }, &Terminal::default(), print).await
}

/// The content of a text file; empty for a missing file, `None` for anything else.
async fn text(tree: &Tree, path: &OsStr, attr: Option<&Attr>) -> anyhow::Result<Option<String>> {
    let Some(attr) = attr else { return Ok(Some(String::new())) };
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
fn print_patch(patch: &str) -> anyhow::Result<()> {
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

fn print_change(path: &OsStr, change: Change, attr: &Attr, json: bool) -> anyhow::Result<()> {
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
