//! The disk cache saves downloads across mounts, and its content is verified before use.

use crate::storage::disk_full::small_disk;
use crate::{mounted, shared};
use harness::cluster::{Invocation, is_root};
use harness::tree::Random;
use harness::{Mount, Scratch, run};
use rustix::process::{Resource, Rlimit, setrlimit};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const SMALL: usize = 30_000;
const WAIT: Duration = Duration::from_secs(30);

fn make(mount: &Mount) {
    fs::write(mount.join("large"), Random::new(1).bytes(6 << 20)).unwrap();
    for number in 0..20 {
        fs::write(mount.join(format!("small{number}")), Random::new(number + 2).bytes(SMALL)).unwrap();
    }
}

fn assert_all_readable(mount: &Mount) {
    assert!(fs::read(mount.join("large")).unwrap() == Random::new(1).bytes(6 << 20));
    for number in 0..20 {
        assert!(fs::read(mount.join(format!("small{number}"))).unwrap() == Random::new(number + 2).bytes(SMALL));
    }
}

fn downloaded(mount: &Mount) -> u64 {
    shared().counter(mount, "chunks_downloaded").unwrap()
}

/// Every file below a directory.
fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

#[test]
fn a_file_size_limit_kills_neither_a_mount_nor_a_command() {
    let scratch = Scratch::new("fsize");
    let disk = if is_root() { small_disk(shared(), "fsize-disk", "64m") } else { scratch.path().to_path_buf() };
    let user = "fsize";
    shared().user_add(user).unwrap();
    let limited = |mut invocation: Invocation| {
        let limit = Rlimit { current: Some(100_000), maximum: Some(100_000) };
        // SAFETY: the closure only makes a system call.
        unsafe { invocation.command.pre_exec(move || Ok(setrlimit(Resource::Fsize, limit)?)) };
        invocation
    };
    let dir = shared().mountpoint().unwrap();
    let options = format!("cache_dir={}", disk.join("cache").display());
    let mount = Mount::start(limited(shared().mount_command(user, &options, &dir)), dir).unwrap();
    make(&mount);
    assert_all_readable(&mount);
    let other = shared().mount(user).unwrap();
    let content = Random::new(0).bytes(1 << 20);
    fs::write(other.join("uncached"), &content).unwrap();
    assert!(fs::read(mount.join("uncached")).unwrap() == content);
    run::wait_for("the cache to report the limit", WAIT, || {
        shared().mount_status(&mount).unwrap()["tier"]["broken"].as_str().map(drop)
    })
    .unwrap();

    let get = limited(shared().kfs(user, &["get", "/large"]).arg(scratch.join("large")));
    let error = get.refused(1).unwrap();
    assert!(error.contains("too large"), "{error}");
    mount.unmount().unwrap();
}

#[test]
fn cached_content_is_not_downloaded_again() {
    let scratch = Scratch::new("tier");
    // The cache stores nothing if less than a tenth of the disk is free, as may be the case on this machine.
    let disk = if is_root() { small_disk(shared(), "tier-disk", "64m") } else { scratch.path().to_path_buf() };
    let dir = disk.join("cache");
    let user = "tier";
    let writer = mounted(user);
    make(&writer);
    let mounts = || shared().mount_with(user, &format!("cache_dir={}", dir.display())).unwrap();
    let first = mounts();
    assert_all_readable(&first);
    assert!(downloaded(&first) >= 12, "the large file is more than that");
    let cache = shared().mount_status(&first).unwrap()["tier"].take();
    assert_eq!((cache["broken"].clone(), cache["hits"].as_u64()), (Value::Null, Some(0)), "{cache}");
    // The cache writes in the background.
    run::wait_for("all that was downloaded to be kept", WAIT, || {
        let kept: u64 = files(&dir).iter().filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum();
        (kept > (6 << 20) + 20 * SMALL as u64).then_some(())
    })
    .unwrap();
    first.unmount().unwrap();
    let second = mounts();
    assert_all_readable(&second);
    assert_eq!(downloaded(&second), 0);
    let text = shared().kfs(user, &["status", "-v"]).arg(second.path()).finish().unwrap().text();
    assert!(text.contains("disk cache: 6") && text.contains(&format!("in {}", dir.display())), "{text}");
    for file in files(&dir) {
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o077, 0, "{file:?}");
    }
    // Another mount's write is visible although the old content is still cached.
    fs::write(writer.join("small3"), b"other").unwrap();
    assert_eq!(fs::read(second.join("small3")).unwrap(), b"other");
    second.unmount().unwrap();
    // Corrupt cache files are ignored and downloaded again.
    for file in files(&dir).iter().filter(|file| !file.ends_with("lock")) {
        fs::write(file, b"nonsense").unwrap();
    }
    fs::write(writer.join("small3"), Random::new(5).bytes(SMALL)).unwrap();
    let third = mounts();
    assert_all_readable(&third);
    assert!(downloaded(&third) >= 12);
}

#[test]
fn a_directory_that_cannot_be_used_is_named_before_anything_is_mounted() {
    let scratch = Scratch::new("tier-refused");
    fs::write(scratch.join("file"), b"").unwrap();
    let dir = shared().mountpoint().unwrap();
    let options = format!("cache_dir={}", scratch.join("file").display());
    shared().user_add("tier-refused").unwrap();
    let refused = |options: &str| shared().mount_command("tier-refused", options, &dir).refused(1).unwrap();
    let why = refused(&options);
    assert!(why.contains("cannot use the disk cache") && why.contains("cache_dir="), "{why}");
    // A cache inside the mountpoint would make the mount call itself.
    let why = refused(&format!("nonempty,cache_dir={}", dir.join("inside").display()));
    assert!(why.contains("inside the mountpoint") && !dir.join("inside").exists(), "{why}");
    let journals = dir.join("state");
    let mounting = shared().mount_command("tier-refused", "nonempty", &dir).env("XDG_STATE_HOME", &journals);
    let why = mounting.refused(1).unwrap();
    assert!(why.contains("cannot keep the journal") && why.contains("inside the mountpoint"), "{why}");
}
