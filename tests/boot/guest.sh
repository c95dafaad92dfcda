# shellcheck shell=bash
# The steps of the boot test. Each runs as root in the guest, under `bash -eux`.

credential=/etc/kfs/alice.cred

# Prints the code blocks in the language $3 under the heading $2 of the page $1.
manual() { sed -n "/^#* $2\$/,/^##/p" "$1" | sed -n "/^\`\`\`$3\$/,/^\`\`\`\$/p" | grep -v '^```'; }

# `set -e` ignores a command that starts with `!`.
fails() { if "$@"; then return 1; fi; }

# The host limits each step's time.
eventually() { until "$@"; do sleep 2; done; }

is_mounted() { findmnt --types fuse.kfs --mountpoint "$1"; }
mount_pid() { kfs status -v "$1" | grep -oPm1 'pid \K\d+'; }
from_server() { kfs get --credential $credential "$1" -; }

boot_completes() {
    systemctl is-system-running --wait || { systemctl --failed && false; }
    [[ $(uname -r) == 6.1.* ]]
}

packages_install() { dpkg --install ./*.deb; }

packages_have_one_client_program_and_the_helpers_manuals() {
    [ /usr/bin/kfs-mount -ef /usr/bin/kfs ]
    kfs-mount --version | grep '^kfs-mount '
    for helper in mount.kfs mount.fuse.kfs umount.fuse.kfs; do
        zgrep -F $helper /usr/share/man/man8/$helper.8.gz
    done
}

missing_user_error_suggests_login() { env -u USER kfs ls --brokers kafka1:9092 2>&1 | grep 'no user.*kfs login'; }

server_starts_by_the_manual() {
    for heading in 'Set up a server' 'Start it with systemd' 'Add a user'; do manual setup.md "$heading" sh; done >steps
    sed -i '/user add/s/$/ --credential alice.cred/' steps
    echo '[kafka]' >clients.toml
    bash -eux steps
    systemctl is-active kfs-server
}

fstab_steps_give_the_user_a_private_writable_directory() {
    useradd --uid 1234 alice
    manual boot.md 'With fstab' fstab >>/etc/fstab
    manual boot.md 'With fstab' sh >steps
    bash -eux steps
    is_mounted /mnt/files
    runuser -u alice -- sh -c 'mkdir /mnt/files/notes && echo hello >/mnt/files/notes/first && sync /mnt/files/notes/first'
    [ "$(from_server /notes/first)" = hello ]
    fails runuser -u nobody cat /mnt/files/notes/first
}

mounts_leave_the_login() {
    mkdir -p /mnt/direct
    kfs-mount -o credential=$credential alice@kafka1:9092 /mnt/direct
    grep session- /proc/self/cgroup
    for dir in /mnt/files /mnt/direct; do
        grep system.slice/kfs-mount- "/proc/$(mount_pid $dir)/cgroup"
    done
}

mounts_survive_the_end_of_the_login() {
    for scope in /sys/fs/cgroup/user.slice/user-0.slice/session-*.scope; do
        grep "${scope##*/}" /proc/self/cgroup || systemctl stop "${scope##*/}" || [ ! -e "$scope" ]
    done
    cmp /mnt/{files,direct}/notes/first
}

forking_service_keeps_its_mount() {
    mkdir -p /mnt/service
    systemd-run --unit forking --service-type forking mount -t kfs -o credential=$credential alice@kafka1:9092 /mnt/service
    grep forking.service "/proc/$(mount_pid /mnt/service)/cgroup"
    systemctl stop forking
    fails is_mounted /mnt/service
}

# The delay lets everything else stop that is not ordered after the service.
schedule_writes_at_shutdown() {
    cat /proc/sys/kernel/random/boot_id /usr/bin/bash >/var/expected
    for name; do
        systemd-run --remain-after-exit --property "RequiresMountsFor=/mnt/$name" \
            --property 'ExecStop=sleep 10' --property "ExecStop=cp /var/expected /mnt/$name/from-$name" true
    done
}

last_shutdown_delivered_the_writes() {
    # A mount would replay the journal and so hide a failure.
    fails is_mounted /mnt/files
    for name; do
        from_server "/from-$name" | cmp /var/expected
        journalctl --boot -1 --output cat _PID=1 | sed -n "/^Unmounted mnt-$name.mount/,\$p" | grep '^Stopping kfs-server'
    done
}

backup_timer_is_off() {
    [ "$(systemctl is-enabled kfs-backup.timer)" = disabled ]
    fails systemctl is-active kfs-backup.timer
    fails compgen -G '/var/backups/kfs-server/*'
}

backup_timer_makes_and_prunes_backups() {
    local dir=/var/backups/kfs-server units=/run/systemd/system first backups
    mount -t tmpfs -o mode=755 backups $dir
    manual backup.md 'Nightly backups' sh | grep -v 'systemctl edit' >steps
    bash -eux steps
    systemctl show kfs-backup.timer --property NextElapseUSecRealtime | grep ' 02:[0-3]'
    systemctl show kfs-backup --property Environment | grep -w KEEP=7
    systemctl show kfs-backup --property Restart | grep -w on-failure

    mkdir -p $units/kfs-backup.{service,timer}.d
    printf '[Service]\nEnvironment=KEEP=2\n' >$units/kfs-backup.service.d/override.conf
    printf '[Timer]\nOnCalendar=\nOnActiveSec=1\nAccuracySec=1\nRandomizedDelaySec=0\n' >$units/kfs-backup.timer.d/now.conf
    systemctl daemon-reload
    systemctl restart kfs-backup.timer
    eventually journalctl --boot --unit kfs-backup --grep '^(Finished|Failed to start) '
    systemctl disable --now kfs-backup.timer
    fails systemctl is-failed kfs-backup
    first=$(compgen -G "$dir/*Z")

    systemctl start kfs-backup
    [ -d "$first" ]
    systemctl start kfs-backup
    backups=("$dir"/*Z)
    [[ ${#backups[@]} == 2 && ! -e $first ]]
    kfs-server restore "${backups[1]}" --check
}

mount_succeeds_on_a_waiting_automount() {
    systemctl is-active mnt-files.automount
    fails is_mounted /mnt/files
    # The automounter mounts it writable.
    fails mount -o ro /mnt/files
    umount /mnt/files
    mount /mnt/files
    [ "$(grep -c fuse.kfs /proc/mounts)" = 1 ]
    runuser -u alice touch /mnt/files/notes/second
}

automount_logs_to_the_journal_and_the_file() {
    local message='stopping: sending pending changes in /mnt/files'
    kill "$(mount_pid /mnt/files)"
    eventually fails is_mounted /mnt/files
    grep "$message" /var/lib/kfs/mount.log
    journalctl --sync
    [ "$(journalctl --boot --unit mnt-files.mount | grep -c "$message")" = 1 ]
}

automount_recovers_from_the_start_limit() {
    # An emulated processor can be too slow for five attempts in the default interval.
    mkdir -p /run/systemd/system/mnt-files.mount.d
    printf '[Unit]\nStartLimitIntervalSec=1h\n' >/run/systemd/system/mnt-files.mount.d/slow.conf
    systemctl daemon-reload
    mv $credential $credential.away
    for _ in {1..6}; do fails ls /mnt/files/notes; done
    mv $credential.away $credential
    systemctl show mnt-files.automount --property Result | grep mount-start-limit-hit
    fails runuser -u alice touch /mnt/files/lost

    manual troubleshooting.md 'An automount has stopped' sh >steps
    bash -eux steps
    grep hello /mnt/files/notes/first
}

autofs_map_mounts() {
    echo '/mnt/kfs /etc/auto.kfs' >/etc/auto.master
    manual boot.md 'With autofs' text >/etc/auto.kfs
    systemctl start autofs
    runuser -u alice cp /mnt/kfs/alice/notes/{first,third}
    grep hello /mnt/files/notes/third
}

open_a_file() {
    mkfifo /run/content
    # The mount keeps quota reserved for a truncated file, so the write will not wait for the server.
    echo 'content that the writer replaces' >/mnt/files/unsent
    sync /mnt/files/unsent
    systemd-run --unit writer sh -c 'exec >/mnt/files/unsent; sync /mnt/files/unsent; touch /run/opened; exec cat /run/content'
    eventually test -e /run/opened
}

write_and_close_the_file() {
    echo 'written without a broker' >/run/content
    eventually fails systemctl is-active writer
}

last_shutdown_waited_once() {
    journalctl --boot -1 --unit mnt-files.mount | tee unmount.log
    grep 'not everything was sent' unmount.log
    grep Unmounted unmount.log
    fails grep 'sending continues in the background' /var/lib/kfs/mount.log
}

next_mount_sends_the_journal() {
    from_server /unsent >before
    [ ! -s before ]
    sync /mnt/files/unsent
    [ "$(from_server /unsent)" = 'written without a broker' ]
}

outbox_recipe_delivers_and_announces_a_file() {
    kcat -L -b kafka1:9092 -t files.arrived -X allow.auto.create.topics=true
    install -d -o alice ~alice /srv/outbox
    install -o alice -m 600 alice.kfs ~alice
    runuser -l alice -c 'kfs login alice.kfs && kfs mkdir /inbox'
    manual recipes.md 'Outbox to Kafka topic' ini |
        awk -F '[ ,]' '/^# kfs-/ { unit = "/etc/systemd/system/" $2 } { print >unit }'
    # The file belongs to root, so the service needs its capability.
    echo delivered >/srv/outbox/report
    manual recipes.md 'Outbox to Kafka topic' sh | sed '/^kcat/s/$/ -c 1/' >steps
    bash -eux steps | grep '"path":"/inbox/report","size":10'
    eventually test ! -e /srv/outbox/report
    [ "$(from_server /inbox/report)" = delivered ]
    systemctl stop kfs-outbox.timer kfs-announce.service
}

user_unit_syncs_a_folder() {
    # The image masks the user manager, to speed up the other steps.
    systemctl unmask user@.service
    systemctl start user@0.service
    kfs login alice.kfs
    { manual sync.md 'Sync a folder' sh | grep -e --init; manual sync.md 'Start it at login' sh; } >steps
    bash -eux steps
    echo synced >~/Documents/note
    eventually from_server /Documents/note
}

"$@"
