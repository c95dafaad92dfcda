# Shared by record.sh and resume.sh, which run in a cluster's directory with BROKERS and PASSWORD set.
set -euxo pipefail
# shellcheck source=../src/strict.sh
. "$(dirname "$0")/../src/strict.sh"
export TZ=UTC LC_ALL=C
umask 022
# A saved login would remember the path of this file.
unset KFS_CONFIG
top=$PWD

# on DEVICE COMMAND...: runs a command with that device's saved login and journals.
on() { XDG_CONFIG_HOME=$top/devices/$1/config XDG_STATE_HOME=$top/devices/$1/state "${@:2}"; }
anna() { on anna kfs "$@"; }
bob() { on bob kfs "$@"; }
carl() { on carl kfs "$@"; }
dora() { on dora kfs "$@"; }
gina() { on gina kfs "$@"; }
large_text() { printf '%0100000d\n' {1..120}; }
server() { KFS_BROKERS=$BROKERS kfs-server "$@"; }
mount_as() { mkdir -p "mnt/$1" && on "$1" kfs-mount -o "timeout=120${2:+,$2}" "$top/mnt/$1"; }

# on_disk FUNCTION ARGUMENTS...: runs a step in a disk image, which is mounted for it alone, always at the same path.
# Unlike an archive, that keeps the paths, inode numbers and birth times which sync and put remember.
on_disk() { unshare --mount bash "$0" in_mounted_image "$@"; }
in_mounted_image() {
    mount -o loop,discard disk.img /var/opt
    (cd /var/opt; "$@")
    umount /var/opt
}

# in_git DIR ARGUMENTS...: runs a git command that needs an author.
in_git() { git -c user.name=anna -c user.email=anna@example.com -C "$@"; }

# Replaces a file with stdin, as an editor does.
save() { cat >"$1.new" && mv "$1.new" "$1"; }

# The sizes of a file with a chunk, and of one whose content travels in a request.
chunked=270000 inline=150000

# patched N SIZE: the Nth version of an incompressible file. Each moves all content, so only a delta can reuse it.
patched() {
    seq "$1"
    head -c "$2" /dev/zero | openssl enc -aes-128-ctr -K "$(printf %032d 0)" -iv "$(printf %032d 0)"
}

# fails PATTERN COMMAND...
fails() {
    if "${@:2}" >"$top/said" 2>&1; then return 1; fi
    grep -v '^+' "$top/said" | tee -a /dev/stderr | grep -E -- "$1"
}

eventually() {
    for _ in $(seq 600); do
        if "$@"; then return; fi
        sleep 0.1
    done
    return 1
}

# s3 PATH CURL_FLAGS...
s3() {
    curl -qsSf --aws-sigv4 "aws:amz:$AWS_REGION:s3" --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "${@:2}" "$AWS_ENDPOINT_URL/kfs$1"
}

# Prints cursor, time, kind and paths of anna's changes, from the recorded cursor to the creation of /last.
read_feed() {
    : >watched
    XDG_CONFIG_HOME=$top/devices/anna/config kfs watch "$@" --since "$(cat expected/cursor)" >watched &
    eventually grep -q /last watched
    kill $!
    sed '\|/last|q' watched | cut -f 1-5
}
