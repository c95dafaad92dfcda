//! Seeded damage to journals, conflicts and lists of open files.

use super::*;
use kfs_support::damage::{self, Damage, assert_explains};
use std::ops::Range;

const CONTENT: &[u8] = &[9; 1500];
const BOOT: Range<usize> = 32..48;

#[derive(Clone, Copy, PartialEq)]
enum Ending {
    Killed,
    PowerLoss,
    Unmounted,
}

/// An orphaned journal with every kind of record.
struct Sample {
    dir: Dir,
    path: PathBuf,
    /// The pending changes, and the byte ranges of their records.
    pending: Vec<(Op, Range<usize>)>,
}

impl Sample {
    fn new(ending: Ending) -> Sample {
        let dir = Dir::new();
        let (journal, _) = dir.open();
        let (path, mut pending) = (journal.status().path, Vec::new());
        journal.session(S1);
        journal.done(keep(&journal, &unlink("withdrawn"), b""));
        assert!(journal.keep(&chunk(CONTENT), &Bytes::from_static(CONTENT)));
        for number in 1..=12 {
            let op = if number == 1 { write(chunk(CONTENT)) } else { unlink(&format!("f{number}")) };
            let start = journal.status().bytes as usize;
            let journaled = keep(&journal, &op, b"payload");
            pending.push((op, start..journal.status().bytes as usize));
            if number < 6 {
                journal.sent(S1, &[(journaled, RequestNo(number))]);
            }
        }
        match ending {
            Ending::Killed => {}
            Ending::PowerLoss => edit(&path, |bytes| bytes[BOOT].fill(7)),
            Ending::Unmounted => journal.close(),
        }
        Sample { dir, path, pending }
    }

    fn ops(&self, is_wanted: impl Fn(&Range<usize>) -> bool) -> Vec<Op> {
        self.pending.iter().filter(|(_, record)| is_wanted(record)).map(|(op, _)| op.clone()).collect()
    }

    /// Starts a client on a copy, which must replay every change, or keep the journal and offer its intact records.
    fn check(&self, ending: Ending, intact: &[u8], damage: Damage) {
        let bytes = damage.applied_to(intact);
        let next = successor(&self.dir, &self.path, &bytes);
        let (journal, adopted) = next.open();
        let replayed = Vec::from_iter(adopted.entries.iter().map(|entry| entry.op.clone()));
        let readable = self.ops(|record| bytes.get(record.clone()) == intact.get(record.clone()));
        let Some(kept) = set_aside(&journal.dir).unwrap().pop() else {
            let looks_like_a_crash = match damage {
                Damage::Truncate { length } if ending == Ending::Unmounted => is_between_records(intact, length),
                Damage::Truncate { length } => length >= BOOT.end,
                Damage::ZeroSector { offset } => ending == Ending::PowerLoss && offset + 512 >= intact.len(),
                _ => false,
            };
            let expected = if looks_like_a_crash { readable } else { self.ops(|_| true) };
            assert!(replayed == expected, "{damage:?}: replayed {} of {}", replayed.len(), expected.len());
            assert!(adopted.entries.iter().all(|entry| entry.payload == "payload" && !entry.is_refused));
            assert!(replayed.is_empty() || journal.content(&chunk(CONTENT)).unwrap() == CONTENT);
            return;
        };
        assert!(replayed.is_empty() && fs::read(&kept).unwrap() == bytes);
        let (offered, problem) = read_saved(&kept, &next.key).expect("is this user's");
        assert_explains(&problem.expect("is reported"), &kept, "kfs recover");
        assert!(readable.iter().all(|op| offered.contains(op)), "{damage:?} hides intact records");
        assert!(read_saved(&kept, &Key::random()).is_none(), "must not fail another user's flush");
    }
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// Another state directory of the same user, with one file.
fn successor(dir: &Dir, path: &Path, bytes: &[u8]) -> Dir {
    let next = Dir { key: dir.key.clone(), ..Dir::new() };
    let state = next.dir.path().join("kfs");
    fs::create_dir(&state).unwrap();
    fs::write(state.join(path.file_name().unwrap()), bytes).unwrap();
    next
}

fn is_between_records(journal: &[u8], offset: usize) -> bool {
    let length = |at: usize| u32::from_le_bytes(*journal[at..].first_chunk().unwrap()) as usize;
    let mut at = BOOT.end;
    while at < offset {
        at += 73 + length(at) + length(at + 4);
    }
    at == offset
}

/// The changes that `kfs recover` finds in a file, and its complaint.
fn read_saved(path: &Path, key: &Key) -> Option<(Vec<Op>, Option<String>)> {
    let saved = Saved::read(path, key).unwrap()?;
    Some((saved.changes.iter().map(|change| change.op().clone()).collect(), saved.damage))
}

#[test]
fn seeded_damage_to_a_journal_loses_no_change_silently() {
    for ending in [Ending::Killed, Ending::PowerLoss, Ending::Unmounted] {
        let sample = Sample::new(ending);
        let intact = fs::read(&sample.path).unwrap();
        damage::for_each(&sample.path, 60, |damage| sample.check(ending, &intact, damage));
    }
}

#[test]
fn damage_to_the_unencrypted_fields_of_a_journal_loses_no_change_silently() {
    let sample = Sample::new(Ending::Killed);
    let intact = fs::read(&sample.path).unwrap();
    let session_end = (BOOT.end + 1..).find(|at| is_between_records(&intact, *at)).unwrap();
    let prefixes = [session_end, sample.pending[11].1.start].into_iter().flat_map(|start| start..start + 10);
    for offset in prefixes.chain([0, 7, 15, 16, 32]) {
        (0..8).for_each(|bit| sample.check(Ending::Killed, &intact, Damage::FlipBit { offset, bit }));
    }
}

#[test]
fn seeded_damage_to_a_conflict_is_reported_to_its_owner() {
    let dir = Dir::new();
    let ((journal, _), op) = (dir.open(), write(chunk(CONTENT)));
    journal.session(S1);
    assert!(journal.keep(&chunk(CONTENT), &Bytes::from_static(CONTENT)));
    journal.conflict(keep(&journal, &op, b""), &op, "refused").expect("is saved");
    let path = set_aside(&journal.dir).unwrap().remove(0);
    damage::for_each(&path, 100, |_| match read_saved(&path, &dir.key).expect("is this user's") {
        (_, Some(problem)) => assert_explains(&problem, &path, "kfs recover"),
        (ops, None) => {
            assert_eq!(ops, std::slice::from_ref(&op));
            let content = JournalFile::read_only(&path, &dir.key).unwrap().content(&dir.key, &chunk(CONTENT));
            assert_eq!(content.unwrap(), CONTENT);
        }
    });
}

#[test]
fn seeded_damage_to_the_length_of_a_list_of_open_files_casts_doubt_on_every_file() {
    let dir = Dir::new();
    let (journal, _) = dir.open();
    let _slots = [2, 3, 4].map(|ino| journal.open_files.add(Ino(ino)));
    let path = journal.status().path.with_extension("open");
    damage::for_each(&path, 20, |_| {
        let bytes = fs::read(&path).unwrap();
        let reports = successor(&dir, &path, &bytes).open().0.open_files.reports(Vec::new());
        let doubts_all = reports == [FeedRequest::AbandonedExcept { files: Vec::new(), only_empty: false }];
        // Slots have no checksum.
        assert_eq!(doubts_all, bytes.is_empty() || !bytes.len().is_multiple_of(8));
    });
}

#[test]
fn a_journal_of_an_earlier_release_is_not_taken_for_damaged() {
    let sample = Sample::new(Ending::Unmounted);
    let mut bytes = fs::read(&sample.path).unwrap();
    // An old journal does not repeat its states, may end in the rest of a torn record, and has an id unrelated to its
    // name.
    let withdrawn = (BOOT.end + 1..).find(|at| is_between_records(&bytes, *at)).unwrap();
    bytes[withdrawn + 9..][..8].fill(0);
    bytes.extend([0xa7; 300]);
    let name = format!("{}-earlier.journal", tag_of(&sample.dir.key, "kfs"));
    let (_, adopted) = successor(&sample.dir, name.as_ref(), &bytes).open();
    assert_eq!(Vec::from_iter(adopted.entries.into_iter().map(|entry| entry.op)), sample.ops(|_| true));
}

#[test]
fn a_zeroed_journal_is_damaged_and_another_versions_stays() {
    let sample = Sample::new(Ending::Killed);
    for (magic, is_damaged) in [(&[0; 8], true), (b"kfs-jrn\x03", false)] {
        let next = successor(&sample.dir, &sample.path, &[&magic[..], &[0; 1000]].concat());
        let (journal, _) = next.open();
        assert_eq!(set_aside(&journal.dir).unwrap().len(), usize::from(is_damaged));
        assert_eq!(journal.dir.join(sample.path.file_name().unwrap()).exists(), !is_damaged);
    }
}

#[test]
fn a_journal_that_depends_on_a_damaged_one_is_not_replayed() {
    let sample = Sample::new(Ending::Killed);
    let second = successor(&sample.dir, &sample.path, &fs::read(&sample.path).unwrap());
    let (heir, unrelated) = (second.open().0, second.open().0);
    for (journal, session, name) in [(&heir, S2, "dependent"), (&unrelated, SessionId([3; 16]), "unrelated")] {
        journal.session(session);
        keep(journal, &unlink(name), b"");
    }
    let adopted = fs::read(heir.dir.join(sample.path.file_name().unwrap())).unwrap();
    let third = successor(&sample.dir, &sample.path, &Damage::ZeroSector { offset: 1024 }.applied_to(&adopted));
    for path in [&heir.own_path, &unrelated.own_path] {
        fs::copy(path, third.dir.path().join("kfs").join(path.file_name().unwrap())).unwrap();
    }
    let (journal, adopted) = third.open();
    assert_eq!(Vec::from_iter(adopted.entries.into_iter().map(|entry| entry.op)), [unlink("unrelated")]);
    assert_eq!(set_aside(&journal.dir).unwrap().len(), 2);
}
