//! Damages the files of a synced folder. Sync must publish nothing private, delete nothing, and say what to do.

use super::laptop::Laptop;
use super::script::{Answer, Choice, Edit};
use crate::state::State;
use crate::{Pairing, status};
use kfs_support::damage::{self, Damage, assert_explains};
use std::fs;

/// Leaves a withheld file, an unselected one, and an unselected edit. Returns the server's files.
async fn add_secrets(laptop: &mut Laptop) -> String {
    laptop.sh("echo secret | tee team/my.key club/{diary,e}");
    laptop.device.new_choice = Some(Choice::Only(vec!["team".into()]));
    let edit = Edit::Write { path: ".kfsignore".into(), text: String::new(), size: 0, in_place: false };
    let files = laptop.remote.read().await.unwrap().alice;
    laptop.remote.edit(&edit, &files).await.unwrap();
    assert_eq!(laptop.sync().await.paths("skipped"), ["team/my.key".into()]);
    laptop.server().await
}

#[test]
fn a_damaged_state_or_pairing_changes_nothing_on_the_server() {
    for (name, secrets) in [(".kfs/state", 1), (".kfs/pairing", 3)] {
        Laptop::test(async |laptop| {
            let (before, file) = (add_secrets(laptop).await, laptop.device.root.join(name));
            let intact = fs::read(&file).unwrap();
            for damage in Damage::cases(intact.len(), 4) {
                fs::write(&file, damage.applied_to(&intact)).unwrap();
                if let Err(error) = laptop.settle().await {
                    assert_explains(&format!("{error:#}"), &file, "delete");
                    fs::remove_file(&file).unwrap();
                }
                assert!(laptop.sync().await.paths("skipped").contains(&"team/my.key".into()), "{name}: {damage:?}");
                assert_eq!(laptop.server().await, before, "{name}: {damage:?}");
            }
            laptop.sh("echo later >team/new");
            assert_eq!(laptop.sync().await.paths("skipped").len(), secrets);
            assert!(laptop.server().await.contains("new=later"));
            laptop.answer(Answer::AllowUploads).await;
            assert_eq!(laptop.server().await.matches("secret").count(), secrets);
        });
    }
}

#[test]
fn a_damaged_file_is_read_correctly_or_reported() {
    Laptop::test(async |laptop| {
        add_secrets(laptop).await;
        let root = &laptop.device.root;
        let (file, intact) = (root.join(".kfs/pairing"), Pairing::load(root).unwrap());
        damage::for_each(&file, 200, |_| match Pairing::load(root) {
            Ok(pairing) => assert!(pairing == intact),
            Err(error) => assert_explains(&error.to_string(), &file, "--init /Documents --only=team"),
        });

        let file = root.join(".kfs/state");
        let read = || {
            let mut state = State::open(Some(file.clone()))?;
            anyhow::Ok((state.meta(), state.snapshot()?.children(&"team".into())?))
        };
        let intact = read().unwrap();
        damage::for_each(&file, 150, |_| match read() {
            // Without a root, the state counts as lost.
            Ok(found) => assert!(found == intact || found.0.root.is_none()),
            Err(error) => assert_explains(&error.to_string(), &file, "delete it"),
        });

        let file = root.join(".kfs/status.json");
        damage::for_each(&file, 20, |damage| {
            let text = status::read(root).unwrap().unwrap().text(false);
            // A flipped bit can leave a valid report.
            if !matches!(damage, Damage::FlipBit { .. }) {
                assert_explains(&text, &file, "run kfs sync");
            }
        });
    });
}

#[test]
fn a_damaged_ignore_file_uncovers_nothing() {
    Laptop::test(async |laptop| {
        for damage in Damage::cases(6, 5) {
            laptop.sh("echo '*.key' >new; mv new .kfsignore; echo secret >team/my.key");
            assert_eq!(laptop.sync().await.named(), []);
            fs::write(laptop.device.root.join(".kfsignore"), damage.applied_to(b"*.key\n")).unwrap();
            laptop.sync().await;
            assert!(!laptop.server().await.contains("secret"), "{damage:?}");
        }
    });
}

#[test]
fn a_zeroed_ignore_file_pauses_its_directory() {
    Laptop::test(async |laptop| {
        laptop.sh("echo secret >team/my.key; head -c 6 /dev/zero >.kfsignore");
        assert_eq!(laptop.sync().await.paths("errors"), [".kfsignore".into()]);
        assert!(!laptop.server().await.contains("secret"));
    });
}

#[test]
fn an_ignore_file_that_was_emptied_before_the_last_boot_uncovers_nothing() {
    Laptop::test(async |laptop| {
        laptop.sh("echo secret >team/my.key; touch -d 2001-01-01 .kfsignore");
        laptop.sync().await;
        laptop.sh(": >.kfsignore; touch -d 2001-01-02 .kfsignore");
        assert_eq!(laptop.sync().await.paths("skipped"), ["team/my.key".into()]);
    });
}

#[test]
fn an_ignore_file_that_changes_without_a_new_time_is_not_uploaded() {
    Laptop::test(async |laptop| {
        let before = laptop.server().await;
        for text in ["*.kex", r"*.ke\371"] {
            laptop.sh(&format!("echo secret >my.key; cp -p .kfsignore ../old; printf '{text}\n' >.kfsignore; touch -r ../old .kfsignore"));
            assert_eq!(laptop.sync().await.paths("errors"), [".kfsignore".into()]);
            assert_eq!(laptop.server().await, before);
        }
    });
}
