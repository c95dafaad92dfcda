//! Runs an operation as a user of each interface would. One that lacks the operation uses the command, or the mount.

use super::op::{Op, Tool};
use super::twin::{self, Tree, Twin};
use anyhow::Result;
use mount::{FileKind, Kfs, View};
use std::fs;
use std::path::Path;

const SYNC: &str = "kfs sync $FOLDER --once --allow-deletes --allow-uploads >&2";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interface {
    Mount,
    Sync,
    Commands,
    Rust,
    Python,
}

/// The output of a successful operation.
pub struct Output {
    /// Sorted, because listings have no order.
    pub lines: Vec<String>,
    pub download: Tree,
}

impl Interface {
    pub fn prepare(self, twin: &Twin) -> Result<()> {
        if self == Interface::Sync {
            twin.shell("kfs sync $FOLDER --init / --once").finish()?;
        }
        Ok(())
    }

    /// Waits until a change in the mount has reached the interface.
    pub fn settle(self, twin: &Twin) -> Result<()> {
        let sync = if self == Interface::Sync { SYNC } else { "" };
        twin.shell(&format!("kfs flush $MOUNT; {sync}")).finish().map(drop)
    }

    /// The inner error is the message of a failed operation. `source` is the local tree of a mirror.
    pub fn run(self, twin: &Twin, op: &Op, source: &Path) -> Result<Result<Output, String>> {
        let printed = match (self == Interface::Rust).then(|| in_rust(twin, op, source)).flatten() {
            Some(result) => result.map_err(|error| error.to_string()),
            None => {
                let finished = twin.shell(&self.script(op)).env("SOURCE", source).run()?;
                if finished.code() == 0 { Ok(finished.text()) } else { Err(finished.stderr) }
            }
        };
        let mut download = Tree::new();
        if fs::symlink_metadata(twin.download()).is_ok() {
            download = twin::read(&twin.download(), Path::new(""))?;
            fs::remove_dir_all(twin.download())?;
        }
        Ok(printed.map(|text| {
            let mut lines = Vec::from_iter(text.lines().map(str::to_owned));
            lines.sort();
            Output { lines, download }
        }))
    }

    fn script(self, op: &Op) -> String {
        let in_mount = |script| format!("cd $MOUNT; trap 'kfs flush $MOUNT' EXIT; {script}");
        let remote = || with_commands(op, "/").or_else(|| with_tools(op).map(in_mount));
        let local = || with_tools(op).or_else(|| with_commands(op, "./"));
        let script = match (self, op) {
            (Interface::Mount, Op::FetchAt { path, at }) => {
                let below = path.strip_prefix("top").unwrap();
                Some(in_mount(format!("cp -r top/.kfs-history/{at}/{below:?} $OUT")))
            }
            (Interface::Mount, _) => local().map(in_mount),
            // The local filesystem decides the size of a directory.
            (Interface::Sync, Op::Du { .. }) => remote(),
            (Interface::Sync, _) => local().map(|script| format!("cd $FOLDER; {script}; {SYNC}")),
            (Interface::Python, _) => in_python(op).or_else(remote),
            (Interface::Commands | Interface::Rust, _) => remote(),
        };
        script.expect("each operation has a tool or a command")
    }
}

fn with_tools(op: &Op) -> Option<String> {
    let copy = |from: &Path, to: &str, tool: &Tool| match tool {
        Tool::Cp => format!("cp -r {from:?} {to}"),
        Tool::Rsync => format!("rsync -a {from:?}/ {to}"),
        Tool::Tar => format!("mkdir {to}; tar c -C {from:?} . | tar x -C {to}"),
    };
    Some(match op {
        Op::Write { path, text } => format!("printf {text} >{path:?}"),
        Op::Mkdir { path } => format!("mkdir {path:?}"),
        Op::Chmod { path, mode } => format!("chmod {mode:o} {path:?}"),
        Op::Copy { from, to, tool } => copy(from, &format!("{to:?}"), tool),
        Op::Move { from, to } => format!("mv {from:?} {to:?}"),
        Op::Remove { path } => format!("rm -r {path:?}"),
        Op::Mirror { path, .. } => format!("rsync -a --delete $SOURCE/ {path:?}"),
        Op::Fetch { path, tool } => copy(path, "$OUT", tool),
        Op::List { path } => format!("find {path:?} -printf '%p %y %m\\n'"),
        Op::Du { path } => format!("du -ab {path:?}"),
        _ => return None,
    })
}

/// `root` starts each path. The output of a command that changes the tree has version ids, and is not compared.
fn with_commands(op: &Op, root: &str) -> Option<String> {
    let local = if root == "/" { "$MOUNT" } else { "." };
    Some(match op {
        Op::Write { path, text } => format!("printf {text} | kfs put - {root}{path:?}"),
        Op::Mkdir { path } => format!("kfs mkdir {root}{path:?}"),
        Op::Chmod { .. } => return None,
        Op::Copy { from, to, .. } => format!("kfs cp -r {root}{from:?} {root}{to:?}"),
        Op::Move { from, to } => format!("kfs mv {root}{from:?} {root}{to:?}"),
        Op::Remove { path } => format!("kfs rm -r {root}{path:?}"),
        Op::Mirror { path, .. } => format!("kfs put -rTup --delete --yes $SOURCE {root}{path:?}"),
        Op::Fetch { path, .. } => format!("kfs get -r {root}{path:?} $OUT"),
        Op::List { path } => format!(r#"kfs find {root}{path:?} --json | jq -r '"\(.path) \(.kind) \(.mode)"'"#),
        Op::Du { path } => format!("kfs du --json -d 9 {root}{path:?}"),
        Op::Snapshot { name, dir } => format!("env -C {local}/{dir:?} kfs snapshot create {name} >&2"),
        Op::Retention { days, dir } => {
            format!("kfs history retention {days}d; env -C {local}/{dir:?} kfs history --json | jq .retention_ms")
        }
        Op::FetchAt { path, at } => format!("kfs get -r --at {at} {root}{path:?} $OUT"),
        Op::Diff { path, at } => format!("kfs diff --at {at} {root}{path:?}"),
        Op::Restore { path, at, deletes } => {
            format!("kfs restore --at {at} {} {root}{path:?} >&2", if *deletes { "--delete" } else { "" })
        }
        Op::Undelete { path } => format!("kfs undelete {root}{path:?} >&2"),
    })
}

fn in_python(op: &Op) -> Option<String> {
    let code = match op {
        Op::Write { path, text } => format!("fs.pipe({path:?}, b{text:?})"),
        Op::Mkdir { path } => format!("fs.mkdir({path:?})"),
        Op::Copy { from, to, .. } => format!("fs.copy({from:?}, {to:?}, recursive=True)"),
        Op::Move { from, to } => format!("fs.mv({from:?}, {to:?})"),
        Op::Remove { path } => format!("fs.rm({path:?}, recursive=True)"),
        Op::Mirror { path, .. } => format!("fs.put(env[\"SOURCE\"] + \"/\", {path:?}, recursive=True)"),
        Op::Fetch { path, .. } => format!("fs.get({path:?}, env[\"OUT\"], recursive=True)"),
        Op::List { path } => format!(
            "print([(name, info[\"type\"], info.get(\"islink\")) \
             for name, info in sorted(fs.find({path:?}, withdirs=True, detail=True).items())])"
        ),
        Op::Du { path } => format!("print(fs.du({path:?}))"),
        Op::FetchAt { path, at } => format!("fs.at({at:?}).get({path:?}, env[\"OUT\"], recursive=True)"),
        _ => return None,
    };
    let python = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/python/bin/python");
    assert!(python.exists(), "run this test with tests/run, which installs the Python package");
    let start = "import fsspec, os; env = os.environ; fs = fsspec.filesystem(\"kfs\")";
    Some(format!("KFS_PROGRAM=$(command -v kfs) {python:?} -B -c '{start}; {code}'"))
}

fn in_rust(twin: &Twin, op: &Op, source: &Path) -> Option<mount::Result<String>> {
    let kfs = Kfs::connect(&crate::library::access(&twin.user)).expect("the user can log in");
    let mut printed = String::new();
    let result = match op {
        Op::Write { path, text } => kfs.write(path, text),
        Op::Mkdir { path } => kfs.create_dir_all(path),
        Op::Copy { from, to, .. } => copy_tree(&kfs, from, to),
        Op::Move { from, to } => kfs.rename(from, to),
        Op::Remove { path } => kfs.remove_all(path),
        Op::Mirror { path, source: tree } => tree.keys().try_for_each(|name| match source.join(name) {
            local if local.is_dir() => kfs.create_dir_all(path.join(name)),
            local => kfs.write(path.join(name), fs::read(local)?),
        }),
        Op::Fetch { path, .. } => describe(&kfs.at("now"), path, &mut printed),
        Op::List { path } | Op::Du { path } => kfs.walk(path, usize::MAX).map(|found| {
            printed
                .extend(found.iter().map(|(path, it)| format!("{path:?} {:?} {:o} {}\n", it.kind, it.mode, it.size)));
        }),
        Op::FetchAt { path, at } => describe(&kfs.at(at), path, &mut printed),
        _ => return None,
    };
    Some(result.and_then(|()| kfs.close()).map(|()| printed))
}

fn copy_tree(kfs: &Kfs, from: &Path, to: &Path) -> mount::Result<()> {
    kfs.create_dir_all(to)?;
    for entry in kfs.list(from)? {
        match entry.metadata.kind {
            FileKind::Dir => copy_tree(kfs, &from.join(&entry.name), &to.join(&entry.name))?,
            _ => kfs.copy(from.join(&entry.name), to.join(&entry.name))?,
        }
    }
    Ok(())
}

fn describe(view: &View, top: &Path, printed: &mut String) -> mount::Result<()> {
    for (path, metadata) in view.walk(top, usize::MAX)? {
        let is_file = metadata.kind == FileKind::File;
        let content = if is_file { view.open_file(&path)?.read_range(0..metadata.size)? } else { Vec::new() };
        let text = String::from_utf8_lossy(&content);
        printed.push_str(&format!("{path:?} {:?} {:o} {text:?}\n", metadata.kind, metadata.mode));
    }
    Ok(())
}
