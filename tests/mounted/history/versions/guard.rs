//! Purges of single paths, and the protection of history.

use super::script;
use crate::{mounted, mounted_unprotected, shared};
use harness::Scratch;
use harness::tree::Random;

#[test]
fn a_purge_removes_every_version_of_one_path_and_nothing_else() {
    let mount = mounted_unprotected("purger");
    shared().user_add("purgers-guest").unwrap();
    let body = r#"
        part=.kfs-part-0123456789abcdef0123456789abcdef
        mkdir -p keys/sub team; for name in secret report keys/sub/key keys/moved team/token $part; do echo 1 > $name; done
        id=$(kfs snapshot create s | grep -o '@[0-9]*')
        sed -i s/1/2/ secret report; mv keys/moved .; kfs share team purgers-guest
        fails 'delete it first' kfs history purge --yes secret
        rm -r secret keys team/token $part
        fails 'snapshots contain it (s)' kfs history purge --yes secret
        kfs snapshot delete s
        fails --yes kfs history purge secret
        for path in secret keys team/token; do kfs history purge --yes $path; fails 'no such file' kfs undelete $path; done
        fails 'cannot purge /secret: no such file' kfs history purge --yes secret
        kfs get -r --at $id / "$1/past"; test "$(cd "$1"; find past -type f)" = past/report
        test "$(cat "$1/past/report" moved | xargs)" = '1 1'
        kfs versions moved
        echo mine > .kfs-part-notes; kfs versions .kfs-part-notes; rm .kfs-part-notes
        for name in photos private; do mkdir new; echo $name > new/f; kfs versions new; mv new $name; done
        kfs versions private; rm -r photos private; kfs history purge --yes private
        kfs undelete .kfs-part-notes; test "$(cat .kfs-part-notes)" = mine
        kfs undelete photos; test "$(cat photos/f)" = photos
        ln report link; kfs versions link; rm link
        fails 'another name: /report' kfs history purge --yes link"#;
    script(shared(), &mount, body, &[Scratch::new("purged").path()]);
}

#[test]
fn purges_account_for_the_bytes_that_a_delta_has_removed() {
    let mount = mounted_unprotected("scrubber");
    let scratch = Scratch::new("scrubbed");
    let (local, mut content) = (scratch.path().join("data"), Random::new(1).bytes(700_000));
    for _ in 0..2 {
        content.drain(9000..9100);
        std::fs::write(&local, &content).unwrap();
        shared().kfs("scrubber", &["put", local.to_str().unwrap(), "--quiet", "/data"]).finish().unwrap();
    }
    let body = r#"
        cp data copy; kfs versions data; rm data
        fails 'chunks of /copy' kfs history purge --yes data
        kfs history purge --yes
        cp copy clean; kfs versions copy; rm copy
        kfs history purge --yes copy; cmp clean "$1""#;
    script(shared(), &mount, body, &[&local]);
}

#[test]
fn no_client_erases_protected_history() {
    let mount = mounted("protected");
    shared()
        .server_command(&["user", "history", "protected", "--protect", "7d", "--limit", "1K", "--yes"])
        .finish()
        .unwrap();
    let body = r#"
        seq 9000 > work; kfs versions work; rm work
        for command in 'purge --yes' 'purge --yes work' 'retention 1s --yes'; do fails '7 days is protected' kfs history $command; done
        kfs history | grep 'protected: the last 7 days'
        kfs undelete work; seq 9000 | cmp - work
        fails 'retention is unchanged' script -qec 'kfs history retention 8d' /dev/null <<<n
        kfs history | grep '30 days'"#;
    script(shared(), &mount, body, &[]);
}

#[test]
fn only_a_snapshot_that_may_hold_expired_versions_needs_consent() {
    shared().user_add_unprotected("rotating").unwrap();
    let mount = shared().mount("rotating").unwrap();
    let body = r#"
        seq 9000 > work; kfs snapshot create old; rm work; kfs history purge --yes
        echo 1 > new; kfs snapshot create nightly; kfs snapshot delete nightly
        fails --yes kfs snapshot delete old; kfs cat --at old work | grep -x 9000
        kfs snapshot delete old --yes"#;
    script(shared(), &mount, body, &[]);
}
