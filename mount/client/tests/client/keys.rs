//! Clients refuse the keys that a server has chosen.

use super::*;
use kfs_client::AccountError;
use kfs_cluster::LyingServer;
use proto::NamespaceId;
use proto::keys::{NamespaceKey, PublicKey, ShareSecret};
use proto::login::{DeviceCredential, DeviceSecret};
use proto::message::{HandoverProof, LoginDone, OwnerKeys, Role, ShareHandover, ShareInfo, UserKey};
use std::fs;
use std::sync::LazyLock;

static SERVERS_KEY: LazyLock<NamespaceKey> = LazyLock::new(|| NamespaceKey::generate(1));

type Forgery = fn(&mut ShareInfo, &UserKey);

/// In virtual time, `Client::connect` pins no keys.
async fn connect_pinning(config: ClientConfig) -> Result<Client, ConnectError> {
    let state = config.journal.as_ref().map(|journal| journal.dir.clone());
    Client::connect_with_state(config, state).await
}

struct Fixture {
    cluster: TestCluster,
    server: TestServer,
    double: LyingServer,
}

impl Fixture {
    async fn new(users: &[&str]) -> Fixture {
        let cluster = TestCluster::empty();
        let server = cluster.server().await;
        for name in users {
            cluster.add_user(name).await;
        }
        let double = LyingServer::new(data::Identity::read(&cluster.data(), None).unwrap().cluster_key);
        Fixture { cluster, server, double }
    }

    /// Logs in through the double. Each `machine` has its own state directory.
    async fn login(&self, name: &str, machine: &str, secret: Option<&Secret>) -> Result<Client, ConnectError> {
        let mut config = self.cluster.config(name);
        config.log = self.double.in_front_of(config.log);
        config.journal = Some(JournalConfig::new(self.cluster.dir.path().join(machine), 1 << 20));
        config.secret = secret.cloned().unwrap_or(config.secret);
        connect_pinning(config).await
    }

    async fn assert_refused(&self, machine: &str, secret: Option<&Secret>) {
        let error = self.login("anna", machine, secret).await.err();
        assert!(matches!(error, Some(ConnectError::Keys { .. })), "the login took the server's key: {error:?}");
    }

    /// Anna, Bob, and her share with him.
    async fn team(&self) -> (Client, Client, NamespaceId) {
        let anna = connect_pinning(self.cluster.journaled("anna")).await.unwrap();
        let bob = self.login("bob", "laptop", None).await.unwrap();
        let share = anna.account().create_share(&name("team"), anna.root()).await.unwrap().namespace;
        anna.account().grant_share(share, &bob.account().own_key(), Role::Writer).await.unwrap();
        (anna, bob, share)
    }

    fn known_keys(&self, machine: &str, of: &Client) -> PathBuf {
        self.cluster.dir.path().join(machine).join("known-keys").join(of.account().own_key().fingerprint())
    }

    /// Pins a user's key in the format of `kfs share` 0.1.2.
    fn pin(&self, machine: &str, by: &Client, key: &UserKey) {
        fs::create_dir_all(self.known_keys(machine, by)).unwrap();
        fs::write(self.known_keys(machine, by).join(key.name.as_str()), key.fingerprint() + "\n").unwrap();
    }
}

fn device(name: &str) -> DeviceCredential {
    DeviceCredential { user: "anna".into(), device: name.into(), secret: DeviceSecret::random(), brokers: None }
}

fn add_home_key(done: &mut LoginDone, epoch: u32) {
    let mut key = done.namespace_keys[0].clone();
    let recipient = PublicKey::from_slice(&key.recipient).unwrap();
    (key.key_epoch, key.sealed) = (epoch, NamespaceKey::generate(epoch).seal_to(&recipient, done.namespace).unwrap());
    done.namespace_keys.push(key);
}

fn replace_home_key(done: &mut LoginDone) {
    add_home_key(done, 1);
    done.namespace_keys.remove(0);
}

fn forged_keys(share: &ShareInfo, to: &UserKey) -> OwnerKeys {
    let secret = ShareSecret::derive(&SERVERS_KEY, share.namespace, &share.salt);
    ShareHandover::new(&secret, share, to, None).unwrap().to
}

fn forge_transfer(share: &mut ShareInfo, to: &UserKey) {
    (share.owner_keys, share.transferred_to) = (Some(Box::new(forged_keys(share, to))), Some(to.name.clone()));
    share.encode_owner();
}

fn forge_proof(share: &mut ShareInfo, to: &UserKey, giver: Option<&str>) {
    forge_transfer(share, to);
    let (secret, pair) = (ShareSecret::derive(&SERVERS_KEY, share.namespace, &share.salt), KeyPair::generate());
    let proof = match giver.map(|name| UserKey::new(user(name), share.origin.namespace(), pair.public())) {
        Some(giver) => HandoverProof::by_giver(share, &secret, giver, &pair, to).unwrap(),
        None => HandoverProof::by_administrator(share, &secret, &SERVERS_KEY),
    };
    share.owner_keys.as_mut().unwrap().proof = Some(proof);
}

fn forge_membership(share: &mut ShareInfo, to: &UserKey) {
    (share.role, share.owner_keys, share.members) = (Some(Role::Writer), None, vec![forged_keys(share, to).entry]);
}

fn forge_origin(share: &mut ShareInfo, to: &UserKey) {
    share.origin = Ino::root(NamespaceId(99));
    forge_transfer(share, to);
}

fn forge_creator(share: &mut ShareInfo, to: &UserKey) {
    (share.owner, share.origin) = (user("stranger"), Ino::root(NamespaceId(99)));
    forge_membership(share, to);
}

async fn assert_stays_closed(client: &Client, share: NamespaceId) {
    let error = client.open_share(share, None).await.err();
    assert!(matches!(error, Some(AccountError::Keys(_))), "the share opened with the server's key: {error:?}");
}

async fn role(client: &Client) -> Role {
    client.account().shares().await.unwrap()[0].role.unwrap()
}

#[kfs_macros::simulated_test]
async fn a_new_machine_verifies_the_home_key_with_any_new_credential() {
    let (fixture, phone) = (Fixture::new(&["anna"]).await, device("phone"));
    let anna = fixture.login("anna", "laptop", None).await.unwrap();
    fixture.double.alter_logins(|done| add_home_key(done, 2));
    fixture.assert_refused("new", None).await;
    fixture.double.alter_logins(|done| {
        replace_home_key(done);
        // Poses as an older credential.
        done.wrapped_private_key[0] ^= 1;
    });
    fixture.assert_refused("new", None).await;
    fixture.double.alter_logins(replace_home_key);
    fixture.assert_refused("new", None).await;

    anna.account().add_device(&phone).await.unwrap();
    fixture.assert_refused("new", Some(&Secret::Device(phone))).await;
    anna.account().change_password(PASSWORD).await.unwrap();
    fixture.assert_refused("new", None).await;
    let value = anna.keys().seal_value(ValuePurpose::Xattr, b"text");
    anna.close().await;
    fixture.cluster.set_password("anna").await;
    fixture.assert_refused("new", None).await;

    fixture.double.alter_logins(|_| ());
    let anna = fixture.login("anna", "laptop", None).await.unwrap();
    assert_eq!(anna.keys().open_value(ValuePurpose::Xattr, &value).unwrap(), b"text");
    fixture.server.stop().await.unwrap();
}

#[kfs_macros::simulated_test]
async fn an_older_credential_pins_the_home_key_at_its_first_login() {
    let (fixture, phone) = (Fixture::new(&["anna"]).await, device("phone"));
    let (mut admin, dir) = (fixture.cluster.admin().await, fixture.cluster.dir.path());
    let recovery = KeyPair::read_recovery(&dir.join("recovery.key")).unwrap();
    let pair = admin.user_passwd(&user("anna"), PASSWORD.as_bytes(), &recovery).await.unwrap();
    // The file has only the private key, as a credential of 0.1.2 does.
    pair.write_recovery(&dir.join("pair")).unwrap();
    admin.device_add(&user("anna"), &phone, &KeyPair::read_recovery(&dir.join("pair")).unwrap()).await.unwrap();
    let phone = Secret::Device(phone);

    let anna = fixture.login("anna", "phone", Some(&phone)).await.unwrap();
    fixture.login("anna", "laptop", None).await.unwrap();
    fixture.double.alter_logins(replace_home_key);
    fixture.assert_refused("phone", Some(&phone)).await;
    fixture.assert_refused("laptop", Some(&phone)).await;
    assert!(anna.sibling().await.is_err());
    fixture.double.alter_logins(|_| ());
    fixture.login("anna", "phone", Some(&phone)).await.unwrap();
    fixture.login("anna", "pair/unwritable", Some(&phone)).await.unwrap();

    fs::write(fixture.known_keys("phone", &anna).join(".home"), "").unwrap();
    let error = fixture.login("anna", "phone", Some(&phone)).await.err().unwrap().to_string();
    assert!(error.contains(".home") && error.contains("damaged"), "{error}");
    fixture.server.stop().await.unwrap();
}

#[kfs_macros::simulated_test]
async fn a_creator_uses_only_the_derived_secret() {
    let fixture = Fixture::new(&["anna"]).await;
    let anna = fixture.login("anna", "laptop", None).await.unwrap();
    let share = anna.account().create_share(&name("team"), anna.root()).await.unwrap().namespace;
    anna.open_share(share, None).await.unwrap().close().await;
    for forge in [forge_transfer, forge_membership, forge_origin] {
        let key = anna.account().own_key();
        fixture.double.alter_shares(move |share| forge(share, &key));
        let new = fixture.login("anna", "new", None).await.unwrap();
        assert_eq!(new.account().shares().await.unwrap().len(), 1);
        assert_stays_closed(&new, share).await;
        assert!(new.account().rekey_share(share, 2).await.is_err());
    }
    let key = anna.account().own_key();
    fixture.double.alter_shares(move |share| forge_creator(share, &key));
    assert_stays_closed(&anna, share).await;
    assert!(anna.account().create_share(&name("second"), anna.root()).await.is_err());
    fixture.server.stop().await.unwrap();
}

#[kfs_macros::simulated_test]
async fn a_received_secret_needs_the_pinned_givers_proof_and_then_stays_pinned() {
    let fixture = Fixture::new(&["anna", "bob"]).await;
    let (anna, bob, share) = fixture.team().await;
    fixture.pin("laptop", &bob, &anna.account().own_key());
    assert_eq!(role(&bob).await, Role::Writer);
    anna.account().transfer_share(share, &bob.account().own_key()).await.unwrap();

    let keep_proof: Forgery = |share, to| {
        let secret = forged_keys(share, to).secret;
        share.owner_keys.as_mut().unwrap().secret = secret;
    };
    let as_giver: Forgery = |share, to| forge_proof(share, to, Some("anna"));
    let as_stranger: Forgery = |share, to| forge_proof(share, to, Some("stranger"));
    let as_administrator: Forgery = |share, to| forge_proof(share, to, None);
    for forge in [keep_proof, as_administrator] {
        let key = bob.account().own_key();
        fixture.double.alter_shares(move |share| forge(share, &key));
        assert_stays_closed(&bob, share).await;
        assert!(bob.account().rekey_share(share, 2).await.is_err());
    }
    for forge in [forge_transfer, as_giver, as_stranger] {
        let key = bob.account().own_key();
        fixture.double.alter_shares(move |share| forge(share, &key));
        assert_eq!(role(&bob).await, Role::Writer, "took the server's secret");
        assert!(bob.account().rekey_share(share, 2).await.is_err());
    }
    fixture.double.alter_shares(|_| ());
    assert_eq!(role(&bob).await, Role::Owner);
    bob.account().rekey_share(share, 2).await.unwrap();
    anna.open_share(share, None).await.unwrap().close().await;

    let bob = fixture.login("bob", "laptop", None).await.unwrap();
    for forge in [forge_transfer, forge_membership, as_stranger] {
        let key = bob.account().own_key();
        fixture.double.alter_shares(move |share| forge(share, &key));
        assert_stays_closed(&bob, share).await;
    }
    fixture.server.stop().await.unwrap();
}

#[kfs_macros::simulated_test]
async fn a_transfer_from_before_the_upgrade_is_pinned_by_the_first_listing() {
    let fixture = Fixture::new(&["anna", "bob"]).await;
    let (anna, bob, share) = fixture.team().await;
    fixture.pin("laptop", &bob, &anna.account().own_key());
    anna.account().transfer_share(share, &bob.account().own_key()).await.unwrap();
    fixture.double.alter_shares(|share| share.owner_keys.as_mut().unwrap().proof = None);
    assert_eq!(role(&bob).await, Role::Owner);
    bob.account().rekey_share(share, 2).await.unwrap();

    let key = bob.account().own_key();
    fixture.double.alter_shares(move |share| forge_transfer(share, &key));
    assert_stays_closed(&bob, share).await;
    fixture.server.stop().await.unwrap();
}

#[kfs_macros::simulated_test]
async fn a_member_keeps_the_key_of_the_first_opening() {
    let fixture = Fixture::new(&["anna", "bob"]).await;
    let (anna, bob, share) = fixture.team().await;
    fs::write(fixture.cluster.dir.path().join("file"), "").unwrap();
    let stateless = fixture.login("bob", "file/unwritable", None).await.unwrap();
    for generation in 2..4 {
        for client in [&bob, &stateless] {
            client.open_share(share, None).await.unwrap().close().await;
        }
        anna.account().rekey_share(share, generation).await.unwrap();
    }

    let restarted = fixture.login("bob", "laptop", None).await.unwrap();
    let as_stranger: Forgery = |share, to| forge_proof(share, to, Some("stranger"));
    for forge in [forge_membership, forge_transfer, as_stranger] {
        let key = bob.account().own_key();
        fixture.double.alter_shares(move |share| forge(share, &key));
        for client in [&bob, &stateless, &restarted] {
            assert_stays_closed(client, share).await;
        }
    }
    fixture.server.stop().await.unwrap();
}

#[kfs_macros::simulated_test]
async fn an_owners_role_without_keys_does_not_skip_the_pin() {
    let fixture = Fixture::new(&["anna", "bob"]).await;
    let (anna, bob, share) = fixture.team().await;
    anna.account().transfer_share(share, &bob.account().own_key()).await.unwrap();
    assert_eq!(role(&bob).await, Role::Owner);

    fixture.double.alter_shares(|share| (share.role, share.owner_keys) = (Some(Role::Owner), None));
    for machine in ["laptop", "new"] {
        let bob = fixture.login("bob", machine, None).await.unwrap();
        assert_stays_closed(&bob, share).await;
        assert!(bob.account().rekey_share(share, 2).await.is_err());
    }
    fixture.server.stop().await.unwrap();
}

#[kfs_macros::simulated_test]
async fn a_share_with_a_false_proof_stays_closed() {
    let fixture = Fixture::new(&["anna", "bob"]).await;
    let (_anna, bob, share) = fixture.team().await;
    let key = bob.account().own_key();
    fixture.double.alter_shares(move |share| forge_proof(share, &key, None));
    assert_stays_closed(&bob, share).await;
    fixture.double.alter_shares(|_| ());
    bob.open_share(share, None).await.unwrap().close().await;
    fixture.server.stop().await.unwrap();
}

/// The server presents Anna's share `team` under the name `secret`.
async fn swap_shares(fixture: &Fixture, team: &ShareInfo) -> Client {
    let (namespace, salt) = (team.namespace, team.salt);
    fixture.double.alter_shares(move |it| (it.namespace, it.salt, it.name) = (namespace, salt, name("secret")));
    fixture.login("anna", "laptop", None).await.unwrap()
}

#[kfs_macros::simulated_test]
async fn an_own_share_does_not_take_the_key_of_another() {
    let fixture = Fixture::new(&["anna", "bob"]).await;
    let (anna, bob) = (fixture.login("anna", "laptop", None).await.unwrap(), fixture.login("bob", "pc", None).await);
    let team = anna.account().create_share(&name("team"), anna.root()).await.unwrap();
    anna.account().create_share(&name("secret"), anna.root()).await.unwrap();
    let anna = swap_shares(&fixture, &team).await;
    assert_stays_closed(&anna, team.namespace).await;
    let granted = anna.account().grant_share(team.namespace, &bob.unwrap().account().own_key(), Role::Reader).await;
    assert!(matches!(granted, Err(AccountError::Keys(_))), "{granted:?}");
    fixture.server.stop().await.unwrap();
}

#[kfs_macros::simulated_test]
async fn a_new_share_does_not_take_the_key_of_another() {
    let fixture = Fixture::new(&["anna"]).await;
    let anna = fixture.login("anna", "laptop", None).await.unwrap();
    let team = anna.account().create_share(&name("team"), anna.root()).await.unwrap();
    let created = swap_shares(&fixture, &team).await.account().create_share(&name("secret"), anna.root()).await;
    assert!(matches!(created, Err(AccountError::Keys(_))), "{created:?}");
    fixture.server.stop().await.unwrap();
}

#[kfs_macros::simulated_test]
async fn a_pinned_member_needs_no_proof_to_become_the_owner() {
    let fixture = Fixture::new(&["anna", "bob"]).await;
    let (anna, bob, share) = fixture.team().await;
    fixture.pin("laptop", &bob, &anna.account().own_key());
    assert_eq!(role(&bob).await, Role::Writer);
    bob.open_share(share, None).await.unwrap().close().await;
    anna.account().transfer_share(share, &bob.account().own_key()).await.unwrap();
    fixture.double.alter_shares(|share| share.owner_keys.as_mut().unwrap().proof = None);
    assert_eq!(role(&bob).await, Role::Owner);
    fixture.server.stop().await.unwrap();
}

#[kfs_macros::simulated_test]
async fn pins_survive_password_resets_and_stay_with_their_user() {
    let fixture = Fixture::new(&["anna", "bob", "carl"]).await;
    let (anna, bob, share) = fixture.team().await;
    fixture.pin("laptop", &bob, &anna.account().own_key());
    bob.open_share(share, None).await.unwrap().close().await;
    bob.close().await;
    let pin_of_anna = |client: &Client| {
        let pins = kfs_client::KnownKeys::new(&fixture.cluster.dir.path().join("laptop"), &client.account().own_key());
        pins.read(kfs_client::Subject::User(&user("anna"))).unwrap()
    };
    for _ in 0..2 {
        fixture.cluster.set_password("bob").await;
        let bob = fixture.login("bob", "laptop", None).await.unwrap();
        let key = bob.account().own_key();
        anna.account().grant_share(share, &key, Role::Writer).await.unwrap();
        fixture.double.alter_shares(move |share| forge_membership(share, &key));
        assert_stays_closed(&bob, share).await;
        fixture.double.alter_shares(|_| ());
        bob.open_share(share, None).await.unwrap().close().await;
        assert_eq!(pin_of_anna(&bob), Some(anna.account().own_key().fingerprint()));
        bob.close().await;
    }
    assert_eq!(pin_of_anna(&fixture.login("carl", "laptop", None).await.unwrap()), None);
    fixture.server.stop().await.unwrap();
}
