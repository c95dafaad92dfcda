//! User management and password logins.

use crate::{executable, shared};
use harness::cluster::is_mounted;
use harness::{Cluster, Scratch, run};
use std::fs;
use std::io::Write;
use std::time::Duration;

/// `kfs-mount` refuses in one line and leaves nothing mounted.
fn refused(cluster: &Cluster, user: &str, password: &str) -> String {
    let scratch = Scratch::new("login");
    let (file, dir) = (scratch.join("password"), cluster.mountpoint().unwrap());
    fs::write(&file, password).unwrap();
    let mut invocation = cluster.mount_command(user, "", &dir);
    invocation.command = cluster.command("kfs-mount");
    let invocation = invocation.arg("-o").arg(format!("password_file={}", file.display()));
    let line = invocation.arg(cluster.source(user)).arg(&dir).refused(1).unwrap();
    assert!(!is_mounted(&dir), "{line}");
    assert!(!line.contains(password), "{line:?} tells the password");
    line
}

#[test]
fn wrong_passwords_and_unknown_users_look_alike() {
    let cluster = shared();
    cluster.user_add("known").unwrap();
    let wrong = refused(cluster, "known", "not the password");
    let unknown = refused(cluster, "unknown", "not the password");
    assert_eq!(wrong.replace("unknown", "USER").replace("known", "USER"), unknown.replace("unknown", "USER"));
    cluster.mount("known").expect("the right password still works").unmount().unwrap();
}

#[test]
fn a_removed_user_is_unknown() {
    let cluster = shared();
    cluster.user_add("leaving").unwrap();
    cluster.mount("leaving").unwrap().unmount().unwrap();
    cluster.server_command(&["user", "remove", "leaving", "--yes"]).finish().unwrap();
    let removed = refused(cluster, "leaving", &Cluster::password("leaving"));
    let unknown = refused(cluster, "never-there", "x");
    assert_eq!(removed.replace("leaving", "USER"), unknown.replace("never-there", "USER"));
    let list = cluster.server_command(&["user", "list"]).finish().unwrap().text();
    assert!(!list.contains("leaving"), "{list}");
    let line = cluster.server_command(&["user", "remove", "leaving"]).refused(1).unwrap();
    assert!(line.contains("leaving"), "{line}");
}

#[test]
fn a_changed_password_replaces_the_old_one() {
    let cluster = shared();
    cluster.user_add("changing").unwrap();
    let mount = cluster.mount("changing").unwrap();
    fs::write(mount.join("file"), "kept").unwrap();
    mount.unmount().unwrap();
    let old = Cluster::password("changing");
    fs::write(cluster.password_file("changing"), "another one\n").unwrap();
    let file = cluster.password_file("changing");
    let passwd = cluster.server_command(&["user", "passwd", "changing"]).arg("--password-file").arg(&file);
    let credential = cluster.dir().join("changed.cred");
    let passwd = passwd.arg("--recovery").arg(cluster.dir().join("recovery.key"));
    passwd.arg("--credential").arg(&credential).finish().unwrap();
    refused(cluster, "changing", &old);
    let listed = cluster.command("kfs").args(["ls", "/", "--credential"]).arg(&credential).output().unwrap();
    assert!(String::from_utf8_lossy(&listed.stdout).contains("file"), "{listed:?}");
    let mount = cluster.mount("changing").unwrap();
    assert_eq!(fs::read(mount.join("file")).unwrap(), b"kept");
}

#[test]
fn a_removed_users_mount_fails_instead_of_waiting() {
    let cluster = shared();
    cluster.user_add("going").unwrap();
    // The timeouts exceed the test's, so the errors below cannot come from them.
    let mount = cluster.mount_with("going", "timeout=600,umount_timeout=600").unwrap();
    fs::write(mount.join("file"), "there").unwrap();
    cluster.server_command(&["user", "remove", "going", "--yes"]).finish().unwrap();
    // The mount serves cached data until it learns that its session has ended.
    let refused = run::wait_for("the mount to hear of it", Duration::from_secs(60), || {
        fs::read_dir(mount.path()).and_then(|mut entries| entries.next().transpose()).err()
    });
    assert_eq!(refused.unwrap().kind(), std::io::ErrorKind::PermissionDenied);
    assert_eq!(fs::write(mount.join("more"), "").unwrap_err().kind(), std::io::ErrorKind::PermissionDenied);
    assert!(fs::metadata(mount.path()).unwrap().is_dir());
    mount.unmount().unwrap();
}

#[test]
fn files_synced_during_a_password_change_are_kept() {
    let cluster = shared();
    let user = "syncing";
    cluster.user_add(user).unwrap();
    let mount = cluster.mount_with(user, "timeout=5").unwrap();
    fs::create_dir(mount.join("dir")).unwrap();
    let file = cluster.password_file(user);
    let synced = std::thread::scope(|scope| {
        let dir = mount.join("dir");
        let saving = scope.spawn(move || {
            let save = |name: &String| {
                let mut file = fs::File::create_new(dir.join(name))?;
                file.write_all(name.as_bytes())?;
                file.sync_all()
            };
            (0..).map(|number| format!("file{number}")).take_while(|name| save(name).is_ok()).collect::<Vec<_>>()
        });
        fs::write(&file, "another one\n").unwrap();
        let passwd = cluster.server_command(&["user", "passwd", user]).arg("--password-file").arg(&file);
        passwd.arg("--recovery").arg(cluster.dir().join("recovery.key")).finish().unwrap();
        saving.join().unwrap()
    });
    assert!(!synced.is_empty());
    let other = cluster.mount(user).unwrap();
    for name in synced {
        assert_eq!(fs::read_to_string(other.join("dir").join(&name)).ok().as_ref(), Some(&name));
    }
}

#[test]
fn a_user_is_added_once_and_listed() {
    let cluster = shared();
    cluster.user_add("twice").unwrap();
    let again = cluster.server_command(&["user", "add", "twice", "--password-file", "-"]).input("x\n");
    let line = again.refused(1).unwrap();
    assert!(line.contains("twice"), "{line}");
    let list = cluster.server_command(&["user", "list"]).finish().unwrap().text();
    assert_eq!(list.lines().filter(|line| line.split_whitespace().next() == Some("twice")).count(), 1, "{list}");
    let bad = cluster.server_command(&["user", "add", "bad/name", "--password-file", "-"]).input("x\n").run().unwrap();
    assert!([1, 2].contains(&bad.code()), "{bad:?}");
}

#[test]
fn a_classic_password_file_is_imported_whole_or_not_at_all() {
    let cluster = Cluster::start(&executable()).unwrap();
    let scratch = Scratch::new("import");
    let file = scratch.join("users");
    let import = || cluster.server_command(&["user", "import"]).arg(&file);
    for (text, line) in [("anna:a\nmalformed\nbert:b\n", 2), ("anna:a\nbert:b\nanna:c\n", 3), ("anna:a\n:b\n", 2)] {
        fs::write(&file, text).unwrap();
        let refused = import().run().unwrap();
        assert_eq!(refused.code(), 1, "{refused:?}");
        assert!(
            refused.stderr.contains(&format!("line {line}")) || refused.stderr.contains(&format!(":{line}")),
            "{}",
            refused.stderr
        );
    }
    let list = cluster.server_command(&["user", "list"]).finish().unwrap().text();
    assert!(!list.contains("anna") && !list.contains("bert"), "half imported: {list}");

    fs::write(&file, "anna:a\nbert:with:colons\n").unwrap();
    import().finish().unwrap();
    fs::write(cluster.password_file("anna"), "a").unwrap();
    fs::write(cluster.password_file("bert"), "with:colons").unwrap();
    for user in ["anna", "bert"] {
        let mount = cluster.mount(user).unwrap();
        fs::write(mount.join("file"), user).unwrap();
    }
}

#[test]
fn a_credential_file_logs_in_without_a_password() {
    let cluster = shared();
    let scratch = Scratch::new("credential");
    let credential = scratch.join("device.cred");
    let add = cluster.server_command(&["user", "add", "unattended", "--password-file", "-"]);
    add.arg("--credential").arg(&credential).input("a password\n").finish().unwrap();
    let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&credential).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    let dir = cluster.mountpoint().unwrap();
    let mut mount = cluster.mount_command("unattended", "", &dir);
    mount.command = cluster.command("kfs-mount");
    let mount = mount.arg("-o").arg(format!("credential={}", credential.display()));
    mount.arg(cluster.source("unattended")).arg(&dir).finish().unwrap();
    assert!(is_mounted(&dir));
    fs::write(dir.join("file"), "x").unwrap();
    harness::sh(cluster.dir(), "umount \"$1\" 2>/dev/null || fusermount3 -u \"$1\"", &[&dir]).unwrap();
}
