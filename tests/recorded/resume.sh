# Uses what each release's record.sh left with today's programs. The arguments name a step.
. "$(dirname "$0")/common.sh"

unpack() {
    tar -xp --no-same-owner -f data/team.tar
    sed -i -E "s/(127.0.0.1|localhost):[0-9]+/$BROKERS/" devices/*/config/kfs/logins/*/login.json
}

logins() {
    anna devices | grep laptop
    fails 'revoked|wrong|refused' on lost kfs ls /
    test "$(on bob kfs get /Shared/anna/project/plan -)" = plan
    fails '[Nn]o such|denied' on carl kfs get /Shared/anna/project/plan -
}

# Version 2 also printed internal names. A rename from one now appears as a change of its target.
feed() {
    local internal='/\.kfs-(restore|moved)-' targets='{ print $1, $2, $NF }'
    read_feed >changes
    grep -xFf expected/feed changes | diff <(grep -vE "$internal" expected/feed) -
    awk -F '\t' "$targets" changes | diff <(awk -F '\t' "$targets" expected/feed | grep -vE "$internal") -
}

# A transfer would give a file a new inode.
synced_files() {
    find folder -name .kfs -prune -o ! -type d -printf '%p %i %T@\n' | sort
    anna ls --json /synced | grep -oE '"(name|ino|inode|ctime)":[^,]*'
}

plans_no_transfer() {
    "$1" sync "$2" --dry-run >planned
    test -z "$(grep -E '^(upload|download|compare|conflict) ' planned)"
}

synced_folder() {
    plans_no_transfer anna folder
    synced_files >before
    fails '12 files is on hold' anna sync folder --once
    synced_files | diff before -
    echo edited >folder/note
    anna sync folder --once --undo-deletes
    test "$(cat folder/held/{1..12})" = "$(seq 12)"
    test "$(anna get /synced/note -)" = edited
}

journals() {
    test "$(on bob kfs get /work/log -) $(anna get /project/work/log -)" = 'sent sent'
    mount_as bob
    for dir in mnt/bob{,/Shared/anna/project}/work; do
        test "$(cat $dir/log $dir/inline | xargs)" = 'sent unsent inline'
        sha256sum <$dir/chunked | cmp expected/chunked
    done
    fusermount3 -u mnt/bob
}

# folder_of DEVICE SHARE: prints the JSON value of the share's folder.
folder_of() {
    on "$1" kfs shares --json | grep -F "\"path\":\"/Shared/$2\"" | grep -oP '"folder":\K(null|"[^"]*")'
}

# The user takes no step to get the folder.
shared_folder() {
    mount_as anna
    test "$(stat -c %F mnt/anna/project) $(cat mnt/anna/project/plan)" = 'directory plan'
    fusermount3 -u mnt/anna
    test "$(folder_of anna anna/project)" = '"/project"'
    anna shares | grep -w bob
    anna find / --at now -name plan | grep -x /project/plan
    anna versions /project/plan | grep current
}

# Reuses and frees recorded rows. The harness then checks the data directory.
change_history() {
    anna undelete /gone
    anna restore /docs --at early
    test "$(anna get /gone -) $(anna get /docs/report -)" = 'gone first'
    anna get /docs/photo photo
    anna snapshot delete early --yes
    anna history purge --yes
    anna get /docs/photo - | cmp photo -
    test "$(anna get --at middle /docs/report -)" = second
}

policies() {
    test "$(dora versions --author /gift/card | grep -oE '[a-z]+/laptop' | uniq | xargs)" = 'dora/laptop erik/laptop'
    test "$(dora ls /gift/burst | wc -l)" = 80
    on erik kfs rekey /Shared/dora/gift
    fails protected on erik kfs history purge /diary --yes
    on erik kfs undelete /diary
    fails 'disabled|refused|wrong' on fred kfs ls /
    server user enable fred --data data
    test "$(on erik kfs get /diary -) $(on fred kfs get /note -)" = 'protected waiting'
}

sync_choices() {
    list() { find choices -name .kfs -prune -o -type f -printf '%p %i %T@\n' | sort; }
    list >before
    for folder in choices/*; do plans_no_transfer dora "$folder"; dora sync "$folder" --once; done
    list | diff before -
    test "$(dora ls /desk | xargs), $(dora ls /sent | xargs)" = 'chosen other team, file remote'
    echo second >choices/whole/team/file
    dora sync choices/whole --once
    test "$(on erik kfs get /Shared/dora/team/file -)" = second
}

interrupted_upload() {
    large_text >large
    dora put large /large
    dora get /large - | cmp large -
}

closes() {
    read_feed --closed | diff expected/closes -
}

open_file() {
    test "$(on bob kfs get /work/open -)" = half
}

reset_user() {
    test "$(gina get --at private /album/cover -)" = unshared
    mount_as gina
    test "$(stat -c %F mnt/gina/album) $(cat mnt/gina/album/cover)" = 'directory shared'
    echo later >mnt/gina/album/back; sync mnt/gina/album/back
    fusermount3 -u mnt/gina
    test "$(dora get /Shared/gina/album/back -)" = later
    dora shares --json | grep -E '"locked_out": ?true'
}

withheld_file() {
    fails allow-uploads gina sync withheld --once
    fails 'waits for your answer' gina flush withheld
    fails '[Nn]o such' gina get /withheld/.env -
    gina sync withheld --once --allow-uploads
    test "$(gina get /withheld/.env -)" = private
}

interrupted_sync() {
    gina sync interrupted --once
    gina get -r /interrupted copy
    diff -r -x '.kfs*' interrupted copy
    test "$(cat copy/* | sort -n)" = "$(seq 150)"
}

restore_backup() {
    rm -r data
    server restore backup --data data
}

# A restore suspends dora's membership of the share that she has handed over.
confirm_member() {
    fails suspended dora ls /gift
    on erik kfs share --confirm
}

incremental_backup() {
    server backup next --from backup --data data
    test next/packs/000000000001.pack -ef backup/packs/000000000001.pack
    server restore backup --check
    rm -r backup
    server restore next --data next-data
    server check --data next-data
}

fill_bucket() {
    for key in $(find objects -type f -printf '%P\n'); do s3 "/$key" -T "objects/$key"; done
}

use_restore_point() {
    fill_bucket
    rm -r data
    server restore s3://kfs/main --recovery recovery.key --data data
}

use_s3_server() {
    fill_bucket
    rm -r data
    mv s3-data data
    server check --data data
    server epoch --from data
}

# with_other_pin DEVICE PATTERN ARGUMENTS...: runs kfs on a copy of the device, in which those pins are of another key.
with_other_pin() {
    rm -rf devices/altered
    cp -a "devices/$1" devices/altered
    local pin=(devices/altered/state/kfs/known-keys/*/$2)
    test -s "$pin"
    echo 01234567-89abcdef-01234567-89abcdef | tee "${pin[@]}" >/dev/null
    on altered kfs "${@:3}"
}

# An intact pin must match, and a pin of another key must stop the command.
pins() {
    fails 'differs from the one pinned' with_other_pin anna .home ls /
    anna mkdir /later
    fails 'key of bob has changed' with_other_pin anna bob share /later bob
    anna share /later bob
    fails 'key of /Shared/anna/pinned has changed' with_other_pin bob '.share-anna-*' cat /Shared/anna/pinned/file
    bob rekey /Shared/anna/pinned
    test "$(bob cat /Shared/anna/pinned/file)" = pinned
    # Anna has given the share away, so her folder is a link to it.
    test "$(folder_of anna anna/pinned) $(anna cat /pinned/file)" = 'null pinned'
}

# Carl has pinned anna and listed his shares, so only a proof makes him an owner. He cannot check bob's.
proofs() {
    carl rekey /Shared/anna/given
    carl rekey /Shared/anna/assigned
    fails 'cannot verify its key' carl rekey /Shared/anna/relayed
}

deltas() {
    anna get /patched - | cmp <(patched 2 $chunked) -
    anna get --at original /patched - | cmp <(patched 1 $chunked) -
    anna get /edited/patched - | cmp <(patched 2 $inline) -
}

put_delta() {
    patched 3 $chunked >patched
    anna put patched /patched
    anna get /patched - | cmp patched -
}

sync_delta() {
    patched 3 $inline >edited/patched
    anna sync edited --once
    anna get /edited/patched - | cmp edited/patched -
}

publisher() {
    XDG_CONFIG_HOME=$top/devices/anna/config XDG_STATE_HOME=$top/devices/anna/state \
        kfs watch --closed --publish arrivals --json /announced >published &
    eventually grep -q /announced/missed published
    kill $!
    test "$(grep -o '/announced/[a-z]*' published)" = /announced/missed
}

# Only the remembered rules tell that these files were ignored, and which ignore file is edited in place.
remembered_rules() {
    save rules/.kfsignore </dev/null
    mv rules/app rules/renamed
    save rules/renamed/.kfsignore </dev/null
    echo >rules/public/.kfsignore
    fails 'waits for your answer' anna sync rules --once
    test "$(anna cat /rules/public/draft)" = draft
    anna status rules >status
    grep '\.env.*it was ignored until' status
    grep 'renamed/token.*it was ignored until' status
    grep 'password.*as its own key' status
    for file in .env renamed/token password; do fails '[Nn]o such' anna cat /rules/$file; done
}

# The files have new names, inodes and content, so only the recorded moves link them to the old ones.
remembered_moves() {
    fails 'waits for your answer' anna sync moves --once
    test "$(anna ls /moves | xargs) $(anna cat /moves/final)" = '.kfsignore final plan rewritten'
    # The size of the first draft.
    anna versions --json /moves/final | grep -E '"size":12\b'
    echo unrelated | save moves/private.tmp
    fails 'waits for your answer' anna sync moves --once
    anna status moves >status
    grep 'plan.*moved to a path that is not uploaded' status
    test "$(anna cat /moves/plan)" = 'the plan'
}

unfinished_move() {
    # The record would expire after 30 days.
    touch -c "$top"/devices/anna/state/kfs/unfinished/*
    anna put -r --move outbox /inbox
    test -z "$(find . -path './outbox/*')"
    test "$(anna ls -a /inbox | xargs), $(anna cat /inbox/{aside,waiting} | xargs)" = 'aside waiting, aside waiting'
}

# The first backup has the old key. Only the new key's generation shows that it is the newer one.
replaced_key() {
    anna get --at old-key /old-key - | cmp <(patched 1 $chunked) -
    anna get /new-key - | cmp <(large_text) -
    server restore first-backup --data standby
    cp -a standby old-keys
    server rekey --join data --data standby | grep 'now has the new'
    fails 'not newer' server rekey --join old-keys --data standby
}

# Earlier releases did not pin the shares of their own user.
share_pins() {
    fails 'key of /Shared/anna/project has changed' with_other_pin anna '.share-anna-*' ls /Shared/anna/project
    test "$(anna cat /code/project/main.c) $(bob cat /Shared/anna/project/main.c)" = 'source source'
    test "$(folder_of anna anna/project)" = '"/code/project"'
}

fingerprints() {
    (umask 077; echo "$PASSWORD" >password)
    reset() { server user passwd "$1" --yes --password-file password --recovery recovery.key --data data; }
    # with_other_record FILE 'USER KIND' COMMAND...
    with_other_record() {
        local status=0
        sed -i.intact -E "s/ $2 .*/ $2 01234567-89abcdef-01234567-89abcdef/" "$1"
        "${@:3}" || status=$?
        mv "$1.intact" "$1"
        return $status
    }
    # Carl is only in the data directory's file, and now dora is only in the one beside the recovery key.
    sed -i '/ dora /d' data/recovery.fingerprints
    fails 'not the recorded one' with_other_record data/recovery.fingerprints 'carl home' reset carl
    fails 'not the recorded one' with_other_record recovery.fingerprints 'dora home' reset dora
    transfer() { server share transfer /Shared/anna/project bob --recovery recovery.key --data data; }
    fails 'not recorded here' with_other_record data/recovery.fingerprints 'bob user' transfer
    { reset carl; reset dora; transfer; } 2>&1 | tee -a /dev/stderr >accepted
    test -z "$(grep 'on first use' accepted)"
}

# No quota is free, so only the reservation admits the copies.
reserved_copies() {
    fails '[Nn]o such' bob cat /work/unsent-1
    server user quota bob --bytes 1 --data data
    mount_as bob
    bob flush mnt/bob
    for number in 1 2 3; do bob cat /work/unsent-$number | cmp <(seq 20000) -; done
    fusermount3 -u mnt/bob
}

# Only the remembered rule tells that git ignored app/.env.
git_rules() {
    save code/app/.gitignore </dev/null
    echo new | tee code/app/new.{c,log}
    fails 'waits for your answer' anna sync code --once
    anna status code >status
    grep 'app/\.env.*it was ignored until' status
    test "$(anna ls /code/app | xargs)" = '.gitignore .kfsignore-git main.c new.c'
}

# The folder remembers its rules as 0.1.4 applied them: across the border of a repository, and to tracked files.
repositories() {
    git init -q code
    git init -q code/app
    git -C code/app add -f .env
    echo main.c >>code/app/.git/info/exclude
    fails 'waits for your answer' anna sync code --once
    anna status code >status
    grep 'app/build\.log.*it was ignored until' status
    test "$(anna ls /code/app | xargs)" = '.env .git .gitignore main.c'
    test -e code/app/main.c
}

# The rule for logs and the marker are above the share.
shared_project() {
    echo new | tee code/project/new.{c,log}
    fails 'waits for your answer: app' anna sync code --once
    echo reply | tee member/{reply.c,.env}
    bob sync member --once
    fails 'waits for your answer: app' anna sync code --once
    test "$(cat member/new.c code/project/{reply.c,.env} | xargs)" = 'new reply private'
    for file in .env build.log new.log; do fails '[Nn]o such' bob cat /Shared/anna/project/$file; done
}

# Without pins, only the folder remembers the earlier share's key. With them, the new key is accepted.
replaced_share() {
    echo private >desk/team/file
    rm -rf "$top/devices/altered"
    cp -a "$top"/devices/{anna,altered}
    rm "$top"/devices/altered/state/kfs/known-keys/*/.{share,accepted,key}-*
    fails 'share --accept /Shared/anna/team' on altered kfs sync desk --once --allow-uploads
    fails '[Nn]o such' bob cat /Shared/anna/team/file
    anna sync desk --once --allow-uploads
    test "$(bob cat /Shared/anna/team/file)" = private
}

restore_without_base() {
    rm -r first-backup
    restore_backup
}

# builds_on BASE BACKUP, whose output is in `report`.
builds_on() {
    test "$(jq .run "$2/manifest.json")" = "$(jq '.run + 1' "$1/manifest.json")"
    test -z "$(grep 'transferring it again' report)"
}

next_backup() {
    server backup next --from backup --data data 2>&1 | tee -a /dev/stderr >report
    builds_on backup next
    rm -r backup
    server restore next --data next-data
    server check --data next-data
}

# The program refuses the recorded log without its append times, and `epoch` would rewrite the page hashes. A restored
# directory starts on an empty log, so the recorded databases move into one.
allow_new_log() {
    mv data recorded
    server restore backup --data data
    rm -r data/{state,packs}
    mv recorded/{state,packs} data
}

changed_page() {
    fails 'is damaged' timeout 60 env KFS_BROKERS="$BROKERS" kfs-server run --data data
}

# The default configuration is another cluster's, so only the invitation's settings reach this one.
invited_login() {
    cp -a expected/carl devices/carl
    sed -i -E "s/(127.0.0.1|localhost):[0-9]+/$BROKERS/; s/(\"checksum\": )\"\w+\"/\1null/" devices/carl/config/kfs/logins/*/login.json
    printf '[kafka]\n"security.protocol" = "ssl"\n' >devices/carl/config/kfs/config.toml
    test "$(carl cat /note)" = invited
}

unused_invitation() {
    dora login "dora@$BROKERS" --password-file first-password
    dora ls /
}

share_links() {
    for name in displaced renamed relinked unlinked; do test "$(bob cat /Shared/anna/$name/file)" = $name; done
    test "$(anna cat /{displaced,renamed,renamed.old,other-link}/file | xargs)" = 'private private renamed relinked'
    test "$(for name in displaced renamed relinked unlinked; do folder_of anna anna/$name; done | xargs)" = \
        'null /renamed.old /other-link null'
    anna get -r --at final / past
    test "$(find past -type l)$(cat past/{renamed.old,other-link}/file | xargs)" = 'renamed relinked'

    mount_as anna
    test "$(stat -c %F mnt/anna/{renamed.old,other-link} | uniq)" = directory
    fails busy rm -r mnt/anna/other-link
    ln -s .kfs-shared/anna/unlinked mnt/anna/late-link
    fusermount3 -u mnt/anna
    # Nobody searches for a folder twice.
    test "$(folder_of anna anna/unlinked) $(anna cat /late-link/file)" = 'null unlinked'
    test -z "$(bob ls /Shared/anna/relinked)"
    anna restore / --at final
    test "$(bob cat /Shared/anna/relinked/file)" = relinked

    anna share --primary /late-link
    test "$(folder_of anna anna/unlinked)" = '"/late-link"'
    anna shares 2>&1 | grep 'displaced has members, but no folder'
    for name in displaced renamed; do
        anna share --adopt /$name
        test "$(folder_of anna anna/$name) $(bob cat /Shared/anna/$name/file)" = "\"/$name\" private"
        test "$(anna cat --at final /Shared/anna/$name/file)" = $name
    done
}

# The second machine gets its rules only from the stored markers.
git_markers() {
    for folder in code repository; do
        anna sync $folder --once
        anna sync $folder-copy --init /$folder --once
    done
    for dir in code/{app,project} repository code-copy/{app,project} repository-copy; do
        echo private >$dir/.env
        echo new >"$dir/$(tr / - <<<$dir).c"
    done
    for folder in {code,repository}{-copy,}; do anna sync $folder --once; done
    for dir in code/{app,project} repository; do
        test "$(anna ls /$dir | grep -c '\.c$')" = 3
        fails '[Nn]o such' anna cat /$dir/.env
    done
    for dir in code{,-copy}/app; do
        git -C $dir fsck --strict
        test "$(git -C $dir show stash:main.c)" = stashed
    done
    git -C code/app rev-parse origin/main FETCH_HEAD
    git -C work-tree status
}

held_allowance() {
    fails '[Nn]o such' bob cat /work/unsent-1
    mount_as bob
    bob flush mnt/bob
    for number in 1 2 3; do bob cat /work/unsent-$number | cmp <(seq 20000) -; done
    fusermount3 -u mnt/bob
}

restore_newest() {
    local backups=(nightly/*)
    rm -r data
    server restore "${backups[0]}" --check
    server restore "${backups[1]}" --data data
}

rotate() {
    local backups=(nightly/*)
    server backup nightly --keep 2 --yes --data data 2>&1 | tee -a /dev/stderr >report
    test ! -e "${backups[0]}"
    backups=(nightly/*)
    builds_on "${backups[@]}"
    for backup in nightly/*; do server restore "$backup" --check; done
}

# Without the server's record, a client would take `plain-link` for a folder, and let a folder with members go.
registered_folders() {
    test "$(for name in renamed relinked removed given; do folder_of anna anna/$name; done | xargs)" = \
        '/renamed.old /chosen-link null null'
    mount_as anna
    test "$(stat -c %F mnt/anna/{renamed.old,chosen-link} | uniq)" = directory
    test "$(stat -c %F mnt/anna/{relinked,plain-link,given} | uniq)" = 'symbolic link'
    test "$(cat mnt/anna/{renamed.old,chosen-link,given}/file | xargs)" = 'renamed relinked given'
    fails busy rm -r mnt/anna/renamed.old
    fusermount3 -u mnt/anna
}

limits() {
    anna shares --json | grep -F '"path":"/Shared/anna/limited"' | grep -E '"limit_bytes":102400\b'
    patched 3 30000 >further
    fails quota bob put further /Shared/anna/limited/further
    bob cat /Shared/anna/limited/large | cmp <(patched 1 60000) -
    dora cat /large | cmp <(patched 1 60000) -
}

suspended_member() {
    test "$(carl cat /Shared/anna/suspended/file)" = suspended
    fails 'is suspended' bob cat /Shared/anna/suspended/file
    anna share --confirm
    test "$(bob cat /Shared/anna/suspended/file)" = suspended
}

# Bob was a member while the file `secret` existed, and carl was not.
late_member() {
    local share=/Shared/anna/late cursor
    cursor=$(cat expected/share-cursor)
    : >watched
    XDG_CONFIG_HOME=$top/devices/bob/config kfs watch $share --since "$cursor" >watched &
    eventually grep -q joined watched
    kill $!
    grep secret watched
    fails expired on carl timeout 60 kfs watch $share --since "$cursor"
    test -z "$(carl ls --deleted $share)"
    fails history carl undelete $share/secret
    bob undelete $share/secret
    test "$(carl cat $share/secret)" = secret
}

watch_cursor() {
    read_feed | diff expected/feed -
}

# Git's rules apply only through the markers: those in the folders, and for the copy the stored one.
directory_markers() {
    anna sync project-copy --init /project --once
    for dir in project{-copy,} repository/docs; do
        echo private >$dir/.env
        echo new >"$dir/$(tr / - <<<$dir).c"
        anna sync $dir --once
    done
    test "$(anna ls /project | grep '\.c$' | xargs)" = 'main.c project-copy.c project.c'
    test "$(anna ls /docs | grep '\.c$' | xargs)" = 'main.c repository-docs.c'
    for dir in project docs; do fails '[Nn]o such' anna cat /$dir/.env; done
}

# Without its bookmark, a sync lists the remote directory.
bookmarks() {
    listings() { server log dump --data "$top/data" | grep -c ' walk '; }
    local before
    before=$(listings)
    anna sync current --once
    test "$(listings)" = "$before"
    anna sync outdated --once
    test "$(listings)" -gt "$before"
    test "$(cat outdated/dir/later)" = later
}

continued_log() {
    test "$(bob cat /work/log)" = sent
    # After a reboot, kfs cannot tell whether the append was sent, and saves it as a conflict. This clears the boot id.
    for journal in $(find devices/bob/state -name '*.journal'); do
        dd if=/dev/zero of="$journal" bs=16 seek=2 count=1 conv=notrunc status=none
    done
    mount_as bob
    bob flush mnt/bob
    test "$(bob cat /work/log | xargs)" = 'sent unsent'
    fusermount3 -u mnt/bob
}

check_every_statement
"$@"
