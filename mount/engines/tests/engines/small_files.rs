//! Counts the round trips and bytes with which small files are replaced, copied, appended to and compared.

use super::cluster::with_cluster;
use super::simulated::deltas::Site;
use super::tree_commands::within;
use super::users::{replace, uploader};
use futures_util::future::try_join_all;
use indicatif::ProgressBar;
use kfs_engines::error::Result;
use kfs_engines::remote::{Entry, Tree};
use kfs_engines::report::Silent;
use kfs_engines::transfer::download::Download;
use kfs_engines::transfer::flow::{Flow, Rate};
use kfs_engines::transfer::upload::{Block, Inherit, Overwrite, Target, Uploaded, Uploader};
use kfs_engines::transfer::{self, Options, Uploaders};
use proto::message::{Attr, AttrChange, Expected};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::Path;

const FILES: usize = 200;
const PRIVATE: u32 = 0o600;

#[test]
fn a_batch_of_replacements_takes_one_round_trip() {
    with_cluster(async |near, far, _| {
        let uploader = &uploader(far);
        let write = async |target: Target| uploader.publish(send(uploader, &target, b"new").await?, &target).await;
        let targets = (0..FILES)
            .map(|number| Target { mode: PRIVATE, ..target(far, number, Overwrite::Never, Inherit::Nothing) });
        let mut files = within(1, "create", try_join_all(targets.map(&write))).await?;
        for (inherit, mode) in [(Inherit::All, PRIVATE), (Inherit::AllButMode, 0o644), (Inherit::Nothing, 0o644)] {
            for is_checked in [false, true] {
                let overwrite =
                    |old| if is_checked { Overwrite::Only(Expected::of(Some(old))) } else { Overwrite::Always };
                let targets =
                    files.iter().enumerate().map(|(number, old)| target(far, number, overwrite(old), inherit));
                let replaced = within(1, "replace", try_join_all(targets.map(&write))).await?;
                assert!(replaced.iter().all(|file| file.mode == mode));
                files = replaced;
            }
        }
        assert_eq!(read(near, "/0").await?, b"new");
        Ok(())
    });
}

#[test]
fn a_batch_of_copies_takes_one_round_trip() {
    with_cluster(async |near, far, _| {
        let path = OsStr::new("/source");
        replace(near, path, b"old").await?;
        let past = far.at(near.session.mark_now().await?).open(path).await?;
        replace(near, path, b"new").await?;
        let live = far.open(path).await?;
        // A change of the directory would wait for the leases of another client.
        near.close().await;
        let (uploader, progress) = (&uploader(far), &ProgressBar::hidden());
        let copy = async |source: &Entry, target: Target| uploader.copy(source, &target, progress).await;
        for (source, inherit, content) in [(&past, Inherit::Nothing, b"old"), (&live, Inherit::All, b"new")] {
            let copies = (0..FILES).map(|number| copy(source, target(far, number, Overwrite::Always, inherit)));
            within(1, "copy", try_join_all(copies)).await?;
            assert_eq!(read(far, "/0").await?, content);
        }
        Ok(())
    });
}

#[test]
fn a_file_with_many_extents_is_copied_in_parts_and_keeps_the_mode_of_its_target() {
    with_cluster(async |near, _, _| {
        let uploader = &uploader(near);
        let private = |number| Target { mode: PRIVATE, ..target(near, number, Overwrite::Always, Inherit::Nothing) };
        append(uploader, &private(0), b"old").await?;
        for _ in 0..300 {
            append(uploader, &private(1), b"x").await?;
        }
        let source = near.open(OsStr::new("/1")).await?;
        let copy =
            uploader.copy(&source, &target(near, 0, Overwrite::Always, Inherit::All), &ProgressBar::hidden()).await?;
        assert_eq!((copy.mode, read(near, "/0").await?), (PRIVATE, vec![b'x'; 300]));
        Ok(())
    });
}

#[test]
fn a_small_append_takes_two_round_trips() {
    with_cluster(async |_, far, _| {
        let (uploader, target) = (uploader(far), target(far, 0, Overwrite::Always, Inherit::All));
        for part in [&b"a"[..], b"", b"\0\0", b"b"] {
            within(2, "append", append(&uploader, &target, part)).await?;
        }
        assert_eq!(read(far, "/0").await?, b"a\0\0b");
        Ok(())
    });
}

#[test]
fn comparing_downloads_no_content() {
    Site::test(1, async |site, random| {
        let local = site.dir.join("tree");
        fs::create_dir(&local)?;
        for number in 0..FILES {
            fs::write(local.join(number.to_string()), random.bytes(3000))?;
        }
        let options = Options { recursive: true, update: true, ..site.options() };
        let (uploaders, sources) = (Uploaders::default(), [OsString::from(&local)]);
        let put = async || transfer::put(&site.remote, &uploaders, &sources, OsStr::new("/"), options, &Silent).await;
        put().await?;
        site.meter.take();
        put().await?;
        let (up, down) = site.meter.take();
        // The meter also counts what the server sends and reads.
        println!("per file: {} bytes appended, {} read", up / FILES, down / FILES);
        assert!(down / FILES < 1200);

        let changed = random.bytes(3000);
        fs::write(local.join("0"), &changed)?;
        put().await?;
        assert_eq!(site.read("/tree/0").await?, changed);
        Ok(())
    });
}

#[test]
fn a_batch_of_comparisons_takes_one_round_trip() {
    with_cluster(async |_, far, dir| {
        let (uploader, local) = (&uploader(far), &dir.join("local"));
        fs::write(local, b"same")?;
        let write = async |target: Target| uploader.publish(send(uploader, &target, b"same").await?, &target).await;
        let targets = (0..FILES).map(|number| target(far, number, Overwrite::Never, Inherit::Nothing));
        let files = try_join_all(targets.map(&write)).await?;
        let results = within(1, "compare", try_join_all(files.iter().map(|file| is_equal(far, file, local)))).await?;
        assert_eq!(results, [true; FILES]);
        Ok(())
    });
}

#[test]
fn only_the_same_bytes_are_equal_however_a_file_is_stored() {
    with_cluster(async |near, _, dir| {
        let (uploader, local) = (&uploader(near), &dir.join("local"));
        let write = async |number, parts: &[&str]| {
            let target = target(near, number, Overwrite::Always, Inherit::Nothing);
            for part in parts {
                append(uploader, &target, part.as_bytes()).await?;
            }
            kfs_engines::error::ok(near.resolve(format!("/{number}").as_ref()).await?)
        };
        let resize = async |file: Attr, size| {
            uploader.set_attributes(file.ino, AttrChange { size: Some(size), ..AttrChange::default() }).await
        };
        let files = [
            (write(0, &["abcd"]).await?, "abcd"),
            (write(1, &["ab", "cd"]).await?, "abcd"),
            (write(2, &["\0\0", "cd"]).await?, "\0\0cd"),
            (write(3, &[""]).await?, ""),
            (write(4, &["abcde"]).await?, "abcd"),
            (write(5, &["ab"]).await?, "ab\0\0"),
        ];
        for (file, content) in files {
            resize(file.clone(), content.len() as u64).await?;
            for other in ["", "ab", "abcd", "abcde", "abcd\0", "xbcd", "abcx", "\0\0cd", "ab\0\0", "\0\0\0\0"] {
                fs::write(local, other)?;
                assert_eq!(is_equal(near, &file, local).await?, other == content, "{content:?} and {other:?}");
            }
        }
        Ok(())
    });
}

async fn is_equal(tree: &Tree, file: &Attr, local: &Path) -> Result<bool> {
    let (flow, progress) = (Flow::new(Rate::default()), &ProgressBar::hidden());
    let allowance = &flow.admit(file.size).await;
    let download = Download { tree, path: local.as_os_str(), ino: file.ino, allowance, progress };
    Ok(download.compare(&fs::File::open(local)?, |_| ()).await?.is_some())
}

fn target(tree: &Tree, number: usize, overwrite: Overwrite, inherit: Inherit) -> Target {
    let name = proto::Name::new(number.to_string().as_bytes()).unwrap();
    Target { dir: tree.root, name, mode: 0o644, mtime: None, overwrite, inherit, guards: Vec::new() }
}

async fn send(uploader: &Uploader, target: &Target, content: &[u8]) -> Result<Uploaded> {
    let mut block = (!content.is_empty()).then(|| Block::Data(content.to_vec()));
    let flow = Flow::new(Rate::default());
    uploader.send(target, None, None, async || Ok(block.take()), &flow.admit(0).await, &ProgressBar::hidden()).await
}

async fn append(uploader: &Uploader, target: &Target, content: &[u8]) -> Result<Attr> {
    uploader.append(send(uploader, &target.for_append(), content).await?, target).await
}

async fn read(tree: &Tree, path: &str) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    transfer::write_entry(&tree.open(path.as_ref()).await?, Rate::default(), &mut content).await?;
    Ok(content)
}
