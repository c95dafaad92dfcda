//! Access control lists, through the xattr calls that programs and the kernel use.

use kfs_cluster::{CALLER, TestCluster, wait_limit};
use kfs_fs::{Caller, CreateHow, NewNode, ROOT, SetAttr};
use proto::message::{AclKind, FileKind, XattrHow};

const ACCESS: &[u8] = b"system.posix_acl_access";
const DEFAULT: &[u8] = b"system.posix_acl_default";

/// `user::rwx,user:5:rw-,group::r-x,mask::rwx,other::---` in Linux's xattr encoding.
fn acl() -> Vec<u8> {
    let entry =
        |tag: u16, perm: u16, id: u32| [&tag.to_le_bytes()[..], &perm.to_le_bytes(), &id.to_le_bytes()].concat();
    let nobody = u32::MAX;
    let entries =
        [entry(1, 7, nobody), entry(2, 6, 5), entry(4, 5, nobody), entry(16, 7, nobody), entry(32, 0, nobody)];
    [&2_u32.to_le_bytes()[..], &entries.concat()].concat()
}

/// The kernel reads these attributes before every write and for every path component.
#[kfs_macros::simulated_test]
async fn reading_acls_costs_no_request() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let p = wait_limit();
    let dir = fs.names().mkdir(CALLER, ROOT, b"d", 0o755, &p).await.expect("makes").ino;
    fs.attributes().set_acl(dir, AclKind::Default, &acl(), |_| true, &p).await.expect("sets");
    let (file, opened) = fs.files().create(CALLER, dir, b"f", 0o666, CreateHow::default(), &p).await.expect("makes");
    fs.files().release(opened.handle).expect("closes");
    fs.attributes().setxattr(file.ino, b"user.a", b"1", XattrHow::Set, &p).await.expect("sets");
    let listed = other.directories().opendir(ROOT);
    other.directories().readdir(listed, 0, true, &p).await.expect("lists");
    let seen = other.names().lookup(other.names().lookup(ROOT, b"d", &p).await.expect("is there").ino, b"f", &p).await;
    assert_eq!(seen.expect("is there").ino, file.ino);

    let before = cluster.sent();
    for _ in 0..100 {
        for fs in [&fs, &other] {
            assert_eq!(&fs.attributes().getxattr(dir, DEFAULT, &p).await.expect("has one")[..], acl());
            assert!(fs.attributes().getxattr(dir, ACCESS, &p).await.is_err());
            let access = fs.attributes().getxattr(file.ino, ACCESS, &p).await.expect("has one");
            // The create's mode limits the owner, mask and other entries.
            assert_eq!([access[6], access[14], access[22], access[30], access[38]], [6, 6, 5, 6, 0]);
            assert!(fs.attributes().getxattr(file.ino, b"security.capability", &p).await.is_err());
        }
    }
    // Only lease renewals were sent.
    assert!(cluster.sent() < before + 50);
}

#[kfs_macros::simulated_test]
async fn acls_follow_the_mode_on_every_mount() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let p = wait_limit();
    let who = Caller { umask: 0o027, ..CALLER };
    let node = NewNode { kind: FileKind::File, mode: 0o2666, rdev: 0 };
    let file = fs.names().mknod(who, ROOT, b"f", node, &p).await.expect("makes");
    assert_eq!(file.mode, 0o2640);
    assert_eq!(other.names().lookup(ROOT, b"f", &p).await.expect("is there").mode, 0o2640);

    fs.attributes().set_acl(file.ino, AclKind::Access, &acl(), |group| group == 0, &p).await.expect("sets");
    assert_eq!(other.names().lookup(ROOT, b"f", &p).await.expect("is there").mode, 0o2770);
    assert_eq!(&other.attributes().getxattr(file.ino, ACCESS, &p).await.expect("has one")[..], acl());
    assert_eq!(other.attributes().listxattr(file.ino, false, &p).await.expect("lists"), [ACCESS, b"\0"].concat());
    other.attributes().setattr(file.ino, SetAttr { mode: Some(0o2741), ..SetAttr::default() }, &p).await.expect("sets");
    fs.attributes().getattr(file.ino, &p).await.expect("is there");
    assert_eq!(fs.attributes().getxattr(file.ino, ACCESS, &p).await.expect("has one")[30], 4);
    // A caller outside the file's group clears the setgid bit.
    fs.attributes().set_acl(file.ino, AclKind::Access, &acl(), |_| false, &p).await.expect("sets");
    assert_eq!(fs.attributes().getattr(file.ino, &p).await.expect("is there").mode, 0o770);
    fs.attributes().removexattr(file.ino, ACCESS, &p).await.expect("removes");
    fs.attributes().removexattr(file.ino, ACCESS, &p).await.expect("is not there");
    assert!(fs.attributes().getxattr(file.ino, ACCESS, &p).await.is_err());
    assert_eq!(fs.attributes().getattr(file.ino, &p).await.expect("is there").mode, 0o770);

    let errno = |result: Result<(), kfs_fs::error::FsError>| result.expect_err("is refused").errno();
    assert_eq!(
        errno(fs.attributes().set_acl(file.ino, AclKind::Access, b"\x02\0\0\0x", |_| true, &p).await),
        libc::EINVAL
    );
    assert_eq!(
        errno(fs.attributes().set_acl(file.ino, AclKind::Access, b"\x03\0\0\0", |_| true, &p).await),
        libc::EOPNOTSUPP
    );
}
