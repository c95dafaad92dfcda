//! Runs random valid and invalid operations on a mount and in a local directory. Results, errnos, contents and
//! attributes must match, except for the differences in [`allowed`].
//!
//! `KFS_TEST_SEED=N` runs one seed. `KFS_TEST_SEEDS` and `KFS_TEST_OPERATIONS` set the number of seeds and of
//! operations per seed. A failure prints the shortest sequence found that reproduces it.

mod allowed;
mod op;
mod world;

use crate::{number, shared};
use harness::Scratch;
use harness::cluster::is_root;
use op::Op;
use std::path::Path;
use std::time::{Duration, Instant};
use world::{TestTree, TreeState, become_user};

/// The number of operations between comparisons of the whole trees.
const OPS_PER_COMPARISON: usize = 5;
/// Only one in this many comparisons reads file content.
const COMPARISONS_PER_CONTENT_READ: usize = 6;
/// Longer than a tick of the clock that a local filesystem takes its times from.
const TICK: Duration = Duration::from_millis(5);
/// Exceeds the kernel's cache TTL, so that a second comparison shows whether a difference was only stale.
const RECHECK_DELAY: Duration = Duration::from_secs(2);
/// The number of shorter sequences to try when shrinking a failure.
const MAX_SHRINK_TRIALS: usize = 200;
/// A difference that depends on timing does not recur, so each trial would play the whole sequence.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn random_operations_do_what_they_do_on_a_local_disk() {
    let len = number("KFS_TEST_OPERATIONS").unwrap_or(500) as usize;
    let (from, seeds) = match number("KFS_TEST_SEED") {
        Some(seed) => (seed, 1),
        None => (1, number("KFS_TEST_SEEDS").unwrap_or(6)),
    };
    let scratch = Scratch::new("differential");
    let user = "differential";
    shared().user_add(user).unwrap();
    // Admit other users, and allow device files if the local disk does.
    let nodev = rustix::fs::statvfs(scratch.path()).unwrap().f_flag.contains(rustix::fs::StatVfsMountFlags::NODEV);
    let options = match (is_root(), nodev) {
        (false, _) => "",
        (true, true) => "allow_other,suid",
        (true, false) => "allow_other,suid,dev",
    };
    let (mount, cold) = (shared().mount_for_all(user, options).unwrap(), shared().mount_with(user, options).unwrap());
    // The operations run on a thread with its own credentials and umask.
    let player = || {
        // SAFETY: `unshare` takes no pointers and affects only this thread.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_FS) }, 0);
        for seed in from..from + seeds {
            let ops = op::sequence(seed, len, is_root());
            let mut attempt = 0;
            let mut play = |ops: &[Op]| {
                attempt += 1;
                let name = format!("{seed}-{attempt}");
                play(ops, &scratch.join(&name), &mount.join(&name), &cold.join(&name))
            };
            if let Err(difference) = play(&ops) {
                let ops = shorten(ops[..difference.played].to_vec(), |ops| play(ops).is_err());
                let last = play(&ops).err().map_or_else(|| "nothing, this time".to_owned(), |d| d.text);
                let shown: Vec<String> = ops.iter().map(|op| format!("    {op:?}")).collect();
                panic!(
                    "seed {seed} (KFS_TEST_SEED={seed} plays it alone): {}\n\nin short:\n{}\n{last}",
                    difference.text,
                    shown.join("\n")
                );
            }
        }
    };
    std::thread::scope(|scope| {
        if let Err(panic) = scope.spawn(player).join() {
            std::panic::resume_unwind(panic);
        }
    });
}

/// The first mismatch between the local tree and the mount.
struct Difference {
    /// The number of operations run up to the mismatch.
    played: usize,
    text: String,
}

/// Runs a sequence in two new directories. Finally compares the result through `cold`, a second mount.
fn play(ops: &[Op], local: &Path, mounted: &Path, cold: &Path) -> Result<(), Difference> {
    set_user_and_mask(0, 0o022);
    for directory in [local, mounted] {
        std::fs::create_dir(directory).expect("the name is new");
    }
    let mut worlds = [TestTree::new(local), TestTree::new(mounted)];
    let mut user_and_umask = (0, 0o022);
    let mut before: Option<[TreeState; 2]> = None;
    for (step, op) in ops.iter().enumerate() {
        let differ = |what: String| Difference { played: step + 1, text: format!("step {step}, {op:?}: {what}") };
        match op {
            Op::SwitchUser { user } => user_and_umask.0 = *user,
            Op::Umask { mask } => user_and_umask.1 = *mask,
            _ => {}
        }
        set_user_and_mask(user_and_umask.0, user_and_umask.1);
        let [expected, found] = worlds.each_mut().map(|world| world.play(op));
        if expected != found && !allowed::allowed(op, &expected, &found) {
            return Err(differ(format!("{expected:?} on the local disk, {found:?} on the mount")));
        }
        if matches!(op, Op::Unlink { .. } | Op::Rename { .. }) {
            for slot in worlds[0].unlinked_slots_unsupported_by_kfs() {
                worlds.iter_mut().for_each(|world| world.close(slot));
            }
        }
        if step % OPS_PER_COMPARISON == OPS_PER_COMPARISON - 1 || step == ops.len() - 1 {
            set_user_and_mask(0, 0);
            let with_content = step % (OPS_PER_COMPARISON * COMPARISONS_PER_CONTENT_READ)
                == OPS_PER_COMPARISON * COMPARISONS_PER_CONTENT_READ - 1;
            let now = worlds.each_ref().map(|world| world.tree_state(with_content));
            same(&now[0], &now[1]).map_err(|what| {
                std::thread::sleep(RECHECK_DELAY);
                let [expected, found] = worlds.each_ref().map(|world| world.tree_state(with_content));
                let later =
                    if same(&expected, &found).is_ok() { "nothing differs any more" } else { "that is still so" };
                differ(format!("{what}\n{RECHECK_DELAY:?} later {later}"))
            })?;
            if let Some(before) = &before {
                same_time_changes(before, &now).map_err(differ)?;
            }
            before = Some(now);
            std::thread::sleep(TICK);
        }
    }
    set_user_and_mask(0, 0);
    let differ = |what: String| Difference { played: ops.len(), text: format!("at the end: {what}") };
    let [expected, found] = worlds.each_ref().map(|world| world.tree_state(true));
    same(&expected, &found).map_err(differ)?;
    // Close all open files.
    drop(worlds);
    let [expected, found] = [local, cold].map(|path| TestTree::new(path).tree_state(true));
    same(&expected, &found).map_err(|what| differ(format!("on another mount: {what}")))
}

fn set_user_and_mask(user: usize, mask: u32) {
    if is_root() || user != 0 {
        become_user(user);
    }
    // SAFETY: a plain system call; the mask is this thread's own.
    unsafe { libc::umask(mask) };
}

fn same(expected: &TreeState, found: &TreeState) -> Result<(), String> {
    for (name, node) in &expected.nodes {
        match found.nodes.get(name) {
            None => return Err(format!("{name:?} is missing on the mount")),
            Some(other) if other != node => {
                return Err(format!("{name:?} is\n{node:?} on the local disk,\n{other:?} on the mount"));
            }
            Some(_) => {}
        }
    }
    match found.nodes.keys().find(|name| !expected.nodes.contains_key(*name)) {
        Some(name) => Err(format!("{name:?} is on the mount only")),
        None => Ok(()),
    }
}

/// Checks that each mtime and ctime changed in both trees or in neither.
fn same_time_changes(before: &[TreeState; 2], now: &[TreeState; 2]) -> Result<(), String> {
    let [expected, found] = [0, 1].map(|i| now[i].times_changed_since(&before[i]));
    for (name, moves) in &expected {
        // Local filesystems reuse inode numbers, so a new file can look like the old one.
        let Some(others) = found.get(name) else { continue };
        if others != moves {
            return Err(format!(
                "{name:?}: mtime and ctime moved: {moves:?} on the local disk, {others:?} on the mount"
            ));
        }
    }
    Ok(())
}

/// Shrinks a failing sequence by removing ever smaller parts.
fn shorten(mut ops: Vec<Op>, mut fails: impl FnMut(&[Op]) -> bool) -> Vec<Op> {
    let (mut part, mut trials) = (ops.len().div_ceil(2), 0);
    let deadline = Instant::now() + SHRINK_TIMEOUT;
    while part > 0 {
        let mut at = 0;
        while at < ops.len() && trials < MAX_SHRINK_TRIALS && Instant::now() < deadline {
            trials += 1;
            let mut fewer = ops.clone();
            fewer.drain(at..(at + part).min(ops.len()));
            if fails(&fewer) {
                ops = fewer;
            } else {
                at += part;
            }
        }
        part /= 2;
    }
    ops
}
