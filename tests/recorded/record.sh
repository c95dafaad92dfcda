# The work that `kfs-record --team` records: what the earlier recordings lack. The arguments name a step.
. "$(dirname "$0")/common.sh"

work() {
    (umask 077; echo "$PASSWORD" >password)
    mkdir expected
    for user in anna bob; do
        server user add $user --password-file password --data data
        on $user kfs login "$user@$BROKERS" --device laptop --password-file password
    done
    invitations
    nightly_backup
    shares
    truncate -s 16M disk.img
    mkfs.ext4 -q -b 4096 -I 256 -O ^has_journal disk.img
    on_disk git_markers
    anna snapshot create final
    # All content is in the index, because a pack file would add 4 MiB to the recording.
    nightly_backup
}

nightly_backup() { server backup nightly --keep 2 --data data; }

# Carl has used his invitation, and dora has not.
invitations() {
    (umask 077; printf '[kafka]\n"security.protocol" = "plaintext"\n' >clients.toml)
    for user in carl dora; do
        server user add $user --invite expected/$user.kfs --client-config clients.toml --data data
    done
    carl login expected/carl.kfs --device laptop
    echo invited | carl put - /note
    # The tests change the address in each device's login, which its checksum shows.
    mv devices/carl expected/carl
}

# Each share has one file, with its name as content.
shares() {
    for name in displaced renamed relinked unlinked; do
        anna mkdir /$name
        echo $name | anna put - /$name/file
        anna share --rw /$name bob
    done
    mount_as anna
    (
        cd mnt/anna
        rm displaced relinked unlinked
        mv renamed renamed.old
        for name in displaced renamed; do mkdir $name; echo private >$name/file; done
        ln -s .kfs-shared/anna/relinked other-link
    )
    fails adopt anna flush mnt/anna
    fusermount3 -u mnt/anna
    for name in displaced renamed; do anna shares --json | grep -F "\"displaced_by\":[\"/$name\"]"; done
}

# The folder `code` has a repository and another project. The folder `repository` is one itself.
git_markers() {
    mkdir -p code/{app,project} repository
    for dir in code/{app,project} repository; do
        echo .env >$dir/.gitignore; echo private >$dir/.env; echo source >$dir/main.c
    done
    for dir in code/app repository; do
        git init -q --template= -b main $dir
        git -C $dir add .
        in_git $dir commit -qm first
    done
    git -C code/app remote add origin /var/opt/repository
    git -C code/app fetch -q
    git -C code/app worktree add -q /var/opt/work-tree
    echo stashed >code/app/main.c
    in_git code/app stash -q
    for folder in code repository; do anna sync $folder --init /$folder --once --gitignore; done
    for folder in code repository; do anna sync $folder --once; done
    test -f repository/.kfsignore-git -a -e code/app/.git/.kfsignore-git -a -d code/project/.kfsignore-git
}

hold_allowance() {
    server user quota bob --bytes 100M --data data
    mount_as bob
    mkdir mnt/bob/work
    echo sent >mnt/bob/work/sent
    sync mnt/bob/work/sent
    # Longer than an idle mount keeps a plain reservation.
    sleep 2
}

# Kafka is down.
write_offline() {
    for number in 1 2 3; do timeout 5 sh -c "seq 20000 >mnt/bob/work/unsent-$number"; done
}

archive() {
    tar -c --format posix --numeric-owner --exclude '*.log' -f data/team.tar devices expected disk.img nightly recovery.key
}

"$@"
