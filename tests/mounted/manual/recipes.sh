# shellcheck shell=bash
# Follows one recipe or guide, in the namespaces that recipes.rs creates. $ALICE and $BOB name new kfs users.
set -euo pipefail
[ $$ = 1 ] || { echo "This script replaces system directories. Run it through recipes.rs." >&2; exit 2; }
export LC_ALL=C.UTF-8 PATH=$PWD:$PATH:/usr/sbin XDG_RUNTIME_DIR=/run XDG_STATE_HOME=$PWD
files=/mnt/kfs/alice password='unstretched test password'

# Selects a page, with this test's addresses. Further arguments go to sed.
open_page() {
    local -
    set +x
    page=$(sed -e "s/alice@kafka1:9092/$SOURCE/; s/kafka1:9092/${SOURCE#*@}/; s/:9480/:$PORT/" "${@:2}" "$TOP/$1")
}

# Prints the blocks in language $2 under the heading $1, and fails if there are none.
manual() {
    awk -v heading="$1" -v fence='```'"$2" '
        /^```/ { inside = !inside; wanted = $0 == fence && section == heading; next }
        !inside && sub(/^#+ /, "") { section = $0 }
        wanted' <<<"$page" | grep .
}
follow() { manual "$1" sh >"$1.sh" && sh -e "$1.sh"; }
soon() { until "$@"; do ((SECONDS < 280)) || return; sleep 0.2; done; }
as() { kfs "$2" --credential "/etc/kfs/$1.cred" "${@:3}"; }
add_user() { kfs-server user add "$2" --data "$DATA" --password-file - --credential "/etc/kfs/$1.cred" <<<"$password"; }

isolate() {
    # Copies of other tests' mounts would keep those alive.
    { findmnt -rno TARGET -t fuse.kfs || true; } | xargs -r umount -lic || true
    [ ! -d "$UNPACKED/usr" ] || mount -t overlay -o "lowerdir=/usr:$UNPACKED/usr" overlay /usr
    mkdir -p etc/kfs
    [ ! -d "$UNPACKED/etc" ] || cp -a "$UNPACKED/etc" .
    cp -a /etc .
    rm -f etc/kfs/*.cred
    mount --bind etc /etc
    for dir in /mnt /run /var/log; do mount -n -t tmpfs -o mode=755 tmpfs $dir; done
    id alice 2>/dev/null || useradd --no-log-init --user-group alice
}

smb() { smbclient //127.0.0.1/alice -p "$PORT" -U alice%secret -c "$1"; }

test_samba() {
    add_user bob "$BOB"
    mkdir -p tree/{sub,gone}
    echo old | tee tree/{sub/plan,gone/plan,note}
    echo newer >plan
    for dir in private team; do as alice put -r tree /$dir; done
    as alice share /team "$BOB"
    as bob put -r tree /theirs
    as bob share /theirs "$ALICE" --rw

    # A day begins now in this time zone. The pauses keep it apart from the changes on both sides.
    sleep 2
    midnight=$(date +%s)
    sleep 2
    TZ=$(date -ud "@$midnight" +DAY+%T)
    export TZ
    version=$(date -ud "@$midnight" +@GMT-%Y.%m.%d-%H.%M.%S)
    follow Recipes

    mkdir /run/samba /var/log/samba
    {
        printf '%s\n' '[global]' 'interfaces = 127.0.0.1' 'bind interfaces only = yes' "smb ports = $PORT"
        printf '%s\n' 'disable netbios = yes' 'multicast dns register = no' 'load printers = no'
        printf '%s = /run/samba\n' 'private dir' {state,cache,lock,pid}' directory'
        manual Samba ini
    } >/run/smb.conf
    mount --bind /run/smb.conf /etc/samba/smb.conf
    printf 'secret\nsecret\n' | setsid -w sh -ec "$(manual Samba sh)"
    smbd --foreground --debug-stdout &
    soon smb ls

    for dir in private team "Shared/$BOB/theirs"; do
        smb "put plan $dir/new; rename $dir/new $dir/sub/plan -f; put plan $dir/sub/plan:tags"
        smb "del $dir/note; deltree $dir/gone"
        [[ $(cat "$files/$dir/sub/plan") = newer && ! -x $files/$dir/sub/plan && $(ls "$files/$dir") = sub ]]
        [[ $(smb "allinfo $dir/sub/plan") = *:tags:*$version* ]]
        [[ $(smb "allinfo $dir; ls $version/$dir/*") = *$version*gone* ]]
        for file in "$version/$dir"/{sub/plan,note} "$dir/.kfs-history/today/gone/plan"; do
            [[ $(smb "get $file -") = old ]]
        done
    done
    echo elsewhere | as alice put - /private/sub/plan
    [[ $(smb 'get private/sub/plan -') = *elsewhere* ]]
}

test_container() {
    follow Recipes
    # Its working directory keeps the first mount busy.
    printf '%s\n' '#!/bin/sh' 'cd "$1" && echo started >log && echo $$ >/run/container && exec sleep infinity' >your-program
    chmod +x your-program
    follow Containers &
    soon test -s /run/container
    append() { nsenter --target "$(cat /run/container)" --mount sh -c "echo $1 >>/srv/alice/log"; }

    pid=$(kfs status $files | grep -oP -m1 '\(pid \K\d+')
    kill -KILL "$pid"
    soon test ! -e "/proc/$pid"
    soon append restarted
    kfs flush $files
    soon umount -i $files
    if append unmounted; then exit 1; fi
    follow Recipes
    append remounted
    [[ $(xargs <$files/log) = 'started restarted remounted' ]]
}

test_restic() {
    add_user bob "$BOB"
    follow Recipes
    mkdir $files/team
    kfs share $files/team "$BOB"
    echo one | tee $files/{diary,photo,team/plan} password
    export RESTIC_REPOSITORY=$PWD/repository RESTIC_PASSWORD_FILE=$PWD/password RESTIC_CACHE_DIR=$PWD/cache
    restic init
    follow restic
    # A failed run leaves its snapshot, which the next one must not use.
    if RESTIC_REPOSITORY=$PWD/missing follow restic; then exit 1; fi
    echo two >$files/diary
    follow restic >second
    grep -E '^Files: +0 new, +1 changed, +2 unmodified' second
    restic restore latest --target restored
    [[ $(cat restored/{diary,photo,team/plan} | xargs) = 'two one one' && ! -e $files/.kfs-history/restic ]]
}

test_updatedb() {
    follow Recipes
    touch $files/remote.txt /mnt/kfs/local.txt
    # The test's /mnt is a tmpfs, and this machine may have followed the recipe.
    sed -i 's/\btmpfs\b//; s/fuse\.kfs//' /etc/updatedb.conf
    indexed() { updatedb.plocate -l no -U /mnt -o "$1" && plocate -d "$1" .txt | sort | xargs; }
    [[ $(indexed before) = "$files/remote.txt /mnt/kfs/local.txt" ]]
    follow updatedb
    [[ $(indexed after) = /mnt/kfs/local.txt ]]
}

. "$TOP/tests/src/strict.sh"
set -x
isolate
[[ $1 != *_guide ]] || . "$TOP/tests/mounted/manual/guides.sh"
check_every_statement
if [[ $1 = *_guide ]]; then
    "test_$1"
else
    open_page mount/docs/recipes.md
    add_user alice "$ALICE"
    "test_$1"
    kfs flush $files
fi
