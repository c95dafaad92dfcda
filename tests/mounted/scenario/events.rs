//! The scenario's commands and faults. Each starts and ends with all devices idle and in agreement.

use super::edits;
use super::files::{self, below};
use super::rules::{DIARY, Membership, check_scope};
use super::world::*;
use anyhow::{Result, ensure};
use harness::{Process, sh};
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

type Event = fn(&mut World) -> Result<()>;

/// A seed plays all of these, in its own order.
pub const ALL: &[Event] = &[
    share,
    unshare,
    leave,
    disable_user,
    super::transfer::transfer,
    |world| restore(world, SHAREABLE[0]),
    |world| restore(world, TEAM),
    restore_exactly_and_undo,
    purge,
    purge_one_file,
    delete_and_undelete_photos,
    undo_held_deletions,
    rename_around_ignored_file,
    replace_folder_with_partial_copy,
    exceed_quota,
    kill_mount,
];

fn share(world: &mut World) -> Result<()> {
    let (id, dir) = (alices_folder(world), *world.rng.pick(&SHAREABLE));
    kill_and_repeat(world, id, DOCUMENTS, &["share", name_of(dir), "bob"])?;
    world.rules.shares.insert(dir, Membership::Granted);
    // The folder keeps syncing in place.
    let file = Path::new(dir).join("welcome");
    world.write(id, &file, 100)?;
    world.settle_within(Some(&file))
}

/// Alice works without Bob for a while, and then lets him back in.
fn unshare(world: &mut World) -> Result<()> {
    let dir = any_share(world);
    let id = alices_device(world, dir);
    world.kfs(id, dir, &["unshare", ".", "bob"]).finish()?;
    world.rules.shares.insert(dir, Membership::RevokedAfter(world.serial));
    world.settle_within(None)?;
    world.write(id, &Path::new(dir).join("notes"), 100)?;
    edits::burst(world)?;
    world.settle()?;
    world.kfs(id, dir, &["share", ".", "bob", "--rw"]).finish()?;
    world.rules.shares.insert(dir, Membership::Granted);
    world.restart(BOB_FOLDER)?;
    world.settle_within(None)
}

/// Bob's folder keeps its files while he is out, and sends his edit when he is back.
fn leave(world: &mut World) -> Result<()> {
    kill_and_repeat(world, BOB_FOLDER, TEAM, &["leave", "."])?;
    world.rules.shares.insert(TEAM, Membership::RevokedAfter(world.serial));
    let (kept, notes) = (below(&world.files, TEAM), Path::new(TEAM).join("notes"));
    world.write(ALICE_MOUNT, &notes, 100)?;
    world.settle_within(Some(&notes))?;
    let mut local = files::read(&world.devices[BOB_FOLDER].dir, Path::new(TEAM))?;
    local.retain(|_, content| !content.is_ignored());
    check_scope(&kept, &local, None)?;

    let file = Path::new(TEAM).join("while-out");
    world.write(BOB_FOLDER, &file, 100)?;
    world.kfs(ALICE_MOUNT, TEAM, &["share", ".", "bob", "--rw"]).finish()?;
    world.rules.shares.insert(TEAM, Membership::Granted);
    world.restart(BOB_FOLDER)?;
    expect_only_new(world, &file)
}

/// The user's mount keeps running.
fn disable_user(world: &mut World) -> Result<()> {
    let (mount, folders) = *world.rng.pick(&[(ALICE_MOUNT, &[LAPTOP, DESKTOP][..]), (BOB_MOUNT, &[BOB_FOLDER][..])]);
    let (user, file) = (world.devices[mount].user, world.devices[folders[0]].root.join("while-disabled"));
    world.log(mount, "disable the user, then enable it");
    world.cluster.server_command(&["user", "disable", user]).finish()?;
    world.write(folders[0], &file, 100)?;
    ensure!(fs::create_dir(world.devices[mount].local("/late")).is_err(), "{user} can still write");
    world.wait(|world| Ok(world.devices[folders[0]].is_syncing().then(|| "sync is still running".to_owned())))?;

    world.cluster.server_command(&["user", "enable", user]).finish()?;
    folders.iter().try_for_each(|id| world.restart(*id))?;
    world.wait(|world| {
        Ok(files::read(&world.devices[mount].dir, Path::new("/")).err().map(|error| error.to_string()))
    })?;
    expect_only_new(world, &file)
}

fn expect_only_new(world: &mut World, file: &Path) -> Result<()> {
    world.settle_within(Some(file))?;
    ensure!(world.files.contains_key(file), "lost: {file:?}");
    Ok(())
}

fn restore(world: &mut World, dir: &str) -> Result<()> {
    let (id, saved) = (alices_device(world, dir), below(&world.files, dir));
    // A member can restore only the share's own snapshots.
    let scope: &[&str] = if dir == TEAM { &["--share", "."] } else { &[] };
    world.kfs(id, dir, &[&["snapshot", "create", "saved"], scope].concat()).finish()?;
    for dir in [dir, PRIVATE[0]] {
        world.write(ALICE_MOUNT, &Path::new(dir).join("notes"), 100)?;
    }
    edits::burst(world)?;
    world.settle()?;
    kill_and_repeat(world, if dir == TEAM { BOB_FOLDER } else { id }, dir, &["restore", ".", "--at", "saved"])?;
    world.kfs(id, dir, &[&["snapshot", "delete", "saved", "--yes"], scope].concat()).finish()?;
    world.settle_within(Some(Path::new(dir)))?;
    let missing = Vec::from_iter(saved.iter().filter(|(path, content)| world.files.get(*path) != Some(content)));
    ensure!(missing.is_empty(), "not restored: {missing:?}");
    Ok(())
}

fn restore_exactly_and_undo(world: &mut World) -> Result<()> {
    let (id, dir, saved) = (alices_folder(world), SHAREABLE[1], world.files.clone());
    world.kfs(id, dir, &["snapshot", "create", "exact"]).finish()?;
    edits::burst(world)?;
    world.write(id, &Path::new(dir).join("newer"), 100)?;
    world.settle()?;
    let (mut at, edited) = ("exact".to_owned(), world.files.clone());
    for expected in [saved, edited] {
        let output = world.kfs(id, DOCUMENTS, &["restore", name_of(dir), "--delete", "--at", &at]).finish()?.text();
        at = output.split_whitespace().last().unwrap_or_default().to_owned();
        world.settle_within(Some(Path::new(dir)))?;
        check_scope(&below(&expected, dir), &below(&world.files, dir), None)?;
    }
    world.kfs(id, dir, &["snapshot", "delete", "exact", "--yes"]).finish().map(drop)
}

/// The private file of the same relative name must stay in history, even if the command is repeated.
fn purge_one_file(world: &mut World) -> Result<()> {
    let (id, name) = (alices_folder(world), "taxes/password");
    let paths = [DOCUMENTS, "/"].map(|dir| Path::new(dir).join(name));
    paths.iter().try_for_each(|path| world.write(ALICE_MOUNT, path, 100))?;
    world.settle()?;
    paths.iter().try_for_each(|path| fs::remove_file(world.devices[ALICE_MOUNT].local(path)))?;
    world.settle()?;
    world.kfs(id, DOCUMENTS, &["history", "purge", "--yes", name]).finish()?;
    world.rules.forget_file(&paths[0]);
    let again = world.kfs(id, DOCUMENTS, &["history", "purge", "--yes", name]).run()?;
    ensure!(again.code() == 1, "a second purge found more history: {again:?}");
    Ok(())
}

/// The users' own histories must survive both commands.
fn purge(world: &mut World) -> Result<()> {
    let (dir, args) = (any_share(world), ["history", "purge", "--yes"]);
    let id = alices_device(world, dir);
    world.write(BOB_MOUNT, &Path::new(DIARY).join("notes"), 100)?;
    world.kfs(id, dir, &args).finish()?;
    world.rules.forget_share(dir);
    ensure!(world.kfs(BOB_FOLDER, TEAM, &args).run()?.code() == 1, "a member's purge succeeded");
    world.settle_within(Some(Path::new(DIARY)))
}

fn delete_and_undelete_photos(world: &mut World) -> Result<()> {
    let before = world.files.clone();
    let id = hold_deletion_of_photos(world)?;
    world.settle_within(Some(Path::new(PHOTOS)))?;
    ensure!(below(&world.files, PHOTOS).is_empty(), "the allowed deletions were not applied");
    world.kfs(id, DOCUMENTS, &["undelete", "-r", name_of(PHOTOS)]).finish()?;
    world.settle()?;
    check_scope(&before, &world.files, None)
}

/// A later deletion passes the hold, and is not undone with it.
fn undo_held_deletions(world: &mut World) -> Result<()> {
    let (before, lock) = (world.files.clone(), Path::new(DOCUMENTS).join("lock"));
    let (id, remote) = (hold_deletion_of_photos(world)?, world.devices[ALICE_MOUNT].local(&lock));
    world.write(id, &lock, 100)?;
    world.wait(|_| Ok((!remote.exists()).then(|| format!("the hold stops the upload of {lock:?}"))))?;
    fs::remove_file(world.devices[id].local(&lock))?;
    world.wait(|_| Ok(remote.exists().then(|| format!("the deletion of {lock:?} is held too"))))?;
    world.kfs(id, DOCUMENTS, &["sync", ".", "--once", "--undo-deletes"]).finish()?;
    world.wait_for_status(id, |status| status["state"] == "synced")?;
    world.settle()?;
    check_scope(&before, &world.files, None)
}

/// After the rename, the rule would no longer match the file.
fn rename_around_ignored_file(world: &mut World) -> Result<()> {
    let (id, project) = (alices_folder(world), Path::new(DOCUMENTS).join("project"));
    let renamer = *world.rng.pick(&[ALICE_MOUNT, if id == LAPTOP { DESKTOP } else { LAPTOP }]);
    world.log(id, "ignore a file in project/config");
    world.write(id, &project.join("config/public"), 100)?;
    fs::write(world.devices[id].local(&project).join(".kfsignore"), "/config/private.key\n")?;
    world.write(id, &project.join("config/private.key"), 100)?;
    world.settle_within(Some(&project))?;
    world.log(renamer, "rename project/config");
    sh(&world.devices[renamer].local(&project), "mv config settings", &[])?;
    world.wait_for_status(id, |status| status["questions"][0]["kind"] == "rule_ended")?;
    world.log(id, "answer with a new rule");
    fs::write(world.devices[id].local(&project).join(".kfsignore"), "/settings/private.key\n")?;
    world.settle_within(Some(&project))?;
    let local = files::read(&world.devices[id].local(&project), &project)?;
    ensure!(local.values().any(|content| content.is_ignored()), "lost: the ignored file in {project:?}");
    Ok(())
}

/// Too few files are missing for sync to hold their deletion.
fn replace_folder_with_partial_copy(world: &mut World) -> Result<()> {
    let id = alices_folder(world);
    world.log(id, "restore the folder from an incomplete backup");
    world.devices[id].kill();
    let script = r#"mv "$1" original; cp -a original "$1"; rm -r original "$1"/photos/[1-5]"#;
    sh(world.cluster.dir(), script, &[&world.devices[id].dir])?;
    world.restart(id)?;
    world.settle_within(None)
}

fn exceed_quota(world: &mut World) -> Result<()> {
    let (id, dir) = *world.rng.pick(&[(LAPTOP, SHAREABLE[0]), (DESKTOP, SHAREABLE[1]), (BOB_FOLDER, TEAM)]);
    let file = Path::new(dir).join("notes");
    world.log(id, &format!("grow {file:?} beyond the quota, then shrink it"));
    world.write(id, &file, QUOTA_BYTES / 4 * 3)?;
    world.wait_for_status(id, |status| status["errors"].to_string().contains("quota"))?;
    world.write(id, &file, 100)?;
    world.settle_within(Some(&file))
}

fn kill_mount(world: &mut World) -> Result<()> {
    edits::burst(world)?;
    world.restart(ALICE_MOUNT)?;
    world.settle()
}

/// Sync is stopped meanwhile, so that it sees the deletion as a whole.
fn hold_deletion_of_photos(world: &mut World) -> Result<DeviceId> {
    let id = alices_folder(world);
    world.log(id, "delete the photos");
    world.devices[id].kill();
    fs::remove_dir_all(world.devices[id].local(PHOTOS))?;
    world.restart(id)?;
    world.wait_for_status(id, |status| status["held_deletions"].as_u64() > Some(0))?;
    Ok(id)
}

/// Kills a command at a random point, and then runs it to its end.
pub fn kill_and_repeat(world: &mut World, id: DeviceId, dir: &str, args: &[&str]) -> Result<()> {
    let log = world.cluster.dir().join("killed.log");
    let mut first = Process::start("a killed command", &mut world.kfs(id, dir, args).command, &log)?;
    thread::sleep(Duration::from_millis(world.rng.below(500)));
    first.kill();
    world.kfs(id, dir, args).finish().map(drop)
}

fn alices_folder(world: &mut World) -> DeviceId {
    *world.rng.pick(&[LAPTOP, DESKTOP])
}

pub fn alices_device(world: &mut World, dir: &str) -> DeviceId {
    if dir == TEAM { ALICE_MOUNT } else { alices_folder(world) }
}

pub fn any_share(world: &mut World) -> &'static str {
    let shares = Vec::from_iter(world.rules.shares.keys().copied());
    shares[world.rng.below(shares.len() as u64) as usize]
}
