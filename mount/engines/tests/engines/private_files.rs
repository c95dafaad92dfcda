//! Checks that transfers and sharing neither disclose nor replace private files.

use super::cluster::{Cluster, simulate};
use super::users::{User, grant_to_bob, replace};
use kfs_engines::error::Result;
use kfs_engines::history::restore::{self, Leftovers, Mode, Source, Target};
use kfs_engines::remote::Remote;
use kfs_engines::report::Silent;
use kfs_engines::shares::members;
use kfs_engines::transfer::own_files::{Kind, OwnFiles};
use kfs_engines::transfer::{self, Options, Uploaders};
use std::ffi::OsStr;
use std::fs;
use std::path::Path;

const OWN_FILES: [&str; 4] = ["logins/a/credential", "password", "state/journal", "docs/.kfs/pairing"];

#[test]
fn put_and_get_skip_own_files_unless_they_are_named() {
    with_remote(async |remote, dir| {
        for file in OWN_FILES.iter().chain(&["docs/notes"]).map(|file| dir.join(file)) {
            fs::create_dir_all(file.parent().unwrap())?;
            fs::write(&file, file.file_name().unwrap().as_encoded_bytes())?;
        }
        fs::copy(dir.join("password"), dir.join("copy"))?;
        fs::hard_link(dir.join("password"), dir.join("alias"))?;
        let own = ["logins", "logins/a/credential", "password", "state"].map(|path| (dir.join(path), Kind::Secret));
        let (own, uploaders) = (OwnFiles(own.into()), Uploaders::default());
        let options = Options { recursive: true, own_files: Some(&own), ..Options::default() };
        let put = async |from: &Path, to: &str| {
            transfer::put(remote, &uploaders, &[from.into()], OsStr::new(to), options, &Silent).await
        };
        let exists = async |file: &str| remote.find(OsStr::new(&format!("/local/{file}"))).await.unwrap().is_some();
        put(dir, "/local").await?;
        for file in OWN_FILES {
            assert!(!exists(file).await, "{file}");
        }
        assert!(exists("docs/notes").await && !exists("alias").await && !exists("copy").await);

        for named in ["logins", "password", "state", "docs/.kfs"] {
            put(&dir.join(named), &format!("/local/{named}")).await?;
        }
        for file in OWN_FILES.into_iter().chain(["docs/notes"]) {
            assert!(exists(file).await, "{file}");
            fs::write(dir.join(file), "newer")?;
        }
        fs::remove_dir_all(dir.join("state"))?;
        transfer::get(remote, &["/local".into()], dir.parent().unwrap(), options, &Silent).await?;
        let read = |file: &str| fs::read_to_string(dir.join(file)).unwrap_or_default();
        assert_eq!(OWN_FILES.map(read), ["newer", "newer", "", "newer"]);
        assert_eq!(read("docs/notes"), "notes");
        transfer::get(remote, &["/local/logins".into()], dir, options, &Silent).await?;
        assert_eq!(read("logins/a/credential"), "credential");
        Ok(())
    });
}

#[test]
fn get_follows_only_a_symlink_that_is_named() {
    with_remote(async |remote, dir| {
        let (link, private) = (dir.join("report"), dir.join("private"));
        replace(remote, OsStr::new("/report"), b"remote").await?;
        std::os::unix::fs::symlink(&private, &link)?;
        for (target, expected) in [(link.as_path(), "remote"), (dir, "private")] {
            fs::write(&private, "private")?;
            transfer::get(remote, &["/report".into()], target, Options::default(), &Silent).await?;
            assert_eq!([fs::read_to_string(&private)?, fs::read_to_string(&link)?], [expected, "remote"]);
        }
        Ok(())
    });
}

#[test]
fn get_continues_after_a_path_that_is_too_long() {
    with_remote(async |remote, dir| {
        let deep = format!("/t{}", format!("/{}", "a".repeat(254)).repeat(16));
        remote.mkdir(OsStr::new(&deep), true, 0o755).await?;
        replace(remote, OsStr::new("/t/z"), b"text").await?;
        let options = Options { recursive: true, ..Options::default() };
        let error = transfer::get(remote, &["/t".into()], dir, options, &Silent).await.unwrap_err();
        assert!(format!("{error:#}").contains("too long"), "{error:#}");
        assert_eq!(fs::read(dir.join("t/z"))?, b"text");
        Ok(())
    });
}

#[test]
fn a_share_is_as_private_as_the_directories_above_its_folder() {
    with_remote(async |remote, dir| {
        for mode in [0o700, 0o750, 0o755] {
            let [parent, folder] = [format!("/{mode}"), format!("/{mode}/open/{mode}")];
            remote.mkdir(OsStr::new(&parent), false, mode).await?;
            remote.mkdir(OsStr::new(&format!("{parent}/open")), false, 0o755).await?;
            remote.mkdir(OsStr::new(&folder), false, 0o755).await?;
            let path = OsStr::new(&folder);
            let (attr, mark) = (remote.resolve(path).await?, remote.session.mark_now().await?);
            members::grant(remote, path, &grant_to_bob(dir), &Silent).await?;
            let share = remote.open(path).await?;
            assert_eq!(share.attr.mode, mode);

            let source = Source { original: Some(remote.rooted_at(path, attr.ino)?), ..Source::new(mark, attr) };
            let target = Target { live: &share.tree, leftovers: &Leftovers::default(), reporter: &Silent };
            restore::run(target, path, source, Mode::Exact).await?;
            assert_eq!(remote.open(path).await?.attr.mode, mode, "after restoring the unshared folder");
        }
        Ok(())
    });
}

/// Also passes an empty directory named `local`.
fn with_remote(test: impl AsyncFnOnce(&Remote, &Path) -> Result<()> + Send) {
    let run = async |dir: &Path| {
        let (cluster, local) = (Cluster::from_template(dir).await?, dir.join("local"));
        fs::create_dir(&local)?;
        test(&cluster.connect(User::Alice).await?, &local).await
    };
    simulate(0, run).unwrap();
}
