//! What path arguments mean in a synced folder.

use super::User;
use crate::shared;

#[test]
fn commands_take_local_paths_and_the_login_of_a_synced_folder() {
    let (owner, member) = (User::unprotected(shared(), "paths-owner"), User::add(shared(), "paths-member"));
    let script = r#"
        says() { said=$("${@:2}" 2>&1); grep -q -- "$1" <<<"$said"; }
        fails() { if said=$("${@:2}" 2>&1); then return 1; fi; grep -q -- "$1" <<<"$said"; }
        set -x; cd "$1"; login=--credential=$1/cred
        mkdir -p docs/team outside; echo local >docs/both; echo root | tee both only; ln -s ../outside docs/exit
        kfs put $login both only /; kfs sync docs --once --init Documents $login
        ln -s docs link; test "$(kfs get --at now link/both -)" = local
        cd docs
        test "$(kfs get --at now both /both team/../both - | xargs)" = 'local root local'
        test "$(kfs get --at now $login both -)" = root
        test "$(kfs cat both)" = local
        fails '/Documents/only: no such' kfs versions only
        fails 'leads out of' kfs versions exit/only
        rm both; kfs sync . --once
        says 'restored /Documents/both' kfs undelete both
        fails '/Documents/only: no such' kfs rm only; kfs rm $login only
        kfs share team paths-member
        says 'the share /Documents/team' env -C team kfs history purge --yes

        kfs sync "$2/team" --once --init /Shared/paths-owner/team --credential "$2/cred"
        fails 'different mounts or synced folders' kfs undelete both "$2/team/file"
        kfs unshare team paths-member
        fails /Shared/paths-owner/team env -C "$2/team" kfs history purge --yes

        mkdir ../outside/.kfs; cp .kfs/pairing ../outside/.kfs
        fails 'or a copy' kfs versions ../outside/both"#;
    shared().shell(script).arg(owner.home.path()).arg(member.home.path()).finish().unwrap();
}

#[test]
fn a_folder_keeps_its_account_when_the_default_login_changes() {
    let (first, second) = (User::add(shared(), "paths-first"), User::add(shared(), "paths-second"));
    let script = r#"
        set -x; cd "$1"; export XDG_CONFIG_HOME=$1/config
        log_in() { kfs login --user "$1" --password-file - <"${KFS_CONFIG%/*}/$1.password"; }
        mkdir docs; echo first >docs/file
        log_in paths-first; kfs sync docs --once --init /
        log_in paths-second; echo second | kfs put - file
        test "$(kfs get --at now file -)" = second
        test "$(kfs get --at now docs/file -)" = first
        kfs sync docs --once

        kfs sync other --once --init / --credential cred; cp "$2/cred" cred
        kfs restore other --at now 2>&1 | grep 'another account'"#;
    shared().shell(script).arg(first.home.path()).arg(second.home.path()).finish().unwrap();
}
