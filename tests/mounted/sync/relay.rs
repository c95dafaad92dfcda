//! Commands use the login of a folder's running sync.

use super::{User, eventually};
use crate::shared;

#[test]
fn only_changes_need_their_own_login_while_sync_runs() {
    let user = User::add(shared(), "sync-relay");
    user.sh("mkdir a; echo one >a/file");
    user.pair(&["a"]);
    let kfs = |script| shared().shell(script).env("FILE", user.home.join("a/file")).run().unwrap();
    let versions = || kfs(r#"kfs versions "$FILE""#);
    let syncer = user.keep_syncing("a");
    user.sh("mv cred hidden");
    assert!(versions().done().unwrap().text().contains("current"));
    user.sh("rm a/file");
    eventually("the deletion", || !versions().done().unwrap().text().contains("current"));
    assert!(kfs(r#"kfs undelete "$FILE""#).stderr.contains("credential"));

    drop(syncer);
    assert!(versions().stderr.contains("credential"));
    user.sh("mv hidden cred");
    versions().done().unwrap();
}
