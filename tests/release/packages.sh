# shellcheck shell=bash
# Run by installation.rs in a private mount namespace. Overlays keep the installation off the host.
# This namespace's copies of other tests' mounts would keep their daemons from exiting.
awk '$3 == "fuse.kfs" { print $2 }' /proc/self/mounts | xargs -r umount --no-canonicalize --internal-only --lazy || true
mkdir layers
mount -t tmpfs none layers
for dir in etc usr var; do
    mkdir -p layers/$dir/{upper,work}
    mount -t overlay overlay -o "lowerdir=/$dir,upperdir=$PWD/layers/$dir/upper,workdir=$PWD/layers/$dir/work" /$dir
done
# Hides a running systemd from the maintainer scripts.
mount -t tmpfs -o mode=755 none /run
mount -t tmpfs -o mode=755 none /mnt
rm -rf /etc/kfs /etc/kfs-server /var/lib/kfs /var/lib/kfs-server /var/backups/kfs-server

install_packages() { dpkg --no-triggers --path-include '/usr/share/*' -i "$DEBS"/*.deb; }
as_server=(setpriv --reuid kfs-server --regid kfs-server --clear-groups)
start_server() {
    read -ra command < <(sed -n 's/^ExecStart=//p' /usr/lib/systemd/system/kfs-server.service)
    NOTIFY_SOCKET=$PWD/notify "${as_server[@]}" "${command[@]}" &
    server=$!
}
stop_server() { kill "$server" && wait "$server"; }

install_packages
for program in kfs kfs-mount kfs-server; do
    test -s /usr/share/man/man1/$program.1.gz
    bash -n /usr/share/bash-completion/completions/$program
done
test -s /usr/share/doc/kfs/proto/SECURITY.md
diff -r /usr/share/doc/kfs{,-server}/server
grep -roP --include '*.md' '\]\(\K[^#:)]+(?=[#)])' /usr/share/doc/kfs{,-server} |
    while IFS=: read -r page target; do test -e "${page%/*}/$target"; done

sed -i "s/^# brokers = .*/brokers = \"$BROKERS\"/" /etc/kfs-server/config.toml
kfs-server init --data /var/lib/kfs-server
chown -R kfs-server: /var/lib/kfs-server
start_server
mkdir -p /etc/kfs /mnt/files
id alice || useradd --user-group alice
kfs-server user add alice --config /etc/kfs-server/config.toml --credential /etc/kfs/alice.cred \
    --password-file - --timeout 90s <<<'a password'
install -m 600 /usr/share/kfs/config.toml /etc/kfs/

grep '^alice@.*x-systemd.automount' "$TESTS/../mount/docs/boot.md" | sed "s/kafka1:9092/$BROKERS/" >/etc/fstab
mkdir units
/usr/lib/systemd/system-generators/systemd-fstab-generator "$PWD"/units{,,}
findings=$(systemd-analyze verify --man=no kfs-server.service kfs-backup.{service,timer} units/mnt-files.{mount,automount} 2>&1)
test -z "$findings"
findings=$(XDG_RUNTIME_DIR=/run systemd-analyze verify --user --man=no kfs-sync@mnt-files.service 2>&1)
test -z "$findings"

mount /mnt/files
# The manual's line shows all files as those of alice.
cp -a --no-preserve=ownership "$TESTS" /mnt/files/tree
umount /mnt/files
test ! -e /etc/systemd/system/timers.target.wants/kfs-backup.timer
KEEP=1 OPTIONS=--yes "${as_server[@]}" sh -c "$(sed -n 's/^ExecStart=//p' /usr/lib/systemd/system/kfs-backup.service)"
kfs-server restore /var/backups/kfs-server/* --check
stop_server

dpkg --no-triggers --purge kfs kfs-server
test ! -e /usr/bin/kfs-server
install_packages
start_server
mount /mnt/files
diff -r "$TESTS" /mnt/files/tree
umount /mnt/files
stop_server
