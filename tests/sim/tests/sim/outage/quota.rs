//! The quota that a mount keeps reserved for an outage.

use super::saves::{IDLE, OUTAGE, ROUND_TRIP};
use super::*;
use kfs_fs::SetAttr;
use proto::message::{Quota, Resource, UserName};

async fn set_quota(script: &Script, mount: &Mount, bytes: u64) {
    let user = UserName::new(&mount.fs.client().status().user).expect("a name");
    script.admin().await.user_quota(&user, |old| Quota { bytes: Some(bytes), ..old }).await.expect("sets");
}

#[test]
fn removing_many_files_waits_only_once_at_the_quota() {
    const FILES: usize = 100;
    for (quota, waits) in [(100 << 30, 0), ((FILES * "old".len()) as u64, 1)] {
        Script::run(async |script| {
            let laptop = script.mount_at(0, ROUND_TRIP, |_| ()).await;
            let (fs, p) = (&laptop.fs, &wait_limit());
            set_quota(script, &laptop, quota).await;
            let dir = fs.names().mkdir(USER, ROOT, b"tree", 0o755, p).await.expect("creates").ino;
            for number in 0..FILES {
                fs.files().release(File::create(&laptop, dir, &number.to_string()).await.handle).expect("closes");
            }
            sleep(IDLE).await;
            let before = fs.client().status().counters.waits;
            for number in 0..FILES {
                fs.names().unlink(dir, number.to_string().as_bytes(), p).await.expect("removes");
            }
            assert_eq!(fs.client().status().counters.waits - before, waits, "with a quota of {quota}");
        });
    }
}

#[test]
fn the_replay_of_a_killed_mounts_copy_uses_its_reservation() {
    Script::run(async |script| {
        let (laptop, p) = (script.mount(0, |_| ()).await, &wait_limit());
        let source = File::create(&laptop, ROOT, "source").await.handle;
        let create = async |name: &str| {
            let created = laptop.fs.files().create(USER, ROOT, name.as_bytes(), 0o644, CreateHow::default(), p).await;
            created.expect("creates").1.handle
        };
        let (first, second) = (create("first").await, create("second").await);
        laptop.fs.files().copy_range((source, 0), (first, 0), 1 << 30, p).await.expect("copies");
        laptop.fs.flusher().wait_for_replies(p).await.expect("is acknowledged");
        laptop.disconnect(OUTAGE);
        assert_eq!(
            laptop.fs.files().copy_range((source, 0), (second, 0), 1 << 30, p).await.expect("completes locally"),
            3
        );
        let user = UserName::new(&laptop.fs.client().status().user).expect("a name");
        laptop.kill();
        script.admin().await.user_quota(&user, |old| Quota { bytes: Some(1), ..old }).await.expect("sets");
        drop(laptop);
        let laptop = script.mount(0, |_| ()).await;
        assert_eq!(File::open(&laptop, "second").await.read().await.expect("reads"), "old");
    });
}

#[test]
fn quota_that_is_kept_for_a_save_counts_as_free_and_goes_to_another_writer() {
    with_laptop(async |script, laptop| {
        let (fs, p) = (&laptop.fs, &wait_limit());
        set_quota(script, &laptop, 1000).await;
        let _open = File::create(&laptop, ROOT, "file").await;
        let ino = fs.names().lookup(ROOT, b"file", p).await.expect("exists").ino;
        fs.attributes().truncate_on_open(ino, SetAttr::default(), p).await.expect("truncates");
        sleep(IDLE).await;
        assert_eq!(fs.usage().statfs(p).await.expect("reports").bytes_used, 0);
        assert!(fs.client().quota().take_room(Resource::Bytes, 100).is_some(), "statfs has returned the reservation");
        let desktop = script.mount(1, |_| ()).await;
        let other = File::create(&desktop, ROOT, "other").await;
        assert_eq!(desktop.fs.files().write(other.handle, 3, &[7; 997], p).await.expect("fits"), 997);
    });
}

#[test]
fn a_sleeping_or_killed_mount_takes_no_quota_from_another() {
    const QUOTA: usize = 1 << 20;
    for is_killed in [false, true] {
        with_laptop(async |script, laptop| {
            set_quota(script, &laptop, QUOTA as u64).await;
            let log = File::create(&laptop, ROOT, "log").await;
            sleep(IDLE * 3).await;
            laptop.disconnect(OUTAGE * 2);
            log.write("written offline").await.expect("has an allowance");
            if is_killed {
                laptop.kill();
            }
            let (desktop, p) = (script.mount(1, |_| ()).await, &wait_limit());
            assert_eq!(desktop.fs.usage().statfs(p).await.expect("reports").bytes_used, 3);
            let other = File::create(&desktop, ROOT, "other").await;
            let start = Instant::now();
            let mut size = 3;
            while let Ok(written) = desktop.fs.files().write(other.handle, size as u64, &[7; 4096], p).await {
                size += written as usize;
            }
            assert_eq!(size, QUOTA - 3);
            assert!(start.elapsed() < Duration::from_secs(5), "it waits once for the laptop, in virtual time");
            if !is_killed {
                laptop.fs.files().fsync(log.handle, p).await.expect("is accepted beyond the quota");
                assert_eq!(File::open(&desktop, "log").await.read().await.expect("reads"), "written offline");
                sleep(IDLE).await;
                assert!(matches!(
                    laptop.fs.files().write(log.handle, 15, b"more", p).await,
                    Err(FsError::QuotaExceeded)
                ));
                assert_eq!(laptop.fs.usage().statfs(p).await.expect("reports").bytes_used, QUOTA as u64 + 12);
            }
        });
    }
}

#[test]
fn the_allowance_returns_when_the_quota_has_room_again() {
    with_laptop(async |script, laptop| {
        let log = File::create(&laptop, ROOT, "log").await;
        set_quota(script, &laptop, 3).await;
        sleep(IDLE).await;
        assert!(laptop.fs.client().quota().take_room(Resource::Bytes, 1).is_none(), "the allowance was recalled");
        set_quota(script, &laptop, 1 << 30).await;
        sleep(IDLE * 2).await;
        laptop.disconnect(OUTAGE);
        let now = &WaitLimit::within(Duration::from_millis(1));
        assert_eq!(
            laptop.fs.files().write(log.handle, 3, &[7; 1 << 20], now).await.expect("completes locally"),
            1 << 20
        );
    });
}

#[test]
fn an_idle_mount_sends_as_much_with_any_quota() {
    let records = [None, Some(100 << 30), Some(1000)].map(|bytes| {
        Script::run(async |script| {
            let laptop = script.mount(0, |_| ()).await;
            let user = UserName::new(&laptop.fs.client().status().user).expect("a name");
            script.admin().await.user_quota(&user, |old| Quota { bytes, ..old }).await.expect("sets");
            let _open = File::create(&laptop, ROOT, "file").await;
            sleep(Duration::from_secs(10)).await;
            let before = laptop.fs.client().status().counters.records_sent;
            sleep(Duration::from_secs(200)).await;
            laptop.fs.client().status().counters.records_sent - before
        })
    });
    assert_eq!(records, [50; 3], "one renewal in 4 s");
}

#[test]
fn the_allowance_returns_after_the_mount_has_freed_the_quota() {
    with_laptop(async |script, laptop| {
        let (fs, p) = (&laptop.fs, &wait_limit());
        let large = File::create(&laptop, ROOT, "large").await;
        large.save(&"x".repeat(1000)).await.expect("writes");
        fs.files().release(large.handle).expect("closes");
        set_quota(script, &laptop, 1000).await;
        sleep(LONG_OUTAGE).await;
        fs.names().lookup(ROOT, b"large", p).await.expect("exists");
        fs.names().unlink(ROOT, b"large", p).await.expect("removes");
        sleep(IDLE * 4).await;
        assert!(fs.client().quota().take_room(Resource::Bytes, 500).is_some());
    });
}

#[test]
fn idle_mounts_leave_a_later_one_its_equal_part_and_keep_theirs() {
    const QUOTA: usize = 1 << 20;
    const MOUNTS: usize = 11;
    Script::run(async |script| {
        let mut mounts = vec![script.mount(0, |_| ()).await];
        set_quota(script, &mounts[0], QUOTA as u64).await;
        for number in 1..MOUNTS {
            sleep(IDLE).await;
            mounts.push(script.mount(number as _, |_| ()).await);
        }
        let busy = &mounts[MOUNTS - 1];
        let log = File::create(busy, ROOT, "log").await;
        sleep(Duration::from_secs(8)).await;
        let part = QUOTA / (MOUNTS + 1);
        for (number, idle) in mounts.iter().enumerate() {
            assert!(idle.fs.client().quota().take_room(Resource::Bytes, part / 2).is_some(), "mount {number}");
        }
        busy.disconnect(OUTAGE);
        let (data, now) = (vec![7; part * 2 / 3], &WaitLimit::within(Duration::from_millis(1)));
        assert_eq!(
            busy.fs.files().write(log.handle, 3, &data, now).await.expect("completes locally") as usize,
            data.len()
        );
    });
}
