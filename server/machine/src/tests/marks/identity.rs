//! Files keep their identity across saves and restores, from machine version 5.

use super::*;
use crate::rows::table;

impl User {
    fn save(&mut self, name: &str) -> Ino {
        let ino = self.file("temporary", 4);
        self.change(rename((ROOT, "temporary"), (ROOT, name)));
        ino
    }

    fn successor(&mut self, ino: Ino) -> Option<Ino> {
        let reply = self.history(HistoryRequest::Successors { inodes: vec![ino] });
        let Ok(HistoryResponse::Successors(found)) = reply else { panic!("{reply:?}") };
        found.first().map(|(_, successor)| *successor)
    }

    fn identity_rows(&self) -> usize {
        self.world.kv.rows.keys().filter(|key| key[0] == table::IDENTITY).count()
    }
}

#[test]
fn version_4_records_nothing() {
    let mut user = User::at_version(4);
    let first = user.file("a", 4);
    user.save("a");
    assert_eq!(user.history(HistoryRequest::Successors { inodes: vec![first] }), Err(Refusal::NotUnderstood));
    assert_eq!(user.identity_rows(), 0);
}

#[test]
fn saves_and_restores_continue_a_file_until_its_history_ends() {
    let mut user = User::new();
    let (ino, mark) = (user.file("draft", 4), user.mark(When::Now));
    user.change(rename((ROOT, "draft"), (ROOT, "final")));
    user.save("final");
    let mut current = user.save("final");
    for modifier in [Extension::Restore { mark, ino }, Extension::Continue { mark, ino }] {
        let restore = |user: &mut User, name: &str| {
            entry(user.world.call_extended(&mut user.client, create(ROOT, name, FileKind::File), modifier.clone())).ino
        };
        let copy = restore(&mut user, "copy");
        assert_eq!(user.successor(ino), Some(current), "a copy is another file");
        user.change(rename((ROOT, "copy"), (ROOT, "final")));
        assert_eq!(user.successor(ino), Some(copy));
        user.change(unlink(ROOT, "final"));
        assert_eq!(user.successor(ino), None);
        current = restore(&mut user, "final");
        user.reopen();
        assert_eq!(user.successor(ino), Some(current));
        audit(&user.world);
    }
    user.change(unlink(ROOT, "final"));
    user.reopen();
    user.manage(HistoryRequest::Purge { before: None });
    assert_eq!(user.identity_rows(), 0);
    user.world.assert_replayable();
}

#[test]
fn relatives_come_in_pages() {
    let mut user = User::new();
    let saved = Vec::from_iter(["a"; 520].into_iter().chain(["b"; 2]).map(|name| user.save(name)));
    let (mut listed, mut cursor) = (Vec::new(), Some(None));
    while let Some(after) = cursor {
        let page = user.history(HistoryRequest::Relatives { inodes: vec![saved[521], saved[7]], after });
        let Ok(HistoryResponse::Relatives { relatives, next }) = page else { panic!("{page:?}") };
        assert!(relatives.len() < saved.len());
        listed.extend(relatives.iter().map(|relative| relative.ino));
        cursor = next.map(Some);
    }
    assert_eq!(listed, saved);
}
