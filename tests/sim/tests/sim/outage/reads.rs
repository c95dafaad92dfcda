//! Reads while the server is unreachable.

mod kept;

use super::*;
use kfs_client::{CallError, Invalidation};
use kfs_fs::{Seek, SetAttr};
use proto::message::{Refusal, XattrHow};

fn with_offline_reads(test: impl AsyncFnOnce(&Script, Mount)) {
    Script::run(async |script| {
        test(script, script.mount_with(0, Duration::ZERO, |_| (), |config| config.offline_reads = true).await).await;
    });
}

fn short() -> WaitLimit {
    WaitLimit::within(Duration::from_secs(5))
}

fn timed_out<T>(result: &Result<T, FsError>) -> bool {
    matches!(result, Err(FsError::Call(CallError::TimedOut { .. })))
}

#[test]
fn by_default_only_the_mountpoint_replies() {
    with_laptop(async |_, laptop| {
        let (fs, p) = (&laptop.fs, &WaitLimit::for_ever());
        fs.files().release(File::create(&laptop, ROOT, "file").await.handle).expect("closes");
        fs.usage().ask_statfs_ahead();
        // An idle mount has no lease, and has not noticed the outage.
        sleep(LONG_OUTAGE).await;
        laptop.disconnect(LONG_OUTAGE);
        let start = Instant::now();
        fs.attributes().mountpoint(p).await.expect("has attributes");
        assert!(fs.usage().statfs(p).await.expect("has a size").bytes_total > 0);
        fs.attributes().listxattr(ROOT, false, p).await.expect("lists");
        for name in ["system.posix_acl_access", "security.capability", "user.x"] {
            assert!(matches!(fs.attributes().getxattr(ROOT, name.as_bytes(), p).await, Err(FsError::NoAttribute)));
        }
        assert!(start.elapsed() < Duration::from_secs(3), "virtual time: {:?}", start.elapsed());
        sleep(Duration::from_secs(10)).await;
        assert!(timed_out(&fs.names().lookup(ROOT, b"file", &short()).await) && !fs.cached().serves_stale());
    });
}

#[test]
fn offline_reads_serves_the_cache_until_the_server_is_back() {
    with_offline_reads(async |script, laptop| {
        let (fs, p) = (&laptop.fs, &WaitLimit::for_ever());
        let edited = File::create(&laptop, ROOT, "edited").await;
        let file = File::create(&laptop, ROOT, "file").await;
        let ino = fs.names().lookup(ROOT, b"file", p).await.expect("exists").ino;
        fs.attributes().setxattr(ino, b"user.x", b"1", XattrHow::Set, p).await.expect("sets");
        fs.attributes().getxattr(ino, b"user.x", p).await.expect("is set");
        let list =
            async || fs.directories().readdir(fs.directories().opendir(ROOT), 0, true, p).await.expect("lists").len();
        let entries = list().await;
        fs.flusher().sync_all(LONG_OUTAGE).await.expect("syncs");

        laptop.disconnect(LONG_OUTAGE);
        let emptied = fs.names().lookup(ROOT, b"edited", p).await.expect("exists").ino;
        fs.attributes().setattr(emptied, SetAttr { size: Some(0), ..SetAttr::default() }, p).await.expect("truncates");
        edited.write("unsent").await.expect("writes");
        sleep(Duration::from_secs(15)).await;
        let desktop = script.mount(1, |_| ()).await;
        File::open(&desktop, "file").await.save("new").await.expect("writes");

        let requests = fs.client().status().counters.requests;
        assert_eq!(File::open(&laptop, "file").await.read().await.expect("reads"), "old");
        assert_eq!(File::open(&laptop, "edited").await.read().await.expect("reads"), "unsent");
        assert_eq!(fs.attributes().getattr(emptied, p).await.expect("has attributes").size, 6);
        assert_eq!(fs.attributes().getxattr(ino, b"user.x", p).await.expect("is set"), "1");
        assert_eq!(fs.files().seek(file.handle, 0, Seek::Hole, p).await.expect("seeks"), Some(3));
        assert!(fs.names().lookup(ROOT, b"absent", p).await.is_err_and(|error| error.is(Refusal::NotFound)));
        assert_eq!((list().await, fs.client().status().counters.requests), (entries, requests));
        assert!(timed_out(&fs.names().mkdir(USER, ROOT, b"dir", 0o755, &short()).await) && fs.cached().serves_stale());

        let mut invalidations = fs.client().lease_state().invalidations();
        sleep(LONG_OUTAGE).await;
        assert_eq!((invalidations.try_recv(), fs.cached().serves_stale()), (Ok(Invalidation::All), false));
        assert_eq!(file.read().await.expect("reads"), "new");
    });
}

#[test]
fn offline_reads_does_not_pair_old_content_with_new_attributes() {
    with_offline_reads(async |script, laptop| {
        let file = File::create(&laptop, ROOT, "file").await;
        File::open(&script.mount(1, |config| config.journal = None).await, "file")
            .await
            .save("new")
            .await
            .expect("writes");
        laptop.fs.names().lookup(ROOT, b"file", &wait_limit()).await.expect("exists");
        laptop.disconnect(LONG_OUTAGE);
        sleep(Duration::from_secs(15)).await;
        assert!(timed_out(&laptop.fs.files().read(file.handle, 0, 3, &short()).await));
    });
}
