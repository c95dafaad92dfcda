//! The administrator's commands disclose no key to a server that lies.

use super::users::UserSpec;
use super::*;
use crate::ServerConfig;
use crate::storage::data;
use crate::testing::{CheckedDir, TestServer};
use bytes::Bytes;
use kfs_machine::{AccountRecord, ShareRequest, ShareResponse, ShareResult, ShareSummary, TransferKeys};
use proto::frame::Header;
use proto::keys::{KeyPair, NamespaceKey};
use proto::log::Layout;
use proto::log::altered::Altered;
use proto::log::memory::MemoryLog;
use proto::message::{SealedNamespaceKey, ShareHandover, ShareInfo, UserInfo, UserKey, UserName};
use proto::seal::{Head, seal};
use proto::{Name, NamespaceId};
use std::sync::Mutex;

const PASSWORD: &[u8] = b"unstretched test password";
const SHARE: NamespaceId = NamespaceId::FIRST_SHARE;

/// The server's claims, and the requests that it has received.
#[derive(Default)]
struct Lies {
    /// Replaces the home in each reply about a user.
    home: Option<(NamespaceId, Vec<SealedNamespaceKey>)>,
    /// The next reply about a share's keys.
    keys: Option<TransferKeys>,
    transfers: Vec<ShareHandover>,
    requests: Vec<Frame>,
}

struct Fixture {
    admin: Admin,
    recovery: KeyPair,
    lies: Arc<Mutex<Lies>>,
    _server: TestServer,
    dir: Arc<CheckedDir>,
}

impl Fixture {
    async fn new() -> Fixture {
        let (dir, log, lies) = (CheckedDir::create(), MemoryLog::new(), Arc::default());
        let (data, key) = (dir.path().join("data"), dir.path().join("recovery.key"));
        let identity = data::init_with_layout(&data, &key, Layout::Small).unwrap();
        let server = TestServer::start(ServerConfig::embedded(&data), Arc::new(log.clone())).unwrap();
        server.ready().await.unwrap();
        let log = lying_log(log, &identity.cluster_key, &lies);
        let mut admin = Admin::connect(&identity, Epoch(1), log, Duration::from_secs(20)).await.unwrap();
        admin.keep_fingerprints_beside(&key);
        for name in ["ann", "bob", "eve"] {
            admin.user_add(&[spec(name)]).await.unwrap();
        }
        Fixture { admin, recovery: KeyPair::read_recovery(&key).unwrap(), lies, _server: server, dir }
    }

    async fn stored(&mut self, name: &str) -> (UserInfo, Vec<SealedNamespaceKey>) {
        let reply = self.admin.query("read", message::Admin::User { user: user(name) }).await.unwrap();
        let AdminOutcome::User { info, namespace_keys, .. } = reply else { panic!("{reply:?}") };
        (info, namespace_keys)
    }

    async fn key_of(&mut self, name: &str) -> UserKey {
        let (info, keys) = self.stored(name).await;
        let own = keys.iter().find(|key| key.recipient != self.recovery.public().as_bytes()).unwrap();
        UserKey::new(info.name, info.namespace, PublicKey::from_slice(&own.recipient).unwrap())
    }

    /// The true keys for a transfer of `/Shared/ann/team` from `owner` to Bob.
    async fn keys(&mut self, owner: &str) -> TransferKeys {
        let mut share = ShareInfo::new(SHARE, user("ann"), Name::new(b"team").unwrap(), [1; 32]);
        share.transferred_to = Some(user(owner));
        let (creator, creator_keys) = self.stored("ann").await;
        let (owner, to) = (Some(self.key_of(owner).await), self.key_of("bob").await);
        TransferKeys { share, creator_home: creator.namespace, creator_keys, owner, to }
    }

    async fn reset(&mut self, name: &str) -> Result<KeyPair, AdminError> {
        self.admin.user_passwd(&user(name), PASSWORD, &self.recovery).await
    }

    /// Resets Bob's password. Returns the transfers that the server has received.
    async fn renew(&mut self, lie: impl FnOnce(&mut TransferKeys)) -> Vec<ShareHandover> {
        let pair = self.reset("bob").await.unwrap();
        let mut keys = self.keys("bob").await;
        let true_keys = self.keys("bob").await;
        self.lies.lock().unwrap().keys = Some(true_keys);
        let listed = self.admin.share_fingerprint(&summary("bob"), &self.recovery).await.unwrap();
        lie(&mut keys);
        self.lies.lock().unwrap().keys = Some(keys);
        let _ = self.admin.renew_share(&summary("bob"), &listed, &pair, &self.recovery).await;
        std::mem::take(&mut self.lies.lock().unwrap().transfers)
    }

    /// Transfers Eve's share to Bob. Returns the transfers that the server has received.
    async fn transfer(&mut self, confirmed: &[String], lie: impl FnOnce(&mut TransferKeys)) -> Vec<ShareHandover> {
        let mut keys = self.keys("eve").await;
        lie(&mut keys);
        self.lies.lock().unwrap().keys = Some(keys);
        let _ = self.admin.transfer_share(&summary("eve"), &user("bob"), &self.recovery, confirmed).await;
        std::mem::take(&mut self.lies.lock().unwrap().transfers)
    }
}

fn user(name: &str) -> UserName {
    UserName::new(name).unwrap()
}

fn spec(name: &str) -> UserSpec {
    UserSpec { name: user(name), uid: 1, gid: 1, password: PASSWORD.to_vec().into(), device: None }
}

fn summary(owner: &str) -> ShareSummary {
    ShareSummary {
        namespace: SHARE,
        path: b"/Shared/ann/team".to_vec(),
        owner: user(owner),
        is_owner_removed: false,
        is_transferred: true,
        is_committed: true,
        members: Vec::new(),
        used: Default::default(),
    }
}

fn servers_key(name: &str) -> UserKey {
    UserKey::new(user(name), NamespaceId(99), KeyPair::generate().public())
}

/// Alters a real server's replies to the administrator.
fn lying_log(log: MemoryLog, cluster: &ClusterKey, lies: &Arc<Mutex<Lies>>) -> Arc<dyn Log> {
    let (sent, lies, cluster) = (lies.clone(), lies.clone(), cluster.clone());
    let log = Altered::new(Arc::new(log)).appends(move |log, topic, partition, value| {
        sent.lock().unwrap().requests.push(Frame::parse(value.clone()).unwrap());
        log.append(topic, partition, value)
    });
    Arc::new(log.reads(move |log, starts| {
        let (mut consumer, lies, cluster) = (log.read_from(starts)?, lies.clone(), cluster.clone());
        let (sender, records) = tokio::sync::mpsc::channel(Consumer::QUEUE_RECORDS);
        tokio::spawn(async move {
            while let Some(Ok(mut record)) = consumer.next().await {
                let altered = lies.lock().unwrap().alter(&cluster, record.partition, record.value.clone());
                record.value = altered.unwrap_or(record.value);
                let _ = sender.send(Ok(record)).await;
            }
        });
        Ok(Consumer::queue(records))
    }))
}

impl Lies {
    fn alter(&mut self, cluster: &ClusterKey, partition: u32, reply: Bytes) -> Option<Bytes> {
        let reply = Frame::parse(reply).ok()?;
        let &Header { kind, namespace, epoch, sender, number, .. } = reply.header();
        let request = self.requests.iter().find(|request| request.header().number == number)?;
        let up = Context { direction: Direction::ServerToLog, topic: Topic::Requests, partition: 0, answers: None };
        let down =
            Context { direction: Direction::ToClient, topic: Topic::Replies, partition, answers: Some(request.hash()) };
        let (head, key) = (Head { kind, namespace, epoch, sender, number }, cluster.admin_key());
        let request = open(&cluster.server_key(epoch), request, &up).map(|opened| opened.body);
        let response = match request {
            Ok(AccountRecord::AdminShares { request: ShareRequest::Transfer(transfer), .. }) => {
                self.transfers.push(*transfer);
                ShareResponse::Done
            }
            Ok(AccountRecord::AdminShares { .. }) => ShareResponse::Keys(Box::new(self.keys.take()?)),
            _ => {
                let mut reply: AdminReply = open(&key, &reply, &down).ok()?.body;
                let Ok(AdminOutcome::User { info, namespace_keys, .. }) = &mut reply.result else { return None };
                (info.namespace, *namespace_keys) = self.home.clone()?;
                return Some(seal(&key, &head, &down, &reply, &[]).unwrap().record);
            }
        };
        Some(seal(&key, &head, &down, &ShareResult::Ok(response), &[]).unwrap().record)
    }
}

#[kfs_macros::simulated_test]
async fn a_reset_encrypts_a_share_only_to_the_new_key() {
    let mut fixture = Fixture::new().await;
    assert_eq!(fixture.renew(|_| ()).await.len(), 1);
    let sent = fixture.renew(|keys| keys.to.public_key = KeyPair::generate().public()).await;
    assert_eq!(sent, []);
}

#[kfs_macros::simulated_test]
async fn a_reset_encrypts_nothing_to_a_previous_owner() {
    let sent = Fixture::new().await.renew(|keys| keys.owner = Some(servers_key("eve"))).await;
    assert_eq!(Vec::from_iter(sent.iter().flat_map(|transfer| &transfer.previous)).len(), 0);
}

#[kfs_macros::simulated_test]
async fn a_reset_renews_only_the_listed_share() {
    let mut fixture = Fixture::new().await;
    assert_eq!(fixture.renew(|keys| keys.share.namespace.0 += 1).await, []);
    assert_eq!(fixture.renew(|keys| keys.share.name = Name::new(b"other").unwrap()).await, []);
    assert_eq!(fixture.renew(|keys| keys.share.salt = [2; 32]).await, []);
}

#[kfs_macros::simulated_test]
async fn a_share_is_derived_only_from_its_creators_home_key() {
    let mut fixture = Fixture::new().await;
    let (eve, copies) = fixture.stored("eve").await;
    assert_eq!(fixture.renew(|keys| (keys.creator_home, keys.creator_keys) = (eve.namespace, copies)).await, []);
}

#[kfs_macros::simulated_test]
async fn a_reset_gives_nobody_another_users_home_key() {
    let mut fixture = Fixture::new().await;
    let (ann, copies) = fixture.stored("ann").await;
    let before = fixture.key_of("eve").await;
    fixture.lies.lock().unwrap().home = Some((ann.namespace, copies));
    let result = fixture.reset("eve").await;
    assert!(matches!(result, Err(AdminError::Keys { .. })), "{result:?}");
    fixture.lies.lock().unwrap().home = None;
    assert_eq!(fixture.key_of("eve").await, before);
}

#[kfs_macros::simulated_test]
async fn a_reset_refuses_a_home_key_that_the_server_has_made() {
    let mut fixture = Fixture::new().await;
    let (home, recovery) = (fixture.key_of("ann").await.home, fixture.recovery.public());
    let sealed = NamespaceKey::generate(1).seal_to(&recovery, home).unwrap();
    let copy = SealedNamespaceKey { key_epoch: 1, recipient: recovery.as_bytes().to_vec(), sealed };
    fixture.lies.lock().unwrap().home = Some((home, vec![copy]));
    let result = fixture.reset("ann").await;
    assert!(matches!(result, Err(AdminError::Keys { .. })), "{result:?}");
}

#[kfs_macros::simulated_test]
async fn a_transfer_encrypts_only_to_the_users_keys() {
    let mut fixture = Fixture::new().await;
    assert_eq!(fixture.transfer(&[], |_| ()).await.len(), 1);
    assert_eq!(fixture.transfer(&[], |keys| keys.to = servers_key("bob")).await, []);
    assert_eq!(fixture.transfer(&[], |keys| keys.owner = Some(servers_key("eve"))).await, []);
    assert_eq!(fixture.transfer(&[], |keys| keys.owner = Some(servers_key("stranger"))).await, []);
}

#[kfs_macros::simulated_test]
async fn a_confirmed_transfer_trusts_no_key_on_first_use() {
    let mut fixture = Fixture::new().await;
    let both = [fixture.key_of("bob").await.fingerprint().to_uppercase(), fixture.key_of("eve").await.fingerprint()];
    assert_eq!(fixture.transfer(&both[1..], |_| ()).await, []);
    assert_eq!(fixture.transfer(&both[..1], |_| ()).await.len(), 1);

    std::fs::remove_file(fixture.dir.path().join("recovery.fingerprints")).unwrap();
    assert_eq!(fixture.transfer(&both[..1], |keys| keys.to = servers_key("bob")).await, []);
    assert_eq!(fixture.transfer(&both[..1], |_| ()).await, []);
    assert_eq!(fixture.transfer(&both, |_| ()).await.len(), 1);
}

#[kfs_macros::simulated_test]
async fn an_earlier_user_is_recorded_at_first_use_and_a_namesake_replaces_the_record() {
    let mut fixture = Fixture::new().await;
    let file = fixture.dir.path().join("recovery.fingerprints");
    std::fs::write(&file, "\u{feff}# edited\r\n\r\n# by hand").unwrap();
    fixture.reset("ann").await.unwrap();
    let (first, copies) = fixture.stored("ann").await;
    fixture.lies.lock().unwrap().home = Some((first.namespace, copies.clone()));
    assert!(fixture.reset("eve").await.unwrap_err().to_string().contains("the home key of ann"));

    fixture.lies.lock().unwrap().home = None;
    fixture.admin.user_remove(&user("ann")).await.unwrap();
    fixture.admin.user_add(&[spec("ann")]).await.unwrap();
    fixture.reset("ann").await.unwrap();
    let of_first = |keys: &mut TransferKeys| (keys.creator_home, keys.creator_keys) = (first.namespace, copies.clone());
    assert_eq!(fixture.transfer(&[], of_first).await.len(), 1);

    // A restore would bring the first user back.
    fixture.lies.lock().unwrap().home = Some((first.namespace, copies));
    let error = fixture.reset("ann").await.unwrap_err().to_string();
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("{text}damaged")).unwrap();
    assert!(fixture.reset("bob").await.unwrap_err().to_string().contains("correct or delete it"));
    std::fs::write(&file, text + error.split('`').nth(1).unwrap()).unwrap();
    fixture.admin.home_key("read", &user("ann"), &fixture.recovery).await.unwrap();
}
