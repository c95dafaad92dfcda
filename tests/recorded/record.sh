# The work that `kfs-record --team` records: what the earlier recordings lack. The arguments name a step.
. "$(dirname "$0")/common.sh"

# Unlike a function, the program itself becomes the background job.
start_as_anna() { XDG_CONFIG_HOME=$top/devices/anna/config XDG_STATE_HOME=$top/devices/anna/state kfs "$@" & }
kill_job() { kill -KILL $!; wait $! || true; }

accounts() {
    (umask 077; echo "$PASSWORD" >password)
    for user in anna bob carl; do
        server user add $user --password-file password --data data
        on $user kfs login "$user@$BROKERS" --device laptop --password-file password
    done
}

# work SERVER_PID
work() {
    truncate -s 16M disk.img
    mkfs.ext4 -q -b 4096 -I 256 -O ^has_journal disk.img
    transferred_shares
    on_disk deltas
    on_disk remembered_rules
    on_disk remembered_moves "$1"
    on_disk unfinished_move
    publisher
    anna snapshot create final
}

transferred_shares() {
    give() { "$1" share "$2" "$3"; "$1" share "$2" --transfer "$3"; }
    # Sharing pins anna's key.
    for user in bob carl; do $user mkdir /own; $user share /own anna; $user shares; done
    for share in pinned given relayed assigned; do anna mkdir /$share; echo $share | anna put - /$share/file; done
    give anna /relayed bob
    give bob /Shared/anna/relayed carl
    # Bob keeps one pin of a share.
    rm devices/bob/state/kfs/known-keys/*/.share-*
    give anna /pinned bob
    bob rekey /Shared/anna/pinned
    give anna /given carl
    anna share /assigned carl
    server share transfer /Shared/anna/assigned carl --recovery recovery.key --data data
    test -z "$(find devices/carl -name '.share-*')"
}

deltas() {
    mkdir edited
    for version in 1 2; do
        patched $version $chunked >"$top/patched"
        patched $version $inline >edited/patched
        anna put "$top/patched" /patched
        anna sync edited --init /edited --once
        [ $version = 2 ] || anna snapshot create original
    done
}

remembered_rules() {
    mkdir -p rules/{app,public}
    echo .env >rules/.kfsignore; echo private >rules/.env
    echo token >rules/app/.kfsignore; echo secret >rules/app/token
    echo draft >rules/public/.kfsignore; echo draft >rules/public/draft
    anna mkdir /rules
    anna sync rules --init /rules --once
    # A file that one run has used as its password.
    cp -p "$top/password" rules
    anna sync rules --once --password-file rules/password
    test "$(anna ls /rules | xargs)" = '.kfsignore app public'
}

remembered_moves() {
    mkdir moves
    echo '*.tmp' >moves/.kfsignore; echo 'the plan' >moves/plan; echo 'first draft' >moves/draft
    anna sync moves --init /moves --once
    mv moves/plan moves/private.tmp
    start_as_anna sync moves 2>syncing
    eventually grep -q 'not uploaded' syncing
    fails skipped anna flush moves
    # Sync sees this move, but cannot send it.
    kill -STOP "$1"
    mv moves/draft moves/final; echo rewritten | save moves/final
    eventually grep -qsa draft moves/.kfs/moves
    kill_job
    kill -CONT "$1"
    test "$(anna ls /moves | xargs)" = '.kfsignore draft plan'
}

# The command is killed after it has uploaded and renamed one source, and before it deletes that.
unfinished_move() {
    mkdir outbox
    echo aside >outbox/aside; sleep 5
    echo waiting >outbox/waiting
    start_as_anna put -r --move --min-age 5s outbox /inbox
    set +x
    until compgen -G 'outbox/.kfs-moving-*'; do kill -0 $!; done
    kill_job
    set -x
    test -s outbox/.kfs-moving-*-aside
    test -s "$top"/devices/anna/state/kfs/unfinished/*
}

publisher() {
    anna mkdir /announced
    start_as_anna watch --closed --publish arrivals /announced 2>publishing
    eventually grep -q 'from cursor' publishing
    cp devices/anna/state/kfs/publish/*.cursor first-cursor
    echo published | anna put - /announced/published
    has_advanced() { ! cmp -s first-cursor devices/anna/state/kfs/publish/*.cursor; }
    eventually has_advanced
    kill_job
    echo missed | anna put - /announced/missed
}

archive() {
    tar -c --format posix --numeric-owner --exclude '*.log' -f data/team.tar devices disk.img
}

"$@"
