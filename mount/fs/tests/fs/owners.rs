//! How root and unprivileged mounts store and display owners.

use kfs_cluster::{TestCluster, wait_limit};
use kfs_fs::{Caller, NewNode, Owners, ROOT, SetAttr, Stat};
use proto::message::FileKind;

/// A root mount stores numeric ids, and shows the namespace's owner as 1000:1001.
const ROOT_MOUNT: Owners =
    Owners { keep_numbers: true, uid: 1000, gid: 1001, every_uid: false, every_gid: false, umask: 0 };
/// A mount by the unprivileged user 7:8.
const USER_MOUNT: Owners = Owners { keep_numbers: false, uid: 7, gid: 8, every_uid: false, every_gid: false, umask: 0 };

fn owner(stat: &Stat) -> (u32, u32) {
    (stat.uid, stat.gid)
}

const FILE: NewNode = NewNode { kind: FileKind::File, mode: 0o666, rdev: 0 };

#[kfs_macros::simulated_test]
async fn a_root_mount_stores_numeric_ids_and_maps_the_namespace_owner() {
    let cluster = TestCluster::in_memory().await;
    let (root, unprivileged) =
        (cluster.fs_with_owners("/", ROOT_MOUNT).await, cluster.fs_with_owners("/", USER_MOUNT).await);
    let p = &wait_limit();
    let caller = Caller { uid: 33, gid: 44, umask: 0 };
    let numbered = root.names().mknod(caller, ROOT, b"numbered", FILE, p).await.expect("makes");
    assert_eq!(owner(&numbered), (33, 44));
    assert_eq!(owner(&unprivileged.names().lookup(ROOT, b"numbered", p).await.expect("finds")), (33, 44));
    let owned =
        unprivileged.names().mknod(Caller { uid: 7, gid: 8, umask: 0 }, ROOT, b"owned", FILE, p).await.expect("makes");
    assert_eq!(owner(&owned), (7, 8));
    assert_eq!(owner(&root.names().lookup(ROOT, b"owned", p).await.expect("finds")), (1000, 1001));
    assert_eq!(owner(&root.attributes().getattr(ROOT, p).await.expect("shows")), (1000, 1001));
    let other = cluster.fs_with_owners("/", Owners { uid: 5, gid: 6, ..USER_MOUNT }).await;
    assert_eq!(owner(&other.names().lookup(ROOT, b"owned", p).await.expect("finds")), (5, 6), "whoever mounts");

    // An explicit uid stays numeric, even if it equals the one shown for the namespace's owner.
    let own = SetAttr { uid: Some(1000), gid: Some(1001), ..SetAttr::default() };
    root.attributes().setattr(owned.ino, own, p).await.expect("changes");
    assert_eq!(owner(&unprivileged.names().lookup(ROOT, b"owned", p).await.expect("finds")), (1000, 1001));
}

#[kfs_macros::simulated_test]
async fn an_unprivileged_mount_allows_no_other_owner() {
    let cluster = TestCluster::in_memory().await;
    let (root, unprivileged) =
        (cluster.fs_with_owners("/", ROOT_MOUNT).await, cluster.fs_with_owners("/", USER_MOUNT).await);
    let p = &wait_limit();
    // With allow_other, files that other users create also belong to the namespace's owner.
    let file =
        unprivileged.names().mknod(Caller { uid: 99, gid: 99, umask: 0 }, ROOT, b"file", FILE, p).await.expect("makes");
    assert_eq!(owner(&file), (7, 8));
    for set in
        [SetAttr { uid: Some(0), ..SetAttr::default() }, SetAttr { uid: Some(99), gid: Some(8), ..SetAttr::default() }]
    {
        let error = unprivileged.attributes().setattr(file.ino, set, p).await.expect_err("somebody else");
        assert_eq!(error.errno(), libc::EPERM, "{set:?}");
    }
    let own = SetAttr { uid: Some(7), gid: Some(8), ..SetAttr::default() };
    assert_eq!(owner(&unprivileged.attributes().setattr(file.ino, own, p).await.expect("it is its own")), (7, 8));
    assert_eq!(owner(&root.names().lookup(ROOT, b"file", p).await.expect("finds")), (1000, 1001));
}

#[kfs_macros::simulated_test]
async fn options_override_displayed_but_not_stored_owners() {
    let cluster = TestCluster::in_memory().await;
    let root = cluster.fs_with_owners("/", ROOT_MOUNT).await;
    let p = &wait_limit();
    let numbered =
        root.names().mknod(Caller { uid: 33, gid: 44, umask: 0 }, ROOT, b"numbered", FILE, p).await.expect("makes");
    let view = Owners { keep_numbers: false, uid: 70, gid: 80, every_uid: true, every_gid: true, umask: 0o027 };
    let shown = cluster.fs_with_owners("/", view).await;
    let stat = shown.names().lookup(ROOT, b"numbered", p).await.expect("finds");
    assert_eq!((owner(&stat), stat.mode), ((70, 80), 0o640));
    assert_eq!(owner(&root.attributes().getattr(numbered.ino, p).await.expect("shows")), (33, 44));
    assert_eq!(root.attributes().getattr(numbered.ino, p).await.expect("shows").mode, 0o666);
    let one = cluster.fs_with_owners("/", Owners { every_gid: false, ..view }).await;
    assert_eq!(owner(&one.names().lookup(ROOT, b"numbered", p).await.expect("finds")), (70, 44));
}

#[kfs_macros::simulated_test]
async fn a_secondary_group_is_stored_and_no_other_group_gets_its_rights() {
    let cluster = TestCluster::in_memory().await;
    let mapped = cluster.fs_with_owners("/", Owners { every_uid: true, every_gid: true, ..USER_MOUNT }).await;
    let (unprivileged, p) = (cluster.fs_with_owners("/", USER_MOUNT).await, &wait_limit());
    let file = mapped.names().mknod(Caller { uid: 7, gid: 8, umask: 0 }, ROOT, b"file", FILE, p).await.unwrap().ino;
    for (fs, gid) in [(&mapped, 100), (&unprivileged, 101)] {
        fs.attributes().setattr(file, SetAttr { gid: Some(gid), ..SetAttr::default() }, p).await.unwrap();
        for (mode, mapped_mode) in [(0o755, 0o755), (0o660, 0o600), (0o604, 0o600), (0o2775, 0o755)] {
            fs.attributes().setattr(file, SetAttr { mode: Some(mode), ..SetAttr::default() }, p).await.unwrap();
            let shown = [
                unprivileged.attributes().getattr(file, p).await.unwrap(),
                mapped.attributes().getattr(file, p).await.unwrap(),
            ];
            assert_eq!(shown.map(|stat| (stat.gid, stat.mode)), [(gid, mode), (8, mapped_mode)]);
        }
    }
}
