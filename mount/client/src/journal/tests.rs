//! The journal over restarts: torn ends, full files, adoption, conflicts.

mod damage;

use super::*;
use proto::Ino;
use proto::log::Topic;
use proto::message::{Delete, FeedRequest, Piece, Source, Upload, WriteAt};
use proto::{Epoch, Name};

const S1: SessionId = SessionId([1; 16]);
const S2: SessionId = SessionId([2; 16]);

struct Dir {
    dir: tempfile::TempDir,
    key: Key,
    max_bytes: u64,
}

impl Dir {
    fn new() -> Dir {
        Dir { dir: tempfile::tempdir().expect("made"), key: Key::random(), max_bytes: 1 << 20 }
    }

    fn open(&self) -> (Journal, Adopted) {
        let config = JournalConfig::new(self.dir.path().join("kfs"), self.max_bytes);
        Journal::open(&config, &self.key, "kfs", &Clock::default())
    }

    fn files(&self) -> Vec<PathBuf> {
        let dir = fs::read_dir(self.dir.path().join("kfs")).expect("there");
        dir.map(|entry| entry.expect("readable").path()).filter(|path| path.is_file()).collect()
    }
}

fn unlink(name: &str) -> Op {
    Op::Delete(Delete::Unlink { dir: Ino(1), name: Name::new(name.as_bytes()).expect("valid") })
}

fn chunk(content: &[u8]) -> ChunkName {
    ChunkName {
        topic: Topic::Chunks,
        epoch: Epoch(1),
        partition: 0,
        offset: 7,
        index: 0,
        session: S1,
        hash: hash_of(content),
    }
}

fn write(name: ChunkName) -> Op {
    let key = proto::chunk::WrappedKey { key_epoch: 1, wrapped: [0; proto::chunk::WrappedKey::BYTES] };
    let piece = Piece { offset: 0, len: 5, source: Source::Chunk(name), chunk_from: 0, key };
    Op::Upload(Upload::Write { ino: Ino(2), at: WriteAt::Offsets, pieces: vec![piece], reserved: false })
}

fn keep(journal: &Journal, op: &Op, payload: &'static [u8]) -> Journaled {
    journal
        .request(op, &Bytes::from_static(payload), Terms { time: Time { secs: 9, nanos: 1 }, ..Terms::default() })
        .expect("there is space")
}

#[test]
fn pending_changes_are_adopted_in_order_with_their_attempts() {
    let dir = Dir::new();
    let (journal, adopted) = dir.open();
    assert!(adopted.entries.is_empty() && adopted.sessions.is_empty());
    journal.session(S1);
    let first = keep(&journal, &unlink("a"), b"payload");
    let second = keep(&journal, &unlink("b"), b"");
    keep(&journal, &unlink("c"), b"");
    journal.sent(S1, &[(first, RequestNo(1)), (second, RequestNo(2))]);
    journal.session(S2);
    journal.sent(S2, &[(second, RequestNo(1))]);
    journal.done(first);
    drop(journal);

    let (next, adopted) = dir.open();
    assert_eq!(adopted.sessions, [S1, S2], "either may have executed the second change");
    let found: Vec<_> = adopted.entries.iter().map(|e| (e.op.clone(), e.sent, e.time.secs)).collect();
    assert_eq!(found, [(unlink("b"), Some((S2, RequestNo(1))), 9), (unlink("c"), None, 9)]);
    // The second client has locked the journal, so a third adopts nothing.
    let (third, nothing) = dir.open();
    assert!(nothing.entries.is_empty());
    third.close();
    for entry in &adopted.entries {
        next.done(entry.journaled);
    }
    next.close();
    assert!(dir.files().is_empty(), "nothing is pending, so nothing stays");
}

#[test]
fn a_journal_from_an_earlier_boot_may_lack_records() {
    let dir = Dir::new();
    for (is_of_another, is_ended) in [(false, false), (true, false), (true, true)] {
        let (journal, adopted) = dir.open();
        adopted.entries.iter().for_each(|entry| journal.done(entry.journaled));
        journal.session(S1);
        keep(&journal, &unlink("a"), b"");
        if is_ended {
            journal.close();
        }
        drop(journal);
        if is_of_another && !is_ended {
            let path = dir.files().pop().expect("there is one");
            let mut file = fs::read(&path).expect("reads");
            file[32..48].fill(7);
            fs::write(path, file).expect("writes");
        }
        let (journal, adopted) = dir.open();
        let lacks = (is_of_another && !is_ended).then_some(S1);
        assert_eq!(adopted.entries.iter().map(|entry| entry.unsynced_session).collect::<Vec<_>>(), [lacks]);
        let doubt = lacks.map(|_| FeedRequest::AbandonedExcept { files: Vec::new(), only_empty: false });
        assert!(is_ended || journal.open_files.reports(Vec::new()) == doubt.as_slice());
        drop(journal);
    }
}

#[test]
fn a_journal_that_two_mounts_closed_cleanly_is_complete_after_a_reboot() {
    let dir = Dir::new();
    let (journal, _) = dir.open();
    journal.session(S1);
    keep(&journal, &unlink("a"), b"");
    journal.close();
    dir.open().0.close();
    let file = fs::read(dir.files().pop().expect("there is one")).expect("reads");
    assert_eq!(file[32..48], [0; 16]);
}

#[test]
fn after_a_power_loss_the_last_session_with_requests_may_have_applied_a_change() {
    let ended = |session, last| Ended {
        session,
        known: true,
        last: RequestNo(last),
        results: Vec::new(),
        at: Position::default(),
    };
    let (sent, worked) = (Some((S1, RequestNo(9))), ended(S1, 5));
    for (sent, second, done_in) in [
        (None, None, Some(S1)),
        (None, Some(ended(S2, 3)), Some(S2)),
        (sent, None, None),
        (sent, Some(ended(S2, 0)), None),
        (sent, Some(ended(S2, 3)), Some(S2)),
    ] {
        let entry = AdoptedEntry {
            journaled: Journaled { file: 1, entry: 1 },
            sent,
            op: unlink("a"),
            payload: Bytes::new(),
            time: Time::default(),
            only_in: None,
            seen: None,
            is_refused: false,
            earlier: Attempts::default(),
            follows_unjournaled: false,
            follows: None,
            is_reserved_clone: false,
            unsynced_session: Some(S2),
            file_sent_in: Some(S1),
        };
        let ended: Vec<Ended> = [worked.clone()].into_iter().chain(second).collect();
        assert_eq!(entry.done_in(&ended), done_in, "{sent:?} {ended:?}");
    }
}

/// Otherwise the server would take that session's changes for another client's, and refuse the later ones.
#[test]
fn the_last_session_with_requests_is_a_predecessor_despite_a_later_one() {
    let dir = Dir::new();
    let (journal, _) = dir.open();
    journal.session(S1);
    let [first, _] = ["a", "b"].map(|name| keep(&journal, &unlink(name), b""));
    journal.sent(S1, &[(first, RequestNo(1))]);
    journal.done(first);
    journal.session(S2);
    drop(journal);
    assert_eq!(dir.open().1.sessions, [S1, S2]);
}

/// The server queued the change, and then told the client to retry it.
#[test]
fn a_change_that_awaits_a_retry_is_adopted_as_unsent() {
    let dir = Dir::new();
    let (journal, _) = dir.open();
    journal.session(S1);
    let [again, sent] = ["a", "b"].map(|name| keep(&journal, &unlink(name), b""));
    journal.sent(S1, &[(again, RequestNo(1)), (sent, RequestNo(2))]);
    journal.sent(S1, &[(again, Journal::NOT_SENT)]);
    drop(journal);
    let (_, adopted) = dir.open();
    assert_eq!(adopted.sessions, [S1]);
    assert_eq!(adopted.entries.iter().map(|entry| entry.sent).collect::<Vec<_>>(), [None, Some((S1, RequestNo(2)))]);
}

#[test]
fn the_replay_lock_is_exclusive_per_user() {
    let dir = Dir::new();
    let take = |key: &Key| {
        let config = JournalConfig::new(dir.dir.path().join("kfs"), dir.max_bytes);
        ReplayLock::take(&config, key, "kfs")
    };
    let lock = take(&dir.key).expect("nobody has it");
    assert!(take(&dir.key).is_none());
    assert!(take(&Key::random()).is_some(), "of another user");
    drop(lock);
    assert!(take(&dir.key).is_some());
}

#[test]
fn only_unlocked_journals_with_requests_are_orphaned() {
    let dir = Dir::new();
    let unheld = || unheld(&dir.dir.path().join("kfs")).expect("readable").len();
    assert_eq!(unheld(), 0);
    let (journal, _) = dir.open();
    journal.session(S1);
    drop(journal);
    assert_eq!(unheld(), 0, "a session is nothing to send");
    let (journal, _) = dir.open();
    journal.session(S2);
    keep(&journal, &unlink("a"), b"");
    assert_eq!(unheld(), 0, "it is held");
    drop(journal);
    assert_eq!(unheld(), 1);
}

#[test]
fn applied_changes_are_marked_done_in_batches() {
    let dir = Dir::new();
    let (journal, _) = dir.open();
    let entries: Vec<Journaled> = (0..300).map(|n| keep(&journal, &unlink(&format!("f{n}")), b"")).collect();
    journal.sent(S1, &entries.iter().copied().zip((1..).map(RequestNo)).collect::<Vec<_>>());
    entries[..299].iter().for_each(|entry| journal.applied(*entry));
    assert_eq!(journal.status().entries, 1);
    drop(journal);
    let (journal, adopted) = dir.open();
    let numbers: Vec<_> = adopted.entries.iter().map(|entry| entry.sent).collect();
    let expected: Vec<_> = (257..=300).map(|number| Some((S1, RequestNo(number)))).collect();
    assert_eq!(numbers, expected, "one record marks 256 as done");
    adopted.entries.iter().for_each(|entry| journal.applied(entry.journaled));
    let last = keep(&journal, &unlink("last"), b"");
    journal.applied(last);
    journal.flush_applied();
    drop(journal);
    assert!(dir.open().1.entries.is_empty());
}

/// The server forgets a refusal as soon as the client acknowledges it.
#[test]
fn a_refusal_survives_a_restart_until_its_conflict_is_saved() {
    let dir = Dir::new();
    let (journal, _) = dir.open();
    let kept = keep(&journal, &unlink("a"), b"");
    journal.sent(S1, &[(kept, RequestNo(1))]);
    journal.refused(kept);
    // A file blocks the creation of the conflicts directory.
    let conflicts = dir.dir.path().join("kfs").join(CONFLICTS);
    fs::write(&conflicts, "").expect("writable");
    journal.conflict(kept, &unlink("a"), "refused").expect_err("has no directory");
    drop(journal);
    let (next, adopted) = dir.open();
    assert!(adopted.entries[0].is_refused);
    fs::remove_file(&conflicts).expect("is there");
    next.conflict(adopted.entries[0].journaled, &unlink("a"), "refused").expect("is saved");
    drop(next);
    assert!(dir.open().1.entries.is_empty());
    assert_eq!(fs::read_dir(&conflicts).expect("a directory").count(), 1);
}

/// An attempt is written in place when there is no space for a separate record.
#[test]
fn the_next_mount_also_updates_an_in_place_attempt_in_place() {
    let dir = Dir::new();
    let (journal, _) = dir.open();
    let kept = keep(&journal, &unlink("a"), b"");
    let noted = {
        let mut state = journal.state();
        let file = state.files.get_mut(&kept.file).expect("there is one");
        file.sent_in_place(&dir.key, kept.entry, S1, RequestNo(1))
    };
    noted.expect("writable");
    drop(journal);
    let (next, adopted) = dir.open();
    assert_eq!(adopted.entries[0].sent, Some((S1, RequestNo(1))));
    next.sent(S2, &[(adopted.entries[0].journaled, RequestNo(7))]);
    drop(next);
    assert_eq!(dir.open().1.entries[0].sent, Some((S2, RequestNo(7))));
}

#[test]
fn a_chunk_is_kept_until_the_request_that_references_it_is_done() {
    let dir = Dir::new();
    let (journal, _) = dir.open();
    let (name, content) = (chunk(b"sealed"), Bytes::from_static(b"sealed"));
    journal.keep(&name, &content);
    let entry = keep(&journal, &write(name), b"");
    drop(journal);

    let (next, adopted) = dir.open();
    assert_eq!(adopted.entries.len(), 1);
    assert_eq!(next.content(&name), Some(content));
    next.conflict(adopted.entries[0].journaled, &adopted.entries[0].op, "the file is gone").expect("is saved");
    assert_eq!(next.content(&name), None);
    let _ = entry;
    let kept: Vec<_> = fs::read_dir(dir.dir.path().join("kfs").join(CONFLICTS)).expect("made").collect();
    assert_eq!(kept.len(), 1);
    // A conflict file is itself a valid journal.
    let path = kept[0].as_ref().expect("readable").path();
    let file = JournalFile::adopt(&path, &dir.key).expect("readable").expect("not held");
    assert_eq!(file.requests(&dir.key).expect("readable").len(), 1);
    assert!(file.content(&dir.key, &name).is_some());
}

#[test]
fn a_torn_last_record_loses_no_other_record() {
    let dir = Dir::new();
    let (journal, _) = dir.open();
    keep(&journal, &unlink("a"), b"whole");
    keep(&journal, &unlink("b"), b"torn");
    drop(journal);
    let path = dir.files().remove(0);
    let length = fs::metadata(&path).expect("there").len();
    fs::OpenOptions::new().write(true).open(&path).expect("opens").set_len(length - 2).expect("cut");
    let (next, adopted) = dir.open();
    assert_eq!(adopted.entries.len(), 1);
    assert_eq!(adopted.entries[0].op, unlink("a"));
    next.session(S1);
    next.close();
    assert!(!JournalFile::read_only(&path, &dir.key).expect("reads").is_damaged(), "the torn record was cut off");
}

#[test]
fn a_full_journal_compacts_and_then_refuses_changes() {
    let mut dir = Dir::new();
    dir.max_bytes = 40_000;
    let (journal, _) = dir.open();
    static PAYLOAD: [u8; 8_000] = [7; 8_000];
    let first = keep(&journal, &unlink("a"), &PAYLOAD);
    let pending = keep(&journal, &unlink("b"), &PAYLOAD);
    journal.done(first);
    let third = keep(&journal, &unlink("c"), &PAYLOAD);
    journal.done(third);
    // The file is full, but half of it is done, so it is compacted.
    let fourth = keep(&journal, &unlink("d"), b"small");
    let mut held = vec![pending, fourth];
    while let Some(more) = journal.request(&unlink("e"), &Bytes::from_static(&PAYLOAD), Terms::default()) {
        held.push(more);
        assert!(held.len() < 10, "it is bounded");
    }
    assert!(journal.status().bytes <= 40_000);
    drop(journal);
    let (_, adopted) = dir.open();
    assert_eq!(adopted.entries.len(), held.len());
    assert_eq!(adopted.entries[0].op, unlink("b"));
}

#[test]
fn another_users_journals_are_left_alone() {
    let mut dir = Dir::new();
    let (journal, _) = dir.open();
    keep(&journal, &unlink("a"), b"");
    drop(journal);
    let mine = std::mem::replace(&mut dir.key, Key::random());
    assert!(dir.open().1.entries.is_empty());
    dir.key = mine;
    assert_eq!(dir.open().1.entries.len(), 1);
}

#[test]
fn an_unwritable_directory_only_disables_the_journal() {
    let config = JournalConfig::new(PathBuf::from("/proc/no-such-place"), 1 << 20);
    let (journal, _) = Journal::open(&config, &Key::random(), "kfs", &Clock::default());
    assert!(journal.request(&unlink("a"), &Bytes::new(), Terms::default()).is_none());
    assert!(journal.status().broken.is_some());
}

#[test]
fn creating_the_journal_is_retried() {
    let (dir, seconds) = (Dir::new(), std::sync::Arc::new(std::sync::atomic::AtomicI64::new(1)));
    let time = seconds.clone();
    let clock = Clock::new(move || i128::from(time.load(std::sync::atomic::Ordering::Relaxed)) * 1_000_000_000);
    let in_the_way = dir.dir.path().join("kfs");
    fs::write(&in_the_way, "").expect("written");
    let config = JournalConfig::new(in_the_way.clone(), dir.max_bytes);
    let (journal, _) = Journal::open(&config, &dir.key, "kfs", &clock);
    journal.session(S1);
    let request =
        || journal.request(&unlink("a"), &Bytes::new(), Terms { time: Time { secs: 9, nanos: 1 }, ..Terms::default() });
    assert!(request().is_none() && journal.status().broken.is_some());
    fs::remove_file(&in_the_way).expect("removed");
    assert!(request().is_none(), "not tried at each request");
    seconds.store(20, std::sync::atomic::Ordering::Relaxed);
    assert!(request().is_some() && journal.status().broken.is_none());
    drop(journal);
    let (_, adopted) = dir.open();
    assert_eq!((adopted.entries.len(), &adopted.sessions[..]), (1, &[S1][..]));
}

#[test]
fn no_journal_overtakes_one_that_waits_for_the_next_start() {
    let (dir, most) = (Dir::new(), Open::MAX_PREDECESSORS as u8);
    let config = JournalConfig::new(dir.dir.path().join("kfs"), dir.max_bytes);
    drop([1..most, most..most + 2, most + 2..most + 3].map(|sessions| {
        let created = i128::from(sessions.start) * 1_000_000_000;
        let (journal, _) = Journal::open(&config, &dir.key, "kfs", &Clock::new(move || created));
        for session in sessions {
            let entry = journal.request(&unlink("a"), &Bytes::new(), Terms::default()).expect("fits");
            journal.sent(SessionId([session; 16]), &[(entry, RequestNo(1))]);
        }
        journal
    }));
    assert_eq!(dir.open().1.entries.len(), Open::MAX_PREDECESSORS - 1);
}

#[test]
fn a_rewrite_keeps_attempts_and_acknowledgements() {
    let dir = Dir::new();
    let (journal, _) = dir.open();
    journal.session(S2);
    let locked =
        journal.request(&unlink("a"), &Bytes::new(), Terms { only_in: Some(S1), ..Terms::default() }).expect("fits");
    let attempts = [(S2, RequestNo(7)), (S1, RequestNo(3))];
    attempts.iter().for_each(|(session, number)| journal.sent(*session, &[(locked, *number)]));
    journal.acknowledged(locked, None);
    journal.state().files.get_mut(&locked.file).expect("exists").rewrite(&dir.key, Some(S1)).expect("rewrites");
    drop(journal);
    let entry = dir.open().1.entries.pop().expect("is adopted");
    assert_eq!(entry.attempts().iter().collect::<Vec<_>>(), attempts);
    assert_eq!(entry.only_in, None);
}

#[test]
fn fuzz_journal() {
    let dir = Dir::new();
    let (journal, _) = dir.open();
    let name = chunk(b"content");
    let written: [(Op, &[u8]); 3] = [(unlink("a"), b""), (write(name), b"payload"), (unlink("b"), b"")];
    journal.session(S1);
    assert!(journal.keep(&name, &Bytes::from_static(b"content")));
    for (number, (op, payload)) in (1..).zip(&written) {
        let journaled = keep(&journal, op, payload);
        journal.sent(S1, &[(journaled, RequestNo(number))]);
    }
    let path = journal.status().path;
    let sample = fs::read(&path).expect("reads");
    drop(journal);
    kfs_support::fuzz::run("journal", |choices| {
        let input = choices.mutate(&sample);
        fs::write(&path, &input).expect("writes");
        let Ok(file) = JournalFile::read_only(&path, &dir.key) else { return false };
        let pending = file.requests(&dir.key).expect("reads");
        assert!(input != sample || pending.len() == written.len());
        // Damage may drop a change, but never alters one.
        assert!(pending.iter().all(|found| written.contains(&(found.request.op.clone(), &found.payload))));
        assert!(file.content(&dir.key, &name).is_none_or(|content| content == "content"));
        !pending.is_empty()
    });
}

#[test]
fn files_left_open_are_abandoned_until_a_successor_has_reported_them() {
    let dir = Dir::new();
    let (killed, _) = dir.open();
    let [first, _second, closed] = [2, 2, 3].map(|ino| killed.open_files.add(Ino(ino)));
    drop((first, closed));
    let _reused = killed.open_files.add(Ino(4));
    assert!(!dir.open().0.open_files.has_abandoned(), "the mount is still running");
    let _creating = killed.open_files.add_new_file();
    drop(killed);
    let reports = [
        FeedRequest::Abandoned { files: vec![Ino(2), Ino(4)] },
        FeedRequest::AbandonedExcept { files: vec![Ino(9)], only_empty: true },
    ];
    assert_eq!(dir.open().0.open_files.reports(vec![Ino(9)]), reports);

    let (last, _) = dir.open();
    assert_eq!(last.open_files.reports(vec![Ino(9)]), reports);
    last.open_files.forget_abandoned();
    let _open = last.open_files.add(Ino(5));
    last.close();
    assert!(dir.files().is_empty());
}
