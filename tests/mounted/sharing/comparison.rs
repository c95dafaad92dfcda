//! Runs the same random operations on two trees, one of which has shared subfolders, through each interface.
//!
//! Each operation gives equal results, or fails in the tree with shares and changes nothing. The one exception is the
//! manual's: a removal keeps the folder with members, and the directories above it.

mod interface;
mod op;
mod twin;
mod whole;

use crate::number;
use anyhow::{Context, Result, ensure};
use harness::Scratch;
use interface::Interface;
use op::{Generator, Op};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use twin::{Entry, Folders, Tree, Twin, ensure_equal};

/// The folders that one twin shares at the start. Only the first keeps its member.
const TEAM: &str = "top/d0/team";
const SOLO: &str = "top/d1/solo";
/// About one of each kind.
const OPERATIONS: u64 = 28;
const MAX_REFUSED_PERCENT: usize = 20;

#[test]
fn mounts_treat_shared_folders_like_others() {
    compare(Interface::Mount);
}

#[test]
fn sync_treats_shared_folders_like_others() {
    compare(Interface::Sync);
}

#[test]
fn commands_treat_shared_folders_like_others() {
    compare(Interface::Commands);
}

#[test]
fn rust_treats_shared_folders_like_others() {
    compare(Interface::Rust);
}

#[test]
fn python_treats_shared_folders_like_others() {
    compare(Interface::Python);
}

fn compare(interface: Interface) {
    let first = number("KFS_TEST_SEED").unwrap_or(1);
    let mut failures = Vec::new();
    for seed in first..first + number("KFS_TEST_SEEDS").unwrap_or(1) {
        let mut comparison = Comparison::start(interface, seed).unwrap();
        if let Err(error) = comparison.play(seed) {
            failures.push(format!("KFS_TEST_SEED={seed}:\n{}\n{error:#}", comparison.log.join("\n")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

struct Comparison {
    interface: Interface,
    plain: Twin,
    sharing: Twin,
    /// The tree that both twins had after the last operation.
    tree: Tree,
    folders: Folders,
    arrivals: whole::Arrivals,
    /// The operations so far, for a failure's message.
    log: Vec<String>,
    /// For each kind of operation, whether each attempt was refused.
    refusals: BTreeMap<&'static str, Vec<bool>>,
}

impl Comparison {
    fn start(interface: Interface, seed: u64) -> Result<Comparison> {
        let name = format!("{interface:?}-{seed}").to_lowercase();
        let plain = Twin::new(&format!("plain-{name}"))?;
        let mut sharing = Twin::new(&format!("sharing-{name}"))?;
        sharing.share()?;
        for twin in [&plain, &sharing] {
            twin.populate()?;
            interface.prepare(twin)?;
        }
        let tree = plain.tree()?;
        let folders = sharing.folders()?;
        let arrivals = whole::Arrivals::start(&sharing)?;
        Ok(Comparison {
            interface,
            plain,
            sharing,
            tree,
            folders,
            arrivals,
            log: Vec::new(),
            refusals: BTreeMap::new(),
        })
    }

    fn play(&mut self, seed: u64) -> Result<()> {
        self.check_views()?;
        // Each interface gets other operations, so that one seed covers more.
        let mut generator = Generator::new(seed << 8 | self.interface as u64);
        while (self.log.len() as u64) < number("KFS_TEST_OPERATIONS").unwrap_or(OPERATIONS) {
            let folders = self.folders.clone();
            for op in generator.next_ops(&self.tree, &folders) {
                if !self.step(&op)? {
                    break;
                }
                let is_shared_again = !matches!(op, Op::Undelete { .. }) || self.folders == folders;
                ensure!(is_shared_again, "the shared folders were {folders:?}, and are now {:?}", self.folders);
            }
        }
        if self.interface == Interface::Commands {
            whole::compare_purges([&self.plain, &self.sharing], &self.tree)?;
        }
        self.check_refusals()
    }

    /// Returns false if the operation was refused, and so skipped in both trees.
    fn step(&mut self, op: &Op) -> Result<bool> {
        self.log.push(format!("  {op}"));
        let source = Scratch::new("source");
        op.write_source(source.path())?;
        let outcome = self.interface.run(&self.sharing, op, source.path())?;
        let tree = self.sharing.tree()?;
        let is_refused = outcome.is_err() && tree == self.tree;
        self.refusals.entry(op.kind()).or_default().push(is_refused);
        if let Err(error) = &outcome {
            self.log.last_mut().unwrap().push_str(&format!("\n    failed: {}", error.trim()));
        }
        if !is_refused {
            let expected = self.interface.run(&self.plain, op, source.path())?;
            let expected = expected.map_err(anyhow::Error::msg).context("it fails without shares")?;
            let has_kept_folder = self.allow_kept_folder(op, &tree)?;
            ensure_equal("the trees", &self.plain.tree()?, &tree)?;
            match outcome {
                Ok(output) => {
                    ensure!(!has_kept_folder || self.interface == Interface::Sync, "it kept a folder, but succeeded");
                    ensure!(output.lines == expected.lines, "it printed {:?}, not {:?}", output.lines, expected.lines);
                    ensure_equal("the downloads", &expected.download, &output.download)?;
                }
                Err(_) => ensure!(has_kept_folder, "it failed, but changed the tree"),
            }
        }
        self.arrivals.expect(&self.tree, &tree)?;
        self.tree = tree;
        if !op.only_reads() {
            self.check_folders(op, is_refused)?;
            self.check_views()?;
        }
        Ok(!is_refused)
    }

    /// Applies the manual's exception: if `op` has removed the folder with members from the plain tree only, puts it
    /// back there. It keeps its files if a job of kfs has removed a parent. Returns whether it did.
    fn allow_kept_folder(&self, op: &Op, sharing: &Tree) -> Result<bool> {
        let removes = match op {
            Op::Remove { .. } | Op::Mirror { .. } | Op::Restore { deletes: true, .. } => true,
            // Sync cannot refuse a local move into another share.
            Op::Move { to, .. } => self.interface == Interface::Sync && self.folders.holding(to).is_some(),
            _ => false,
        };
        let team = &self.folders.team;
        if !removes || self.plain.mount.join(team).exists() || !sharing.contains_key(team) {
            return Ok(false);
        }
        let is_job = !matches!(self.interface, Interface::Mount | Interface::Sync);
        let keeps_files = is_job && !matches!(op, Op::Remove { path } if path == team);
        let is_kept = |name: &Path| team.starts_with(name) || keeps_files && name.starts_with(team);
        for (name, entry) in self.tree.iter().filter(|(name, _)| is_kept(name)) {
            let path = self.plain.mount.join(name);
            let mode = match entry {
                Entry::Dir { mode } if !path.exists() => fs::create_dir(&path).map(|()| mode)?,
                Entry::File { mode, text } => fs::write(&path, text).map(|()| mode)?,
                _ => continue,
            };
            fs::set_permissions(&path, PermissionsExt::from_mode(*mode))?;
        }
        for twin in [&self.plain, &self.sharing] {
            self.interface.settle(twin)?;
        }
        Ok(true)
    }

    /// Sharing follows a renamed folder, and no other operation but a restore moves it.
    fn check_folders(&mut self, op: &Op, is_refused: bool) -> Result<()> {
        let folders = self.sharing.folders()?;
        let before = std::mem::replace(&mut self.folders, folders);
        let expected = |folder: &Path| match op {
            _ if is_refused => Some(folder.to_owned()),
            Op::Move { from, to } => match folder.strip_prefix(from) {
                Ok(_) if before.holding(to).is_some() => None,
                Ok(rest) => Some(to.join(rest)),
                Err(_) => Some(folder.to_owned()),
            },
            Op::Restore { .. } => None,
            _ => self.tree.contains_key(folder).then(|| folder.to_owned()),
        };
        for (old, new) in
            [(Some(&before.team), Some(&self.folders.team)), (before.solo.as_ref(), self.folders.solo.as_ref())]
        {
            if let Some(expected) = old.and_then(|old| expected(old)) {
                ensure!(new == Some(&expected), "the shared folder {old:?} is now {new:?}, not {expected:?}");
            }
        }
        Ok(())
    }

    /// The member and the synced folders have what the owner's mount shows.
    fn check_views(&self) -> Result<()> {
        let team = twin::read(&self.plain.mount.join(&self.folders.team), Path::new(""))?;
        ensure_equal("the member's files", &contents(team), &contents(self.sharing.members_tree()?))?;
        for twin in [&self.plain, &self.sharing].into_iter().filter(|_| self.interface == Interface::Sync) {
            ensure_equal(&format!("the synced files of {}", twin.user), &self.tree, &twin.synced_tree()?)?;
        }
        Ok(())
    }

    /// A product that refused everything would otherwise pass.
    fn check_refusals(&self) -> Result<()> {
        let refused = self.refusals.values().flatten().filter(|is_refused| **is_refused).count();
        println!("{refused} of {} operations were refused:\n{}", self.log.len(), self.log.join("\n"));
        ensure!(refused * 100 <= self.log.len() * MAX_REFUSED_PERCENT, "{refused} operations were refused");
        for (kind, attempts) in &self.refusals {
            ensure!(attempts.len() < 2 || attempts.contains(&false), "every {kind} was refused");
        }
        Ok(())
    }
}

/// A tree without its modes, which a member's mount may show differently.
fn contents(mut tree: Tree) -> Tree {
    for entry in tree.values_mut() {
        if let Entry::Dir { mode } | Entry::File { mode, .. } = entry {
            *mode = 0;
        }
    }
    tree
}
