//! Alice has given `team` to Bob. Her sync goes on, but no removal of that directory reaches his files.

use super::files;
use super::laptop::Laptop;
use super::script::{Answer, Edit};

#[test]
fn a_confirmed_deletion_removes_only_the_link() {
    for script in ["rm -r work/team", "rm -r work", "mv work ../outside", "rm -r work/team; echo mine >work/team"] {
        Laptop::test(async |laptop| {
            laptop.sh("mv team work/");
            laptop.sync().await;
            laptop.sh(script);
            // A new file must not bring back an emptied directory, whose other files would then count as deleted.
            edit(laptop, write("work/team/new")).await;
            let before = shared(laptop).await;
            assert_eq!(laptop.sync().await.questions(), ["mass_deletion: work/team"], "{script}");
            assert_eq!(laptop.answer(Answer::AllowDeletes).await.named(), [], "{script}");
            laptop.sh("test ! -d work/team");
            assert!(!laptop.remote.read().await.unwrap().alice.contains_key(&"work/team/f".into()), "{script}");
            assert_eq!(shared(laptop).await, before, "{script}");
        });
    }
}

#[test]
fn an_undone_deletion_brings_the_files_back() {
    Laptop::test(async |laptop| {
        let before = laptop.server().await;
        let listed = laptop.sh("find team | sort; rm -r team");
        assert!(laptop.sync().await.has_hold());
        assert_eq!(laptop.answer(Answer::UndoDeletes).await.named(), []);
        assert_eq!(laptop.sh("find team | sort"), listed);
        assert_eq!(laptop.server().await, before);
    });
}

#[test]
fn a_directory_that_returns_after_the_deletion_is_the_share_again() {
    Laptop::test(async |laptop| {
        laptop.sh("mv team ../outside");
        laptop.sync().await;
        laptop.answer(Answer::AllowDeletes).await;
        let before = shared(laptop).await;
        laptop.sh("mv ../outside team");
        assert_eq!(laptop.sync().await.named(), []);
        assert_eq!(shared(laptop).await, before);
        assert!(laptop.remote.read().await.unwrap().alice.contains_key(&"team/f".into()));
    });
}

#[test]
fn a_running_sync_keeps_its_edit_when_the_link_is_removed() {
    Laptop::test(async |laptop| {
        laptop.settle().await.unwrap();
        laptop.sh("echo mine >team/new");
        edit(laptop, Edit::Remove("team".into())).await;
        laptop.sync().await;
        let shared = laptop.remote.read().await.unwrap().bob;
        assert!(["new", "f", "art/g"].iter().all(|path| shared.contains_key(&(*path).into())));
    });
}

fn write(path: &str) -> Edit {
    Edit::Write { path: path.into(), text: "NEW".into(), size: 20, in_place: false }
}

async fn edit(laptop: &mut Laptop, edit: Edit) {
    let files = laptop.remote.read().await.unwrap().alice;
    laptop.remote.edit(&edit, &files).await.unwrap();
}

/// Bob's files, with their content.
async fn shared(laptop: &mut Laptop) -> String {
    files::describe(&laptop.remote.read().await.unwrap().bob)
}
