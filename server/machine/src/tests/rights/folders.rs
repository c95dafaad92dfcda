//! The link that a home shows as a share's folder.

use super::*;
use proto::message::Folder;

fn folder(world: &mut World) -> Folder {
    crate::folder(&mut world.kv, User::Owner.key().home, SHARE)
}

fn new_link(dir: Ino, at: &str) -> Op {
    Op::Upload(Upload::Create { dir, name: name(at), new: NewInode { rdev: SHARE.0, ..symlink(b"target") } })
}

fn register(world: &mut World, client: &mut Client, ino: Ino) -> Result<Outcome, Refusal> {
    world.call_extended(client, Folder::registration(ino), Extension::Folder(SHARE))
}

#[test]
fn a_folder_with_members_can_be_renamed_but_not_removed_replaced_or_linked() {
    let Fixture { mut world, mut home, private: Tree { root, .. }, .. } = Fixture::new();
    let ino = world.entry(&mut home, new_link(root, "team")).ino;
    let dir = world.mkdir(&mut home, root, "work");
    world.call(&mut home, rename((root, "team"), (dir, "moved"))).expect("renames");
    for op in [unlink(dir, "moved"), rename((root, "file"), (dir, "moved")), link(ino, root, "twin")] {
        let case = Case { needs: Role::Owner, op, extension: None };
        assert_eq!(world.refusal_of(&mut home, &case), Some(Refusal::NotPermitted), "{case:?}");
    }
    assert_eq!(folder(&mut world), Folder::At(ino));

    world.set_members(&mut home, &[]).expect("revokes");
    world.call(&mut home, unlink(dir, "moved")).expect("removes a folder without members");
    assert_eq!(folder(&mut world), Folder::Missing);
    world.assert_consistent();
}

#[test]
fn a_share_has_one_folder_and_only_in_a_home() {
    let Fixture { mut world, mut home, private: Tree { root, file, .. }, shared, .. } = Fixture::new();
    let first = world.entry(&mut home, new_link(root, "first"));
    let copy = world.entry(&mut home, new_link(root, "copy"));
    assert_eq!((first.folder_of(), copy.folder_of()), (Some(SHARE), None));

    assert_eq!(register(&mut world, &mut home, file), Err(Refusal::Invalid));
    assert_eq!(entry(register(&mut world, &mut home, copy.ino)).folder_of(), Some(SHARE));
    assert_eq!(world.getattr(&mut home, first.ino).folder_of(), None);
    world.call(&mut home, unlink(root, "first")).expect("removes a former folder");
    assert_eq!(folder(&mut world), Folder::At(copy.ino));

    let mut member = world.enter(9, User::Owner, Some(Role::Owner)).expect("opens");
    assert_eq!(world.entry(&mut member, new_link(shared.root, "nested")).folder_of(), None);
    assert_eq!(register(&mut world, &mut member, shared.symlink), Err(Refusal::Invalid));
    world.assert_consistent();
}

#[test]
fn a_search_without_a_result_does_not_undo_a_registration() {
    let Fixture { mut world, mut home, private: Tree { root, symlink, .. }, .. } = Fixture::new();
    assert_eq!(folder(&mut world), Folder::Unknown);
    for (ino, expected) in [(root, Folder::Missing), (symlink, Folder::At(symlink)), (root, Folder::At(symlink))] {
        register(&mut world, &mut home, ino).expect("registers");
        assert_eq!(folder(&mut world), expected);
    }
    world.assert_consistent();
}

#[test]
fn a_removal_that_a_mount_has_completed_is_accepted() {
    let Fixture { mut world, mut home, private: Tree { root, .. }, .. } = Fixture::new();
    let dir = world.mkdir(&mut home, root, "work");
    world.entry(&mut home, new_link(dir, "team"));
    world.call(&mut home, Op::Session(SessionOp::Close)).expect("closes");
    let mount = &mut world.enter(DELEGABLE, User::Owner, None).expect("opens");
    world.send(mount, lookup(dir, "team"));
    world.send_local(mount, unlink(dir, "team"));
    assert_eq!(folder(&mut world), Folder::Missing);
}

#[test]
fn an_exhausted_disk_accepts_a_registration() {
    let Fixture { mut world, mut home, private: Tree { symlink, .. }, .. } = Fixture::new();
    world.append_ms += 500;
    world.server_record(ServerRecord::Tick { elapsed_ms: 500, disk: proto::message::DiskSpace::Full });
    world.apply_account_record(&AccountRecord::Exhausted { is_exhausted: true });
    register(&mut world, &mut home, symlink).expect("registers");
    assert_eq!(folder(&mut world), Folder::At(symlink));
}
