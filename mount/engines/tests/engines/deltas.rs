//! Delta transfers: their bytes on the link, their content, and what reused chunks still hold.

use super::simulated::deltas::*;
use super::users::{User, grant_to_bob};
use kfs_engines::history::purge::Purge;
use kfs_engines::report::Silent;
use kfs_engines::shares::members;
use kfs_engines::transfer;
use kfs_engines::transfer::rechunk::{copies_with_hidden_bytes, rechunk};
use proto::message::{HistoryRequest, Op, Range, Upload};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;

#[test]
fn put_sends_and_history_keeps_about_the_change() {
    Site::test(1, async |site, random| {
        let mut content = random.bytes(8 * MIB);
        assert!(site.put(FILE, &content).await? > 8 * MIB);
        at_most("unchanged", site.put(FILE, &content).await?, 8 * KIB);
        site.remote.session.mark_now().await?;
        let before = site.history_bytes().await?;
        content.splice(1000..1000, *b"a new row");
        at_most("insertion", site.put(FILE, &content).await?, 40 * KIB);
        at_most("history", site.history_bytes().await? - before, 20 * KIB);
        for _ in 0..30 {
            small_edit(&mut content, random);
        }
        at_most("30 edits", site.put(FILE, &content).await?, 30 * 12 * KIB);
        assert!(site.read(FILE).await? == content);

        fs::remove_dir_all(site.dir.join("signatures"))?;
        transfer::get(&site.remote, &[FILE.into()], &site.dir.join("got"), site.options(), &Silent).await?;
        content.insert(0, 1);
        at_most("after get", site.put(FILE, &content).await?, 60 * KIB);
        assert!(site.read(FILE).await? == content);
        Ok(())
    });
}

#[test]
fn a_hundred_edits_keep_a_cold_read_cheap() {
    Site::test(3, async |site, random| {
        let (mut content, mut sent) = (random.text(2 * MIB), 0);
        site.put(FILE, &content).await?;
        for edit in 1..=100 {
            small_edit(&mut content, random);
            if edit % 2 == 0 {
                let at = below(random, content.len() - 20 * KIB);
                content.drain(at..at + 20 * KIB);
                content.extend(random.text(20 * KIB));
            }
            sent += site.put(FILE, &content).await?;
            if edit % 20 == 0 {
                let fresh = format!("/fresh{edit}");
                site.put(&fresh, &content).await?;
                assert!(site.read(&fresh).await? == content);
                let limit = site.meter.take().1 * 3 / 2;
                assert!(site.read(FILE).await? == content);
                at_most("cold read", site.meter.take().1, limit);
            }
        }
        at_most("100 edits", sent, 100 * 80 * KIB);
        Ok(())
    });
}

#[test]
fn appends_send_little_and_add_few_extents() {
    Site::test(9, async |site, random| {
        let (mut content, mut sent, path) = (random.bytes(480 * KIB), 0, OsStr::new(FILE));
        site.put(FILE, &content).await?;
        for _ in 0..50 {
            content.extend(random.bytes(KIB));
            sent += site.put(FILE, &content).await?;
        }
        at_most("50 appends", sent, 50 * 10 * KIB);
        assert!(site.remote.extents(path, site.remote.resolve(path).await?.ino, 0).await?.extents.len() <= 10);
        assert!(site.read(FILE).await? == content);
        Ok(())
    });
}

#[test]
fn a_bad_index_costs_only_a_full_upload() {
    Site::test(4, async |site, random| {
        let (dir, mut content) = (site.dir.join("signatures"), random.bytes(200 * KIB));
        let mut previous = Vec::new();
        site.put(FILE, &content).await?;
        for damage in ["entry", "stale", "trailer", "short", "empty", "no directory"] {
            let mut files = fs::read_dir(&dir)?.flatten().map(|entry| entry.path());
            let file = files.find(|path| path.extension().is_none()).unwrap();
            assert_eq!([dir.metadata()?.mode() & 0o777, file.metadata()?.mode() & 0o777], [0o700, 0o600]);
            let mut bytes = fs::read(&file)?;
            let (stale, len) = (std::mem::replace(&mut previous, bytes.clone()), bytes.len());
            match damage {
                "entry" => bytes[10 * 24 - 1] ^= 1,
                "stale" => bytes = stale,
                "trailer" => bytes[len - 40] ^= 1,
                "short" => bytes.truncate(len / 2),
                _ => bytes.clear(),
            }
            fs::write(file, bytes)?;
            if damage == "no directory" {
                fs::remove_dir_all(&dir)?;
                fs::write(&dir, "")?;
            }
            content.insert(0, 7);
            assert!(site.put(FILE, &content).await? > content.len(), "{damage}");
            assert!(site.read(FILE).await? == content, "{damage}");
        }
        at_most("unchanged without an index", site.put(FILE, &content).await?, 8 * KIB);
        Ok(())
    });
}

#[test]
fn removed_bytes_survive_neither_rechunking_nor_a_first_share() {
    Site::test(5, async |site, random| {
        let (remote, mut files) = (&site.remote, Vec::new());
        remote.mkdir(OsStr::new("/t"), false, 0o755).await?;
        for (path, at) in [("/head", 0), ("/middle", 300 * KIB), ("/tail", 700 * KIB), ("/t/shared", 9000)] {
            files.push((path, site.put_and_remove_secret(path, at, random).await?));
        }
        members::grant(remote, OsStr::new("/t"), &grant_to_bob(&site.dir), &Silent).await?;
        let before = remote.resolve(OsStr::new("/middle")).await?;
        site.history_bytes().await?;
        remote.session.manage(HistoryRequest::Purge { before: None }).await?;
        assert!(rechunk(remote, &Silent).await? && !rechunk(remote, &Silent).await?);
        assert_eq!(site.history_bytes().await?, 0);
        assert_eq!(remote.resolve(OsStr::new("/middle")).await?, before);
        for (path, content) in files {
            assert!(!site.stores_secret(path).await? && site.read(path).await? == content, "{path}");
        }
        Ok(())
    });
}

#[test]
fn a_purge_finds_the_clone_that_hides_removed_bytes() {
    Site::test(6, async |site, random| {
        let (remote, path) = (&site.remote, OsStr::new(FILE));
        let content = site.put_and_remove_secret(FILE, 9000, random).await?;
        site.put("/uploaded", &content).await?;
        site.put("/cloned", b"").await?;
        let from = Range { ino: remote.resolve(path).await?.ino, offset: 0, len: content.len() as u64 };
        let to = remote.resolve(OsStr::new("/cloned")).await?.ino;
        remote.call(path, Op::Upload(Upload::Clone { from, to, to_offset: 0 })).await?;
        remote.session.mark_now().await?;
        remote.remove(path, false).await?;
        let versions = &Purge::prepare(remote, path, &Silent).await?[0].versions;
        assert_eq!(copies_with_hidden_bytes(remote, path, versions, &Silent).await?, ["/cloned"]);

        // The copy is edited instead of the original.
        let path = OsStr::new("/uploaded");
        let from = Range { ino: remote.resolve(path).await?.ino, ..from };
        remote.call(path, Op::Upload(Upload::Clone { from, to, to_offset: 0 })).await?;
        site.put("/cloned", &content[10..]).await?;
        remote.remove(path, false).await?;
        let versions = &Purge::prepare(remote, path, &Silent).await?[0].versions;
        assert_eq!(copies_with_hidden_bytes(remote, path, versions, &Silent).await?, ["/cloned"]);
        Ok(())
    });
}

#[test]
fn reuse_evades_no_quota() {
    Site::test(7, async |site, random| {
        let mut content = random.bytes(MIB);
        site.cluster.set_quota(User::Alice, Some(3 * MIB as u64)).await?;
        site.put(FILE, &content).await?;
        let error = site.put(FILE, &content.repeat(4)).await.unwrap_err();
        assert!(error.to_string().contains("quota"), "{error}");
        while content.len() > 100 * KIB {
            content.truncate(content.len() * 9 / 10);
            site.put(FILE, &content).await?;
            assert_eq!(site.remote.resolve(OsStr::new(FILE)).await?.allocated, content.len() as u64);
            assert!(site.stored(FILE).await?.len() <= content.len() * 5 / 4);
        }
        Ok(())
    });
}

#[test]
fn an_overwrite_at_any_time_does_not_reach_the_new_version() {
    Site::test(8, async |site, random| {
        let (mut content, other) = (random.bytes(200 * KIB), site.cluster.connect(User::Alice).await?);
        site.put(FILE, &content).await?;
        for step in 0..30 {
            small_edit(&mut content, random);
            let write = overwrite(&other, step * LATENCY_MS, random.bytes(100));
            tokio::try_join!(site.put(FILE, &content), write)?;
            assert!(site.read(FILE).await? == content, "step {step}");
        }
        Ok(())
    });
}
