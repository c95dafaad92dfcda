//! A path has one meaning in all commands, and one that could have two changes nothing.

use super::script;
use crate::{mounted, mounted_unprotected, shared};
use harness::Scratch;
use std::path::Path;

/// `spelled TOP PARENT REMOTE` runs every command on a new directory in `TOP/PARENT`, whose remote path is `REMOTE`.
/// It does so with one spelling of that directory. `TOP` is a mount or synced folder.
const TABLE: &str = r#"
    scratch=$1; echo one >"$scratch/one"; echo two >"$scratch/two"
    is() { said=$("${@:2}"); test "$(xargs <<<"$said")" = "$1"; }
    commands() {
        local dir=$1 url=kfs://$2 shown=${1#kfs://} out
        out=$(mktemp -dp "$scratch")
        kfs mkdir -p "$dir/sub"; kfs put "$scratch/one" "$dir/file"; kfs cp "$dir/file" "$dir/copy"
        kfs mv "$dir/copy" "$dir/sub/"; is 'one one' kfs cat "$url/file" "$url/sub/copy"
        is 'file sub' kfs ls "$dir"; is one kfs cat "$dir/f*"; says "File: $shown/file" kfs stat "$dir/file"
        is "$shown/file $shown/sub/copy" kfs find "$dir" -type f; says " 2 files .*: $shown\$" kfs du "$dir"
        kfs get -r "$dir/." "$out"; kfs compare "$out" "$dir"; is one cat "$out/sub/copy"
        kfs sync "$out.synced" --init "$dir" --once; is one cat "$out.synced/file"
        is 'file sub' kfs shell <<<"ls $dir"; says limit: kfs df "$dir"
        kfs watch "$dir" >"$out.watch" 2>&1 &
        until grep -q watching "$out.watch"; do kill -0 $!; sleep 0.1; done
        kfs versions "$dir/file" >"$out.versions"; kfs put "$scratch/two" "$dir/file"
        until grep -q "write.$2/file" "$out.watch"; do kill -0 $!; sleep 0.1; done; kill $!
        says '^-one' kfs diff "$dir/file"; is one kfs cat --at "$(awk '{ print $1 }' "$out.versions")" "$dir/file"
        kfs restore "$dir/file"; is one kfs cat "$url/file"
        kfs rm "$dir/file"; says file kfs ls --deleted "$dir"; kfs undelete "$dir/file"
        kfs find "$dir/sub" -type f -delete; is "$2/file" kfs find "$url" -type f
        more "$dir" "$url"
    }
    spelled() {
        local top=$1 parent=$2 remote=$3
        case $spelling in
        inside) cd "$top/$parent"; commands inside "$remote/inside" ;;
        outside) cd "${top%/*}"; commands "${top##*/}/$parent/outside" "$remote/outside" ;;
        absolute) cd /; commands "$top/$parent/absolute" "$remote/absolute" ;;
        linked) cd /; ln -s "$top/$parent" "$scratch/link"; commands "$scratch/link/linked" "$remote/linked" ;;
        plain) cd /; commands "$remote/plain" "$remote/plain" ;;
        url) cd /; commands "kfs://$remote/url" "$remote/url" ;;
        esac
        says "^$spelling\$" kfs ls "kfs://$remote"
        fails 'no such' kfs ls "kfs://$top"
    }"#;

/// Runs `body`, which calls `spelled`, once for each spelling.
fn each_spelling(user: &str, dir: &Path, body: &str) {
    for spelling in ["inside", "outside", "absolute", "linked", "plain", "url"] {
        script(shared(), user, dir, &format!("spelling={spelling}\n{TABLE}\n{body}"));
    }
}

#[test]
fn all_spellings_are_alike_in_a_home() {
    let mount = mounted_unprotected("spell-home");
    shared().user_add("spell-guest").unwrap();
    let body = r#"
        more() {
            kfs history purge --yes "$1/sub/copy"; fails . kfs undelete "$2/sub/copy"
            kfs share "$1" spell-guest; kfs rekey "$1"; kfs snapshot create s --share "$1"
            says ' s$' kfs snapshot list --share "$2"; kfs unshare "$1" spell-guest
        }
        mkdir -p work; spelled "$PWD" work /work"#;
    each_spelling("spell-home", mount.path(), body);
}

#[test]
fn all_spellings_are_alike_in_a_share() {
    shared().user_add("spell-owner").unwrap();
    let mount = mounted("spell-member");
    script(shared(), "spell-owner", shared().dir(), "kfs mkdir /lab; kfs share /lab spell-member --rw");
    let body = r#"
        more() { fails 'only spell-owner' kfs unshare "$1" spell-member; }
        lab=Shared/spell-owner/lab; until test -d $lab; do sleep 0.1; done
        spelled "$PWD" $lab /$lab"#;
    each_spelling("spell-member", mount.path(), body);
    script(shared(), "spell-member", mount.path(), r#"top=$PWD; cd /; kfs leave "$top/Shared/spell-owner/lab""#);
}

#[test]
fn all_spellings_are_alike_in_a_synced_folder() {
    shared().user_add("spell-sync").unwrap();
    let folder = Scratch::new("spelled");
    script(shared(), "spell-sync", folder.path(), "mkdir -p docs/work; kfs sync docs --init /Documents --once");
    each_spelling("spell-sync", folder.path(), r#"more() { :; }; spelled "$PWD/docs" work /Documents/work"#);
}

#[test]
fn a_path_with_two_meanings_changes_nothing() {
    let mount = mounted("twofold");
    shared().user_add("twofold-other").unwrap();
    let body = r#"
        top=$PWD; echo mounted | tee both only; cd "$1"; echo backup >new
        mkdir empty; for command in 'rm -r' 'find -delete' 'put -rT --delete --yes empty'; do
            fails 'is a mountpoint' kfs $command "$top"
        done
        ln -s "$top/only" link; fails 'symlink into one' kfs rm link; fails 'symlink into one' kfs mv link /moved
        touch "$top/a.tmp" "$top/b.tmp"; kfs find "$top" -name a.tmp -delete; kfs rm -r --include '*.tmp' "$top"
        for outside in . empty/ /tmp; do fails "but $outside is not" kfs mv "$top/only" $outside; done
        ln -s "$PWD/empty" "$top/out"; fails 'leads out of its mount' kfs put new "$top/out/new"; rm "$top/out"
        fails 'looks like an address' kfs put new kfs:backup/; fails 'did not expand' kfs put new '~/files/'
        fails 'sources of .kfs put. are local' kfs put kfs:///only .
        test "$(kfs ls / | xargs)" = 'both only'
        kfs mkdir -p "kfs://$top"; kfs put new "kfs://$top/both"
        for command in cat rm 'put new' 'get -r --delete -t out' 'restore --at now'; do
            fails "two meanings.* kfs://$top/both .* kfs:///both" kfs $command "$top/both"
        done
        fails 'two meanings' kfs put new "$top/absent"; fails 'two meanings' kfs cat "$top/b*"
        fails 'your shell sees /both' kfs rm --user twofold "$top/both"
        test "$(kfs cat "$top/only" kfs:///both "kfs://$top/both" | xargs)" = 'mounted mounted backup'
        kfs rm -r "kfs://$top"

        # The remote meaning is that of the user's own login.
        export KFS_USER=twofold-other KFS_PASSWORD_FILE=$passwords/twofold-other.password
        kfs put new "$top/arrived"; grep backup "$top/arrived"
        kfs mkdir -p "kfs://$top"; fails 'two meanings' kfs rm "$top/arrived""#;
    script(shared(), "twofold", mount.path(), body);
}

#[test]
fn an_upload_builds_no_copy_of_a_local_path() {
    shared().user_add("unmounted").unwrap();
    let body = r#"
        cd "$1"; export XDG_STATE_HOME=$PWD/state XDG_CONFIG_HOME=$PWD/config HOME=$PWD/home
        mkdir files home run; echo data >run/frame; kfs login; unset KFS_PASSWORD_FILE
        kfs mkdir /lab; kfs-mount /lab files; trap 'fusermount3 -u "$1/files" || true' EXIT
        kfs put -r run "$PWD/files/"; grep data files/run/frame; kfs rm -r files/run
        fails 'is in the local directory' kfs put -r --move --user unmounted run "$PWD/files/new/"
        fusermount3 -u files
        for target in "$PWD/files/new/" files/new/ ~/new/; do
            for command in 'put -r --move run' 'mkdir -p' 'cp -r /lab' 'mv -t' 'sync copy --once --init'; do
                fails 'is in the local directory' kfs $command "$target" $([ "$command" != 'mv -t' ] || echo /lab)
            done
        done
        mkdir files/run; fails 'is in the local directory' kfs put -r --move "$PWD/files/run" "$PWD/files/run"
        fails 'is in the local directory' kfs rm -f files/frame
        (
            cd files
            for command in 'put ../run/frame' 'rm -r lab' 'history purge --yes' 'snapshot create s'; do
                fails 'where nothing is mounted' kfs $command
            done
            kfs mkdir /absolute; kfs rm -r /absolute
        )
        test "$(kfs find / | xargs)" = '/ /lab'; test -e run/frame
        cp -r run home; kfs put -rT ~/run ~/run; kfs put run/frame ~/later; kfs mkdir -p "kfs://$PWD/files""#;
    script(shared(), "unmounted", shared().dir(), body);
}

#[test]
fn a_hung_mount_delays_only_the_commands_that_use_it() {
    let mount = mounted("hung");
    let body = r#"
        top=$PWD; mkdir dir; echo text >dir/file; kfs flush; cd dir
        pid=$(kfs status --json . | jq .pid); kill -STOP $pid; trap 'kill -CONT $pid' EXIT
        test "$(kfs ls /dir)" = file; kfs versions /dir/file; kfs mkdir -p "kfs://$top/remote"; cd /
        fails "timed out looking up .* kfs://$top/a/b" kfs ls --timeout 1s "$top/a/b""#;
    script(shared(), "hung", mount.path(), body);
}
