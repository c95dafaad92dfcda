//! The retention that shares inherit from their owner's home.

use super::*;

const DAY_MS: u64 = 86_400_000;

fn set(world: &mut World, client: &mut Client, days: u64, with_shares: bool) {
    let retention_ms = days * DAY_MS;
    let request = match with_shares {
        true => HistoryRequest::SetRetentionWithShares { retention_ms },
        false => HistoryRequest::SetRetention { retention_ms },
    };
    world.response_to(client, Extension::History(request));
}

fn days_in_share(world: &mut World) -> u64 {
    world.machine.share_usage(&mut world.kv, SHARE).expect("exists").retention_ms / DAY_MS
}

#[test]
fn a_share_follows_the_home_until_it_has_its_own_retention() {
    let Fixture { mut world, mut home, .. } = Fixture::new();
    for (days, with_shares, expected) in [(365, false, 365), (7, false, 365), (7, true, 7), (14, false, 14)] {
        set(&mut world, &mut home, days, with_shares);
        assert_eq!(days_in_share(&mut world), expected, "{days} {with_shares}");
    }
    let mut inside = world.enter(9, User::Owner, Some(Role::Owner)).expect("opens");
    set(&mut world, &mut inside, 3, false);
    set(&mut world, &mut home, 90, true);
    assert_eq!(days_in_share(&mut world), 3);
}

#[test]
fn the_upgrade_shortens_no_retention() {
    let default_days = crate::limits::limits().history_ms / DAY_MS;
    for (home_days, expected) in [(1, default_days), (365, 365)] {
        let mut world = World::at_version(8);
        let mut home = world.enter(1, User::Owner, None).expect("opens");
        world.account(&mut home, AccountRequest::CreateShare { name: name("share"), origin: ROOT }).expect("creates");
        set(&mut world, &mut home, home_days, false);
        assert_eq!(days_in_share(&mut world), default_days);
        world.upgrade();
        assert_eq!(days_in_share(&mut world), expected);
    }
}
