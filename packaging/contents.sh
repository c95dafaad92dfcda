# shellcheck shell=bash
# Sourced by the packaging scripts, in the top directory: writes the files that they ship.

# use_tools_for PROGRAMS sets `arch` to the processor of the programs in that directory, and `emulator` and `strip` to
# the commands that run and strip them here.
use_tools_for() {
    arch=$(uname -m) emulator=() strip=strip
    if [[ $arch = x86_64 && $(LC_ALL=C readelf --file-header "$1/kfs" 2>/dev/null) == *AArch64* ]]; then
        need_arm_emulator >&2
        arch=aarch64 strip=$portable_toolchain/bin/aarch64-conda-linux-gnu-strip
    fi
}

# write_tree PROGRAMS TREE lays out the programs of the directory PROGRAMS as a prefix, with a script that installs it.
write_tree() {
    local tree=$2 generated=$2/generated program helper
    use_tools_for "$1"
    install -D -m 755 packaging/install-tree "$tree/install"
    install -D -m 644 packaging/archive-README "$tree/README"
    install -D --strip --strip-program "$strip" -t "$tree/bin" "$1"/{kfs,kfs-server}
    # `kfs` chooses the program by the name it is called with.
    ln -s kfs "$tree/bin/kfs-mount"
    mkdir "$tree/sbin"
    for helper in mount.kfs mount.fuse.kfs umount.fuse.kfs; do ln -s ../bin/kfs "$tree/sbin/$helper"; done

    for program in kfs kfs-server; do "${emulator[@]}" "$tree/bin/$program" --generate-manuals "$generated"; done
    install -D -m 644 -t "$tree/share/man/man1" "$generated"/man/*
    install -D -m 644 -t "$tree/share/man/man8" packaging/man/*.8
    ln -s mount.kfs.8 "$tree/share/man/man8/mount.fuse.kfs.8"
    install -D -m 644 -t "$tree/share/bash-completion/completions" "$generated"/bash/*
    install -D -m 644 -t "$tree/share/zsh/site-functions" "$generated"/zsh/*
    install -D -m 644 -t "$tree/share/fish/vendor_completions.d" "$generated"/fish/*
    rm -r "$generated"

    install -D -m 644 -t "$tree/share/kfs" packaging/{config.toml,compose.yaml}
    install -D -m 644 -t "$tree/share/kfs-server" packaging/{kfs-server/config.toml,kfs-alerts.yml,kfs-dashboard.json}
    # `install --services` fills in the prefix, and copies these to where systemd looks.
    install -D -m 644 -t "$tree/systemd/system" packaging/kfs-server/*.{service,timer}
    install -D -m 644 -t "$tree/systemd/user" packaging/kfs-sync@.service
    install -D -m 755 -t "$tree/systemd/system-generators" packaging/kfs-server/kfs-server-generator
    install -D -m 644 -t "$tree/share/doc/kfs" LICENSE
    write_manual "$tree/share/doc/kfs"
}

# write_manual DIR copies the whole manual, in the repository's layout. A link to a file that it lacks becomes plain text.
write_manual() {
    mkdir -p "$1"
    cp -r --parents -t "$1" README.md .github/CHANGELOG.md mount/docs server/docs proto/{README,SECURITY,GLOSSARY}.md \
        packaging/{README.md,kfs-alerts.yml,kfs-sync@.service} tests/{BENCHMARKS.md,headline.svg,ratios.svg} mount/examples
    find "$1" -name '*.md' -exec perl -0pi -e '
        my $dir = $ARGV =~ s,[^/]*$,,r;
        s/\[([^][]*)\]\(([^#:)]+)(#[^)]*)?\)/-e "$dir$2" ? $& : $1/ge' {} +
}

# write_notices DIR writes the licences of the other projects' code in the programs.
write_notices() {
    local std
    std=$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html
    if [ -f "$std" ]; then
        install -m 644 "$std" "$1/NOTICES-rust.html"
    else
        echo "The notices omit Rust's library, because there is no $std. To distribute this build, use rustup's Rust." >&2
    fi
    python3 packaging/list-notices >"$1/NOTICES"
}
