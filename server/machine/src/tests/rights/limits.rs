//! The limit of a share.

use super::*;
use crate::{HistoryLimit, PolicyChange};

/// The bytes that [`World::populate`] stores in each namespace: 4 of content and 47 of attributes.
const USED: u32 = 51;
const LIMIT: u32 = 1000;

fn set_quota(world: &mut World, bytes: Option<u64>, inodes: Option<u64>) {
    let (quota, decision) = (Quota { bytes, inodes }, world.last_position());
    world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision });
}

/// A limited share, and a writer who has opened it since.
fn limited(quota_bytes: Option<u64>) -> (Fixture, Client) {
    let mut fixture = Fixture::new();
    set_quota(&mut fixture.world, quota_bytes, None);
    fixture.world.amend(&mut fixture.home, ShareChange::Limit(Some(LIMIT.into()))).expect("limits");
    let writer = fixture.world.enter(9, User::Writer, Some(Role::Writer)).expect("opens");
    (fixture, writer)
}

fn reserved(world: &mut World, client: &mut Client, need: u64, extra: u64) -> u64 {
    match world.call(client, Op::Session(SessionOp::Reserve { of: Resource::Bytes, keep: 0, need, extra, part: false }))
    {
        Ok(Outcome::Reserved { amount, .. }) => amount,
        other => panic!("{other:?}"),
    }
}

fn total_and_used(world: &mut World, client: &mut Client) -> (u64, u64) {
    match world.call(client, Op::View(View::Statfs)) {
        Ok(Outcome::Statfs { bytes_total, bytes_used, .. }) => (bytes_total, bytes_used),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_full_share_refuses_every_addition_but_not_deletions_or_the_owners_files() {
    for quota_bytes in [None, Some(10_000)] {
        let (Fixture { mut world, mut home, shared, private, .. }, mut writer) = limited(quota_bytes);
        let Tree { root, file: ino, mark, chunk, .. } = shared;
        // Neither may lift the limit.
        set_quota(&mut world, quota_bytes, None);
        world.restart();
        world.call_with(&mut writer, write(ino, 4, LIMIT - USED, 1), b"x").expect("fits");
        assert_eq!(total_and_used(&mut world, &mut writer), (LIMIT.into(), LIMIT.into()));
        assert_eq!(reserved(&mut world, &mut writer, 1, 1000), 0);
        let pieces = vec![Piece { offset: 5000, ..piece(chunk) }];
        let uploads = [
            Upload::Write { ino, at: WriteAt::Offsets, pieces: pieces.clone(), reserved: false },
            Upload::Write { ino, at: WriteAt::Offsets, pieces, reserved: true },
            Upload::Clone { from: Range { ino, offset: 0, len: 4 }, to: ino, to_offset: 5000 },
            set_xattr(root),
        ];
        let mut cases = plain(Role::Writer, uploads.map(Op::Upload));
        let extension = Some(Extension::Restore { mark, ino });
        cases.push(Case { needs: Role::Writer, op: create(root, "new", FileKind::File), extension });
        for case in cases {
            assert_eq!(world.refusal_of(&mut writer, &case), Some(Refusal::QuotaExceeded), "{case:?}");
        }
        world.call_with(&mut home, write(private.file, 4, 5000, 1), b"x").expect("the owner still saves");
        world.call(&mut writer, truncate(ino, 0)).expect("deletes");
        world.call_with(&mut writer, write(ino, 0, 900, 1), b"x").expect("fits again");
        world.amend(&mut home, ShareChange::Limit(None)).expect("lifts the limit");
        world.call_with(&mut writer, write(ino, 900, 2000, 1), b"x").expect("has no limit");
        world.assert_consistent();
    }
}

#[test]
fn a_limited_share_still_counts_against_the_quota() {
    let (Fixture { mut world, shared, .. }, mut writer) = limited(Some(500));
    let free = 500 - 2 * USED;
    assert_eq!(total_and_used(&mut world, &mut writer), ((USED + free).into(), USED.into()));
    assert_eq!(reserved(&mut world, &mut writer, 900, 0), u64::from(free));
    assert_eq!(world.call_with(&mut writer, write(shared.file, 4, 900, 1), b"x"), Err(Refusal::QuotaExceeded));
}

#[test]
fn reservations_exceed_a_limit_by_a_quarter_at_most() {
    for quota_bytes in [None, Some(1 << 40)] {
        let (Fixture { mut world, mut home, shared, .. }, mut writer) = limited(quota_bytes);
        assert_eq!(reserved(&mut world, &mut home, 0, 1 << 20), 1 << 20, "this allowance must not block the share");
        let mut mounts =
            Vec::from_iter((10..20).map(|id| world.enter(id, User::Writer, Some(Role::Writer)).expect("opens")));
        let allowances: u64 = mounts.iter_mut().map(|mount| reserved(&mut world, mount, 0, u64::MAX)).sum();
        assert!((100..=250).contains(&allowances), "{allowances}");
        // A new decision without a quota must not drop these reservations.
        set_quota(&mut world, quota_bytes, None);
        assert_eq!(reserved(&mut world, &mut writer, 900, 0), 0, "the mounts may still answer");
        world.tick(1000);
        assert_eq!(reserved(&mut world, &mut writer, 900, 0), 900);
        let unreserved = u64::from(LIMIT + 250 - USED) - 900 - allowances;
        let too_much = write(shared.file, 4, unreserved as u32 + 1, 1);
        assert_eq!(world.call_with(&mut writer, too_much, b"x"), Err(Refusal::QuotaExceeded));
        world.assert_consistent();
    }
}

#[test]
fn filling_a_share_recalls_its_allowances_and_not_the_owners() {
    let (Fixture { mut world, mut home, shared, .. }, mut writer) = limited(Some(10_000));
    let mut mount = world.enter(10, User::Writer, Some(Role::Writer)).expect("opens");
    assert_eq!([&mut mount, &mut home].map(|client| reserved(&mut world, client, 0, 100)), [100, 100]);
    let effects = world.send_with(&mut writer, write(shared.file, 4, LIMIT - USED, 1), b"x");
    let recall = Notification::GiveBack(Resource::Bytes);
    let is_recalled = |client| notifications(&effects, client).iter().any(|(_, what)| *what == recall);
    assert_eq!([&mount, &home].map(is_recalled), [true, false]);
}

#[test]
fn a_session_that_has_not_heard_of_the_limit_keeps_its_buffered_writes() {
    let Fixture { mut world, mut home, shared, .. } = Fixture::new();
    let writer = &mut world.enter(9, User::Writer, Some(Role::Writer)).expect("opens");
    world.amend(&mut home, ShareChange::Limit(Some(LIMIT.into()))).expect("limits");
    world.call_with(writer, write(shared.file, 4, 2 * LIMIT, 1), b"x").expect("was acknowledged earlier");
    assert_eq!(reserved(&mut world, writer, 1, 0), 0);
    assert_eq!(world.call_with(writer, write(shared.file, 5000, 1, 1), b"x"), Err(Refusal::QuotaExceeded));
}

#[test]
fn a_limited_share_leaves_half_of_the_inodes_to_its_owner() {
    let Fixture { mut world, mut home, shared, private, .. } = Fixture::new();
    set_quota(&mut world, None, Some(20));
    world.amend(&mut home, ShareChange::Limit(Some(LIMIT.into()))).expect("limits");
    let writer = &mut world.enter(9, User::Writer, Some(Role::Writer)).expect("opens");
    let mut fits = |number: &u32| world.call(writer, create(shared.root, &number.to_string(), FileKind::File)).is_ok();
    assert_eq!((0..20).filter(&mut fits).count(), 6, "the share had four inodes");
    let owner = &mut world.enter(10, User::Owner, None).expect("opens");
    world.mkfile(owner, private.root, "new");
}

#[test]
fn protected_history_stops_a_limited_share_before_its_owner() {
    let (Fixture { mut world, shared, private, .. }, mut writer) = limited(Some(100_000));
    let change = PolicyChange { limit: Some(HistoryLimit::Bytes(5000)), protect_ms: Some(24 * 3_600_000) };
    let user = User::Owner.key().name;
    world.apply_account_record(&AccountRecord::HistoryPolicy { replies_partition: 0, user, home: NAMESPACE, change });
    let refusal = (0..40).find_map(|_| {
        world.pass_ms(1000);
        world.call_with(&mut writer, write(shared.file, 0, 900, 1), b"x").err()
    });
    assert_eq!(refusal, Some(Refusal::QuotaExceeded));
    let owner = &mut world.enter(10, User::Owner, None).expect("opens");
    world.call_with(owner, write(private.file, 0, 900, 1), b"x").expect("the owner still saves");
}
