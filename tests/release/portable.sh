# shellcheck shell=bash disable=SC2016,SC2154
# The parts of tests/release/portable. Each runs in its own directory below $scratch, with its own topic prefix.

test_guard() {
    local gcc=$scratch/toolchain/bin/x86_64-conda-linux-gnu-gcc check=$scratch/check-portable
    echo 'int main(void) { return 0; }' >main.c
    "$gcc" main.c -o portable
    "$check" portable
    "$gcc" main.c -o with-path -Wl,-rpath,/opt/lib
    fails_with 'run path /opt/lib' "$check" with-path portable
    "$gcc" main.c -o with-library -Wl,--no-as-needed -lresolv
    fails_with 'needs libresolv' "$check" portable with-library
    gcc main.c -o for-this-host
    fails_with 'needs GLIBC_2.34' "$check" for-this-host
}

test_archive() {
    make_old_root
    as_root /lib64/libc.so.6 | grep 'version 2\.28'
    cp "$scratch"/dist/{*.tar.gz,SHA256SUMS} root/ann
    # BusyBox's sha256sum has no long options.
    guide install.md Archive | grep ^sha256sum | (cd root/ann && sh -e)
    as_ann sh -ec "cd; $(guide install.md Archive | grep -v ^sha256sum)"
    test -z "$(find root/sbin root/usr/local -name '*kfs*')"
    fails_with 'cannot write to /usr/local' as_ann sh -c 'cd; kfs-*/install --prefix /usr/local'
    as_root sh -c '/ann/kfs-*/install'
    for file in man/man1/{kfs,kfs-mount,kfs-server}.1 man/man8/mount.fuse.kfs.8 bash-completion/completions/kfs \
        zsh/site-functions/_kfs fish/vendor_completions.d/kfs.fish doc/kfs/{LICENSE,NOTICES-rust.html,mount/docs/install.md}; do
        test -s "root/usr/local/share/$file"
    done
    for project in openssl/LICENSE librdkafka/LICENSES jemalloc/COPYING '^tokio '; do
        grep -q "$project" root/usr/local/share/doc/kfs/NOTICES
    done

    cat >root/etc/kfs/config.toml <<END
brokers = "kafka:9094"
prefix = "archive"
server.data = "/var/lib/kfs-server"
[kafka]
"security.protocol" = "SASL_SSL"
"sasl.mechanism" = "SCRAM-SHA-512"
"sasl.username" = "kfs"
"sasl.password" = "$password"
END
    fails_with 'certificate' as_ann kfs login --user alice --password-file - --timeout 5s <<<"$password"
    # Where RHEL keeps the system's CAs.
    install -D -m 644 "$scratch/broker.crt" root/etc/pki/tls/certs/ca-bundle.crt
    as_root kfs-server init --data /var/lib/kfs-server --layout small
    as_root kfs-server run &
    as_root kfs-server user add alice --credential /alice.cred --password-file - --timeout 90s <<<"$password"
    as_ann kfs login --user alice --password-file - <<<"$password"
    as_ann kfs put - /stored <"$scratch/content"

    # An upgrade replaces the program of the running server.
    as_root sh -c '/ann/kfs-*/install'
    as_root /sbin/mount.kfs alice@kafka:9094 /mnt -o credential=/alice.cred
    as_root cat /mnt/stored | cmp - "$scratch/content"
    as_root cp /mnt/stored /mnt/copy
    as_root /sbin/umount.fuse.kfs /mnt
    as_ann kfs cat /copy | cmp - "$scratch/content"

    as_ann sh -c 'cd; kfs-*/install --remove'
    as_root sh -c '/ann/kfs-*/install --remove'
    test -z "$(find root/sbin root/usr/local root/ann/.local/{bin,share} -name '*kfs*')"
    test -s root/var/lib/kfs-server/cluster.key
}

test_wheel() {
    export PATH=$scratch/venv/bin:/usr/bin HOME=$PWD KFS_CONFIG=$PWD/config.toml
    cp "$scratch"/dist/*-py3-none-manylinux_2_28_x86_64.whl .
    guide install.md 'Python wheel' | bash -ex
    tar -xf "$scratch"/dist/*.tar.gz
    for program in kfs kfs-server; do cmp kfs-*/bin/$program "$scratch/venv/bin/$program"; done
    grep -q openssl/LICENSE "$scratch"/venv/lib/*/site-packages/kfs-*.dist-info/licenses/NOTICES

    printf '%s\n' 'brokers = "kafka:9092"' 'prefix = "wheel"' "server.data = '$PWD/data'" >config.toml
    kfs-server init --data data --layout small
    kfs-server run &
    kfs-server user add alice --password-file - --timeout 90s <<<"$password"
    kfs login --user alice --password-file - <<<"$password"
    python -c 'import fsspec, sys; fsspec.filesystem("kfs").pipe("/stored", sys.stdin.buffer.read())' <"$scratch/content"
    python -c 'import fsspec, sys; sys.stdout.buffer.write(fsspec.filesystem("kfs").cat("/stored"))' | cmp - "$scratch/content"
    mkdir files
    kfs-mount files
    cmp files/stored "$scratch/content"
    umount files
}

# Runs the ARM programs under emulation, with the largest and the smallest page size.
test_arm() {
    export PATH=$scratch/venv/bin:/usr/bin HOME=$PWD KFS_CONFIG=$PWD/config.toml
    (cd "$scratch/dist/aarch64" && sha256sum --check SHA256SUMS)
    mkdir x86 arm files
    tar -xf "$scratch"/dist/*.tar.gz -C x86 --strip-components 1
    tar -xf "$scratch"/dist/aarch64/*-linux-aarch64.tar.gz -C arm --strip-components 1
    python -m zipfile -e "$scratch"/dist/aarch64/*-py3-none-manylinux_2_28_aarch64.whl wheel
    for program in kfs kfs-server; do cmp arm/bin/$program wheel/*.data/scripts/$program; done
    arm() { qemu-aarch64 -L "$scratch/arm-root" -p "${page_bytes:-65536}" "arm/bin/$1" "${@:2}"; }

    install -m 600 /dev/stdin config.toml <<END
brokers = "kafka:9094"
prefix = "arm"
server.data = "$PWD/data"
[kafka]
"security.protocol" = "SASL_SSL"
"ssl.ca.location" = "$scratch/broker.crt"
"sasl.mechanism" = "SCRAM-SHA-512"
"sasl.username" = "kfs"
"sasl.password" = "$password"
END
    x86/bin/kfs-server init --data data --layout small
    x86/bin/kfs-server run &
    local server=$!
    x86/bin/kfs-server user add alice --password-file - --timeout 90s <<<"$password"
    arm kfs login --user alice --password-file - <<<"$password"
    arm kfs put - /from-arm <"$scratch/content"
    x86/bin/kfs cp /from-arm /from-x86
    x86/bin/kfs cat /from-arm | cmp - "$scratch/content"
    page_bytes=4096 arm kfs cat /from-x86 | cmp - "$scratch/content"

    kill $server
    wait $server
    arm kfs-server check
    arm kfs-server run &
    x86/bin/kfs cat --timeout 90s /from-x86 | cmp - "$scratch/content"
    # A mount refuses to fork beside another thread, so this hides the emulator's own.
    (
        threads=/proc/$BASHPID/task
        mount -t tmpfs none $threads; mkdir $threads/main
        exec qemu-aarch64 -L "$scratch/arm-root" -p 65536 arm/bin/kfs-mount -f files
    ) &
    timeout 60 sh -c 'until mountpoint -q files; do sleep 1; done'
    cp files/from-x86 files/mounted
    x86/bin/kfs cat /mounted | cmp - "$scratch/content"
    umount files
}

# Rootless Podman changes neither the host's cgroups nor its storage. Its user namespace plays the guide's host.
test_image() {
    cp "$scratch"/dist/*.oci.tar "$scratch/compose.yaml" .
    # The test's broker, which has the example's settings, replaces Kafka's image.
    cat >compose.override.yaml <<END
x-network: &network { network_mode: host, extra_hosts: ["kafka:127.0.0.1"] }
services:
  kafka: { <<: *network, image: localhost/kfs, command: sleep infinity }
  server: *network
  client: *network
  mount: *network
END
    start_podman
    trap 'on_host docker compose --profile mount logs --tail 15' EXIT
    follow() { on_host bash -exo pipefail -c "$(guide containers.md "$1" | sed -n "${2:-p}")"; }
    follow 'Run kfs in containers'
    follow 'Start Kafka and a server'
    test -s kfs-recovery.key
    follow 'Store a file' | tail -n 1 | grep -x hello
    follow 'Mount on the host' '/ down$/!p' | tail -n 1 | grep -x hello
    on_host cp "$scratch/content" mnt/files/stored
    follow 'Mount on the host' '/ down$/p'
    on_host rmdir mnt/files

    on_host docker compose up -d
    on_host docker compose run --rm -T client kfs cat /stored | cmp - "$scratch/content"
    on_host docker compose run --rm -T mount sh -ec 'mount -t kfs alice@kafka:9092 /media; cat /media/stored; umount /media' |
        cmp - "$scratch/content"

    # A killed container leaves a dead mount on the host, which the next one must replace. Through Compose, Podman 4.3
    # binds a directory without the mounts in it, so this calls Podman itself.
    await_mount() { on_host timeout 30 sh -c 'until grep -qs hello mnt/files/note.txt; do sleep 1; done'; }
    on_host mkdir mnt/files
    on_host docker run --detach --name killed --device /dev/fuse --cap-add SYS_ADMIN --add-host kafka:127.0.0.1 \
        -v kfs_client:/var/lib/kfs -v "$PWD/mnt:/mnt:rshared" localhost/kfs kfs-mount -f /mnt/files
    await_mount
    on_host docker kill killed
    on_host docker wait killed
    fails_with 'not connected' on_host cat mnt/files/note.txt
    on_host docker start killed
    await_mount
    on_host docker stop killed
    on_host rmdir mnt/files
    on_host docker compose down

    on_host install -d -o 1000 data
    on_host docker run --rm --user 1000 -v "$PWD/data:/var/lib/kfs" localhost/kfs sh -c 'cd; kfs-server init --data server'
    test -s data/server/cluster.key
    # Docker's classic image store reads this format.
    on_host podman rmi --force localhost/kfs
    on_host podman pull "docker-archive:$(echo kfs-*.oci.tar)"
    on_host docker run --rm localhost/kfs kfs --version
}

password='a-password'

die() {
    echo "$*" >&2
    exit 1
}

# fails_with TEXT COMMAND...
fails_with() {
    if "${@:2}" 2>errors; then die "This command should have failed: ${*:2}"; fi
    grep -F -- "$1" errors || die "The error lacks \"$1\": $(<errors)"
}

# Prints the shell commands under the heading $2 of the page $1.
guide() {
    awk -v heading="$2" '/^```/ { in_code = $0 == "```sh"; next }
        !in_code && sub(/^#+ /, "") { in_section = $0 == heading }
        in_code && in_section' "$scratch/$1" | grep . || echo "echo '$1 has no commands under $2.' >&2; exit 1"
}

# Puts into $scratch all that the parts need from the checkout and the network.
fetch_prerequisites() {
    need_packages busybox-static gcc iproute2 jq libc6-dev openssl podman runc uidmap
    need_kafka
    need_portable_toolchain
    # Compose 2 speaks the API of Debian 12's Podman.
    [ -x target/compose/bin/docker-compose ] ||
        micromamba create -qy -p "$PWD/target/compose" -c conda-forge docker-compose=2 </dev/null
    mvn --batch-mode --quiet --file tests/src/kafka/pom.xml dependency:build-classpath \
        -Dmdep.includeScope=runtime "-Dmdep.outputFile=$scratch/classpath" </dev/null
    (need_virtual_environment "$scratch/venv" && python -m pip install --quiet fsspec </dev/null)
    cp -rL target/dist target/compose/bin/docker-compose packaging/{check-portable,compose.yaml} \
        mount/docs/install.md server/docs/containers.md "$scratch"
    head -c 3M /dev/urandom >"$scratch/content"
}

fetch_arm_prerequisites() {
    [ -f target/dist/aarch64/SHA256SUMS ] || die "target/dist has no build for ARM. Run packaging/build-portable."
    need_arm_emulator
    mkdir -p "$scratch/arm-root/lib64"
    cp -a "$portable_toolchain"/aarch64-conda-linux-gnu/sysroot/lib64/. "$scratch/arm-root/lib64"
    cp -L "$portable_toolchain"/lib/gcc/aarch64-*/*/libgcc_s.so.1 "$scratch/arm-root/lib64"
    ln -s lib64 "$scratch/arm-root/lib"
    # The loader allocates from the rest of its last page, but `qemu -p` maps only 4 KiB of that, and then any program
    # can crash. So this extends the last segment of the loader's copy to 64 KiB.
    python3 - "$scratch/arm-root/lib64/ld-linux-aarch64.so.1" <<END
import pathlib, struct, sys
loader = pathlib.Path(sys.argv[1])
elf = bytearray(loader.read_bytes())
table, entry_bytes, count = struct.unpack_from("<Q14xHH", elf, 32)
LOAD = b"\1\0\0\0"
last = max(at for at in range(table, table + count * entry_bytes, entry_bytes) if elf.startswith(LOAD, at))
start, size = struct.unpack_from("<Q16xQ", elf, last + 16)
struct.pack_into("<Q", elf, last + 40, size + -(start + size) % 65536)
loader.write_bytes(elf)
END
}

isolate() {
    ip link set lo up
    # This namespace's copies of other kfs mounts would keep their daemons from exiting.
    findmnt --types fuse.kfs --list --noheadings --output TARGET | xargs -rd '\n' umount -cil || true
    mkdir "$scratch/toolchain"
    mount --bind target/portable/toolchain "$scratch/toolchain"
    echo '127.0.0.1 localhost kafka' >"$scratch/hosts"
    mount --bind "$scratch/hosts" /etc/hosts
    # These hide the checkout, and keep the state of Podman and kfs off the host.
    for dir in "$PWD" /run /dev/shm /var/lib; do mount -t tmpfs none "$dir"; done
    # Distributions let every user open this device, but the test may run in a container that does not.
    mknod -m 666 /run/fuse c 10 229
    mount --bind /run/fuse /dev/fuse
    mount --make-rshared /
    unset "${!KFS_@}" "${!XDG_@}" "${!SSL_@}" "${!DOCKER_@}" "${!COMPOSE_@}"
    cd "$scratch" || exit
}

# Starts Kafka with the settings of the Compose example, and a further listener with TLS and SCRAM.
start_broker() {
    local java=(java -Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -cp "$(<classpath)")
    openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=kafka -addext subjectAltName=DNS:kafka \
        -keyout broker.key -out broker.crt 2>/dev/null
    cat broker.key broker.crt >broker.pem
    ./docker-compose --ansi never config --format json |
        jq -r '.services.kafka.environment | to_entries[] | "\(.key[6:] | ascii_downcase | gsub("_"; "."))=\(.value)"' |
        sed -E 's|^(advertised.)?listeners=.*|&,SASL_SSL://kafka:9094|; s|^listener.security.*|&,SASL_SSL:SASL_SSL|' >broker.properties
    cat >>broker.properties <<END
ssl.keystore.type=PEM
ssl.keystore.location=$scratch/broker.pem
sasl.enabled.mechanisms=SCRAM-SHA-512
listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;
END
    "${java[@]}" kafka.tools.StorageTool format --cluster-id kfsPortableClusterIdAA --config broker.properties \
        --add-scram "SCRAM-SHA-512=[name=kfs,password=$password]" &>broker.log || die "Kafka cannot format its storage: $(<broker.log)"
    "${java[@]}" kafka.Kafka broker.properties &>broker.log &
    until grep -qs 'Kafka Server started' broker.log; do
        [ -d /proc/$! ] || die "Kafka did not start: $(tail -n 30 broker.log)"
        sleep 1
    done
}

# Creates ./root with glibc 2.28, libgcc and BusyBox, and no other library.
make_old_root() {
    mkdir -p root/{ann,bin,dev,etc/kfs,lib64,mnt,proc,sbin,tmp,usr/local,var/lib}
    # The mount table shows only what lies on a mount within the root.
    mount --bind root root
    cp -a "$scratch"/toolchain/x86_64-conda-linux-gnu/sysroot/lib64/. root/lib64
    cp -L "$scratch/toolchain/lib/libgcc_s.so.1" root/lib64
    test -z "$(find root -name 'libssl*' -o -name 'libcrypto*' -o -name 'libz.*')"
    cp /bin/busybox root/bin
    chroot root /bin/busybox --install -s /bin
    cp /etc/hosts root/etc
    printf '%s\n' root:x:0:0::/:/bin/sh ann:x:1000:1000::/ann:/bin/sh >root/etc/passwd
    chown 1000:1000 root/ann
    chmod 1777 root/tmp
    mount --rbind /dev root/dev
    mount -t proc proc root/proc
}

as_root() { chroot root /bin/env -i HOME=/ PATH=/usr/local/bin:/bin "$@"; }

as_ann() { chroot --userspec 1000:1000 --groups 1000 root /bin/env -i HOME=/ann PATH=/ann/.local/bin:/bin "$@"; }

# Starts Podman's service, and writes a `docker` that calls Podman or Compose and answers password prompts.
start_podman() {
    echo nobody:100000:65536 >subordinate-ids
    for file in /etc/sub{u,g}id; do mount --bind subordinate-ids "$file"; done
    # Unlike crun, runc also works on hosts that mix both cgroup versions.
    mkdir -p .config/containers
    cat >.config/containers/containers.conf <<END
containers = { netns = "host", log_driver = "k8s-file" }
engine = { cgroup_manager = "cgroupfs", events_logger = "file", runtime = "runc" }
END
    # With the default driver, vfs, runc makes the bound directories private.
    printf '%s\n' '[storage]' 'driver = "overlay"' >.config/containers/storage.conf
    mkdir bin /run/nobody
    cat >bin/docker <<END
#!/usr/bin/env bash
[ "\$1" = compose ] || exec podman "\$@"
shift
[[ \$* != *' user add '* && \$* != *' login '* ]] || exec "$scratch/docker-compose" "\$@" --password-file - <<<$password
exec "$scratch/docker-compose" "\$@"
END
    chmod +x bin/docker
    chown -R nobody: . /run/nobody
    on_host mount --make-rshared /
    on_host podman system service --time 0 unix:///run/nobody/podman.sock &
    until [ -S /run/nobody/podman.sock ]; do
        [ -d /proc/$! ] || die "Podman's service did not start."
        sleep 1
    done
}

on_host() {
    setpriv --reuid nobody --regid nogroup --clear-groups env -i HOME="$PWD" PATH="$PWD/bin:/usr/sbin:/usr/bin" \
        XDG_RUNTIME_DIR=/run/nobody DOCKER_HOST=unix:///run/nobody/podman.sock podman unshare "$@"
}
