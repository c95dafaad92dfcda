//! Deleted files in machine version 3: purging single files, and listing a directory with very many former names.

use super::*;
use crate::kv::Kv;
use crate::rows::{self, Begin, DirentRow, table};
use proto::message::Cursor;

fn purge(ino: Ino) -> HistoryRequest {
    HistoryRequest::PurgeInodes { inodes: vec![ino], is_dry_run: false }
}

#[test]
fn a_purged_file_leaves_every_mark_under_all_its_names() {
    set_limits(Limits { cut_at_once: 2, ..limits() });
    let mut user = User::new();
    let (other, secret) = (user.file("other", 4), user.file("draft", 4));
    let mut marks = Vec::new();
    for round in 0..3 {
        // With this many extents, the truncated file gets a new content id.
        user.change(truncate(secret, 0));
        (0..12).for_each(|part| user.change(write(secret, 4 * part, 4, 4)));
        user.change(chmod(other, 0o600 + round));
        marks.push(user.mark(When::Now));
    }
    user.change(rename((ROOT, "draft"), (ROOT, "secret")));
    assert_eq!(user.history(purge(secret)), Err(Refusal::Exists));
    user.manage(HistoryRequest::CreateSnapshot { name: "kept".into(), mark: marks[1] });
    user.change(unlink(ROOT, "secret"));
    user.reopen();
    assert_eq!(user.history(purge(secret)), Err(Refusal::Conflict));
    user.manage(HistoryRequest::DeleteSnapshot { name: "kept".into() });

    user.manage(purge(secret));
    for _ in 0..20 {
        for mark in &marks {
            assert_eq!(user.tree(Some(*mark)).expect("readable").2, [other]);
            assert_eq!(user.view(Some(*mark), View::Getattr { ino: secret }), Err(Refusal::Stale));
        }
        audit(&user.world);
        user.world.tick(500);
    }
    let count = |table: u8| user.world.kv.rows.keys().filter(|key| key[0] == table).count();
    assert_eq!((count(table::CONTENT), count(table::TOMBSTONE)), (1, 0));
    assert!(!user.manage(HistoryRequest::Usage).is_freeing);
}

#[test]
fn version_2_does_not_understand_the_new_requests() {
    let mut user = User::at_version(2);
    let source = user.mark(When::Now);
    for request in
        [HistoryRequest::Hold { source }, HistoryRequest::Former { dir: ROOT, name: None, after: None }, purge(ROOT)]
    {
        assert_eq!(user.history(request), Err(Refusal::NotUnderstood));
    }
}

#[test]
fn a_past_listing_passes_former_names_in_many_short_requests() {
    let mut user = User::new();
    let dir = user.world.mkdir(&mut user.client, ROOT, "dir");
    let mut files = ["a", "b", "c"].map(|name| user.world.mkfile(&mut user.client, dir, name));
    let mark = user.mark(When::Now);
    let begin = Begin { at: Position::default(), time: LogTime(0), by: user.client.id };
    for number in 0..100_000 {
        let entry = rows::dirent_key(dir, &Cursor::of(&name(&number.to_string())));
        let key = rows::Key::new(table::HISTORY).u32(NAMESPACE.0).bytes(&entry).position(begin.at).done();
        user.world.kv.put(&key, &rows::encode(&DirentRow { ino: files[0], begin, named_by: None, deleted_by: None }));
    }
    let (mut listed, mut after, mut requests, mut end) = (Vec::new(), None, 0, false);
    while !end && requests < 50 {
        requests += 1;
        match user.view(Some(mark), View::Readdir { dir, after: after.clone(), limit: 1000 }) {
            Ok(Outcome::Listing(page)) => {
                assert!(page.end || !page.entries.is_empty(), "clients take an empty page for the end");
                listed.extend(page.entries.iter().map(|entry| entry.attr.ino));
                (after, end) = (page.entries.last().map(Listed::cursor), page.end);
            }
            other => assert_eq!(other, Err(Refusal::Again)),
        }
    }
    listed.sort_unstable();
    files.sort_unstable();
    assert_eq!(listed, files);
    assert!((12..20).contains(&requests), "{requests} requests");
    let walk = user.view(Some(mark), View::Walk { dirs: vec![ROOT], limit: 1000 });
    assert!(matches!(walk, Ok(Outcome::Listings { listings, busy }) if listings.len() == 1 && busy == [dir]));
}

#[test]
fn history_continues_in_the_epoch_of_a_restored_backup() {
    let mut user = User::new();
    let ino = user.file("file", 1);
    let (mark, tree) = (user.mark(When::Now), user.tree(None));
    user.world.begin_epoch(crate::dated_epoch(user.world.append_ms).0 + 7);
    user.world.after_grace();
    user.client = user.world.open(1);
    user.change(write(ino, 0, 2, 4));
    user.change(unlink(ROOT, "file"));
    assert_eq!(user.tree(Some(mark)), tree);
    assert_eq!(user.versions("file").len(), 2);
    audit(&user.world);
}
