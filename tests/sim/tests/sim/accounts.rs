//! Credentials and shares through the client library, with several users.

mod transfer;

use crate::side_by_side;
use kfs_client::{AccountError, CallError, Client, ClientConfig, ConnectError, Secret};
use kfs_sim::{FaultKind, Lost, Script, open_share, read_file, run_sharing, write_file};
use proto::frame::Frame;
use proto::log::{Appended, Consumer, Log, LogError, Start, Topic};
use proto::login::{DeviceCredential, DeviceSecret};
use proto::message::{AccountRefusal, Role, ShareInfo, UserName};
use proto::{Name, NamespaceId};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

async fn connect(config: ClientConfig) -> Client {
    Client::connect(config).await.expect("logs in")
}

async fn users(script: &Script) -> [Client; 3] {
    [connect(script.device(0, 0)).await, connect(script.device(1, 0)).await, connect(script.device(2, 0)).await]
}

async fn share(owner: &Client, name: &str, members: &[(&Client, Role)]) -> NamespaceId {
    let share =
        owner.account().create_share(&Name::new(name.as_bytes()).unwrap(), owner.root()).await.unwrap().namespace;
    for (member, role) in members {
        let key = owner.account().user_key(&member.account().own_key().name).await.unwrap();
        owner.account().grant_share(share, &key, *role).await.unwrap();
    }
    share
}

fn refusal<T>(result: Result<T, AccountError>) -> Option<AccountRefusal> {
    result.err().map(|error| error.refusal().unwrap_or_else(|| panic!("{error}")))
}

async fn is_shut_out(client: &Client) -> bool {
    matches!(client.account().devices().await, Err(AccountError::Request(CallError::ShutOut)))
}

#[test]
fn random_grants_and_revocations_hold() {
    let seeds = std::env::var("KFS_TEST_SHARING_SEEDS").map_or(12, |count| count.parse().expect("a number of seeds"));
    side_by_side(seeds, |seed| {
        let report = run_sharing(seed, seed == 0);
        assert_eq!(report.violation, None, "see `cargo sim --sharing --seed {seed}`");
        if seed == 0 {
            assert!(report.counts.operations > 40, "{:?}", report.counts);
            assert!(report.fingerprint.1 > 0, "only a traced run has a fingerprint");
            assert_eq!(run_sharing(seed, true).fingerprint, report.fingerprint);
        }
    });
}

#[test]
fn only_members_list_open_and_download_a_share() {
    Script::run_with_users(async |script| {
        let [owner, member, stranger] = &users(script).await;
        let (other, number) = (share(owner, "other", &[]).await, share(owner, "a", &[(member, Role::Reader)]).await);
        let upload = async |client: Client| {
            let content = client.keys().seal_content(b"secret").unwrap();
            let chunk = client.content().upload_chunk(&content, &client.patience()).await.unwrap();
            client.close().await;
            chunk
        };
        let shared = upload(owner.open_share(number, None).await.unwrap()).await;
        let private = upload(owner.sibling().await.unwrap()).await;
        let reader = &member.open_share(number, None).await.unwrap();
        let other = &owner.open_share(other, None).await.unwrap();
        for (client, allowed) in [(reader, Some(shared)), (owner, Some(private)), (other, None), (member, None)] {
            for chunk in [shared, private] {
                let result = client.content().download(&chunk, Some(0), &client.patience()).await;
                assert_eq!(result.is_ok(), allowed == Some(chunk), "{:?}: {result:?}", client.namespace());
            }
        }
        assert!(stranger.content().download(&shared, Some(0), &stranger.patience()).await.is_err());
        assert_eq!(stranger.account().shares().await.unwrap(), []);
        for (client, expected) in [(member, AccountRefusal::NotOwner), (stranger, AccountRefusal::NoSuchShare)] {
            assert_eq!(
                refusal(client.account().grant_share(number, &stranger.account().own_key(), Role::Writer).await),
                Some(expected)
            );
        }
        assert_eq!(
            refusal(owner.account().user_key(&UserName::new("nobody").unwrap()).await),
            Some(AccountRefusal::NoSuchUser)
        );

        let old = reader.keys().seal_content(b"unsent").unwrap();
        let info = owner.account().revoke_share(number, &member.account().own_key().name).await.unwrap();
        let new = owner.account().share_keys(&info).unwrap().seal_content(b"new").unwrap();
        assert!(reader.content().download(&shared, Some(0), &reader.patience()).await.is_err());
        for client in [member, stranger] {
            assert_eq!(refusal(client.open_share(number, None).await), Some(AccountRefusal::NoSuchShare));
        }
        owner.account().delete_share(number).await.unwrap();
        assert_eq!(refusal(owner.open_share(number, None).await), Some(AccountRefusal::NoSuchShare));
        let keys = member.account().share_keys(&member.account().shares().await.unwrap()[0]).unwrap();
        assert!(keys.unwrap(&old.hash, &old.key).is_ok() && keys.unwrap(&new.hash, &new.key).is_err());
    });
}

#[test]
fn a_member_leaves_and_a_rekey_reaches_only_those_who_stay() {
    Script::run_with_users(async |script| {
        let [owner, leaver, stayer] = &users(script).await;
        let number = share(owner, "a", &[(leaver, Role::Writer), (stayer, Role::Reader)]).await;
        assert_eq!(refusal(owner.account().leave_share(number).await), Some(AccountRefusal::Invalid));
        let other = share(owner, "other", &[]).await;
        assert_eq!(refusal(leaver.account().leave_share(other).await), Some(AccountRefusal::NoSuchShare));
        for _repeated in 0..2 {
            leaver.account().leave_share(number).await.unwrap();
        }
        assert_eq!(refusal(leaver.open_share(number, None).await), Some(AccountRefusal::NoSuchShare));

        // As written after two rotations that a server restore has undone.
        let mut undone = owner.account().rekey_share(number, 1).await.unwrap();
        undone.key_epoch = 3;
        let content = owner.account().share_keys(&undone).unwrap().seal_content(b"newer").unwrap();
        let read = async |client: &Client| {
            client
                .account()
                .share_keys(&client.account().shares().await.unwrap()[0])
                .unwrap()
                .unwrap(&content.hash, &content.key)
                .map(drop)
        };
        assert!(read(stayer).await.unwrap_err().to_string().contains("kfs rekey FOLDER --epoch 3"));
        assert_eq!(refusal(stayer.account().rekey_share(number, 3).await), Some(AccountRefusal::NotOwner));
        owner.account().rekey_share(number, 3).await.unwrap();
        assert!(read(stayer).await.is_ok() && read(leaver).await.is_err());
    });
}

/// Counts the consumers of `replies` that a client starts, and can drop announcements.
struct Consumers {
    log: Arc<dyn Log>,
    count: AtomicUsize,
    drops: Arc<AtomicBool>,
}

impl Log for Consumers {
    fn append(&self, topic: Topic, partition: u32, value: bytes::Bytes) -> Appended {
        self.log.append(topic, partition, value)
    }

    fn read_from(&self, starts: &[(Topic, u32, Start)]) -> Result<Consumer, LogError> {
        self.count.fetch_add(usize::from(starts[0].0 == Topic::Replies), Ordering::Relaxed);
        let (mut tail, drops) = (self.log.read_from(starts)?, self.drops.clone());
        let (sender, records) = tokio::sync::mpsc::channel(16);
        tokio::spawn(async move {
            while let Some(Ok(record)) = tail.next().await {
                let number = Frame::parse(record.value.clone()).map_or(0, |frame| frame.header().number);
                if number != ShareInfo::ANNOUNCEMENT.0.0 || !drops.load(Ordering::Relaxed) {
                    let _ = sender.send(Ok(record)).await;
                }
            }
        });
        Ok(Consumer::queue(records))
    }

    fn bounds(&self, topic: Topic, partition: u32) -> Result<(u64, u64), LogError> {
        self.log.bounds(topic, partition)
    }

    fn trim(&self, topic: Topic, partition: u32, before: u64) -> Result<(), LogError> {
        self.log.trim(topic, partition, before)
    }
}

#[test]
fn a_member_follows_new_shares_and_keys_without_a_new_consumer_or_session() {
    Script::run_with_users(async |script| {
        let [owner, _, leaving] = &users(script).await;
        let log = Arc::new(Consumers { log: script.device(1, 0).log, count: 0.into(), drops: Arc::default() });
        let member = &connect(ClientConfig { log: log.clone(), ..script.device(1, 0) }).await;
        let (mut changes, consumers) = (member.account().share_changes(), log.count.load(Ordering::Relaxed));
        let number = share(owner, "a", &[(member, Role::Reader), (leaving, Role::Writer)]).await;
        timeout(Duration::from_secs(2), changes.changed()).await.expect("announced").unwrap();
        let fs = open_share(member, number, None).await.unwrap();
        let session = fs.client().requests().session();

        log.drops.store(true, Ordering::Relaxed);
        assert_eq!(owner.account().revoke_share(number, &leaving.account().own_key().name).await.unwrap().key_epoch, 2);
        write_file(&open_share(owner, number, None).await.unwrap(), "new", &[7; 100_000]).await.unwrap();
        assert_eq!(read_file(&fs, "new").await.unwrap(), vec![7; 100_000]);
        assert_eq!(fs.client().requests().session(), session);
        log.drops.store(false, Ordering::Relaxed);

        owner.account().revoke_share(number, &member.account().own_key().name).await.unwrap();
        assert!(is_shut_out(fs.client()).await);
        owner.account().grant_share(number, &member.account().own_key(), Role::Writer).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        write_file(&fs, "again", b"x").await.unwrap();
        assert_eq!(log.count.load(Ordering::Relaxed), consumers);
    });
}

#[test]
fn long_share_lists_arrive_whole() {
    Script::run_with_users(async |script| {
        let owner = connect(script.device(0, 0)).await;
        let create = |(number, owner): (u32, Client)| async move { share(&owner, &number.to_string(), &[]).await };
        (0..600).zip(std::iter::repeat(owner.clone())).map(create).collect::<JoinSet<_>>().join_all().await;
        assert_eq!(owner.account().shares().await.unwrap().len(), 600);
    });
}

#[test]
fn shares_and_revocations_survive_a_new_epoch() {
    Script::run_with_users(async |script| {
        let [owner, member, former] = &users(script).await;
        let number = share(owner, "a", &[(member, Role::Writer), (former, Role::Reader)]).await;
        let fs = open_share(member, number, None).await.unwrap();
        write_file(&fs, "before", b"kept").await.unwrap();
        owner.account().revoke_share(number, &former.account().own_key().name).await.unwrap();
        member.account().revoke_device("spare").await.unwrap();
        script.fault(&FaultKind::ServerCrash { for_ms: 0 });
        script.lose(Lost::All);
        script.recover().await;
        sleep(Duration::from_secs(90)).await;
        write_file(&fs, "after", b"new").await.unwrap();
        assert_eq!(read_file(&open_share(owner, number, None).await.unwrap(), "before").await.unwrap(), "kept");
        assert_eq!(refusal(former.open_share(number, None).await), Some(AccountRefusal::NoSuchShare));
        assert!(matches!(Client::connect(script.device(1, 1)).await, Err(ConnectError::WrongLogin { .. })));
    });
}

#[test]
fn removing_a_user_ends_the_users_memberships_and_keeps_the_shares() {
    Script::run_with_users(async |script| {
        let [removed, other, _] = &users(script).await;
        let owned = other.open_share(share(removed, "a", &[(other, Role::Writer)]).await, None).await.unwrap();
        let joined = removed.open_share(share(other, "b", &[(removed, Role::Writer)]).await, None).await.unwrap();
        script.admin().await.user_remove(&removed.account().own_key().name).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert!(!is_shut_out(&owned).await && is_shut_out(&joined).await);
        let mut shares = other.account().shares().await.unwrap();
        shares.sort_by_key(|share| share.role);
        assert_eq!(
            (shares[0].role, shares[1].role, shares[1].members.len()),
            (Some(Role::Writer), Some(Role::Owner), 0)
        );
    });
}

#[test]
fn a_device_needs_the_password_and_can_reuse_a_revoked_name() {
    Script::run_with_users(async |script| {
        let (old, admin) = (connect(script.device(0, 1)).await, connect(script.password(0, None)).await);
        let new = DeviceCredential {
            user: "anna".into(),
            device: "spare".into(),
            secret: DeviceSecret::random(),
            brokers: None,
        };
        assert_eq!(refusal(old.account().add_device(&new).await), Some(AccountRefusal::PasswordRequired));
        assert_eq!(refusal(old.account().change_password("stolen").await), Some(AccountRefusal::PasswordRequired));
        assert_eq!(refusal(admin.account().add_device(&new).await), Some(AccountRefusal::NameTaken));
        admin.account().revoke_device("spare").await.unwrap();
        admin.account().add_device(&new).await.unwrap();
        let new = connect(ClientConfig { secret: Secret::Device(new), ..script.device(0, 1) }).await;
        assert!(
            new.account()
                .devices()
                .await
                .unwrap()
                .iter()
                .any(|device| device.name == "spare" && device.last_login.is_some())
        );
        assert!(is_shut_out(&old).await);
    });
}

#[test]
fn one_of_two_concurrent_password_changes_wins_and_devices_continue() {
    Script::run_with_users(async |script| {
        let (a, b) = (connect(script.password(0, None)).await, connect(script.password(0, None)).await);
        let device = connect(script.device(0, 0)).await;
        let session = device.requests().session();
        let (a, b) = tokio::join!(a.account().change_password("a"), b.account().change_password("b"));
        assert_ne!(a.is_ok(), b.is_ok(), "{a:?} {b:?}");
        connect(script.password(0, Some(if a.is_ok() { "a" } else { "b" }))).await;
        device.account().devices().await.unwrap();
        assert_eq!(device.requests().session(), session);
    });
}
