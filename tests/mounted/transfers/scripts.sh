# shellcheck shell=bash
# The steps of scripts.rs. They use the helpers of ../transfers.sh.
exits() {
    local code=0
    "${@:2}" >out 2>log || code=$?
    cat log
    same "$code" "$1"
}
# Makes each file, with its path as its content.
files() { for file; do mkdir -p "$(dirname "$file")" && echo "$file" >"$file"; done; }
# Root may read every directory, unless it gives that up.
limited() {
    local drop=()
    ((EUID != 0)) || drop=(setpriv '--bounding-set=-dac_override,-dac_read_search')
    "${drop[@]}" kfs "$@" --credential "$credential"
}
# Runs put, get or cp from the local tree src to the tree $1, through a remote copy where the command needs one.
transfer() {
    case $1 in
    put) k put "${@:2}" src /put ;;
    get) k get "${@:2}" /src get ;;
    cp) k cp "${@:2}" /src /cp ;;
    esac
}
result() { if [[ $1 = get ]]; then names get; else fetch "/$1"; fi; }
publish() { k rm -rf /src && k put -r src /src; }

test_changing() {
    echo old | k put - /rewritten
    for file in rewritten growing; do noise 1100K >$file; done
    cp growing start
    start put --bwlimit 300K rewritten growing /
    has_read() { [[ $(grep -hx 'pos:.[1-9][0-9]*' /proc/$!/fdinfo/* | wc -l) -ge 2 ]]; }
    soon has_read
    noise 1100K 1<>rewritten
    echo more >>growing
    if wait $!; then exit 1; fi
    grep 'rewritten changed during the upload' log
    same "$(k cat /rewritten)" old
    k cat /growing | cmp - start
}

test_streams() {
    echo one | k put /dev/stdin /one
    k put -r <(echo two) /two
    fails 'specify a target file name' k put <(echo nameless) /
    mkfifo fifo
    echo three >fifo &
    k put fifo /
    k get /one /two /fifo fifo &
    same "$(xargs <fifo)" 'one two three'
    wait $!
    test -p fifo

    ln -s /proc/self/fd/1 stdout
    {
        echo before
        k get /one stdout
        k get -rv /two stdout
        k shell <<<'DOWNLOAD fifo /dev/fd/5' 5>&1 >out
        echo after
    } >all
    same "$(xargs <all) $(readlink stdout)" 'before one two three after /proc/self/fd/1'
    # kfs has descriptors of its own under these numbers.
    for fd in 4 9; do fails 'Bad file descriptor' k get /one /dev/fd/$fd 4>&- 9>&-; done
    fails 'Bad file descriptor' k put - /one <&-
    fails 'Bad file descriptor' bash -c 'exec kfs get --credential credential /one - >&-'
    same "$(k cat /one)" one
    noise 300K | k put - /large
    head -c 1 fifo >out &
    fails 'its reader has closed it' k get /large fifo

    ln -s later dangling
    k get /one dangling
    same "$(readlink dangling) $(cat later)" 'later one'
}

test_continuing() {
    files disk/{a,z}/f disk/secret first last other/last
    mkdir -m 0 disk/{lost,b}
    chmod 0 disk/secret
    exits 1 limited put -r absent disk gone last /t/
    for path in absent disk/lost disk/b disk/secret gone; do grep "cannot read $path:" log; done
    rmdir disk/{lost,b}
    same "$(fetch /t)" 'disk/a/f disk/z/f last'
    k put first /t

    continues() { exits 1 k "$@" && grep -q '/x1' log && grep -q '/x2' log; }
    for command in cat stat ls du find; do
        continues $command /x1 /t/first /x2 /t/last
        grep first out && grep last out || exit 1
    done
    continues get /x1 /t/first /x2 /t/last down/
    continues cp /x1 /t/first /x2 /t/last /copy/
    continues mkdir /x1/a /x2/a /moved
    continues mv /x1 /copy/first /x2 /copy/last /moved/
    same "$(names down), $(fetch /moved)" 'first last, first last'
    continues rm /x1 /moved/first /x2 /moved/last
    continues undelete /x1 /moved/first /x2
    same "$(k ls /moved)" first

    fails 'have the same target' k put last other/last /copy
    fails 'would replace an earlier source' k mv -t /moved/new /t/last /copy/last
    same "$(k cat /moved/new/last /copy/last | xargs)" 'last other/last'
    fails 'no such directory' k mv /t/first /copy/last /absent/
}

test_parallel() {
    files {north,south,east,west}/sales
    k put -r -t /sites north south east west
    for site in north south east west; do
        k put -r $site /day/ &
        jobs+=($!)
        k get -r /sites/$site day/ &
        jobs+=($!)
    done
    for job in "${jobs[@]}"; do wait "$job"; done
    k get -r /day back
    for dir in day back; do
        same "$(find $dir -type f -exec cat {} + | sort | xargs)" 'east/sales north/sales south/sales west/sales'
    done
    k get -r -t one/deep /sites/north
    k cp -r -t /one/deep /sites/north
    same "$(names one), $(fetch /one)" 'deep/north/sales, deep/north/sales'
}

test_mirror() {
    files src/{same,old,was-file,was-dir/f,gone/deep/f,gone/keep.log,sub/old}
    publish
    for command in put get cp; do
        transfer $command -r --dry-run | grep -x ".*$command/gone/deep/f"
        fails 'no such' k stat /$command
        test ! -e $command
        transfer $command -rv | grep -x ".*$command/gone/"
    done
    before=$(names src)
    rm -r src/{old,was-file,was-dir,gone,sub/old}
    files src/{new,was-file/f,was-dir}
    touch -d @1000 src/sub
    k rm -r /src
    k put -rp src /src

    exits 1 k compare src /put
    same "$(grep -v gone/ out | xargs)" "remote-only gone local-only new remote-only old remote-only sub/old \
differs was-dir remote-only was-dir/f differs was-file local-only was-file/f"
    mkdir -m 0 src/closed
    fails 'nothing was deleted' limited put -rT --delete --exclude new src /put
    exits 2 limited compare src /put
    rmdir src/closed
    fails 'nothing was deleted' k get -r --delete /absent /src/sub get
    fails 'name both' k put -r --delete src
    fails 'is empty' k put -rT --delete src ''

    for command in put get cp; do
        transfer $command -rT --delete --exclude '*.log' --dry-run | grep ^deleting | sort >planned
        same "$(result $command)" "$before"
        transfer $command -rTpv --delete --exclude '*.log' | grep ^deleting | sort | diff - planned
        same "$(result $command)" 'gone/keep.log new same was-dir was-file/f'
    done
    same "$(stat -c %Y get/sub) $(k find /put/sub /cp/sub -mtime +1000 | xargs)" '1000 /put/sub /cp/sub'
    exits 0 k compare --exclude gone src /put
    tamper src/same S
    exits 1 k compare --json src/same /put
    grep '"path":"same".*"status":"differs"' out
    exits 2 k compare src /absent
    same "$(k cat --at now /put/same) $(k ls --deleted /put/sub)" 'src/same old'

    # Neither a source nor the command's credential counts as an extra file.
    k cp -rT --delete --yes /cp/was-file /cp
    same "$(fetch /cp)" 'f was-file/f'
    cp credential get/secret
    k get -rT --delete /cp get
    same "$(names get)" 'f secret was-file/f'
    # Its sync would repeat the deletions on the server.
    files get/synced/{.kfs/pairing,file}
    k get -rT --delete /cp get 2>&1 | grep 'not deleting get/synced: it is a synced folder'
    test -e get/synced/file
    # Nor does a file of the same name displace it.
    k put get/f /cp/synced
    fails 'get/synced: is a directory' k get -rT --delete /cp get
    test -e get/synced/file
    k rm /cp/synced
    fails 'cannot write absent/f' k get --dry-run /cp/f absent/f

    # A source that replaces a directory is read before the extra files go.
    files late/{extra,swapped/f}
    k put -r late /late
    rm -r late/{extra,swapped}
    files late/swapped
    chmod 0 late/swapped
    fails 'cannot read late/swapped' limited put -rT --delete --yes late /late
    k stat /late/extra
}

test_selection() {
    files src/{a,b,dir/f,dir/g,$'odd\nname',tree/deep/f} outside
    publish
    for command in put get cp; do
        printf '%s\0' ./a /dir/f $'odd\nname' tree absent | fails src/absent transfer $command -0 --files-from -
        same "$(result $command)" 'a dir/f name odd'
        transfer $command -r --files-from <(echo tree)
        same "$(result $command)" 'a dir/f name odd tree/deep/f'
    done

    rm -r src get
    k rm -r /put /cp
    files src/dir/f
    ln -s dir src/alias
    ln -s ../alias/./f src/dir/up
    ln -s .. src/dir/loop
    ln -s absent src/dangling
    publish
    for command in put get cp; do
        fails 'dir/loop: it leads to a directory that contains it' transfer $command -rL
        grep dangling log
        same "$(result $command)" 'alias/f alias/up dir/f dir/up'
    done
    same "$(cat get/alias/up) $(find get -type l)" 'src/dir/f '
    k put -r src/alias /link 2>&1 | grep 'only the link'
    mkdir escapes
    ln -s ../credential escapes/secret
    k put -rL escapes / 2>&1 | grep 'skipped escapes/secret'

    # A member could plant this link, and wait for the owner to copy through it.
    k put outside /
    ln -s ../outside escapes/private
    k put -r --exclude secret escapes /
    k get -L /escapes/private copy
    kfs-server user add transfer-member --data "$DATA" --password-file <(echo unstretched test password)
    k share /escapes transfer-member
    fails 'leads out of its home or share' k cp -L /escapes/private /escapes/copy
    # A pattern for directories spares a shared folder.
    mkdir empty
    k put -rT --delete --dry-run --exclude escapes/ empty / >planned
    same "$(grep -xE 'deleting /(escapes|outside)' planned)" 'deleting /outside'
}

test_queries() {
    files t/{.hidden,a.csv,'r[1].csv',r1.csv,sub/b.csv,sub/deep/$'c\n.csv'}
    mkdir t/none
    noise 1500K >t/large
    truncate -s 3M t/large
    echo end >>t/large
    : >t/zero
    ln -s a.csv t/link
    touch -d '40 days ago' t/a.csv
    touch -d '36 hours ago' t/sub/b.csv
    touch -d '150 minutes ago' t/r1.csv
    k put -rp t /
    set -f
    while read -ra tests; do
        cmp <(find t "${tests[@]}" -print0 | sort -z) <(k find t "${tests[@]}" -print0 | sort -z)
    done <<'END'
-name *.csv -name [a-c]*
-name *hidden
-path t/sub*.csv
-type d,l -maxdepth 1 -mindepth 1
-type f -size -1k
-type f -size 1
-type f -size +3M
-mtime +30
-mtime 1
-mmin +100 -mmin -200
-newer t/sub/b.csv
-empty -maxdepth 1
END
    set +f
    exits 2 k find /t ! -name '*.csv'
    k find /t -name b.csv --json | grep '"name":"b.csv".*"path":"/t/sub/b.csv"'
    k ls --json '/t/su?' | grep '"name":"b.csv".*"path":"/t/sub/b.csv"'

    same "$(k ls -tr /t | head -2 | xargs), $(k ls -S /t | head -1)" 'a.csv r1.csv, large'
    same "$(k ls -t '/t/*.csv' | xargs)" '/t/r[1].csv /t/r1.csv /t/a.csv'
    for range in 0:1 262140:10 1535990:20 2000000:2000000 9000000:1 5:0; do
        k cat --offset "${range%:*}" --count "${range#*:}" /t/large >part
        dd if=t/large iflag=skip_bytes,count_bytes skip="${range%:*}" count="${range#*:}" | cmp - part
    done
    same "$(k cat --offset -4 /t/large) $(k cat --offset -99 --count 3 /t/a.csv)" 'end t/a'

    k find /t -type f -mtime +0 -print0 | xargs -0 kfs rm --credential "$credential" '/t/r[1].csv'
    same "$(k find /t -name '?*.csv' -maxdepth 2) $(k cat '/t/r[1].csv')" '/t/r1.csv t/r1.csv'
    fails 'no such file' k cat --no-glob '/t/r[1].csv'
}

test_exit_codes() {
    noise 100K >file
    exits 1 k stat /absent
    exits 2 k put -T file
    exits 2 k put --move file
    exits 1 k stat --json /absent /gone
    same "$(grep -c '^{"kind":"not_found","message":"/.*"}$' log)" 2

    export KFS_DETAILED_EXIT_CODES=1
    exits 3 k stat /absent /gone
    exits 3 k put absent /
    exits 3 k compare file /absent
    exits 1 k cat /absent /
    exits 1 kfs ls --credential absent
    exits 4 kfs ls --brokers "$CLOSED_ADDRESS" --timeout 1s --json --credential credential
    grep '^{"kind":"unavailable"' log
    exits 5 kfs ls --user transfer-exit-codes --password-file <(echo unstretched test password, but wrong)

    kfs-server user add transfer-reader --data "$DATA" --password-file <(echo unstretched test password) --credential reader
    k mkdir /team
    k share /team transfer-reader
    exits 6 kfs put file /Shared/transfer-exit-codes/team --credential reader
    kfs-server user quota transfer-exit-codes --data "$DATA" --bytes 1K
    exits 7 k put --json file /
    grep '^{"kind":"quota_exceeded"' log
    grep 'ask for a larger quota' log
}

test_unattended() {
    mkdir home
    echo "root:x:0:0::$PWD/home:/bin/sh" >passwd
    echo 'unstretched test password' >password
    kfs-server user add transfer-job --data "$DATA" --password-file password
    HOME=$PWD/home kfs login "transfer-job@${SOURCE#*@}" --password-file password
    unshare --mount sh -ec 'mount --bind passwd /etc/passwd; env -u HOME kfs mkdir /a; HOME= kfs stat /a'
    chmod 440 credential
    k ls /
}

test_filters() {
    files src/{a.jpg,b.txt,old.jpg,raw/c.jpg,raw/d.txt,cache/e.jpg}
    noise 2K >src/large.jpg
    touch -d '40 days ago' src/old.jpg
    k put -rp src /src
    printf '\xef\xbb\xbf# caches\r\n\r\n- cache/\r\n' >skip
    filter=(--include '*.jpg' --exclude-from skip --max-size 1K --max-age 30d)
    for command in put get cp; do
        transfer $command -rT "${filter[@]}"
        same "$(result $command)" 'a.jpg raw/c.jpg'
        transfer $command -rT --min-size 1K
        transfer $command -rT --min-age 30d
        # A mirror leaves what its filter omits.
        transfer $command -rT --delete --include raw/
        same "$(result $command)" 'a.jpg large.jpg old.jpg raw/c.jpg raw/d.txt'
    done
    exits 0 k compare "${filter[@]}" src /put
    exits 1 k compare --include '*.txt' src /put
    same "$(xargs <out)" 'local-only b.txt'
    exits 2 k put -r --include '*/' --include '*.jpg' --exclude '*' src /none
    exits 0 k put -r --include b.txt --exclude '*.txt' src /none
    grep 'selected no file' log
    fails 'line 1: exceptions' k put -r --exclude-from <(echo '!keep') src /none

    fails 'no date' k put -r --max-age 2026-01-01 src /none
    fails ambiguous k put -r --exclude src/b.txt src/ /none
    fails ambiguous k rm -r --exclude src/b.txt /src/
    # The source's name and path count in the same way for all commands.
    for pattern in /src/raw 'src/raw/***' "$PWD/src/raw" '- raw'; do
        k put -rT --exclude="$pattern" src /anchored
        exits 0 k compare --exclude="$pattern" src /anchored
        fails 'no such' k stat /anchored/raw
    done
    same "$(k rm -r --dry-run --include '**/src/**' /src /src/raw | grep -c raw/d.txt)" 1
    same "$(k rm -r --dry-run --include '**/src/**' /src)" ''

    same "$(k rm -r --dry-run "${filter[@]}" /src | xargs)" 'deleting /src/a.jpg deleting /src/raw/c.jpg'
    k rm -r "${filter[@]}" /src
    same "$(fetch /src)" 'b.txt cache/e.jpg large.jpg old.jpg raw/d.txt'
    k rm -r --exclude d.txt /src
    same "$(k find /src | xargs)" '/src /src/raw /src/raw/d.txt'
    exits 2 k rm -r --include '*' ''
    exits 2 k rm -r --exclude '' /src

    fails 'only with --glob' k rm -f '/put/*.jpg'
    fails 'only with --glob' k mv '/put/*.jpg' /put/raw
    k mv --glob '/put/[al]*.jpg' /put/raw
    k rm --glob '/put/raw/*.jpg'
    same "$(fetch /put)" 'old.jpg raw/d.txt'

    exits 2 k find -name '*.jpg' -delete
    exits 2 k find /cp -delete --at now
    exits 1 k find /cp -name raw -delete
    same "$(k find /cp -iname '*.JPG' -delete)" ''
    k mkdir -p /cp/empty/deep
    same "$(k find /cp -type d -empty -delete -print | sort | xargs)" '/cp/cache /cp/empty /cp/empty/deep'
    same "$(fetch /cp)" raw/d.txt
}

test_guards() {
    files src/f{1..12}
    publish
    for command in put get cp; do transfer $command -rT; done
    rm src/f{2..12}
    publish
    terminal n 'removes 11 of the target.s 12 files' put -rTu --delete src /put
    for command in put get cp; do
        fails 'would remove 11 files' transfer $command -rT --delete --max-delete 10
        same "$(result $command | wc -w)" 12
    done
    for command in put get cp; do
        exits 1 transfer $command -rT --delete
        grep "removes 11 of the target's 12 files.*--yes" log
        same "$(result $command | wc -w)" 12
    done
    # The question reaches the terminal past a pipe, and a piped answer is none.
    script -qec 'kfs get -rT --delete /src get --credential credential 2>&1 | cat >piped' /dev/null <<<n | grep 'removes 11'
    exits 1 transfer get -rT --delete <<<y
    same "$(result get | wc -w)" 12
    terminal y 'deleted 11 files' put -rTu --delete src /put
    transfer get -rT --delete --max-delete 11
    transfer cp -rT --delete --yes
    same "$(result put) $(result get) $(result cp)" 'f1 f1 f1'

    files get/draft
    terminal n 'no preview' get -rTn --delete /src get
    fails --dry-run transfer get -rTn --delete
    echo edited >get/f1
    terminal n 'get/f1' get -rTu /src get
    fails get/f1 transfer get -rTu
    fails get/f1 transfer get -rTu --delete
    transfer get -rTu --keep-newer
    same "$(cat get/draft get/f1 | xargs)" 'get/draft edited'
    transfer get -rTu --yes
    cmp src/f1 get/f1
    for command in put cp; do
        echo edited | k put - /$command/f1
        transfer $command -rT --keep-newer
    done
    files src/new
    fails /put/f1 transfer put -rTu
    fails /put/f1 k put -uT --move src/f1 /put/f1
    same "$(k cat /put/{f1,new} /cp/f1 | xargs)" 'edited src/new edited'
    fails /put/f1 transfer put -rTu --delete
    transfer put -rTu --dry-run 2>&1 | grep 'needs consent.*/put/f1'
    transfer put -rTu --yes
    same "$(k cat /put/f1)" src/f1

    for command in put get cp; do
        fails "$command/src; add -T" transfer $command -r --delete
        [[ $(result $command) != *src* ]]
        exits 2 k $command -rtv src /src
    done
    fails 'add -T' k put -ru src/ /put
    k put -ru --delete -t /put src
    exits 2 k cp -rt /src /cp
    fails ambiguous k shell <<<'put -rtv src /src'
    exits 2 k rm -r --min-size 1024 /src
    exits 2 k get --bwlimit 5000 /src/f1
    same "$(k put --move --dry-run src/f1 /moved | xargs)" '/moved deleting src/f1'
    mkdir linked
    ln -s ../src linked/sub
    k cp -r /src /outer/sub/
    same "$(k get -rTu --dry-run /outer linked | xargs)" 'linked/sub/ linked/sub/f1'
}

test_nightly() {
    night() {
        k put -rTup --delete src /src
        for command in get cp; do transfer $command -rT --delete; done
        k get -rTu --delete /src updated
        for tree in src get cp; do same "$(result $tree)" "$(names src)"; done
        diff -r src updated
    }
    files src/{a,b,c,docs/{1..30}}
    night
    rm src/{a,b}
    night
    mv src/docs src/manual
    night
    # A build gives all its files new names, and has fewer than the last.
    rm -r src
    files src/chunk-{1..28}.js
    night
    # A rollback brings an older file.
    echo earlier >src/chunk-1.js
    touch -d yesterday src/chunk-1.js
    night
}

test_update_times() {
    files one/index two/index
    touch -d '2 days ago' one/index
    touch -d yesterday two/index
    for release in one two; do k put -rTu $release /$release; done
    # A file that was written before the last upload is still the newer one.
    echo prepared >next
    k get -rTu /one copy
    mv next one/index
    k put -rTu one /one
    k get -rTu /one copy
    cmp one/index copy/index
    # A mirror follows a swap to an older release.
    k mv /one /previous
    k mv /two /one
    k get -rTu --delete /one copy
    cmp two/index copy/index
    # A later change of the source's mode is no reason to replace an edit.
    echo edited >copy/index
    chmod 600 two/index
    k put -rTup --delete two /one
    exits 1 k get -rTu --delete /one copy
    same "$(cat copy/index)" edited

    # A plain copy has the time of the copying, which is no edit.
    files plain/index
    touch -d '2 days ago' plain/index
    k put -rT plain /plain
    k get -rT /plain plain-copy
    echo second >plain/index
    touch -d yesterday plain/index
    k put -rTu plain /plain
    k get -rTu /plain plain-copy
    cmp plain/index plain-copy/index
    # An edit that looks like a copy stays: `cp -p` gives it a time before its birth.
    echo edited >draft
    touch -d '1 hour ago' draft
    rm plain-copy/index
    cp -p draft plain-copy/index
    exits 1 k get -rTu --delete /plain plain-copy
    cmp draft plain-copy/index
}

test_missing_share() {
    files site/index
    fails 'no such' k put -rTu --delete site /Shared/alice/site
    fails 'no such' k mkdir -p /Shared/alice/site
    same "$(k ls /)" ''
    # A directory of that name can still be made on purpose.
    k mkdir /Shared
    k put -rT site /Shared/own/site
}

test_wrong_source() {
    files one/dump two/{a,b} many/{1..20} stray/.keep other/x{1..10}
    mkdir empty
    k put -r one two many empty stray other /
    for pair in empty:one stray:two other:many; do
        local source=${pair%:*} target=${pair#*:}
        local before=$(names $target)
        for _ in first second; do
            exits 1 k put -rT --delete $source /$target
            exits 1 k get -rT --delete /$source $target
        done
        grep 'nothing was deleted.*--yes' log
        for name in $before; do
            test -e $target/$name
            k ls /$target/$name
        done
    done
}

test_undelete_quota() {
    noise 600K | k put - /old
    k rm /old
    noise 600K | k put - /new
    kfs-server user quota transfer-undelete-quota --bytes 1M --data "$DATA"
    exits 1 k undelete /old
    grep '^kfs: /old: quota exceeded' log
}

test_modes() {
    umask 022
    files src/{key,script,opened,changed,dir/f}
    chmod 600 src/opened
    modes() {
        if [[ $1 != get ]]; then fetch "/$1" >/dev/null && set back; fi
        (cd "$1" && stat -c %a . key script opened changed dir | xargs)
    }
    chmod 700 src
    k put -rp src /src
    for command in put get cp; do transfer $command -rTp; done
    echo more >>src/changed
    chmod 600 src/{key,changed}
    chmod 755 src src/script
    chmod 644 src/opened
    chmod 700 src/dir
    k rm -r /src
    k put -rp src /src
    for command in put get; do
        transfer $command -rTup
        same "$(modes $command)" '700 600 755 600 600 700'
    done
    for command in put get cp; do
        transfer $command -rTp --delete
        same "$(modes $command)" '700 600 755 644 600 700'
    done
}

test_vanishing() {
    # With more files than are in flight, the last one is opened long after it is listed.
    files src/extra
    publish
    rm src/extra
    mkdir src/many
    for number in {1..600}; do noise 2K >"src/many/$number"; done
    start put -rT --delete --bwlimit 200K src /src
    has_started() { [[ -n $(k ls /src/many) ]]; }
    soon has_started
    rm src/many/99
    if wait $!; then exit 1; fi
    grep 'src/many/99 has vanished' log
    same "$(k ls /src)" many
}
