# The work that `kfs-record --team` records: what the earlier recordings lack. The arguments name a step.
. "$(dirname "$0")/common.sh"

office() { on office kfs "$@"; }

before_rekey() {
    (umask 077; echo "$PASSWORD" >password)
    for user in anna bob carl; do server user add $user --password-file password --data data; done
    # Only a command with the recovery key records fingerprints beside it.
    server user add dora --password-file password --recovery recovery.key --data data
    for user in anna bob; do on $user kfs login "$user@$BROKERS" --device laptop --password-file password; done
    on office kfs login "anna@$BROKERS" --device office --password-file password
    patched 1 $chunked | anna put - /old-key
    anna snapshot create old-key
    server backup first-backup --data data
}

rekey() {
    cp -p data/cluster.key replaced.key
    server rekey --data data
}

after_rekey() {
    large_text | anna put - /new-key
    truncate -s 16M disk.img
    mkfs.ext4 -q -b 4096 -I 256 -O ^has_journal disk.img
    on_disk git_rules
    on_disk replaced_share
    anna snapshot create final
    # All content is in the index, because a pack file would add 4 MiB to the recording.
    server backup backup --from first-backup --data data
}

# The marker is above the shared project, so bob's folder lacks it.
git_rules() {
    mkdir -p code/{app,project} member
    echo '*.log' >code/.gitignore
    for dir in code/{app,project}; do
        echo .env >$dir/.gitignore; echo private | tee $dir/{.env,build.log}; echo source >$dir/main.c
    done
    anna sync code --init /code --once --gitignore
    anna share --rw /code/project bob
    anna sync code --once
    bob sync member --init /Shared/anna/project --once
    test "$(ls -A member | xargs)" = '.gitignore .kfs main.c'
}

# The folder remembers the first share's key, and the laptop has accepted the second's.
replaced_share() {
    mkdir -p desk/team
    anna sync desk --init /desk --once
    anna share /desk/team bob
    anna sync desk --once
    office unshare /desk/team bob
    office unshare --delete /desk/team
    office mkdir /desk/team
    office share /desk/team bob
    fails 'has changed' anna ls /Shared/anna/team
    anna share --accept /Shared/anna/team
}

# An idle mount returns its reservation after 500 ms, so the next step must follow at once.
reserve_quota() {
    server user quota bob --bytes 100M --data data
    mount_as bob
    mkdir mnt/bob/work
    cd mnt/bob/work
    seq 20000 >source
    for number in {1..20}; do cp source "sent-$number"; sync "sent-$number"; done
}

# Kafka is down.
copy_offline() {
    for number in 1 2 3; do timeout 5 cp mnt/bob/work/{source,"unsent-$number"}; done
}

archive() {
    mv replaced.key data
    tar -c --format posix --numeric-owner --exclude '*.log' -f data/team.tar \
        devices disk.img first-backup backup recovery.key recovery.fingerprints
}

"$@"
