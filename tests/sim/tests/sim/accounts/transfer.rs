//! Transfers between users whose homes are in different partitions.

use super::*;
use proto::message::Quota;

#[test]
fn an_interrupted_transfer_finishes_when_repeated() {
    Script::run_with_users(async |script| {
        let [one, other, member] = &users(script).await;
        let number = share(one, "a", &[(member, Role::Writer)]).await;
        let fs = open_share(member, number, None).await.unwrap();
        let (mut from, mut to) = (one, other);
        for delay_ms in [0, 2, 5, 10, 20, 40] {
            let _ = timeout(
                Duration::from_millis(delay_ms),
                from.account().transfer_share(number, &to.account().own_key()),
            )
            .await;
            if delay_ms >= 10 {
                script.fault(&FaultKind::ServerCrash { for_ms: 0 });
                script.recover().await;
            }
            from.account().transfer_share(number, &to.account().own_key()).await.unwrap();
            assert_eq!(from.account().shares().await.unwrap()[0].role, Some(Role::Writer));
            assert_eq!(to.account().shares().await.unwrap()[0].members.len(), 2);
            write_file(&fs, &delay_ms.to_string(), b"text").await.unwrap();
            (from, to) = (to, from);
        }
        assert_eq!(read_file(&open_share(from, number, None).await.unwrap(), "0").await.unwrap(), "text");
    });
}

#[test]
fn the_new_owner_manages_the_share_and_its_path_stays_reserved() {
    Script::run_with_users(async |script| {
        let [old, new, member] = &users(script).await;
        let number = share(old, "a", &[(member, Role::Writer)]).await;
        assert_eq!(
            refusal(member.account().transfer_share(number, &new.account().own_key()).await),
            Some(AccountRefusal::NotOwner)
        );
        old.account().transfer_share(number, &new.account().own_key()).await.unwrap();
        assert_eq!(refusal(old.account().delete_share(number).await), Some(AccountRefusal::NotOwner));
        assert_eq!(refusal(new.account().delete_share(number).await), Some(AccountRefusal::NotEmpty));

        let info = new.account().revoke_share(number, &old.account().own_key().name).await.unwrap();
        let content = new.account().share_keys(&info).unwrap().seal_content(b"text").unwrap();
        for (user, can_read) in [(member, true), (old, false)] {
            let keys = user.account().share_keys(&user.account().shares().await.unwrap()[0]).unwrap();
            assert_eq!(keys.open_content(&content.key, &content.hash, &content.sealed).is_ok(), can_read);
        }
        assert_eq!(refusal(old.account().create_share(&info.name, old.root()).await), Some(AccountRefusal::NameTaken));
        new.account().revoke_share(number, &member.account().own_key().name).await.unwrap();
        assert!(old.account().shares().await.unwrap().iter().all(|share| share.role.is_none()));
        new.account().delete_share(number).await.unwrap();
        assert_eq!(refusal(old.account().create_share(&info.name, old.root()).await), Some(AccountRefusal::NameTaken));
    });
}

#[test]
fn one_quota_covers_the_shares_of_all_partitions() {
    Script::run_with_users(async |script| {
        let [old, new, _] = &users(script).await;
        let (received, own) = (share(old, "a", &[(new, Role::Reader)]).await, share(new, "a", &[]).await);
        old.account().transfer_share(received, &new.account().own_key()).await.unwrap();
        let (mut admin, name) = (script.admin().await, new.account().own_key().name);
        admin.user_quota(&name, |quota| Quota { bytes: Some(1000), ..quota }).await.unwrap();
        let both = [open_share(old, received, None).await.unwrap(), open_share(new, own, None).await.unwrap()];
        for fs in &both {
            write_file(fs, "fits", &[1; 400]).await.unwrap();
        }
        sleep(Duration::from_secs(2)).await;
        assert_eq!(admin.usage(&name).await.unwrap().1.bytes, 800);
        assert_eq!(admin.usage(&old.account().own_key().name).await.unwrap().1.bytes, 0);
        for fs in &both {
            // The first write is cut short, and the second refused.
            let _ = write_file(fs, "too-large", &[1; 400]).await;
            sleep(Duration::from_secs(2)).await;
            assert_eq!(admin.usage(&name).await.unwrap().1.bytes, 1000);
        }
    });
}
