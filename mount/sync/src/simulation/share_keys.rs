//! Sync uploads nothing to a share whose key has changed. These devices keep no pins, as after a password reset.

use super::laptop::Laptop;
use super::link::{Gate, Link};
use super::script::User;
use kfs_cluster::LyingServer;
use proto::keys::NamespaceKey;
use proto::message::{Role, ShareInfo};
use server::storage::data::Identity;

#[test]
fn a_share_in_the_folder_pauses_while_its_key_differs() {
    Laptop::test(async |laptop| {
        // The key still derives from Alice's home key.
        let double = lie(laptop, |share| (share.salt, share.role) = ([7; 32], Some(Role::Owner)));
        laptop.sh("echo private >team/new; echo other >new");
        let status = laptop.sync().await;
        assert!(!team_has(laptop, "new").await, "{status}");
        assert!(status.to_string().contains("kfs share --accept /Shared/alice/team"), "{status}");
        assert!(laptop.server().await.contains("new=other"));

        double.alter_shares(|_| ());
        assert_eq!(laptop.sync().await.named(), []);
        assert!(team_has(laptop, "new").await);
    });
}

#[test]
fn a_folder_that_is_paired_with_a_share_stops_if_its_key_differs() {
    Laptop::test(async |laptop| {
        laptop.device = laptop.other_device(User::Bob);
        laptop.sync().await;
        lie(laptop, |share| {
            let entry = &mut share.members[0];
            let key = NamespaceKey::generate(entry.key_epoch).seal_to(&entry.user.public_key, share.namespace);
            (entry.key, share.owner_keys) = (key.unwrap().into(), None);
        });
        laptop.sh("echo private >new");
        let result = laptop.settle().await.map(|status| status.to_string());
        assert!(!team_has(laptop, "new").await, "{result:?}");
        assert!(result.is_err_and(|error| error.to_string().contains("kfs share --accept /Shared/alice/team")));
    });
}

fn lie(laptop: &mut Laptop, alter: fn(&mut ShareInfo)) -> LyingServer {
    let Laptop { device, cluster, .. } = laptop;
    let double = LyingServer::new(Identity::read(&device.root.with_file_name("data"), None).unwrap().cluster_key);
    double.alter_shares(alter);
    device.link = Link::new(double.in_front_of(cluster.log.clone()), Gate::default(), 1);
    double
}

async fn team_has(laptop: &Laptop, name: &str) -> bool {
    let (bob, path) = (laptop.cluster.connect(User::Bob).await.unwrap(), format!("/Shared/alice/team/{name}"));
    bob.enter(path.as_ref()).await.unwrap().find(path.as_ref()).await.unwrap().is_some()
}
