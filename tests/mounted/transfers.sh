# shellcheck shell=bash
# The steps of transfers.rs. Runs test_$1 in the directory $2, which has the user's credential.
set -x
cd "$2"
export LC_ALL=C
credential=$PWD/credential
trap 'jobs -pr | xargs -r kill -KILL || true' EXIT
k() { kfs "$@" --credential "$credential"; }
start() { kfs "$@" --credential "$credential" 2>log & }
soon() { until "$@"; do ((SECONDS < 120)) || return; sleep 0.05; done; }
interrupt() { soon "$@"; kill -KILL $!; wait $! || true; }
same() { [[ $1 = "$2" ]]; }
names() { find "$1" ! -type d -printf '%P\n' | sort | xargs; }
fetch() { rm -rf back && k get -r "$1" back && names back; }
noise() { head -c "$1" /dev/urandom; }
fails() { if "${@:2}" 2>log; then return 1; fi; cat log; grep -qF -- "$1" log; }
# Answers $1 on a terminal, and expects the output to match $2.
terminal() { script -qec "kfs ${*:3} --credential credential" /dev/null <<<"$1" | tee /dev/stderr | grep -c -- "$2"; }
# Changes the first bytes, but neither the size nor the time.
tamper() { touch -r "$1" stamp && printf '%s' "$2" 1<>"$1" && touch -r stamp "$1"; }

test_targets() {
    mkdir -p app/{cache,lib/cache} down
    for file in a.csv b.csv app/{main,x.tmp,cache/c,lib/cache/c}; do echo $file >$file; done
    k put a.csv
    (cd down && k get /a.csv && cmp a.csv ../a.csv)
    k put a.csv b.csv /t/new/
    fails 'cannot read' k put absent /never/
    fails 'is a directory' k put -T a.csv /t
    # A single directory becomes the new target, and goes into it once that exists.
    k put -r --exclude /cache --exclude "$PWD/app/*.tmp" app /t/x/
    k put -r --exclude cache/ app /t/x/
    k put -rT app/cache /t/new
    same "$(fetch /t)" 'new/a.csv new/b.csv new/c x/app/main x/app/x.tmp x/lib/cache/c x/main'
    fails 'between slashes' k put -r --exclude 'lib/**.tmp' app /t
    fails 'have the same target' k get '/t/x/m*' /t/x/app/main clash/
    k get /a.csv down/p/q/
    k get -rT --exclude app --exclude lib/cache /t/x down
    same "$(names down)" 'a.csv main p/q/a.csv'

    terminal n 'replaces the remote /a.csv with b.csv' put b.csv a.csv
    terminal n 'looks like an address' put a.csv alice@localhost:9092:
    fails 'add -T' k put b.csv a.csv
    # No local pattern matches both a relative and an absolute path.
    mkdir -p new/etc
    k put -r new/etc /etc
    k rm -r /etc
    terminal y 'uploaded 1 file, 6 B' put a.csv b.csv
    same "$(k ls / | xargs) $(k get /a.csv /b.csv - | xargs)" 'a.csv b.csv t a.csv a.csv'
}

test_update() {
    mkdir tree
    noise 600K | tee tree/large >tree/large-kept
    echo small | tee tree/small >tree/$'odd\xff'
    ln -s one tree/link
    k put -rp tree
    k get -rp /tree copy
    tamper tree/large changed
    tamper tree/small S
    ln -sfn two tree/link
    terminal '' 'uploaded 3 files.*skipped 2' put -rp --update tree /
    terminal '' 'downloaded 3 files.*skipped 2' get -rT --update /tree copy
    diff -r --no-dereference tree copy
    terminal '' 'uploaded 0 files.*skipped 5' put -r --update tree /
}

test_resume() {
    mkdir clips
    noise 1100K >clips/large
    echo small >clips/small
    start put -r --bwlimit 1K clips /videos
    interrupt k stat /videos/small
    terminal '' 'uploaded 1 file.*skipped 1' put -r clips /videos
    for target in copy replaced; do
        start get -r --bwlimit 1K /videos $target
        interrupt test -e $target/small
    done
    mv replaced old
    mkdir replaced
    for target in copy copy replaced; do k get -r /videos $target; done
    same "$(names copy), $(names replaced)" 'large small videos/large videos/small, videos/large videos/small'
    k put -r clips /videos
    same "$(fetch /videos)" 'clips/large clips/small large small'
}

test_empty_record() {
    export XDG_STATE_HOME=$PWD/state
    mkdir clips
    noise 1100K >clips/large
    echo small >clips/small
    k put -r clips /
    for target in empty taken; do
        start put -r --bwlimit 1K clips /$target
        interrupt k stat /$target/small
        start get -r --bwlimit 1K /clips $target
        interrupt test -e $target/small
    done
    # This is what a kill leaves before the target exists.
    truncate -s 0 state/kfs/unfinished/*
    k rm -r /empty /taken
    rm -r empty taken
    mkdir empty taken
    echo unrelated >taken/small
    k put -r empty taken /
    for target in empty taken; do
        k put -r clips /$target
        k get -r /clips $target
    done
    same "$(k cat /taken/small) $(cat taken/small)" 'unrelated unrelated'
    same "$(fetch /empty), $(names empty)" 'large small, large small'
}

test_recipe() {
    read -ra words < <(sed -n "s|^ExecStart=kfs \(put .*\)/srv/outbox|\1outbox|p" "$MANUAL" | tr -d "'")
    deliver() { k "${words[@]/5s/$1}"; }
    mkdir -p outbox/sub
    long=$(printf 'z%.0s' {1..255})
    for file in a b open .partial .kfs-moving-0123abcd-left "$long"; do echo first >"outbox/$file"; done
    noise 600K | tee large >outbox/sub/large
    ln outbox/a outbox/alias
    touch -d yesterday outbox/a
    touch outbox/open
    deliver 1h
    same "$(fetch /inbox)" ''
    fails 'outbox/open: it is open for writing' deliver 0s 3>>outbox/open
    same "$(names outbox), $(fetch /inbox)" ".partial open, a alias b left sub/large $long"

    # Equal files are what a kill leaves. A different one waits for its name.
    echo first >outbox/a
    echo other >outbox/b
    cp large outbox/sub
    touch -d yesterday outbox/{a,sub/large}
    fails '/inbox/b exists and differs' deliver 0s
    same "$(names outbox) $(k get /inbox/b -)" '.partial b first'
    k put --move outbox/b /inbox
    same "$(names outbox) $(k get /inbox/b -)" '.partial other'
    k rm -r /inbox/sub
    deliver 0s
    fails 'no such' k stat /inbox/sub
}

test_unsafe_moves() {
    mkdir one two folder
    for dir in one two folder; do echo $dir >$dir/f; done
    ln -s two/f link
    fails 'name both' k put -r --move one
    fails 'also exists locally' k put --move one/f two/f
    fails 'also exists locally' k put -r --move one/ two/
    fails 'has the same target' k put --move one/f two/f link /
    same "$(k ls /) $(k get /f -) $(cat link)" 'f one two'
    k sync --once folder --init /folder
    fails 'synced folder' k put --move folder/f /folder/f
    kfs-mount -o "credential=$credential" "$SOURCE" "$MOUNT"
    fails 'FUSE' k put --move "$MOUNT/f" /f
    same "$(cat folder/f "$MOUNT/f" | xargs)" 'folder one'
    fusermount3 -u "$MOUNT"

    for file in appended replaced tampered; do noise 1100K >one/$file; done
    touch -d yesterday one/quick
    start put -r --move --bwlimit 400K one /
    soon test ! -e one/quick
    echo more >>one/appended
    mv two/f one/replaced
    tamper one/tampered changed
    if wait $!; then exit 1; fi
    same "$(names one)" 'appended replaced tampered'
    # The last file may have been read whole before it changed.
    [[ $(fetch /one) =~ ^quick( tampered)?$ ]]
}

# shellcheck source=transfers/scripts.sh
. "${3%.sh}/scripts.sh"
# shellcheck source=transfers/live.sh
. "${3%.sh}/live.sh"
# shellcheck source=../src/strict.sh
. "${3%/*}/../src/strict.sh"
check_every_statement
"test_$1"
