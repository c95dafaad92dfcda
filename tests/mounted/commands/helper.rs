//! Commands that borrow the login of a helper, a mount or a sync.

use crate::executable;
use harness::{Cluster, Scratch};

/// `helpers` prints the process ids of this test's helpers, and `logins` counts ann's logins at the server.
const PRELUDE: &str = r#"
    helpers() {
        for file in $(grep -lzxs "HOME=$HOME" /proc/[0-9]*/environ); do
            if grep -qzxs serve-login "${file%/*}/cmdline"; then basename "${file%/*}"; fi
        done
    }
    logins() { grep -c " login: ann " "${KFS_CONFIG%/*}/server.log"; }
    eventually() { for _ in $(seq 600); do if eval "$1"; then return; fi; sleep 0.1; done; return 1; }
    fails() { if said=$("${@:2}" 2>&1); then return 1; fi; grep -q -- "$1" <<<"$said"; }
    trap 'for pid in $(helpers); do kill -CONT $pid; kill $pid; done || true' EXIT
    cd "$1"; mkdir -p "$HOME" "$XDG_RUNTIME_DIR"; echo text >local
    kfs login "$SOURCE" --password-file "$PASSWORD" --device laptop
    before=$(logins)
    set -x"#;

fn script(body: &str) {
    let (mut cluster, scratch) = (Cluster::start(&executable()).unwrap(), Scratch::new("helper"));
    cluster.user_add("ann").unwrap();
    let server = cluster.server().pid().to_string();
    let shell = cluster.shell(&format!("{PRELUDE}\n{body}")).arg(scratch.path()).env("KFS_LINGER", "");
    let shell = shell.env("SOURCE", cluster.source("ann")).env("PASSWORD", cluster.password_file("ann"));
    shell.env("SERVER", server).env("MOUNT", cluster.mountpoint().unwrap()).finish().unwrap();
}

#[test]
fn fifty_commands_start_one_helper_and_a_script_logs_in_once() {
    script(
        r#"
        for number in $(seq 50); do kfs put local /$number & pids+=($!); done
        for pid in "${pids[@]}"; do wait $pid; done
        test "$(helpers | wc -l)" = 1
        before=$(logins)
        head -c 3000000 /dev/urandom >large; kfs put large /large; kfs cat /large | cmp - large
        for _ in $(seq 20); do test "$(kfs ls / | wc -l)" = 51; done
        test "$(logins)" = "$before""#,
    );
}

#[test]
fn a_helper_holds_nothing_of_its_first_command_and_ends_by_itself() {
    script(
        r#"
        KFS_LINGER=0 kfs put local /file; test -z "$(helpers)"
        KFS_LINGER=soon fails 'KFS_LINGER: `soon` is not a duration' kfs ls /
        test "$(KFS_LINGER=5s flock lock kfs cat /file 2>&1 7<local)" = text
        pid=$(helpers); flock --nonblock lock true
        test "$(readlink /proc/$pid/cwd)" = /
        test -z "$(readlink /proc/$pid/fd/* | grep -F "$PWD" || true)"
        test "$(readlink /proc/$pid/fd/[012] | uniq)" = /dev/null
        test "$(cut -d' ' -f6,7 /proc/$pid/stat)" = "$pid 0"
        mkdir inner; (cd inner; umask 077; kfs get /file copy)
        test "$(stat -c %a inner/copy)" = 600
        eventually 'test -z "$(helpers)"'"#,
    );
}

#[test]
fn logout_revocation_and_a_new_configuration_take_effect_at_once() {
    script(
        r#"
        kfs mkdir /dir; first=$(helpers)
        sed '/^\[kafka\]/a "socket.keepalive.enable" = "true"' "$KFS_CONFIG" >changed.toml
        kfs ls / --config changed.toml; test "$(helpers | wc -l)" = 2
        fails '' kfs ls / --prefix other --timeout 1s

        kfs devices revoke laptop
        KFS_DETAILED_EXIT_CODES=1 kfs mkdir /revoked && exit 1 || test $? = 5
        eventually 'test -z "$(helpers)"'

        kfs logout; kfs login "$SOURCE" --password-file "$PASSWORD" --device other
        test "$(kfs ls /)" = dir; test -n "$(helpers)"
        kfs logout; fails '' kfs ls /
        eventually 'test -z "$(helpers)"'"#,
    );
}

#[test]
fn a_command_outlives_a_killed_or_stopped_helper_and_ends_its_own_work() {
    script(
        r#"
        for signal in KILL STOP; do
            kfs ls /; pid=$(helpers); mkfifo $signal
            kfs shell <$signal & shell=$!
            exec 3>$signal; echo "PUT local /before-$signal" >&3
            eventually 'kfs stat /before-$signal'
            kill -$signal $pid
            echo "PUT local /after-$signal" >&3; exec 3>&-
            wait $shell; test "$(kfs cat /after-$signal)" = text
        done
        test "$(helpers | wc -l)" = 2; kill -KILL $pid

        mkfifo input; kfs put - /interrupted <input & put=$!
        exec 3>input; head -c 2000000 /dev/urandom >&3
        kill -KILL $put; wait $put || true; exec 3>&-
        fails 'No such\|no such' kfs stat /interrupted"#,
    );
}

#[test]
fn a_borrowed_login_names_the_cause_of_an_outage() {
    script(
        r#"
        kfs ls /; kill -STOP $SERVER
        fails 'no kfs-server' kfs mkdir /dir --timeout 2s
        kill -CONT $SERVER; test -z "$(kfs ls /)""#,
    );
}

#[test]
fn commands_work_without_a_writable_home_or_beside_another_release() {
    script(
        r#"
        export XDG_STATE_HOME=/proc/none XDG_CACHE_HOME=/proc/none XDG_RUNTIME_DIR=/proc/none
        kfs put local /file; test "$(kfs cat /file)" = text
        fails 'of this release' kfs serve-login 0.0.1"#,
    );
}

#[test]
fn commands_use_a_running_mount_or_sync_and_outlive_it() {
    script(
        r#"
        kfs-mount "$MOUNT"; echo saved >"$MOUNT/file"; before=$(logins)
        test "$(kfs cat /file)" = saved
        (cd "$MOUNT"; kfs snapshot create kept)
        test "$(logins)" = "$before"; test -z "$(helpers)"

        mkfifo input; kfs shell <input & shell=$!
        exec 3>input; echo 'PUT local /before' >&3; eventually 'test -e "$MOUNT/before"'
        umount "$MOUNT" || fusermount3 -u "$MOUNT"
        echo 'PUT local /after' >&3; exec 3>&-; wait $shell

        KFS_LINGER=0 kfs sync folder --init /synced --once
        kfs sync folder & sync=$!
        eventually 'kfs status folder | grep "up to date"'; before=$(logins)
        test "$(kfs cat /after)" = text
        test "$(logins)" = "$before"; test -z "$(helpers)"
        kill $sync; wait $sync"#,
    );
}

#[test]
fn a_command_without_a_login_waits_for_a_paused_or_busy_mount() {
    script(
        r#"
        kfs logout; kfs-mount "$SOURCE" "$MOUNT" -o password_file="$PASSWORD"; cd "$MOUNT"
        pid=$(kfs status --json . | grep -o '"pid":[0-9]*' | head -1 | cut -d: -f2)
        mkfifo "$1/input"; kfs put - piped <"$1/input" & put=$!
        exec 3>"$1/input"; head -c 2000000 /dev/urandom >&3
        cd /; kill -STOP $pid; sleep 6; kill -CONT $pid; cd "$MOUNT"
        exec 3>&-; wait $put; test "$(stat -c %s piped)" = 2000000

        socket=$(for link in $(readlink /proc/$pid/fd/* | tr -dc '0-9\n'); do grep " $link /.*\.sock$" /proc/net/unix; done |
            awk '{ print $NF; exit }')
        coproc crowd { exec perl -MIO::Socket::UNIX -e '
            $| = 1; $SIG{PIPE} = "IGNORE"; my @all = map { IO::Socket::UNIX->new($ARGV[0]) } 1..300; print "full\n";
            while (sleep 1) { print $_ qq({"ask":"user"}\n) for @all }' "$socket"; }
        read -r <&"${crowd[0]}"
        fails 'busy with 256 commands' kfs ls . --timeout 1s
        kfs ls . >"$1/listed" & list=$!
        kill $crowd_PID; wait $list; grep -x piped "$1/listed"
        cd /; umount "$MOUNT" || fusermount3 -u "$MOUNT""#,
    );
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to create pid namespaces")]
fn commands_work_across_pid_namespaces() {
    script(
        r#"
        sandboxed=(unshare --pid --fork --mount-proc --kill-child)
        kfs-mount "$MOUNT"; echo saved >"$MOUNT/file"; before=$(logins)
        "${sandboxed[@]}" kfs flush "$MOUNT"
        test "$("${sandboxed[@]}" kfs cat "$MOUNT/file")" = saved
        test "$("${sandboxed[@]}" kfs cat /file)" = saved
        test "$(logins)" = "$before"
        umount "$MOUNT"

        KFS_LINGER=0 kfs sync folder --init /synced --once
        "${sandboxed[@]}" kfs sync folder & sync=$!
        eventually 'kfs status folder | grep "up to date"'
        echo new >folder/file; kfs flush folder; test "$(kfs cat /synced/file)" = new
        kill -KILL $sync

        # This mount cannot see its callers, or their groups.
        unshare --pid --fork kfs-mount --foreground -o allow_other "$MOUNT" & mount=$!
        eventually 'test -e "$MOUNT/file"'; kfs flush "$MOUNT"; cd "$MOUNT"
        chmod 755 .; chown 65534:7 file; chmod 2755 file
        setpriv --reuid 65534 --regid 65534 --groups 7 setfacl -m u:3:r file; test -g file
        setpriv --reuid 65534 --regid 65534 --clear-groups setfacl -m u:4:r file; test ! -g file
        cd /; umount "$MOUNT"; wait $mount"#,
    );
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to act as another user")]
fn another_user_cannot_reach_a_login_socket() {
    script(
        r#"
        kfs ls /; pid=$(helpers)
        socket=$(for link in $(readlink /proc/$pid/fd/* | tr -dc '0-9\n'); do grep " $link /.*\.login$" /proc/net/unix; done |
            awk '{ print $NF; exit }')
        test "$(stat -c %a "${socket%/*}" "$socket" | xargs)" = '700 600'
        # The helper checks its peer too.
        chmod 666 "$socket"
        perl -MIO::Socket::UNIX -e '
            use Fcntl; sysopen(my $file, $ARGV[0], 010000000) or die; $> = 65534;
            my $socket = IO::Socket::UNIX->new("/proc/self/fd/" . fileno($file)) or die "$!";
            exit(defined(<$socket>))' "$socket""#,
    );
}
