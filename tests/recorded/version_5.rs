//! Today's programs use what 19c583a5 added to the stored formats. `resume.sh` has the steps.

use crate::team::unpack;
use harness::recorded::{PASSWORD, Team, checkpoint};
use proto::keys::{KeyPair, NamespaceKey};
use proto::login::{AsOf, ClientLogin, CredentialId, DeviceCredential, Known, server_start};
use proto::message::UserName;
use server::storage::data::Identity;
use std::fs;

/// Without its signature, the smaller edited file takes 150,000 bytes. A delta and its login take under 30,000.
const MAX_DELTA_BYTES: usize = 100_000;

#[tokio::test(flavor = "multi_thread")]
async fn pins_proofs_deltas_and_a_publishers_cursor_are_used() {
    let team = unpack(5);
    let server = team.resume().await.unwrap();
    team.verify_histories().await.unwrap();
    for step in ["pins", "proofs", "publisher", "deltas"] {
        team.run(step).unwrap();
    }
    assert_sends_delta(&team, "put_delta").await;
    server.stop().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(unprivileged, ignore = "needs root to mount a disk image")]
async fn rules_moves_and_signatures_of_sync_and_an_unfinished_put_are_used() {
    let team = unpack(5);
    let server = team.resume().await.unwrap();
    for step in ["on_disk remembered_rules", "on_disk remembered_moves", "on_disk unfinished_move"] {
        team.run(step).unwrap();
    }
    assert_sends_delta(&team, "on_disk sync_delta").await;
    server.stop().unwrap();
}

async fn assert_sends_delta(team: &Team, step: &str) {
    let bytes = team.uploaded_by(step).await.unwrap();
    assert!(bytes < MAX_DELTA_BYTES, "{step} has uploaded {bytes} bytes");
}

/// The logins of the other tests show that the commitments accept the real home key.
#[test]
fn a_password_and_a_device_accept_no_other_home_key() {
    let team = unpack(5);
    let data = team.cluster.data();
    let cluster = Identity::read(&data, None).unwrap().cluster_key;
    let (_, mut rows, _) = checkpoint(&data, 0).unwrap();
    let anna = kfs_machine::user(&mut rows, &UserName::new("anna").unwrap()).unwrap();
    let login = fs::read_dir(team.cluster.dir().join("devices/anna/config/kfs/logins")).unwrap().next().unwrap();
    let device = DeviceCredential::read(&login.unwrap().path().join("credential")).unwrap();

    for (id, secret) in [(CredentialId::Password, PASSWORD.as_bytes()), (device.id(), device.secret.as_password())] {
        let stored = anna.credential(&id).unwrap();
        let (client, request) = ClientLogin::start(secret).unwrap();
        let known = Known { record: &stored.record, version: 0 };
        let challenge = server_start(&cluster, "anna", &id, Some(known), &request, AsOf::default()).unwrap();
        let export_key = client.finish(secret, &challenge.ke2, "anna", &id).unwrap().export_key;
        let pair = KeyPair::unwrap(&stored.wrapped_private_key, &export_key, "anna", &id).unwrap();
        assert!(pair.bind_to(&NamespaceKey::generate(1)).is_err(), "{id:?} has no commitment");
    }
}
