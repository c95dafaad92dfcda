//! The history limit, thinning, protection and holds of machine version 3.

use super::*;
use crate::{AccountRecord, HistoryLimit, Notice, PolicyChange, ThinningScope};
use proto::message::{ExpiryReason, HistoryPressure, HistoryStatus};

const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 24 * 60 * MINUTE_MS;
const FILE_BYTES: u32 = 100_000;
const QUOTA_BYTES: u64 = 10 * FILE_BYTES as u64;

impl User {
    fn with_quota(bytes: u64) -> User {
        let mut user = User::new();
        user.set_quota(bytes);
        user.reopen();
        user
    }

    fn set_quota(&mut self, bytes: u64) {
        let (quota, decision) = (Quota { bytes: Some(bytes), inodes: None }, self.world.last_position());
        self.world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision });
    }

    fn set_policy(&mut self, limit: Option<HistoryLimit>, protect_ms: Option<u64>) {
        let (user, change) = (self.world.ticket(0).user, PolicyChange { limit, protect_ms });
        self.record(&AccountRecord::HistoryPolicy { replies_partition: 0, user, home: NAMESPACE, change });
    }

    fn record(&mut self, record: &AccountRecord) {
        let record = self.world.sealed_server_body(record);
        self.world.effects(&record);
    }

    fn shrink(&mut self, target_bytes: u64, scope: ThinningScope) {
        self.record(&AccountRecord::ShrinkHistory { home: NAMESPACE, target_bytes, scope });
    }

    /// Advances the broker's clock, which dates marks, and lets the server work for one tick.
    fn wait(&mut self, ms: i64) {
        self.world.append_ms += ms - 500;
        self.world.tick(500);
    }

    fn status(&mut self) -> HistoryStatus {
        self.manage(HistoryRequest::Usage).status.expect("machine version 3")
    }

    /// Overwrites a file `count` times, `every_ms` apart.
    fn churn(&mut self, ino: Ino, count: usize, every_ms: i64) {
        for _ in 0..count {
            self.change(write(ino, 0, FILE_BYTES, 4));
            self.wait(every_ms);
        }
    }

    fn shows(&mut self, mark: Mark) -> bool {
        self.tree(Some(mark)).is_ok()
    }
}

#[test]
fn a_month_of_a_busy_database_leaves_each_daily_version_of_a_document() {
    let mut user = User::with_quota(3 * QUOTA_BYTES);
    user.wait(DAY_MS - user.world.append_ms % DAY_MS);
    let (database, document) = (user.file("db", FILE_BYTES), user.file("document", 1));
    for day in 1..=30 {
        user.change(write(document, 0, day, 4));
        for _ in 0..72 {
            // A commit of SQLite with a rollback journal.
            let journal = user.file("db-journal", 8192);
            user.change(write(database, 0, FILE_BYTES, 4));
            user.change(unlink(ROOT, "db-journal"));
            user.change(Op::Session(SessionOp::Release { inos: vec![journal] }));
            user.wait(20 * MINUTE_MS);
        }
        assert!(user.status().owner_bytes <= 6 * QUOTA_BYTES);
    }
    let sizes: Vec<u64> = user.versions("document").iter().map(|version| version.attr.size).collect();
    assert_eq!(sizes, Vec::from_iter(1..=30));
    let last_day = Time::from_millis(user.world.append_ms - DAY_MS);
    assert!(user.versions("db").iter().filter(|version| version.first.time >= last_day).count() >= 24);
    assert_eq!(user.status().early_expiry.map(|expiry| expiry.reason), Some(ExpiryReason::Limit));
    audit(&user.world);
}

#[test]
fn the_state_before_a_large_deletion_or_overwrite_outlives_later_daily_marks() {
    survives(|number, _| unlink(ROOT, &number.to_string()));
    survives(|_, ino| write(ino, 0, FILE_BYTES, 4));
}

fn survives(damage: impl Fn(usize, Ino) -> Op) {
    let mut user = User::with_quota(QUOTA_BYTES);
    let database = user.file("db", FILE_BYTES);
    user.churn(database, 25, DAY_MS);
    let files = Vec::from_iter((0..9).map(|number| user.file(&number.to_string(), FILE_BYTES)));
    user.reopen();
    let (before, tree) = (user.mark(When::Now), user.tree(None));
    for (number, ino) in files.into_iter().enumerate() {
        user.change(damage(number, ino));
        user.wait(1500);
    }
    user.churn(database, 25, DAY_MS);
    assert_eq!(user.tree(Some(before)), tree);
    assert!(user.status().owner_bytes <= 2 * QUOTA_BYTES);
    audit(&user.world);
}

#[test]
fn shared_content_counts_once_and_only_when_no_file_has_it() {
    let mut user = User::new();
    let ino = user.file("file", FILE_BYTES);
    for cut in 1..=10 {
        user.mark(When::Now);
        user.change(truncate(ino, u64::from(FILE_BYTES - cut)));
    }
    assert!(user.status().owner_bytes < 10_000);
    user.change(truncate(ino, 0));
    assert!((100_000..110_000).contains(&user.status().owner_bytes));
    audit(&user.world);
}

#[test]
fn lowering_a_quota_deletes_no_history() {
    let mut user = User::with_quota(QUOTA_BYTES);
    let ino = user.file("file", FILE_BYTES);
    user.manage(HistoryRequest::SetRetention { retention_ms: 30_000 });
    user.churn(ino, 15, MINUTE_MS);
    user.set_quota(1000);
    user.change(truncate(ino, 0));
    user.world.pass_ms(5000);
    assert_eq!((user.status().early_expiry, user.versions("file").len()), (None, 16));
    user.world.pass_ms(30_000);
    assert_eq!(user.manage(HistoryRequest::Usage).limit_bytes, Some(2000));
}

#[test]
fn a_low_disk_takes_from_the_largest_unprotected_history() {
    let mut user = User::new();
    let ino = user.file("file", FILE_BYTES);
    user.churn(ino, 10, MINUTE_MS);
    let other = NamespaceId(32);
    let client = &mut user.world.open_ticket(&Ticket { namespace: other, ..user.world.ticket(1) }, &[]);
    user.world.mkfile(client, Ino::root(other), "small");
    let largest = |user: &mut User| {
        user.world.machine.largest_history(&mut user.world.kv, ThinningScope::All).map(|(_, home)| home)
    };
    assert_eq!(largest(&mut user), Some(NAMESPACE));

    user.shrink(500_000, ThinningScope::All);
    let is_reported = |notice: &Notice| matches!(notice, Notice::EarlyExpiry { reason: ExpiryReason::LowDisk, .. });
    assert!(user.world.machine.take_notices().iter().any(is_reported));
    assert!((400_000..=500_000).contains(&user.status().owner_bytes));
    user.set_policy(None, Some(DAY_MS as u64));
    assert_eq!(largest(&mut user), Some(other));
}

#[test]
fn a_low_disk_spares_every_state_of_the_last_seven_days() {
    let mut user = User::new();
    let (ino, mut states) = (user.file("file", FILE_BYTES), Vec::new());
    user.file("thesis", FILE_BYTES);
    for _ in 0..20 {
        states.push((user.mark(When::Now), user.tree(None)));
        user.churn(ino, 1, DAY_MS / 2 + MINUTE_MS);
    }
    states.push((user.mark(When::Now), user.tree(None)));
    user.change(unlink(ROOT, "thesis"));
    let can_shrink = |user: &mut User| user.world.machine.largest_history(&mut user.world.kv, ThinningScope::Old);
    assert!(can_shrink(&mut user).is_some());

    user.shrink(0, ThinningScope::Old);
    assert_eq!(can_shrink(&mut user), None);
    // The tree of seven days ago is that after the seventh write.
    for (writes, (mark, tree)) in states.into_iter().enumerate() {
        assert_eq!(user.tree(Some(mark)), if writes < 7 { Err(Refusal::Stale) } else { tree }, "{writes}");
    }
    audit(&user.world);
    user.world.assert_replayable();
}

#[test]
fn churn_on_a_low_disk_thins_recent_versions_but_not_the_largest_deletion() {
    let mut user = User::new();
    let ino = user.file("file", FILE_BYTES);
    user.file("thesis", 5 * FILE_BYTES);
    user.reopen();
    let (before, tree) = (user.mark(When::Now), user.tree(None));
    user.change(unlink(ROOT, "thesis"));
    user.churn(ino, 20, MINUTE_MS);
    user.shrink(0, ThinningScope::Churn);
    assert!(user.status().owner_bytes < 8 * u64::from(FILE_BYTES));
    assert_eq!(user.tree(Some(before)), tree);
    audit(&user.world);
}

#[test]
fn no_request_and_no_flood_erases_protected_history() {
    let mut user = User::with_quota(QUOTA_BYTES);
    user.set_policy(None, Some(7 * DAY_MS as u64));
    let (ino, secret) = (user.file("file", FILE_BYTES), user.file("secret", 1));
    let (mark, tree) = (user.mark(When::Now), user.tree(None));
    user.change(unlink(ROOT, "secret"));
    let before = Some(user.mark(When::Now));
    for request in [
        HistoryRequest::Purge { before: None },
        HistoryRequest::Purge { before },
        HistoryRequest::SetRetention { retention_ms: 1000 },
        HistoryRequest::PurgeInodes { inodes: vec![secret], is_dry_run: false },
    ] {
        assert_eq!(user.history(request), Err(Refusal::NotPermitted));
        assert!(matches!(&user.world.machine.take_notices()[..], [Notice::Audit(line)] if line.contains("refused")));
    }
    user.churn(ino, 100, MINUTE_MS);
    assert_eq!(user.status().pressure, HistoryPressure::HourlyMarks);
    let refusal = (0..30).find_map(|_| {
        user.mark(When::Now);
        user.wait(1000);
        user.world.call_with(&mut user.client, write(ino, 0, FILE_BYTES, 4), b"data").err()
    });
    assert_eq!(refusal, Some(Refusal::QuotaExceeded));
    let Ok(Outcome::Extents { extents, .. }) = user.view(Some(mark), View::Extents { ino, from: 0, limit: 1 }) else {
        panic!("no extents")
    };
    let restored = Piece {
        offset: 0,
        len: FILE_BYTES,
        source: Source::Chunk(extents[0].chunk),
        chunk_from: 0,
        key: wrapped_key(),
    };
    user.change(Op::Upload(Upload::Write { ino, at: WriteAt::Offsets, pieces: vec![restored], reserved: false }));
    user.shrink(0, ThinningScope::All);
    assert_eq!((user.tree(Some(mark)), user.status().early_expiry), (tree, None));

    // This leap may come from a wrong clock, so it counts only after an hour.
    user.wait(365 * DAY_MS);
    assert!(user.shows(mark) && user.status().early_expiry.is_none());
    (0..1800).for_each(|_| drop(user.world.tick(2000)));
    user.client = user.world.open(99);
    assert_eq!(user.status().pressure, HistoryPressure::Normal);
    assert_eq!(user.manage(HistoryRequest::Purge { before: None }).bytes, 0);
}

#[test]
fn a_hold_outlives_the_limit_and_its_session_but_not_a_later_purge() {
    let mut user = User::new();
    let ino = user.file("file", FILE_BYTES);
    let (old, time) = (user.tree(None), Time::from_millis(user.world.append_ms + 1000));
    user.wait(MINUTE_MS);
    user.churn(ino, 3, MINUTE_MS);
    let (source, current) = (user.mark(When::Time(time)), user.tree(None));
    let Ok(HistoryResponse::Mark(undo)) = user.history(HistoryRequest::Hold { source }) else { panic!("refused") };
    user.set_policy(Some(HistoryLimit::Bytes(0)), None);
    user.manage(HistoryRequest::Purge { before: None });
    user.reopen();
    user.churn(ino, 3, MINUTE_MS);
    user.world.restart();
    assert_eq!((user.tree(Some(source)), user.tree(Some(undo))), (old, current));
    assert_eq!((user.mark(When::Time(time)), user.mark(When::Mark(undo.id))), (source, undo));
    assert_eq!(user.history(HistoryRequest::Snapshots), Ok(HistoryResponse::Snapshots(Vec::new())));
    audit(&user.world);

    assert_eq!(user.manage(HistoryRequest::Purge { before: None }).pinned_bytes, 0);
    assert!(!user.shows(source) && !user.shows(undo));
    assert_eq!(user.history(HistoryRequest::Hold { source }), Err(Refusal::Stale));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]
    #[test]
    fn marks_that_survive_thinning_stay_exact_across_the_upgrade(
        steps in prop::collection::vec((op_choices(), 0..16_u8), 80..160)
    ) {
        set_limits(Limits { cut_at_once: 2, ..limits() });
        let mut user = User::at_version(2);
        let (mut seen, mut snapshots) = (Vec::new(), Vec::new());
        for (step, (choice, action)) in steps.into_iter().enumerate() {
            let tree = user.tree(None).expect("live");
            let (op, payload) = choice.op(&tree.1, &tree.2);
            match action {
                _ if step == 30 => user.world.upgrade(),
                0..=6 => seen.push((user.mark(When::Now), tree)),
                7 => user.reopen(),
                8..=10 => user.wait([MINUTE_MS, 60 * MINUTE_MS, DAY_MS][usize::from(action - 8)]),
                11 => {
                    let mark = user.mark(When::Now);
                    user.manage(HistoryRequest::CreateSnapshot { name: mark.id.0.to_string(), mark });
                    snapshots.push(mark);
                    seen.push((mark, tree));
                }
                12 if step > 30 => {
                    let target_bytes = user.status().owner_bytes * 4 / 5;
                    user.shrink(target_bytes, ThinningScope::All);
                    audit(&user.world);
                }
                _ => {}
            }
            if !matches!(op, Op::Upload(Upload::Accessed { .. })) {
                user.world.send_with(&mut user.client, op, &payload);
            }
        }
        for (mark, tree) in seen {
            let is_kept = snapshots.contains(&mark) || user.history(HistoryRequest::Resolve(When::Mark(mark.id))).is_ok();
            prop_assert_eq!(user.tree(Some(mark)), if is_kept { Ok(tree) } else { Err(Refusal::Stale) });
        }
        audit(&user.world);
        user.world.assert_replayable();
    }
}

#[test]
fn a_deletion_does_not_expire_with_a_file_that_was_closed_long_before() {
    let mut user = User::new();
    user.manage(HistoryRequest::SetRetention { retention_ms: 30_000 });
    user.file("open", 1);
    user.file("document", 2);
    user.change(unlink(ROOT, "open"));
    user.mark(When::Now);
    user.reopen();
    user.world.pass_ms(20_000);
    user.change(unlink(ROOT, "document"));
    user.world.pass_ms(20_000);
    assert_eq!(user.versions("document").last().map(|version| version.attr.size), Some(2));
}
