# shellcheck shell=bash
# The steps of live.rs. They use the helpers of ../transfers.sh and scripts.sh.
user=transfer-${1//_/-}
quota() { kfs-server user quota "$1" --data "$DATA" --bytes "$2"; }
add_member() {
    kfs-server user add "$user-2" --data "$DATA" --password-file <(echo unstretched test password) --credential member
}
member() { kfs "$@" --credential member; }
# Runs kfs with the arguments $2... until it asks for consent, then the command $1, and then agrees.
during_question() {
    rm -f answer log
    mkfifo answer
    script -fqec "kfs ${*:2} --credential credential" /dev/null <answer >log &
    exec 7>answer
    soon grep -qi 'y/n' log
    $1
    echo y >&7
    local code=0
    wait $! || code=$?
    exec 7>&-
    cat log
    return $code
}

test_moved() {
    files src/keep src/old/f{1..20}
    k put -r src /site
    k cp -r /site /folder
    add_member
    k share /folder "$user-2"
    rm -r src/old

    rescue() { k mv /site/old /rescued; }
    if during_question rescue put -rT --delete src /site; then exit 1; fi
    same "$(grep -c 'moved meanwhile' log)" 1
    grep '/site/old: ' log
    same "$(fetch /rescued | wc -w)" 20

    # The files of a shared folder keep their paths within the share.
    archive() { k mv /folder /archive; }
    if during_question archive put -rT --delete src /folder; then exit 1; fi
    same "$(grep -c 'moved meanwhile' log)" 1
    fails 'with members' k rm -r --glob '/arch*'
    same "$(fetch /archive | wc -w)" 21
}

test_fresh() {
    mkdir old fresh
    touch -d '40 days ago' old/{1..600}
    touch fresh/{1..600}
    for removal in 'find /t -type f -mtime +30 -delete' 'rm -r --min-age 30d /t'; do
        k put -rTp old /t
        # shellcheck disable=SC2086
        start $removal
        k put -rT fresh /t
        wait $! || grep 'has changed since it was listed' log
        same "$(k find /t -type f -mtime -1 | wc -l)" 600
    done
}

test_saved() {
    # With more files than are in flight, the last ones are opened long after they are listed.
    mkdir -p work/many work/texts
    noise 1200K | split -b 2K - work/many/
    echo old | tee work/texts/thesis >work/texts/.thesis.swp
    k put -r work /
    has_started() { [[ -n $("$@") ]]; }

    start get -rT --bwlimit 200K /work backup
    soon has_started ls backup/many
    echo new | k put - /work/texts/thesis
    k rm /work/texts/.thesis.swp
    wait $!
    grep -xE 'old|new' backup/texts/thesis

    start put -rT --bwlimit 200K work /again
    soon has_started k ls /again/many
    sed -i s/old/new/ work/texts/thesis
    rm work/texts/.thesis.swp
    wait $!
    k cat /again/texts/thesis | grep -xE 'old|new'
}

test_slow_cat() {
    # More extents than a reader knows at first.
    truncate -s 300M old
    for offset in {0..299}; do echo "$offset" | dd of=old bs=1M seek="$offset" conv=notrunc status=none; done
    k put old /file
    k cat /file | {
        dd bs=1 count=1 status=none
        echo new | k put - /file
        cat
    } | cmp - old
}

test_full_move() {
    add_member
    mkdir tree
    noise 1000K | split -b 50K - tree/f
    k mkdir /team
    k share --rw /team "$user-2"
    k share /team --limit 500K
    member put -r tree /
    quota "$user-2" 1000K
    fails 'quota exceeded' member mv /tree "/Shared/$user/team/tree"
    k share /team --limit 9M
    member mv /tree "/Shared/$user/team/tree"
    k compare tree /team/tree
    fails 'no such' member stat /tree
}

test_full_replace() {
    add_member
    k mkdir /team
    k share /team "$user-2"
    mkdir sizes
    for size in 10 9 900 800 1000; do noise ${size}K >sizes/$size; done
    replace_in() {
        fails 'quota exceeded' k put sizes/9 "$1/new"
        fails 'quota exceeded' k put sizes/1000 "$1/large"
        k cat "$1/large" | cmp - sizes/900
        k cp "$1/twin" "$1/small"
        k put sizes/9 "$1/small"
        k put sizes/800 "$1/large"
        k cat "$1"/{small,large} | cmp - <(cat sizes/{9,800})
    }
    for dir in /team ''; do
        k put sizes/900 "$dir/large"
        k put sizes/10 "$dir/small"
        k put sizes/10 "$dir/twin"
    done
    k share /team --limit 920K
    replace_in /team
    k rm /team/{small,large,twin}
    soon eval "k du /team | grep '^0'"
    quota "$user" 920K
    replace_in ''
}

test_full_mirror() {
    add_member
    mkdir src
    k mkdir /team
    k share /team "$user-2"
    for night in first second; do
        for file in src/{1..12}; do noise 600K >"$file"; done
        k put -rT --delete src /team
        [[ $night = second ]] || k share /team --limit 7200K
    done
    k compare src /team
}

test_exfat() {
    truncate -s 32M image
    mkfs.exfat image
    mkdir stick
    loop=$(losetup -f --show image)
    trap 'umount -l stick; losetup -d "$loop"' EXIT
    mount.exfat-fuse "$loop" stick
    files music/{album/one,single,gone}
    k put -rp music /
    mirror() { k get -rTu --delete /music stick/music; }
    mirror
    k mv /music/album /music/Album
    k mv /music/single /music/Single
    k rm /music/gone
    mirror
    same "$(cat stick/music/{album/one,single} | xargs) $(names stick | wc -w)" 'music/album/one music/single 2'

    for name in Readme readme; do echo $name | k put - /music/$name; done
    for _ in first second; do
        fails 'cannot tell that name from' k get /music/{Readme,readme} stick/
        fails 'cannot tell that name from' mirror
        grep -xi readme stick/music/readme
    done
}

test_mount_below() {
    kfs-mount -o "credential=$credential" "$SOURCE" "$MOUNT"
    files home/notes "$MOUNT/remote"
    ln -s "$MOUNT" home/files
    for _ in first second; do
        k put -rTL home /backup 2>&1 | grep 'skipped home/files: it is a kfs mount'
        same "$(fetch /backup)" notes
    done
    k put -r --dry-run --include "/${MOUNT##*/}/***" "${MOUNT%/*}/." /parent 2>&1 | grep 'it is a kfs mount'
    k put -r "$MOUNT/backup" /named
    same "$(fetch /named)" notes
    fusermount3 -u "$MOUNT"
}

test_one_filesystem() {
    files home/notes
    mkdir home/disk
    mount -t tmpfs none home/disk
    trap 'umount -l home/disk' EXIT
    files home/disk/film
    k put -rx home /one
    k put -r home /both
    same "$(fetch /one), $(fetch /both)" 'notes, disk/film notes'
    # A mirror keeps what it does not look at.
    k put -rTx --delete home /both
    k stat /both/disk/film
}

test_secrets() {
    add_member
    files docs/notes
    cp member docs/laptop.txt
    kfs-server user invite "$user-2" --data "$DATA" --invite docs/welcome
    k put -r docs / 2>log
    same "$(fetch /docs) $(grep -c 'skipped docs/' log)" 'notes 2'
    k put docs/laptop.txt /docs
    k put -rT --delete docs /docs
    same "$(fetch /docs)" 'laptop.txt notes'
}

test_marker() {
    for run in one two; do
        files outbox/$run/{1..40} outbox/$run/deep/data
        noise 600K >outbox/$run/large
    done
    touch -d '1 hour ago' outbox/*/* outbox/*/deep/data
    touch -d '1 minute ago' outbox/one/DONE
    touch outbox/two/DONE
    fails 'outbox/two/DONE: the newest file goes last' k put -rTv --move outbox /inbox 3>>outbox/two/deep/data >order
    same "$(grep /inbox/one/ order | tail -1), $(names outbox)" '/inbox/one/DONE, two/DONE two/deep/data'
    k put -rTv --move outbox /inbox >order
    same "$(xargs <order)" '/inbox/two/deep/data /inbox/two/DONE'

    # A writer has reopened its file after the first part was delivered.
    files outbox/one/1.part
    mv outbox/one/1{.part,}
    fails 'rename one to keep both' k put -rTn --move outbox /inbox
}

test_empty_dirs() {
    files outbox/{done/deep/f,kept/.partial}
    mkdir -p outbox/{empty/deep,hidden/.keep}
    k put -rT --move --delete-empty-dirs --min-age 1h outbox /inbox
    k put -rT --move --delete-empty-dirs --dry-run outbox /inbox
    test -d outbox/empty
    k put -rT --move --delete-empty-dirs --exclude '.*' outbox /inbox
    same "$(find outbox | sort | xargs), $(fetch /inbox)" \
        'outbox outbox/hidden outbox/hidden/.keep outbox/kept outbox/kept/.partial, done/deep/f'
}

test_into_itself() {
    files a/f t/g
    k put -r a t /
    exits 1 k cp -r /a /t /t
    same "$(fetch /t)" 'a/f g'
}
