# shellcheck shell=bash
# The steps of guides.rs. They use the helpers of recipes.sh.
export HOME=$PWD/home SHELL=/bin/bash TERM=dumb
# `df` shows the quota only on a disk that is larger.
mount -n -t tmpfs -o mode=755,size=200g tmpfs /var/lib
mkdir "$HOME"
cd "$HOME"

# Runs the page's sections whose heading matches $1 and not $2, in one shell on a terminal. Prompts get $answer, or else
# the password. A `sh` block must succeed, and a `console` block must print what it shows.
guide() {
    awk -v only="${1:-}" -v except="${2:-^$}" '
        /^```/ {
            if (fence == "```console" && wanted) print "} >/run/printed 2>&1 || true; printed <<\"END\"\n" shown "END"
            fence = fence ? "" : $0
            if (fence == "```console" && wanted) { print "{"; shown = "" }
            next
        }
        !fence && sub(/^#+ /, "") { wanted = $0 ~ only && $0 !~ except }
        wanted && fence == "```sh"
        wanted && fence == "```console" { if (sub(/^\$ /, "")) print; else shown = shown $0 "\n" }
    ' <<<"$page" | grep . >/run/guide
    # With job control, a background job outlives the terminal.
    echo '[ -z "$!" ] || echo $! >/run/job' >>/run/guide
    printf '%s\n' "${answer:-$password}"{,,,} | script -qec 'BASH_XTRACEFD=9 bash -mexo pipefail /run/guide 9>&2' /dev/null
}

# Compares the output of a `console` block with its text on stdin, where `...` stands for anything.
printed() {
    local vary='s/[0-9-]{10}T[0-9:.]+Z/TIME/g; s/@[0-9]+ */@N /g; s/([0-9a-f]{8}-){3}[0-9a-f]{8}/KEY/g' pattern
    pattern=$(sed -E "$vary"'; s/[][*?\\]/\\&/g' | sed -zE 's/\.\.\.\n?/*/g')
    # shellcheck disable=SC2053
    [[ $(sed -E "$vary" /run/printed) = $pattern ]]
}
export -f printed

# Gives the user what the guide to first files does: a saved login and a mount.
log_in() {
    add_user "$1" "$1"
    kfs login "$1@${SOURCE#*@}" --password-file - <<<"$password"
    mkdir -p ~/files
    kfs-mount ~/files
}

test_server_guide() {
    unset KFS_CONFIG
    rm -rf /etc/kfs/* /etc/kfs-server
    # The installer and the Kafka team provide these.
    mkdir /etc/kfs-server
    echo '[kafka]' >clients.toml
    local server=(--config /etc/kfs-server/config.toml)
    open_page server/docs/setup.md -e '/^kfs-server user add/s/$/ --credential alice.cred/'
    local setup=$page
    guide '' systemd
    [[ -s kfs-recovery.key && -s alice.cred ]]
    grep User:kfs-client kfs-topics.sh

    mkdir photos && echo picture >photos/a.jpg
    open_page mount/docs/first-files.md
    guide
    cmp {photos,saved}/a.jpg

    open_page server/docs/run.md
    guide '' standby
    mkdir keys && cp /var/lib/kfs-server/{cluster.key,recovery.pub,server.toml} keys
    # An empty directory stands for the new machine's.
    mount -t tmpfs -o mode=700 tmpfs /var/lib/kfs-server
    guide standby
    kfs-server check "${server[@]}"
    umount /var/lib/kfs-server

    open_page server/docs/backup.md -e "s| /backup/| $PWD/backup/|g; s|\"/backup/|\"$PWD/backup/|"
    mkdir backup
    mount -t tmpfs -o mode=755 tmpfs backup
    guide '' '^Nightly backups$|Restore'
    kfs-server restore backup/nightly/* --check
    kfs rm /note.txt
    kill "$(</run/job)"
    soon test ! -e "/proc/$(</run/job)"
    rm -r /var/lib/kfs-server
    sed -i '1i prefix = "restored"' "${server[1]}"
    guide Restore
    page=$setup KFS_CONFIG=${server[1]} guide 'by hand'
    # The server starts in the background, and has yet to create its topics.
    kfs-server status "${server[@]}"
    [[ $(kfs cat --credential alice.cred --prefix restored /note.txt) = hello ]]
}

test_boot_guide() {
    add_user alice alice
    mv /etc/kfs/alice.cred .
    # mount(8) looks for its helpers in /sbin, and gives them a fixed PATH.
    for dir in /sbin /usr/local/bin; do mount -t tmpfs -o mode=755 tmpfs $dir; done
    cp "$TOP"/packaging/{mount.kfs,umount.fuse.kfs} /sbin
    ln -s "$(command -v kfs-mount)" /usr/local/bin
    # The boot test runs the guide with systemd.
    open_page mount/docs/boot.md -e /^systemctl/d
    manual 'With fstab' fstab >/etc/fstab
    guide '^With'
    setpriv --reuid alice --regid alice --clear-groups sh -c 'echo hello >/mnt/files/note'
    if setpriv --reuid nobody cat /mnt/files/note; then exit 1; fi
    umount /mnt/files
    [[ $(as alice cat /note) = hello ]]

    kfs-server user add carol --data "$DATA" --invite carol.kfs --password-file - <<<"$password"
    unset KFS_CONFIG
    mkdir /mnt/home
    sed -i -E 's|^(alice(:[^:]*){4}):[^:]*|\1:/mnt/home|' /etc/passwd
    HOME=/mnt/home kfs login carol.kfs
    # The variable stands for sudo.
    open_page mount/docs/boot.md -e "s/^sudo /SUDO_UID=$(id -u alice) /"
    if guide '^Mount'; then exit 1; fi
    printf '# a last line without an end' >/etc/fstab
    guide '^Mount'
    guide '^Mount' | grep '^updated'
    if SUDO_UID=$(id -u alice) kfs autostart mount /mnt/other -o misspelt; then exit 1; fi
    [[ $(grep -c '^carol@' /etc/fstab) = 1 && $(echo /etc/kfs/carol-* | wc -w) = 2 ]]
    setpriv --reuid alice --regid alice --clear-groups sh -c 'echo mine >/mnt/files/note'
    umount /mnt/files

    # A line of 0.1 stored numeric owners. Repeating the command updates it, and replaces a dead mount.
    cp /etc/fstab fstab
    sed -i s/idmap=user,// /etc/fstab
    mount /mnt/files
    install -m 600 -o 4321 -g 4321 /mnt/files/note /mnt/files/numbered
    [[ $(stat -c %u /mnt/files/numbered) = 4321 ]]
    kfs flush /mnt/files
    pid=$(kfs status /mnt/files | grep -oP -m1 '\(pid \K\d+')
    kill -KILL "$(pgrep --parent "$pid")" "$pid"
    soon test ! -e "/proc/$pid"
    guide '^Mount' | grep '^mounted'
    cmp /etc/fstab fstab
    [[ $(stat -c %a /etc/fstab) = "$(stat -c %a fstab)" ]]
    setpriv --reuid alice --regid alice --clear-groups grep mine /mnt/files/numbered
    if HOME=/mnt/home kfs logout; then exit 1; fi
    umount /mnt/files

    # A home directory hides its own login, and a new login reaches a running mount.
    export SUDO_UID=$(id -u alice)
    kfs autostart mount /mnt/home
    kfs autostart mount /mnt/home -o noatime
    [[ $(grep -c ' /mnt/home .*nonempty.*noatime' /etc/fstab) = 1 && $(cd /mnt/home && cat note) = mine ]]
    kfs autostart mount /mnt/home --remove
    mount /mnt/files
    HOME=/mnt/home kfs logout --yes
    HOME=/mnt/home kfs login carol.kfs
    kfs autostart mount /mnt/files
    echo again >/mnt/files/again
    kfs flush /mnt/files
    umount /mnt/files
    unset SUDO_UID

    rm -r /mnt/home carol.kfs
    mount /mnt/files
    soon mountpoint /mnt/files
    [[ $(cat /mnt/files/note) = mine && $(stat -c %a:%U /mnt/files) = 700:alice ]]

    # Options and the login stay unless they are given.
    if kfs autostart mount /mnt/files -o misspelt; then exit 1; fi
    kfs autostart mount /mnt/files -o noatime
    SUDO_UID=0 kfs autostart mount /mnt/files
    [[ $(grep -c "uid=$(id -u alice),.*noatime" /etc/fstab) = 1 && $(grep -c '^carol@' /etc/fstab) = 1 ]]
    if kfs autostart mount /mnt/files -o cache_dir=relative; then exit 1; fi
    guide '^Remove'
    [[ $(</etc/fstab) = '# a last line without an end' && -z $(ls /mnt/files) && -z $(find /etc/kfs -name 'carol-*') ]]
}

test_scripts_guide() {
    log_in alice
    install -m 644 /etc/kfs/alice.cred .
    mkdir site && echo welcome >site/index.html
    open_page mount/docs/scripts.md
    guide | tee log
    grep '^no report today' log
    [[ $(tar -xzOf recent/backup/site.tar.gz site/index.html) = welcome && $(ls files/backup | xargs) = 'index.html site.tar.gz' ]]
}

test_sync_guide() {
    log_in alice
    open_page mount/docs/sync.md
    guide '^Sync'
    soon eval 'kfs status Documents | grep pid'
    guide '' '^Sync|at login|question'
    mkdir Documents/photos
    touch Documents/{debug,release}.log Documents/photos/{1..20}.jpg
    kfs flush Documents
    guide question
    kfs flush Documents
    [[ $(ls files/Documents | xargs) = 'photos release.log todo.txt' && -e Documents/photos/20.jpg ]]

    # The boot test runs this section with systemd.
    mkdir bin
    printf '#!/bin/sh\necho "$@" >>~/called\n' >bin/systemctl
    printf '#!/bin/sh\nprintf %%s "$2" | od -An -v -tx1 | tr -d " \\n"\n' >bin/systemd-escape
    chmod +x bin/*
    PATH=~/bin:$PATH
    guide 'at login'
    grep -- "enable --force --now $HOME/.config/systemd/user/kfs-sync@.*service$" called
    grep -F "\"$(command -v kfs)\" sync \"$HOME/Documents\"" .config/systemd/user/kfs-sync@*
    long=$(printf 'я%.0s' {1..70})/'100% $HOME'
    kfs autostart sync "$long" --init /long
    if kfs autostart sync "$long" --init /other </dev/null; then exit 1; fi
    kfs autostart sync "$long" --init /other --yes
    grep -F '/100%% $$HOME"' .config/systemd/user/kfs-sync-*.service
    for dir in "$long" Documents; do kfs autostart sync "$dir" --remove; done
    [[ $(grep -c disable called) = 2 && -z $(ls .config/systemd/user) ]]
}

test_undo_guide() {
    log_in alice
    echo draft | kfs put - /report.txt
    # A pause sets a mark.
    sleep 2
    echo mistake >files/report.txt
    mkdir files/project
    echo one | tee files/{project/plan.txt,secrets.env}
    open_page mount/docs/undo.md
    cd files
    answer=y guide
    [[ $(cat old-report.txt project/* | xargs) = 'draft one' && $(ls project) = plan.txt ]]
    if kfs undelete secrets.env; then exit 1; fi
}

test_share_guide() {
    log_in alice
    HOME=$PWD/bob log_in bob
    mkdir files/project
    open_page mount/docs/share.md
    add_user carl carl
    guide '^Share|^Run'
    HOME=$PWD/bob guide 'Open|Verify'
    [[ $(cat {files,bob}/project/review.txt | xargs) = 'looks good looks good' ]]
    guide '^End'
    as bob shares | grep '^/Shared/alice/project  owner'
}

test_leaver_guide() {
    log_in alice
    for user in bob carl; do add_user $user $user; done
    mkdir project && echo code >project/main.c
    echo private | as bob put - /contract
    as bob put -r project /project
    as bob share /project carl --rw
    as carl put -r project /theirs
    as carl share /theirs bob
    cp "$DATA/../recovery.key" kfs-recovery.key
    open_page server/docs/maintenance.md -e "/^kfs-server /s|\$| --data $DATA|; /^kfs-server user remove/s|\$| --yes|"
    guide leaver
    [[ $(kfs cat /from-bob/contract) = private && $(kfs cat /from-bob/project/main.c) = code ]]
    [[ $(as carl cat /Shared/bob/project/main.c) = code ]]
    kfs shares | grep '^/Shared/bob/project  owner'
    if as bob ls /; then exit 1; fi
}

test_archive_guide() {
    cp "$(command -v useradd)" /run
    mount -t tmpfs -o mode=755 tmpfs /sbin
    cp /run/useradd /sbin
    mkdir -p archive/{bin,sbin,share} /mnt/{system,alice,open,group}
    touch archive/{sbin/mount.kfs,share/notes}
    cp /bin/true archive/bin/kfs
    cp "$TOP/packaging/install-tree" archive/install
    chown alice /mnt/alice
    chmod 777 /mnt/open
    chgrp alice /mnt/group && chmod 775 /mnt/group
    ln -s alice/.local /mnt/link
    for prefix in /mnt/{alice/.local,open/kfs,group/kfs,link}; do
        sh archive/install --prefix $prefix 2>said
        grep 'did not link' said
        [[ -x $prefix/bin/kfs && ! -L /sbin/mount.kfs ]]
    done
    sh archive/install --prefix /mnt/system
    [[ $(readlink /sbin/mount.kfs) = /mnt/system/bin/kfs ]]
    check_archive_services
}

check_archive_services() {
    # The machine's own units and directories stay untouched.
    for dir in /usr/local/lib /var/backups {/usr,}/lib/systemd/system; do
        [ ! -d $dir ] || mount -t tmpfs -o mode=755 tmpfs $dir
    done
    rm -rf /etc/kfs-server
    mkdir -p archive/systemd/{system,user} archive/share/kfs-server
    cp "$TOP"/packaging/kfs-server/*.{service,timer} archive/systemd/system
    cp "$TOP"/packaging/kfs-sync@.service archive/systemd/user
    cp "$TOP"/packaging/kfs-server/config.toml archive/share/kfs-server
    local units=/usr/local/lib/systemd
    for prefix in /mnt/open/kfs /run/user/0/kfs '/mnt/a b'; do
        if sh archive/install --services --prefix "$prefix" 2>said; then exit 1; fi
        grep -E 'did not add the services|cannot run a program in' said
        [[ ! -e $units ]]
    done
    sh archive/install --services --prefix /mnt/system
    [[ $(grep -rh ^ExecStart= $units | cut -d' ' -f1 | tr -d : | sort -u | xargs) = "$(echo ExecStart=/mnt/system/bin/kfs{,-server})" ]]
    [[ $(stat -c %U:%a /var/{lib,backups}/kfs-server | uniq) = kfs-server:700 ]]
    [[ $(stat -c %G:%a /etc/kfs-server/config.toml) = kfs-server:640 ]]

    mkdir fake
    for version_and_type in 239:simple 244:oneshot; do
        printf '#!/bin/sh\necho systemd %s "(build)"\n' "${version_and_type%:*}" >fake/systemctl
        chmod +x fake/systemctl
        PATH=$PWD/fake:$PATH sh archive/install --prefix /mnt/system
        grep -x "Type=${version_and_type#*:}" $units/system/kfs-backup.service
    done

    # An upgrade renews the units, and keeps the settings. So does a removal, which takes the units along.
    echo '# mine' >/etc/kfs-server/config.toml
    echo '# newer' >>archive/systemd/system/kfs-backup.timer
    sh archive/install --prefix /mnt/system
    grep newer $units/system/kfs-backup.timer
    sh archive/install --prefix /mnt/system --remove
    [[ -z $(find $units -type f) && -d /var/lib/kfs-server && $(</etc/kfs-server/config.toml) = '# mine' ]]
}
