//! The messages that a new user meets first.

use crate::shared;
use harness::{Cluster, Scratch};

fn script(body: &str) {
    let prelude = r#"
        says() { said=$("${@:2}" 2>&1); grep -q -- "$1" <<<"$said"; }
        fails() { if said=$("${@:2}" 2>&1); then return 1; fi; grep -q -- "$1" <<<"$said"; }
        on_terminal() { script -qec "$*" /dev/null; }
        user() { kfs-server user "$@" --data "$DATA"; }
        cd "$HOME"; echo "$1" >password; set -x"#;
    let home = Scratch::new("messages");
    let shell = shared().shell(&format!("{prelude}\n{body}")).arg(Cluster::password("messages"));
    shell.env("HOME", home.path()).env("DATA", shared().data()).finish().unwrap();
}

#[test]
fn mistakes_before_the_first_login_name_the_remedy() {
    script(
        r#"
        export KFS_CONFIG=/dev/null USER=nobody; mkdir dir
        for command in ls login passwd; do
            fails 'kfs login USER@HOST:PORT' on_terminal kfs $command
            [[ $said != *password* ]]
        done
        fails 'before the directory: ann@127.0.0.1:1 /' kfs-mount "$PWD/dir" ann@127.0.0.1:1
        fails "$HOME/missing" kfs-mount -o 'ro,credential=~/missing' ann@127.0.0.1:1 dir
        fails '--init REMOTE' kfs sync dir /docs"#,
    );
}

#[test]
fn quotas_and_read_only_shares_are_explained() {
    script(
        r#"
        fails 'at least 8 characters' on_terminal 'kfs-server user add msg-ann --data "$DATA"' <<<short
        [[ $(user add msg-ann --quota 1M --password-file password) = 'added the user msg-ann' ]]
        user quota msg-ann | grep -x 'msg-ann: 0 bytes (of 1048576), 1 inodes (no limit)'
        says 'of 1.00 MiB' on_terminal 'kfs-server user quota msg-ann --data "$DATA"'
        kfs login --user msg-ann --password-file password
        user add msg-bob --password-file password --credential bob
        says 'created the remote directory /team' kfs sync folder --init /team --once
        head -c 2M /dev/urandom >large
        fails 'quota exceeded; msg-ann has 1.00 MiB of 1.00 MiB free' kfs put large /large

        kfs share /team msg-bob
        for command in 'put password' mkdir; do
            fails 'team is read-only for you, so ask msg-ann' kfs $command /Shared/msg-ann/team/new --credential bob
        done
        kfs share /team msg-bob --rw
        fails 'quota exceeded; msg-ann has' kfs put large /Shared/msg-ann/team/new --credential bob
        user quota msg-ann --inodes 1
        fails 'and 0 of 1 inodes free' kfs mkdir /new"#,
    );
}
