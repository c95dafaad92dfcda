//! Selective and one-way sync.

use super::*;

#[test]
fn changing_the_selection_deletes_nothing_remote() {
    let user = User::add(shared(), "sync-only");
    user.sh("mkdir -p a/{d/one,two}; echo old | tee a/d/{beside,one/edited,one/freed} a/two/file");
    user.pair(&["a"]);
    assert!(user.kfs("sync b /s").run().unwrap().stderr.contains("DIR --init REMOTE"));
    user.fails("sync b --once --init /s --only typo", "check its spelling");
    user.output("sync b --once --init /s --only d/one --bwlimit 2M");
    assert_eq!(user.sh("ls b; ls b/d"), "d\none\n");
    user.output("sync b --once --only two");
    user.sh("rm b/d/one/freed; echo new >a/d/one/edited");
    user.sync(&["a", "b"]);
    let status = user.status("b");
    assert!(status["only"][0] == "two" && status["files"] == 1 && status["bwlimit"] == 2 << 20, "{status}");
    user.output("sync b --once --only .");
    user.assert_equal("a", "b");
}

#[test]
fn a_receive_only_folder_keeps_its_changes_until_they_are_reverted() {
    let user = User::add(shared(), "sync-receive");
    user.sh("mkdir a; echo old | tee a/{edited,deleted,mode}");
    user.pair(&["a"]);
    user.fails("sync a --once --revert", "--receive-only");
    user.output("sync b --once --init /s --receive-only");
    user.sh("mkdir b/d; echo mine | tee b/{edited,d/added}; rm b/deleted; chmod +x b/mode");
    let _syncer = user.keep_syncing("b");
    assert_eq!(user.sh("cat b/{edited,deleted}"), "mine\nold\n");
    assert_eq!(user.status("b")["differences"]["count"], 4);
    user.output("sync b --revert");
    eventually("the revert", || user.tree("a") == user.tree("b") && user.status("b")["state"] == "synced");
    assert_eq!(user.sh("cat b/.kfs/trash/*Z/{edited,d/added}; echo later >b/edited"), "mine\nmine\n");
    eventually("the later edit", || user.status("b")["differences"]["count"] == 1);
}

#[test]
fn a_send_only_folder_never_changes() {
    let user = User::add(shared(), "sync-send");
    user.sh("mkdir a; echo old | tee a/{both,deleted,theirs}");
    user.output("sync a --once --init /s --send-only");
    user.pair(&["b"]);
    user.sh("echo a >a/both; echo b | tee b/{both,theirs}; rm b/deleted; chmod 600 b/both");
    let before = user.tree("a");
    user.sync(&["b", "a", "b"]);
    assert_eq!(user.tree("a"), before);
    assert_eq!(user.sh("cat b/both* b/theirs; stat -c %a b/both"), "a\nb\nb\n600\n");
    assert_eq!(user.status("a")["conflicts"]["count"], 1);
    user.output("sync a --once --revert");
    user.sync(&["b"]);
    assert_eq!(user.tree("b"), before);
    user.output("put a/both /s/new");
    user.output("sync a --once --two-way");
    user.sh("rm a/new");
    user.assert_equal("a", "b");
}
