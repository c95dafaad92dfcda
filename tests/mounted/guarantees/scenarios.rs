//! One scenario per guarantee. The commands set the scene and check the result; only the job uses the adapter.

use super::{Cell, Place};
use crate::shared;
use crate::sharing::members::reset_password;

pub type Scenario = fn(&Cell);

pub const SCENARIOS: [(&str, Scenario); 5] = [
    ("Stored", success_means_stored),
    ("Sharing", sharing_never_ends_silently),
    ("Trees", a_bad_entry_does_not_stop_a_tree),
    ("Privacy", private_stays_private),
    ("Losses", losses_need_consent),
];

fn success_means_stored(cell: &Cell) {
    shared().server_command(&["user", "quota", &cell.owner, "--bytes", "3M"]).finish().unwrap();
    cell.sh("mkdir -p src/sub big; touch src/empty; echo text >src/sub/small; head -c 1100K /dev/urandom >src/large");
    let adapter = cell.adapter();
    adapter.store(cell, "src", "work/tree").succeeded();
    let read = if cell.place == Place::Share { "member get -r /Shared/$KFS_USER" } else { "kfs get -r " };
    cell.sh(&format!("{read}/work/tree back; diff -r src back"));

    cell.sh("head -c 4M /dev/urandom >big/file");
    let outcome = adapter.store(cell, "big", "work/big");
    assert!(!outcome.is_ok, "{outcome:?}");
}

/// In a home, the job rebuilds and renames the share's parent.
fn sharing_never_ends_silently(cell: &Cell) {
    let folder = if cell.place == Place::Share { "work" } else { "work/site" };
    cell.sh(&format!(
        "mkdir -p old/{folder} new/{folder}; echo old | tee old/{folder}/{{index,stale}}; echo new >new/{folder}/index
        kfs put -rT old /; kfs share /{folder} $MEMBER"
    ));
    let seen = || cell.sh("member cat \"/Shared/$KFS_USER/*/*\" 2>/dev/null || true");
    let adapter = cell.adapter();
    let outcome = adapter.rebuild(cell, "new/work", "work");
    if !outcome.is_ok {
        assert!(!seen().contains("new"), "a failed job has published its files");
        adapter.finish_rebuild(cell, &outcome, "new/work", "work");
    }
    assert_eq!(seen(), "new\n", "{outcome:?}");

    adapter.rename(cell, "work", "moved").succeeded();
    let moved = folder.replace("work", "moved");
    cell.sh(&format!("kfs put -rT old /; echo later | kfs put - /{moved}/index"));
    assert_eq!(seen(), "later\n", "members see the renamed folder, and not the new directory of its name");
    assert_eq!(cell.sh("kfs shares 2>&1 >/dev/null"), "");
}

/// In a home, the bad entry is a shared folder that the user has received and is locked out of. In a share, it is
/// an unreadable source, or for an interface that uploads no trees, a locked share beside one that opens.
fn a_bad_entry_does_not_stop_a_tree(cell: &Cell) {
    cell.sh("mkdir -p src/{a,z}; echo a >src/a/file; echo z >src/z/file");
    if cell.place == Place::Share {
        cell.sh("echo secret >src/bad; chmod 0 src/bad");
        let adapter = cell.adapter();
        if adapter.transfers_trees() {
            adapter.store(cell, "src", "work/tree").failed_with("bad");
            assert_eq!(cell.sh("kfs cat /work/tree/{a,z}/file"), "a\nz\n");
        } else {
            cell.sh("member mkdir /bad; member share /bad $KFS_USER");
            reset_password(&cell.owner).finish().unwrap();
            cell.sh("member put -r --exclude bad src /good
                member share /good $KFS_USER --fingerprint $(kfs shares --fingerprint)");
            adapter.fetch(cell, &format!("Shared/{}", cell.member), "copy").failed_with("bad");
            assert_eq!(cell.sh("cat copy/good/{a,z}/file"), "a\nz\n");
        }
        return;
    }
    cell.sh("ln -s .kfs-shared/$MEMBER/bad src/bad; kfs put -rT src /work; member mkdir /bad
        member share /bad $KFS_USER; member share /bad --transfer $KFS_USER; kfs share --primary /work/bad");
    reset_password(&cell.owner).arg("--no-shares").finish().unwrap();
    cell.adapter().fetch(cell, "work", "copy").failed_with("bad");
    assert_eq!(cell.sh("cat copy/{a,z}/file"), "a\nz\n");
}

fn private_stays_private(cell: &Cell) {
    cell.sh(
        "mkdir -p src/closed; echo text | tee src/{key,script,closed/file}; chmod 600 src/key; chmod 700 src/closed
        kfs put -r src /work/seed",
    );
    let modes = |tree: &str| cell.sh(&format!("cd {tree}; stat -c %a key script closed | xargs"));
    let remote_modes = |tree: &str| {
        cell.sh(&format!("rm -rf back; kfs get -r /work/{tree} back"));
        modes("back")
    };
    let adapter = cell.adapter();
    adapter.copy_file(cell, "work/seed/key", "work/key").succeeded();
    assert_eq!(cell.sh("kfs get /work/key key; stat -c %a key"), "600\n");
    if adapter.transfers_trees() {
        adapter.fetch(cell, "work/seed", "copy").succeeded();
        adapter.store(cell, "src", "work/tree").succeeded();
        assert_eq!([modes("copy"), remote_modes("tree")], ["600 644 700\n"; 2]);
    }
    if let Some(first) = adapter.mirror(cell, "src", "work/mirror") {
        first.succeeded();
        cell.sh("chmod 400 src/key; chmod 700 src/script");
        adapter.mirror(cell, "src", "work/mirror").unwrap().succeeded();
        assert_eq!(remote_modes("mirror"), "400 700 700\n");
    }
}

fn losses_need_consent(cell: &Cell) {
    cell.sh("mkdir src; touch src/file{1..23}");
    let adapter = cell.adapter();
    let mirror = || adapter.mirror(cell, "src", "work/mirror").expect("an interface with this guarantee mirrors");
    mirror().succeeded();
    cell.sh("rm src/file23");
    let ordinary = mirror();
    assert!(ordinary.is_ok && !ordinary.text.contains("warning"), "{ordinary:?}");
    cell.sh("rm src/*");
    let mass = mirror();
    assert!(mass.text.contains("22 files"), "{mass:?}");
    assert!(!mass.is_ok, "{mass:?}");
    assert_eq!(cell.sh("kfs ls /work/mirror | wc -l"), "22\n");
}
