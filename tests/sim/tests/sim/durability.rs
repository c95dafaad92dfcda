//! Clients keep acknowledged changes until a server has them on disk, and restore what the log loses.

use bytes::Bytes;
use kfs_client::{ClientConfig, LossMark, WaitLimit, set_aside};
use kfs_fs::error::FsError;
use kfs_fs::{Caller, NewNode, ROOT};
use kfs_sim::{Backup, FaultKind, Lost, Mount, Script, StalledPartitions};
use kfs_support::random::Random;
use proto::frame::frames;
use proto::log::Topic;
use proto::log::altered::Altered;
use proto::message::FileKind;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const USER: Caller = Caller { uid: 1000, gid: 1000, umask: 0 };
const CRASH: FaultKind = FaultKind::ServerCrash { for_ms: 0 };
const SLOW_INGEST: FaultKind = FaultKind::ServerDeaf { unread: StalledPartitions::Uploads, for_ms: 8_000 };
/// Enough for an idle mount to notice a new epoch and to replay.
const REPLAY: Duration = Duration::from_secs(60);

fn wait_limit() -> WaitLimit {
    WaitLimit::within(Duration::from_secs(120))
}

fn journaled(_: &mut ClientConfig) {}

fn unjournaled(config: &mut ClientConfig) {
    config.journal = None;
}

/// Two chunks and an inline tail.
fn content() -> Vec<u8> {
    Random::new(1).bytes(1_100_000)
}

async fn create(mount: &Mount, append: bool) -> u64 {
    let node = NewNode { kind: FileKind::File, mode: 0o644, rdev: 0 };
    mount.fs.names().mknod(USER, ROOT, b"file", node, &wait_limit()).await.expect("creates");
    open(mount, append).await
}

async fn open(mount: &Mount, append: bool) -> u64 {
    let stat = mount.fs.names().lookup(ROOT, b"file", &wait_limit()).await.expect("the file exists");
    mount.fs.files().open(stat.ino, append, &wait_limit()).await.expect("opens").handle
}

/// Writes, syncs and waits for the server's acknowledgement.
async fn write(mount: &Mount, handle: u64, offset: u64, data: &[u8]) -> Result<(), FsError> {
    for (offset, part) in (offset..).step_by(1 << 17).zip(data.chunks(1 << 17)) {
        mount.fs.files().write(handle, offset, part, &wait_limit()).await?;
    }
    mount.fs.files().fsync(handle, &wait_limit()).await?;
    mount.fs.flusher().sync_all(REPLAY).await
}

/// Reads the file through a new mount, after the others have had time to replay.
async fn read_back(script: &Script) -> Result<Bytes, FsError> {
    sleep(REPLAY).await;
    let mount = script.mount(9, unjournaled).await;
    mount.fs.files().read(open(&mount, false).await, 0, 16 << 20, &wait_limit()).await
}

fn conflicts(script: &Script) -> usize {
    set_aside(&script.journal_dir(0)).expect("lists conflicts").len()
}

/// The file survives in a running mount, in a client without a journal, and in the journal of a killed mount.
fn survives(lost: Lost, crashes: bool) {
    for (has_journal, is_killed) in [(true, false), (false, false), (true, true)] {
        Script::run(async |script| {
            let mount = script.mount(0, if has_journal { journaled } else { unjournaled }).await;
            script.fault(&SLOW_INGEST);
            write(&mount, create(&mount, false).await, 0, &content()).await.expect("writes");
            let running = (!is_killed).then_some(mount);
            if crashes {
                script.fault(&CRASH);
            }
            script.lose(lost);
            script.recover().await;
            let _mount = match running {
                Some(mount) => mount,
                None => script.mount(0, journaled).await,
            };
            let is_whole = read_back(script).await.is_ok_and(|read| read == content());
            assert!(is_whole, "{lost:?}, journal: {has_journal}, killed: {is_killed}");
            assert_eq!(conflicts(script), 0);
        });
    }
}

#[test]
fn chunks_that_retention_deletes_unread_are_repaired() {
    survives(Lost::ExpiredUploads, false);
}

#[test]
fn changes_are_replayed_after_a_crash_with_an_emptied_log() {
    survives(Lost::All, true);
    survives(Lost::Expired, true);
}

#[test]
fn an_fsync_that_waits_for_a_stopped_server_keeps_its_content() {
    Script::run(async |script| {
        let mount = script.mount(0, journaled).await;
        let (handle, content) = (create(&mount, false).await, content());
        script.fault(&CRASH);
        let (written, ()) = tokio::join!(write(&mount, handle, 0, &content), async {
            sleep(Duration::from_secs(2)).await;
            script.lose(Lost::ExpiredUploads);
            script.recover().await;
        });
        written.expect("syncs");
        assert!(read_back(script).await.expect("reads") == content);
    });
}

#[test]
fn chunks_are_repaired_when_no_server_notices_their_loss() {
    Script::run(async |script| {
        let mount = script.mount(0, journaled).await;
        script.fault(&SLOW_INGEST);
        write(&mount, create(&mount, false).await, 0, &content()).await.expect("writes");
        script.fault(&CRASH);
        script.lose_uploads_unnoticed();
        script.recover().await;
        assert!(read_back(script).await.expect("reads") == content());
    });
}

#[test]
fn a_chunk_that_cannot_be_repaired_counts_as_a_lost_change() {
    Script::run(async |script| {
        let mount = script.mount(0, journaled).await;
        script.fault(&SLOW_INGEST);
        write(&mount, create(&mount, false).await, 0, &content()).await.expect("writes");
        let journal = mount.fs.client().status().journal.expect("has a journal");
        std::fs::write(journal.path, vec![0; journal.bytes as usize]).expect("damages the journal");
        script.lose(Lost::ExpiredUploads);
        script.recover().await;
        assert!(read_back(script).await.is_err());
        assert!(mount.fs.client().durability().check(LossMark::LOGIN).is_err());
    });
}

#[test]
fn a_client_closes_only_after_a_checkpoint() {
    Script::run(async |script| {
        let mount = script.mount(0, unjournaled).await;
        script.fault(&SLOW_INGEST);
        write(&mount, create(&mount, false).await, 0, &content()).await.expect("writes");
        mount.fs.client().clone().close().await;
        drop(mount);
        script.fault(&CRASH);
        script.lose(Lost::All);
        script.recover().await;
        assert!(read_back(script).await.expect("reads") == content());
    });
}

#[test]
fn a_full_journal_makes_the_writer_wait_for_the_server() {
    const JOURNAL_BYTES: u64 = 8 << 20;
    Script::run(async |script| {
        let mount = script.mount(0, |config| config.journal.as_mut().expect("is set").max_bytes = JOURNAL_BYTES).await;
        let (handle, content) = (create(&mount, false).await, Random::new(2).bytes(12 << 20));
        script.fault(&SLOW_INGEST);
        let mut writing = Box::pin(write(&mount, handle, 0, &content));
        assert!(timeout(Duration::from_secs(7), &mut writing).await.is_err(), "the writer waits");
        assert!(mount.fs.client().status().journal.expect("has a journal").bytes <= JOURNAL_BYTES);
        timeout(Duration::from_secs(10), writing).await.expect("the client asks for checkpoints").expect("writes");
        assert!(read_back(script).await.expect("reads") == content);
    });
}

#[test]
fn a_late_replay_does_not_overwrite_newer_work() {
    Script::run(async |script| {
        let mount = script.mount(0, journaled).await;
        let handle = create(&mount, false).await;
        sleep(Duration::from_secs(30)).await;
        write(&mount, handle, 0, b"old").await.expect("writes");
        drop(mount);
        script.fault(&CRASH);
        script.lose(Lost::All);
        script.recover().await;
        let other = script.mount(1, journaled).await;
        write(&other, open(&other, false).await, 0, b"new").await.expect("writes");
        let _mount = script.mount(0, journaled).await;
        assert_eq!(read_back(script).await.expect("reads"), "new");
        assert_eq!(conflicts(script), 1);
    });
}

#[test]
fn a_write_behind_a_lost_unjournaled_write_leaves_no_hole() {
    Script::run(async |script| {
        let mount = script.mount(0, |config| config.journal.as_mut().expect("is set").leaves_bytes = u64::MAX).await;
        let handle = create(&mount, false).await;
        write(&mount, handle, 0, &content()[..1 << 19]).await.expect("writes");
        write(&mount, handle, 1 << 19, b"tail").await.expect("writes");
        drop(mount);
        script.fault(&CRASH);
        script.lose(Lost::All);
        script.recover().await;
        let _mount = script.mount(0, journaled).await;
        assert_eq!(read_back(script).await.expect("reads").len(), 0);
        assert_eq!(conflicts(script), 1);
    });
}

#[test]
fn writes_fail_after_an_earlier_write_is_lost_with_the_servers_disk() {
    Script::run(async |script| {
        let mount = script.mount(0, journaled).await;
        let handle = create(&mount, false).await;
        sleep(Duration::from_secs(30)).await;
        let backup = script.backup();
        write(&mount, handle, 0, b"head").await.expect("writes");
        sleep(Duration::from_secs(30)).await;
        write(&mount, handle, 4, b"body").await.expect("writes");
        script.restore(backup);
        script.lose(Lost::All);
        script.recover().await;
        assert_eq!(read_back(script).await.expect("reads"), "");
        assert!(write(&mount, handle, 8, b"tail").await.is_err());
        assert_eq!(read_back(script).await.expect("reads"), "");
        assert_eq!(conflicts(script), 2);
    });
}

/// Kills the mount, restores the backup, and mounts again.
async fn restore_under(script: &mut Script, killed: Mount, backup: Backup) -> Mount {
    drop(killed);
    restore(script, backup).await;
    script.mount(0, journaled).await
}

/// A mount with a handle on a file that holds `content`, and a backup of that state.
async fn backed_up(script: &mut Script, content: &[u8]) -> (Mount, u64, Backup) {
    let mount = script.mount(0, journaled).await;
    let handle = create(&mount, false).await;
    write(&mount, handle, 0, content).await.expect("writes");
    sleep(Duration::from_secs(30)).await;
    (mount, handle, script.backup())
}

#[test]
fn a_journal_leaves_no_zeros_in_a_restored_file() {
    for is_own_write_lost in [true, false] {
        Script::run(async |script| {
            let (mount, handle, backup) = backed_up(script, b"head").await;
            let other = script.mount(1, journaled).await;
            let writer = if is_own_write_lost { &mount } else { &other };
            write(writer, open(writer, false).await, 4, b"body").await.expect("writes");
            sleep(Duration::from_secs(30)).await;
            write(&mount, handle, 8, b"tail").await.expect("writes");
            let _mount = restore_under(script, mount, backup).await;
            assert_eq!(read_back(script).await.expect("reads"), "head", "own write: {is_own_write_lost}");
            assert_eq!(conflicts(script), 1);
        });
    }
}

#[test]
fn a_journal_does_not_overwrite_a_restored_file_that_lacks_earlier_writes() {
    Script::run(async |script| {
        let (mount, handle, backup) = backed_up(script, b"old old").await;
        write(&mount, handle, 0, b"new").await.expect("writes");
        sleep(Duration::from_secs(30)).await;
        write(&mount, handle, 4, b"new").await.expect("writes");
        let _mount = restore_under(script, mount, backup).await;
        assert_eq!(read_back(script).await.expect("reads"), "old old");
        assert_eq!(conflicts(script), 1);
    });
}

#[test]
fn a_journal_continues_a_restored_file_that_lacks_nothing() {
    Script::run(async |script| {
        let (mount, handle, backup) = backed_up(script, b"head").await;
        write(&mount, handle, 4, b"body").await.expect("writes");
        write(&mount, handle, 8, b"tail").await.expect("writes");
        let _mount = restore_under(script, mount, backup).await;
        assert_eq!(read_back(script).await.expect("reads"), "headbodytail");
        assert_eq!(conflicts(script), 0);
    });
}

async fn restore(script: &mut Script, backup: Backup) {
    script.restore(backup);
    // After this kind of loss the epoch is forced, and so is numbered as after a restore.
    script.lose(Lost::Expired);
    script.recover().await;
}

async fn open_to_write(mount: &Mount) -> u64 {
    let handle = open(mount, false).await;
    mount.fs.files().note_access_mode(handle, libc::O_WRONLY);
    handle
}

#[test]
fn a_running_mount_does_not_continue_a_file_that_a_restore_has_shortened() {
    for (opens_first, writes_before) in [(false, false), (false, true), (true, false), (true, true)] {
        Script::run(async |script| {
            let (other, others_handle, backup) = backed_up(script, b"head").await;
            let mount = script.mount(1, journaled).await;
            let early = if opens_first { Some(open_to_write(&mount).await) } else { None };
            write(&other, others_handle, 4, b"body").await.expect("writes");
            sleep(Duration::from_secs(30)).await;
            let handle = match early {
                Some(handle) => handle,
                None => open_to_write(&mount).await,
            };
            if writes_before {
                write(&mount, handle, 8, b"tail").await.expect("writes");
            } else {
                assert_eq!(mount.fs.files().read(handle, 0, 100, &wait_limit()).await.expect("reads"), "headbody");
            }
            restore(script, backup).await;
            let case = format!("opens first: {opens_first}, writes before: {writes_before}");
            assert!(write(&mount, handle, 8, b"more").await.is_err(), "{case}");
            let copied = mount.fs.files().copy_range((handle, 0), (handle, 8), 4, &wait_limit()).await;
            assert!(copied.is_err(), "{case}");
            assert_eq!(read_back(script).await.expect("reads"), "head", "{case}");

            mount.fs.files().release(handle).expect("closes");
            write(&mount, open_to_write(&mount).await, 4, b"new").await.expect("writes after a reopen");
            assert_eq!(read_back(script).await.expect("reads"), "headnew", "{case}");
        });
    }
}

#[test]
fn a_running_mount_continues_a_restored_file_that_lacks_nothing() {
    Script::run(async |script| {
        let (mount, _, backup) = backed_up(script, b"head").await;
        let handle = open_to_write(&mount).await;
        write(&mount, handle, 6, b"hole").await.expect("writes");
        restore(script, backup).await;
        write(&mount, handle, 11, b"tail").await.expect("writes");
        assert_eq!(read_back(script).await.expect("reads"), "head\0\0hole\0tail");
        assert_eq!(conflicts(script), 0);
    });
}

/// An append is delayed, resent in a second session and acknowledged. The log then loses that session, and the delayed
/// record arrives.
#[test]
fn a_change_applies_once_when_the_lost_tail_held_its_second_session() {
    for is_killed in [false, true] {
        Script::run(async |script| {
            let (session, delayed) = (Arc::new(Mutex::new(None)), Arc::new(Mutex::new(Vec::new())));
            let delaying = |config: &mut ClientConfig| {
                let (session, delayed) = (session.clone(), delayed.clone());
                config.log =
                    Arc::new(Altered::new(config.log.clone()).appends(move |log, topic, partition, record| {
                        let sender = || frames(record.clone()).expect("well-formed")[0].header().sender;
                        if topic != Topic::Requests || Some(sender()) != *session.lock().unwrap() {
                            return log.append(topic, partition, record);
                        }
                        delayed.lock().unwrap().push((log.clone(), partition, record));
                        Box::pin(async { Ok(0) })
                    }));
            };
            let mut mount = script.mount(0, delaying).await;
            let handle = create(&mount, true).await;
            sleep(Duration::from_secs(30)).await;
            let end = script.end();
            *session.lock().unwrap() = mount.fs.client().requests().session().map(|session| session.0);
            write(&mount, handle, 0, b"once").await.expect("writes");
            script.fault(&CRASH);
            script.truncate(end);
            let delayed = std::mem::take(&mut *delayed.lock().unwrap());
            assert!(!delayed.is_empty());
            for (log, partition, record) in delayed {
                log.append(Topic::Requests, partition, record).await.expect("appends");
            }
            script.recover().await;
            if is_killed {
                drop(mount);
                mount = script.mount(0, journaled).await;
            }
            assert_eq!(read_back(script).await.expect("reads"), "once", "killed: {is_killed}");
            drop(mount);
        });
    }
}

/// One mount's symlink is lost with the tail, and another mount's takes its place in the log. Returns whether they
/// share an inode number, and the target that the first mount shows for the second link.
fn symlinks_around_a_lost_tail() -> (bool, Bytes) {
    Script::run(async |script| {
        let (one, two, wait_limit) =
            (script.mount(0, unjournaled).await, script.mount(1, unjournaled).await, wait_limit());
        let dir = two.fs.names().mkdir(USER, ROOT, b"dir", 0o755, &wait_limit).await.expect("creates").ino;
        let own = one.fs.names().mkdir(USER, ROOT, b"own", 0o755, &wait_limit).await.expect("creates").ino;
        sleep(Duration::from_secs(1)).await;
        let end = script.end();
        let first = one.fs.names().symlink(USER, own, b"link", b"first", &wait_limit).await.expect("creates");
        script.fault(&CRASH);
        script.truncate(end);
        let (second, ()) =
            tokio::join!(two.fs.names().symlink(USER, dir, b"link", b"second", &wait_limit), script.recover());
        let second = second.expect("creates");
        sleep(REPLAY).await;
        (first.ino == second.ino, one.fs.names().readlink(second.ino, &wait_limit).await.expect("reads"))
    })
}

#[test]
fn an_inode_number_is_not_reused_after_a_lost_tail() {
    assert!(!symlinks_around_a_lost_tail().0);
}

#[test]
fn a_symlink_keeps_its_target_after_a_lost_tail() {
    assert_eq!(symlinks_around_a_lost_tail().1, "second");
}
