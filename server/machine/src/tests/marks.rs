//! Marks show the tree exactly as it was, until they expire.

mod abandoned;
mod clocks;
mod deleted;
mod identity;
mod thinning;

use super::audit::audit;
use super::random::op_choices;
use super::*;
use crate::limits::{Limits, limits, set_limits};
use proptest::prelude::*;
use proto::message::{
    Extension, HistoryRequest, HistoryResponse, HistoryUsage, Mark, MarkId, Quota, Response, Version, When,
};

struct User {
    world: World,
    client: Client,
}

/// The results of reading a whole tree, with the directories and files found.
type ViewedTree = (Vec<Outcome>, Vec<Ino>, Vec<Ino>);

impl User {
    fn new() -> User {
        User::at_version(crate::MACHINE_VERSION)
    }

    fn at_version(version: u32) -> User {
        let mut world = World::at_version(version);
        User { client: world.open(DELEGABLE), world }
    }

    fn change(&mut self, op: Op) {
        self.world.call_with(&mut self.client, op, b"data").expect("succeeds");
    }

    fn file(&mut self, name: &str, len: u32) -> Ino {
        let ino = self.world.mkfile(&mut self.client, ROOT, name);
        self.change(write(ino, 0, len, 4));
        ino
    }

    /// Sends changes in one request.
    fn batch(&mut self, first: Op, rest: Vec<(Time, Op)>) {
        let then = rest.into_iter().map(|(time, op)| BatchedChange { time, op, payload_bytes: 0 }).collect();
        let request = Request { local: true, then, ..Request::bare(Acked::default(), self.world.now(), first) };
        self.client.number += 1;
        self.world.effects(&self.world.sealed_request(&self.client, self.client.number, &request, &[]));
    }

    fn history(&mut self, request: HistoryRequest) -> Result<HistoryResponse, Refusal> {
        let effects = self.world.send_extended(&mut self.client, Extension::CARRIER, Extension::History(request));
        reply_of(&effects, &self.client).expect("answered").result?;
        let response = effects.iter().find_map(|effect| match effect {
            Effect::Answer { payload, .. } => Response::decode(payload),
            _ => None,
        });
        let Some(Response::History(response)) = response else { panic!("no response in {effects:?}") };
        Ok(response)
    }

    fn mark(&mut self, when: When) -> Mark {
        let Ok(HistoryResponse::Mark(mark)) = self.history(HistoryRequest::Resolve(when)) else { panic!("no mark") };
        mark
    }

    fn manage(&mut self, request: HistoryRequest) -> HistoryUsage {
        let Ok(HistoryResponse::Usage(usage)) = self.history(request) else { panic!("no usage") };
        usage
    }

    fn versions(&mut self, file: &str) -> Vec<Version> {
        self.mark(When::Now);
        let page = self.history(HistoryRequest::Versions { path: vec![name(file)], from: Position::default() });
        let Ok(HistoryResponse::Versions { versions, next: None }) = page else { panic!("{page:?}") };
        versions
    }

    fn view(&mut self, mark: Option<Mark>, view: View) -> Result<Outcome, Refusal> {
        match mark {
            Some(mark) => {
                self.world.call_extended(&mut self.client, Op::View(view), Extension::At { mark, cache: false })
            }
            None => self.world.call(&mut self.client, Op::View(view)),
        }
    }

    fn tree(&mut self, mark: Option<Mark>) -> Result<ViewedTree, Refusal> {
        let (mut shown, mut dirs, mut files, mut pages) = (Vec::new(), vec![ROOT], Vec::new(), vec![(ROOT, None)]);
        while let Some((dir, after)) = pages.pop() {
            let Outcome::Listing(listing) = self.view(mark, View::Readdir { dir, after, limit: 300 })? else {
                panic!("no listing")
            };
            pages.extend(listing.entries.last().filter(|_| !listing.end).map(|last| (dir, Some(last.cursor()))));
            for Attr { ino, kind, .. } in listing.entries.iter().map(|entry| entry.attr.clone()) {
                shown.push(self.view(mark, View::Xattrs { ino })?);
                if kind == FileKind::Dir {
                    dirs.push(ino);
                    pages.push((ino, None));
                } else if kind == FileKind::File {
                    files.push(ino);
                    shown.push(self.view(mark, View::Extents { ino, from: 0, limit: 1000 })?);
                }
            }
            shown.push(Outcome::Listing(listing));
        }
        Ok((shown, dirs, files))
    }

    /// Continues in a session that has no file open.
    fn reopen(&mut self) {
        self.world.send(&mut self.client, Op::Session(SessionOp::Close));
        self.client = self.world.open(self.client.id.0[0] + 1);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]
    #[test]
    fn marks_stay_exact_until_purged_and_snapshots_beyond(steps in prop::collection::vec((op_choices(), 0..24_u8), 50..150)) {
        set_limits(Limits { cut_at_once: 2, ..limits() });
        let mut user = User::new();
        let (mut seen, mut snapshots, mut horizon) = (Vec::new(), Vec::new(), Position::default());
        for (choice, action) in steps {
            let tree = user.tree(None).expect("live");
            let (op, payload) = choice.op(&tree.1, &tree.2);
            match (action, seen.last().map(|(mark, _)| *mark)) {
                (0..=5, _) => seen.push((user.mark(When::Now), tree)),
                (6, _) => user.reopen(),
                (7, _) => drop(user.world.tick(1500)),
                (8 | 9, Some(mark)) => {
                    user.manage(HistoryRequest::CreateSnapshot { name: mark.id.0.to_string(), mark });
                    snapshots.push(mark);
                }
                (10, Some(mark)) => {
                    user.manage(HistoryRequest::Purge { before: Some(mark) });
                    horizon = mark.at;
                }
                _ => {}
            }
            if !matches!(op, Op::Upload(Upload::Accessed { .. })) {
                user.world.send_with(&mut user.client, op, &payload);
            }
        }
        user.world.restart();
        audit(&user.world);
        for (mark, tree) in seen {
            let is_kept = mark.at >= horizon || snapshots.contains(&mark);
            prop_assert_eq!(user.tree(Some(mark)), if is_kept { Ok(tree) } else { Err(Refusal::Stale) });
        }
        for mark in snapshots {
            user.manage(HistoryRequest::DeleteSnapshot { name: mark.id.0.to_string() });
        }
        let usage = user.manage(HistoryRequest::Purge { before: None });
        prop_assert_eq!((usage.bytes, usage.pinned_bytes), (0, 0));
        audit(&user.world);
        user.world.assert_replayable();
    }
}

#[test]
fn a_mark_inside_a_batch_sees_a_file_that_the_batch_removes() {
    let mut user = User::new();
    let ino = user.file("file", 7);
    user.reopen();
    user.batch(chmod(ino, 0o600), vec![(Time::from_millis(user.world.append_ms + 2000), unlink(ROOT, "file"))]);
    let last = user.versions("file").pop().expect("one version").last;
    assert_eq!(last.at.effect(), 1);
    let Ok(Outcome::Extents { attr, extents, .. }) = user.view(Some(last), View::Extents { ino, from: 0, limit: 9 })
    else {
        panic!("not readable")
    };
    assert_eq!((attr.mode, attr.nlink, extents.len()), (0o600, 1, 1));
}

#[test]
fn a_large_directory_is_paged_and_purged_over_several_ticks() {
    let mut user = User::new();
    for number in 0..2100 {
        user.file(&number.to_string(), 1);
    }
    let (mark, tree) = (user.mark(When::Now), user.tree(None));
    user.reopen();
    (0..1500).for_each(|number| user.change(unlink(ROOT, &number.to_string())));
    user.change(rename((ROOT, "2000"), (ROOT, "moved")));
    assert!(user.tree(Some(mark)) == tree);
    let (mut deleted, mut pages) = (0, vec![None]);
    while let Some(after) = pages.pop() {
        let Ok(HistoryResponse::Deleted { entries, next }) = user.history(HistoryRequest::Deleted { dir: ROOT, after })
        else {
            panic!("no page")
        };
        deleted += entries.len();
        pages.extend(next.map(Some));
    }
    assert_eq!(deleted, 1500);
    assert!(user.manage(HistoryRequest::Purge { before: None }).is_freeing);
    user.world.restart();
    user.world.tick(500);
    assert_eq!(user.manage(HistoryRequest::Usage).bytes, 0);
    audit(&user.world);
}

#[test]
fn rapid_saves_coalesce_beyond_the_budget() {
    let mut user = User::new();
    for size in 1..=100 {
        user.file("temporary", size);
        user.change(rename((ROOT, "temporary"), (ROOT, "file")));
    }
    let sizes: Vec<u64> = user.versions("file").iter().map(|version| version.attr.size).collect();
    assert_eq!(sizes, (1..20).chain([100]).collect::<Vec<u64>>());
}

#[test]
fn a_wrong_client_clock_cannot_backdate_a_change() {
    let mut user = User::new();
    let ino = user.file("file", 1);
    let before = Time::from_millis(user.world.append_ms + 5000);
    user.world.pass_ms(20_000);
    user.world.call_at(&mut user.client, Time::default(), truncate(ino, 9), &[]).expect("succeeds");
    let mark = user.mark(When::Time(before));
    assert_eq!(entry(user.view(Some(mark), View::Getattr { ino })).size, 1);
}

#[test]
fn in_version_2_retention_and_quota_expire_marks_but_not_snapshots() {
    let mut user = User::at_version(2);
    let ino = user.file("file", 5000);
    let quota = Quota { bytes: Some(10_000), inodes: None };
    user.world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision: user.world.last_position() });
    let (kept, tree) = (user.mark(When::Now), user.tree(None));
    user.manage(HistoryRequest::CreateSnapshot { name: "kept".into(), mark: kept });
    user.change(chmod(ino, 0o600));
    let over_quota = user.mark(When::Now);
    user.change(truncate(ino, 0));
    assert_eq!(user.tree(Some(over_quota)), Err(Refusal::Stale));

    let mark = user.mark(When::Now);
    assert_eq!(user.history(HistoryRequest::CreateSnapshot { name: "more".into(), mark }), Err(Refusal::QuotaExceeded));
    user.change(chmod(ino, 0o640));
    user.manage(HistoryRequest::SetRetention { retention_ms: 3000 });
    assert!(user.tree(Some(mark)).is_ok());
    user.world.pass_ms(4000);
    assert_eq!(user.tree(Some(mark)), Err(Refusal::Stale));
    assert_eq!(user.tree(Some(kept)), tree);
    audit(&user.world);
}

#[test]
fn files_deleted_before_the_upgrade_are_offered_only_if_complete() {
    let mut user = User::at_version(1);
    let (whole, partial) = (user.file("whole", 7), user.file("partial", 7));
    user.reopen();
    user.change(unlink(ROOT, "whole"));
    user.change(unlink(ROOT, "partial"));
    let extent = crate::rows::extent_key(partial, 7);
    user.world.kv.rows.retain(|key, _| crate::history::original_key(key) != Some(&extent[..]));
    user.world.upgrade();
    assert_eq!(user.versions("partial"), []);
    let mark = user.versions("whole").pop().expect("one version").last;
    assert_eq!(mark.id, MarkId::LEGACY);
    assert!(user.view(Some(mark), View::Extents { ino: whole, from: 0, limit: 9 }).is_ok());
    assert_eq!(user.view(Some(mark), View::Extents { ino: partial, from: 0, limit: 9 }), Err(Refusal::Stale));
    assert_eq!(user.tree(Some(mark)), Err(Refusal::Stale));
}

#[test]
fn a_watcher_of_history_is_told_of_snapshots_and_purges_but_not_of_writes() {
    let mut user = User::new();
    let mut watcher = user.world.open(2);
    let mark = user.mark(When::Now);
    let snapshot = HistoryRequest::CreateSnapshot { name: "s".into(), mark };
    user.world.send_extended(&mut watcher, Extension::CARRIER, Extension::History(HistoryRequest::Watch));
    assert_eq!(notifications(&user.world.send(&mut user.client, create(ROOT, "f", FileKind::File)), &watcher), []);

    for change in [snapshot, HistoryRequest::Purge { before: None }] {
        user.world.send_extended(&mut watcher, Extension::CARRIER, Extension::History(HistoryRequest::Watch));
        let effects = user.world.send_extended(&mut user.client, Extension::CARRIER, Extension::History(change));
        let [(number, Notification::Invalidate(leases))] = &notifications(&effects, &watcher)[..] else {
            panic!("one push: {effects:?}")
        };
        assert_eq!(leases, &[Lease::history(NAMESPACE)]);
        assert!(reply_of(&effects, &user.client).is_none(), "the change returns once the watcher has confirmed");
        let effects = user.world.send(&mut watcher, Op::Session(SessionOp::Confirm { pushes: vec![*number] }));
        assert!(reply_of(&effects, &user.client).is_some());
    }
}
