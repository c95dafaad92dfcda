//! The cleanup of abandoned and refused uploads.

use super::*;
use crate::tests::history::{chunk, write_reference};
use crate::{AccountRecord, is_referenced, rows::table};

const PARTIAL: &str = ".kfs-part-0123456789ab-7-0123456789ab";

/// A user whose session has no journal.
fn transfer(version: u32) -> User {
    let mut user = User::at_version(version);
    user.client = user.world.open(1);
    user
}

/// Writes a file, gives it each name in turn and deletes it. Returns whether history has its content.
fn is_kept(mut user: User, names: &[&str]) -> bool {
    let ino = user.world.mkfile(&mut user.client, ROOT, names[0]);
    let chunks = Vec::from_iter((0..20).map(|offset| chunk(user.client.id, offset)));
    chunks.iter().for_each(|name| user.change(write_reference(ino, name.offset * 1000, *name)));
    let mut marks = vec![user.mark(When::Now)];
    for pair in names.windows(2) {
        user.change(rename((ROOT, pair[0]), (ROOT, pair[1])));
        marks.push(user.mark(When::Now));
    }
    user.change(unlink(ROOT, names[names.len() - 1]));
    user.change(truncate(ino, 0));
    user.reopen();
    user.world.pass_ms(5000);
    audit(&user.world);
    assert!(user.world.kv.rows.keys().all(|key| key[0] != table::PARTIAL));
    let is_shown = marks.into_iter().any(|mark| user.tree(Some(mark)).expect("readable").2.contains(&ino));
    assert!(chunks.iter().all(|name| is_referenced(&mut user.world.kv, NAMESPACE, name) == is_shown));
    is_shown
}

#[test]
fn history_omits_only_a_file_that_never_had_an_ordinary_name() {
    for cut_at_once in [1024, 4] {
        set_limits(Limits { cut_at_once, ..limits() });
        assert!(!is_kept(transfer(4), &[PARTIAL]));
        assert!(!is_kept(transfer(4), &[PARTIAL, &format!("{PARTIAL}.1")]));
        assert!(is_kept(transfer(4), &[PARTIAL, "published", PARTIAL]));
        assert!(is_kept(transfer(4), &["thesis", PARTIAL]));
        assert!(is_kept(transfer(3), &[PARTIAL]));
        assert!(is_kept(User::new(), &[PARTIAL]), "a mount's files are ordinary");
    }
}

fn freed(effects: &[Effect]) -> usize {
    effects.iter().filter(|effect| matches!(effect, Effect::Unreferenced { .. })).count()
}

#[test]
fn a_write_over_the_quota_frees_only_its_unreferenced_chunk() {
    for (version, expected) in [(3, 0), (4, 1)] {
        let mut user = transfer(version);
        let (quota, decision) = (Quota { bytes: Some(1000), inodes: None }, user.world.last_position());
        user.world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision });
        user.reopen();
        let (ino, id) = (user.world.mkfile(&mut user.client, ROOT, "file"), user.client.id);
        user.change(write_reference(ino, 0, chunk(id, 0)));
        let refused = [0, 1]
            .map(|offset| freed(&user.world.send(&mut user.client, write_reference(ino, 1000, chunk(id, offset)))));
        assert_eq!(refused, [0, expected]);
        audit(&user.world);
    }
}

#[test]
fn a_server_cannot_discard_the_uploads_of_a_session_with_a_journal() {
    for (mut user, expected) in [(User::new(), 0), (transfer(4), 1)] {
        let (ino, session) = (user.world.mkfile(&mut user.client, ROOT, PARTIAL), user.client.id);
        user.change(write_reference(ino, 0, chunk(session, 0)));
        let chunks = vec![chunk(session, 0), chunk(session, 1), chunk(SessionId([77; 16]), 2)];
        let record = user.world.sealed_server_body(&AccountRecord::DiscardUploads { session, chunks });
        assert_eq!(freed(&user.world.effects(&record)), expected);
        user.world.assert_replayable();
    }
}
