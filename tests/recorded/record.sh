# The work that `kfs-record --team` records: what the earlier recordings lack. The arguments name a step.
. "$(dirname "$0")/common.sh"

before_restore() {
    (umask 077; echo "$PASSWORD" >password)
    mkdir expected
    for user in anna bob carl dora; do
        server user add $user --password-file password --data data
        on $user kfs login "$user@$BROKERS" --device laptop --password-file password
    done
    new_share suspended bob carl
}

# The server is stopped. A real backup would lack the log's end, so only the marker of `restore` is set.
restore() {
    touch data/restored
    server epoch --anyway --from data
}

work() {
    # Bob stays suspended.
    anna share --rw /suspended carl
    folders
    limits
    late_member
    cursors
    truncate -s 16M disk.img
    mkfs.ext4 -q -b 4096 -I 256 -O ^has_journal disk.img
    on_disk directory_markers
    on_disk bookmarks
    anna snapshot create final
}

# new_share NAME MEMBERS...: the share has one file, with its name as content.
new_share() {
    anna mkdir "/$1"
    echo "$1" | anna put - "/$1/file"
    anna share --rw "/$1" "${@:2}"
}

# start_watch DEVICE ARGUMENTS...: returns once the watch has printed its cursor to the file `watching`.
start_watch() {
    : >watching
    XDG_CONFIG_HOME=$top/devices/$1/config XDG_STATE_HOME=$top/devices/$1/state kfs watch "${@:2}" >/dev/null 2>watching &
    eventually grep -q 'from cursor' watching
}

current_cursor() {
    start_watch "$@"
    kill $!
    sed -n 's/.*from cursor //p' watching
}

folders() {
    for name in renamed relinked removed given; do new_share $name bob; done
    anna share /given --transfer bob
    anna unshare /removed bob
    anna rm -r /removed
    mount_as anna
    (
        cd mnt/anna
        mv renamed renamed.old
        mkdir renamed
        ln -s .kfs-shared/anna/relinked chosen-link
        ln -s .kfs-shared/anna/removed plain-link
    )
    fusermount3 -u mnt/anna
    anna share --primary /chosen-link
}

# Machine version 8 charges a replacement its whole size, so the log has refusals that later rules would accept.
limits() {
    new_share limited bob
    anna share /limited --limit 100K
    refuse_replacements bob /Shared/anna/limited
    server user quota dora --bytes 100K --data data
    refuse_replacements dora ''
}

# refuse_replacements USER DIR, where DIR has room for 100 KiB.
refuse_replacements() {
    patched 1 60000 | "$1" put - "$2/large"
    patched 2 30000 | "$1" put - "$2/small"
    patched 3 30000 >replacement
    fails quota "$1" put replacement "$2/large"
    fails quota "$1" cp "$2/small" "$2/large"
}

late_member() {
    new_share late bob
    current_cursor bob /Shared/anna/late >expected/share-cursor
    echo secret | anna put - /late/secret
    anna snapshot create before-carl
    anna rm /late/secret
    anna share --rw /late carl
    echo joined | anna put - /late/joined
}

cursors() {
    current_cursor anna >expected/cursor
    anna mkdir /announced
    start_watch anna --closed --publish arrivals /announced
    cp devices/anna/state/kfs/publish/*.cursor first-cursor
    echo published | anna put - /announced/published
    has_advanced() { ! cmp -s first-cursor devices/anna/state/kfs/publish/*.cursor; }
    eventually has_advanced
    kill $!
    echo missed | anna put - /announced/missed
    anna cp /announced/missed /last
    read_feed >expected/feed
}

# The folder `project` is outside every repository. The rules of `repository/docs` are above it.
directory_markers() {
    mkdir -p project repository/docs
    for dir in project repository; do echo .env >$dir/.gitignore; done
    for dir in project repository/docs; do echo private >$dir/.env; echo source >$dir/main.c; done
    git init -q --template= -b main repository
    git -C repository add .
    in_git repository commit -qm first
    for dir in project repository/docs; do
        anna sync $dir --init "/${dir#*/}" --once --gitignore
        anna sync $dir --once
        test -d $dir/.kfsignore-git
    done
}

# Only `outdated` has a remote change after its bookmark.
bookmarks() {
    mkdir -p {current,outdated}/dir
    for folder in current outdated; do
        anna sync $folder --init /$folder --once
        anna sync $folder --once
    done
    echo later | anna put - /outdated/dir/later
}

hold_allowance() {
    server user quota bob --bytes 100M --data data
    mount_as bob
    mkdir mnt/bob/work
    echo sent >mnt/bob/work/log
    sync mnt/bob/work/log
    # Longer than an idle mount keeps a plain reservation.
    sleep 2
}

# Kafka is down.
write_offline() {
    timeout 5 sh -c 'echo unsent >>mnt/bob/work/log'
}

archive() {
    tar -c --format posix --numeric-owner --exclude '*.log' -f data/team.tar devices expected disk.img
}

check_every_statement
"$@"
