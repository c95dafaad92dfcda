# The work that `kfs-record --team` records. The argument is online, offline or archive.
. "$(dirname "$0")/common.sh"

# The next change gets a mark.
pause() { sync .; sleep 1.2; }
noise() { head -c "$1" /dev/urandom; }

online() {
    mkdir expected
    accounts
    XDG_CONFIG_HOME=$top/devices/anna/config kfs watch >/dev/null 2>watching &
    eventually grep -q 'from cursor' watching
    kill $!
    sed -n 's/.*from cursor //p' watching >expected/cursor
    for user in anna bob carl dora erik; do mount_as $user; done
    (cd mnt/anna; edits)
    (cd mnt/carl; expiry)
    sharing
    synced_folder
    policies
    burst
    sync_choices
    interrupted_upload
    reset_user
    withheld_file
    interrupted_sync

    # A pack needs 4 MiB, which sets the recording's size. The first file completes one, and the second stays in the index.
    noise 3000K | anna put - /packed
    eventually compgen -G 'data/packs/*.pack'
    noise 20000 | anna put - /last
    read_feed >expected/feed
    read_feed --closed >expected/closes
    for dir in anna anna/project bob carl dora erik erik/Shared/dora/gift; do (cd mnt/$dir; kfs snapshot create final); done
    umount mnt/{anna,carl,dora,erik}
    server backup backup --data data
    s3_server

    # These directories are delegated to the mount, which can then change them without a server.
    for dir in mnt/bob{,/Shared/anna/project}/work; do
        mkdir $dir; echo sent >$dir/log; sync $dir/log $dir; ls $dir
    done
    # A chunk needs Kafka. It stays in the journal because the server is killed before its next checkpoint.
    noise 270000 | tee mnt/bob{,/Shared/anna/project}/work/chunked | sha256sum >expected/chunked
}

accounts() {
    (umask 077; echo "$PASSWORD" >password)
    for user in anna bob carl dora erik fred gina; do
        server user add $user --password-file password --data data
        on $user kfs login "$user@$BROKERS" --device laptop --password-file password
    done
    server user quota carl --bytes 1M --data data
    server user history carl --limit 200K --data data
    on lost kfs login "anna@$BROKERS" --device lost --password-file password
    anna devices revoke lost
}

edits() {
    mkdir -p docs/old
    echo first >docs/report; echo notes >docs/old/notes; ln -s report docs/link; ln docs/old/notes docs/hard
    setfattr -n user.state -v draft docs/report; setfacl -m u:1234:r docs/report
    noise 270000 >docs/photo
    kfs snapshot create early
    echo second >docs/report; rm docs/photo; echo secret >secret
    kfs snapshot create dropped
    rm secret; noise 270000 >docs/scan; seq 150000 >docs/table
    kfs snapshot create middle
    # The purge pins the rows of two snapshots, and the deletion frees those of one.
    kfs history purge --before middle --yes
    kfs snapshot delete dropped

    echo appended >>docs/report; pause
    sed -i s/second/third/ docs/report; pause
    mv docs/report docs/final; chmod 600 docs/final; setfattr -n user.state -v final docs/final; pause
    noise 5000 | dd of=docs/scan bs=5000 seek=7 conv=notrunc; fallocate -p -o 8K -l 64K docs/table; pause
    cp --reflink=auto docs/scan copy; truncate -s 100000 docs/scan docs/table; ln -sf final docs/link; pause
    mv docs/old archive; pause
    rm -r archive; pause
    kfs undelete archive
    kfs restore docs --at middle
    echo gone >gone; pause
    rm gone copy docs/table
}

# History outgrows its limit several times.
expiry() {
    echo one >letter; seq 9000 >database
    kfs snapshot create kept
    echo two >letter
    for round in $(seq 10); do seq "$round" 9000 >database; pause; done
    # More saves than the budget of marks.
    for round in $(seq 25); do echo "$round" >counter; done
    pause
    rm letter
    # A restore holds two versions.
    kfs restore database --at kept
}

sharing() {
    mkdir mnt/anna/project; echo plan >mnt/anna/project/plan
    anna share /project bob --rw
    anna share /project carl
    anna snapshot create shared --share /project
    anna history retention 90d --share /project
    echo bob >>mnt/bob/Shared/anna/project/plan
    # Later content uses a new key.
    anna unshare /project carl
    echo rotated >>mnt/anna/project/plan
    (
        cd mnt/bob
        echo purged >todo; pause
        echo kept >todo; kfs history purge --yes
        echo newest >todo; pause
        echo mistake >Shared/anna/project/plan
        kfs restore Shared/anna/project/plan --at shared
    )
}

synced_folder() {
    mkdir -p folder/held
    for n in $(seq 12); do echo "$n" >"folder/held/$n"; done
    echo local >folder/note; seq 100000 >folder/blocks; ln -s note folder/link
    echo '*.tmp' >folder/.kfsignore; echo private >folder/ignored.tmp
    anna sync folder --init /synced --once
    echo remote >mnt/anna/synced/note; sync mnt/anna/synced/note
    anna sync folder --once
    rm folder/held/*
    fails 'on hold' anna sync folder --once
}

# Authors, a transferred share, protected history and a disabled user.
policies() {
    mkdir mnt/dora/gift
    dora share /gift erik --rw
    echo dora >mnt/dora/gift/card; (cd mnt/dora/gift; pause)
    echo erik >mnt/erik/Shared/dora/gift/card
    dora share /gift --transfer erik
    server user history erik --protect 100y --data data
    (cd mnt/erik; echo protected >diary; pause; rm diary)
    echo waiting | on fred kfs put - /note
    server user disable fred --data data
}

burst() {
    mkdir mnt/dora/gift/burst
    for n in $(seq 80); do echo "$n" >"mnt/dora/gift/burst/$n"; sleep 0.01; done &
    while kill -0 $!; do ls mnt/erik/Shared/dora/gift/burst >/dev/null; sleep 0.3; done
    wait $!
}

sync_choices() {
    mkdir -p mnt/dora/desk/{chosen,other,team} choices/send
    echo first | tee mnt/dora/desk/{chosen,other,team}/file >choices/send/file
    dora share /desk/team erik --rw
    dora sync choices/whole --init /desk --once
    dora sync choices/only --init /desk --only chosen --once
    dora sync choices/receive --init /desk --receive-only --once
    dora sync choices/send --init /sent --send-only --once
    echo local >choices/receive/local; dora sync choices/receive --once
    echo remote | dora put - /sent/remote; dora sync choices/send --once
}

interrupted_upload() {
    large_text >large
    XDG_CONFIG_HOME=$top/devices/dora/config kfs put --bwlimit 1M large /large &
    has_part() { find mnt/dora -maxdepth 1 -name '.kfs-part-*' -size +1 | grep .; }
    eventually has_part
    kill -KILL $!
}

# Her share has versions from before sharing, and the reset locks her out of dora's.
reset_user() {
    gina mkdir /album
    echo unshared | gina put - /album/cover
    gina snapshot create private
    echo shared | gina put - /album/cover
    gina share /album dora
    dora mkdir /club
    dora share /club gina
    echo rules | dora put - /club/rules
    server user passwd gina --recovery recovery.key --password-file password --data data
    rm -r devices/gina/config/kfs/logins
    gina login "gina@$BROKERS" --device tablet --password-file password
}

withheld_file() {
    mkdir withheld
    echo .env >withheld/.kfsignore; echo private >withheld/.env
    gina sync withheld --init /withheld --once
    echo | gina put - /withheld/.kfsignore
    fails allow-uploads gina flush withheld
}

interrupted_sync() {
    mkdir interrupted
    gina sync interrupted --init /interrupted --once
    for n in $(seq 150); do echo "$n" >"interrupted/$n"; done
    XDG_CONFIG_HOME=$top/devices/gina/config kfs sync interrupted --once &
    timeout 60 sh -c 'until grep -qsa Done interrupted/.kfs/journal; do :; done'
    kill -KILL $!
    test -s interrupted/.kfs/journal
}

s3_server() {
    server restore backup --data s3-data --objects s3://kfs/main
    KFS_BROKERS=$BROKERS kfs-server run --data s3-data --prefix s3 \
        --restore-point-interval 1h --restore-point-count 1 2>s3.log &
    has_point() { s3 '' | grep manifest; }
    eventually has_point
    kill $!; wait $!
    for key in $(s3 '' | grep -oP '(?<=<Key>)[^<]+'); do s3 "/$key" --create-dirs -o "objects/$key"; done
    find objects -name '*.pack' | grep .
}

offline() {
    for dir in mnt/bob{,/Shared/anna/project}/work; do
        echo unsent >>$dir/log; echo inline >$dir/new; mv $dir/new $dir/inline
    done
    # The mount is killed while this file is open.
    { echo half; setsid -f sleep 30; } >mnt/bob/work/open 2>/dev/null </dev/null
    test "$(find devices/bob -name '*.journal' -size +256k | wc -l)" = 2
}

archive() {
    test "$(find devices/bob -name '*.open' -exec cat {} + | tr -d '\0' | wc -c)" -gt 0
    tar -c --format posix --numeric-owner --exclude '*.log' -f data/team.tar \
        backup choices devices expected folder interrupted objects recovery.key s3-data withheld
}

"$1"
