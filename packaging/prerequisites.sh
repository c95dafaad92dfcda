# shellcheck shell=bash
# Sourced by the project's scripts: installs missing prerequisites and selects the system's OpenSSL.

# The system's OpenSSL gets security updates and needs no compiling.
export OPENSSL_NO_VENDOR=${OPENSSL_NO_VENDOR:-1}
# librdkafka ignores the profile and builds debug information, which slows compiling and linking.
export CFLAGS=${CFLAGS:--g0} CXXFLAGS=${CXXFLAGS:--g0}
# kfs does not link librdkafka's C++ library.
export GNUMAKEFLAGS=${GNUMAKEFLAGS:-LIBSUBDIRS=src}
export PATH="$PATH:${CARGO_HOME:-$HOME/.cargo}/bin:/usr/sbin"

# Installs those of the named Debian packages that are missing.
need_packages() {
    if ! command -v apt-get >/dev/null; then
        echo "apt-get was not found. If the next step fails, install your system's packages for: $*" >&2
        return
    fi
    local package missing=() sudo=()
    for package in "$@"; do
        [[ $(dpkg-query -Wf '${Status}' "$package" 2>/dev/null) == *'ok installed'* ]] || missing+=("$package")
    done
    [ ${#missing[@]} -gt 0 ] || return 0
    echo "Installing ${missing[*]}" >&2
    [ "$(id -u)" = 0 ] || sudo=(sudo)
    "${sudo[@]}" apt-get update -q </dev/null
    "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -yq --no-install-recommends "${missing[@]}" </dev/null
}

need_build_tools() {
    if ! command -v cargo >/dev/null; then
        echo "cargo was not found. Install Rust 1.100 or newer from https://rustup.rs and try again." >&2
        exit 1
    fi
    need_packages gcc g++ libc6-dev make perl pkg-config libssl-dev zlib1g-dev fuse3
}

# Runs a build. rustc allocates with jemalloc, and needs about 5% less CPU on huge pages. The variable is not exported,
# because kfs would read it too.
with_huge_pages() { MALLOC_CONF=thp:always,metadata_thp:always "$@"; }

# Saves compiling jemalloc and zstd, where the system has them.
use_system_libraries() {
    need_packages libjemalloc-dev libzstd-dev
    local jemalloc
    jemalloc=$(cc -print-file-name=libjemalloc_pic.a)
    [ ! -f "$jemalloc" ] || export JEMALLOC_OVERRIDE=$jemalloc
    ! pkg-config --atleast-version=1.5 libzstd || export ZSTD_SYS_USE_PKG_CONFIG=1
}

# Also saves the variables for plain cargo commands, which would otherwise rebuild the C libraries.
use_test_environment() {
    need_build_tools
    need_login_libraries
    use_system_libraries
    local name value
    {
        printf '# Written by tests/run.\n[env]\n'
        for name in OPENSSL_NO_VENDOR CFLAGS CXXFLAGS GNUMAKEFLAGS JEMALLOC_OVERRIDE ZSTD_SYS_USE_PKG_CONFIG; do
            value=${!name:-}
            [ -z "$value" ] || echo "$name = '''$value'''"
        done
    } >.cargo/local.toml
}

# Packages contain the jemalloc and zstd of Cargo.lock. Cargo cannot unset a saved variable, so this hides the file
# until the script exits.
use_bundled_libraries() {
    [ -f .cargo/local.toml ] || return 0
    saved_environment=$PWD/.cargo/local.toml
    mv "$saved_environment"{,.off}
    trap 'mv "$saved_environment"{.off,}' EXIT
}

# Sets `portable_toolchain` to a directory with conda-forge's GCC and glibc 2.28, and installs those if necessary.
# With the argument aarch64, it is the cross compiler, for which conda-forge has no GCC 16.
need_portable_toolchain() {
    local packages=(sysroot_linux-64=2.28 gxx_impl_linux-64=16)
    portable_toolchain=$PWD/target/portable/toolchain
    if [ "${1:-}" = aarch64 ]; then
        packages=(sysroot_linux-aarch64=2.28 gxx_impl_linux-aarch64=15)
        portable_toolchain+=-aarch64
    fi
    [ ! -e "$portable_toolchain/complete" ] || return 0
    if ! command -v micromamba >/dev/null; then
        echo "micromamba was not found. It fetches the compiler for glibc 2.28. Install it, or use packaging/install." >&2
        exit 1
    fi
    echo "Installing GCC and glibc 2.28 in $portable_toolchain" >&2
    rm -rf "$portable_toolchain"
    micromamba create -qy -p "$portable_toolchain" -c conda-forge "${packages[@]}" </dev/null
    # This GCC would add its own directory to each program's run path.
    sed -i 's/%{!static:-rpath [^}]*}//' "$portable_toolchain"/lib/gcc/*/*/specs
    touch "$portable_toolchain/complete"
}

# Installs Rust's standard library for ARM. Fails if that is impossible.
need_arm_target() {
    [ -d "$(rustc --print target-libdir --target aarch64-unknown-linux-gnu)" ] ||
        rustup target add aarch64-unknown-linux-gnu </dev/null
}

# Sets `emulator` to a command that runs ARM programs with glibc 2.28.
need_arm_emulator() {
    need_packages qemu-user
    need_portable_toolchain aarch64
    local libgcc=("$portable_toolchain"/lib/gcc/aarch64-*/*/libgcc_s.so.1)
    emulator=(qemu-aarch64 -L "$portable_toolchain/aarch64-conda-linux-gnu/sysroot" -E "LD_LIBRARY_PATH=${libgcc[0]%/*}")
}

# For the `kerberos` and `oidc` features.
need_login_libraries() {
    need_packages libsasl2-dev libcurl4-openssl-dev
}

# Installs NAME@VERSION crates. These tools run briefly, so optimising them costs more time than it saves.
need_crates() {
    CARGO_PROFILE_DEV_DEBUG=0 cargo install --quiet --locked --debug --target-dir target/tools \
        --config 'profile.dev.package."*".opt-level=0' "$@"
}

# Puts version $2 or newer of the cargo tool $1 in PATH. conda-forge's build saves minutes of compiling.
need_tool() {
    local dir=$PWD/target/$1 found
    PATH=$dir/bin:$PATH
    found=$("$1" --version 2>/dev/null | awk 'NR == 1 { print $2 }') || true
    if printf '%s\n' "$2" "$found" | sort -CV; then return; fi
    echo "Installing $1 in $dir" >&2
    rm -rf "$dir"
    command -v micromamba >/dev/null && micromamba create -qy -p "$dir" -c conda-forge "$1>=$2" </dev/null && return
    need_crates --root "$dir" "$1@$2"
}

# The harness fetches Kafka itself, with Maven.
need_kafka() {
    command -v javac >/dev/null || need_packages default-jdk-headless
    need_packages maven
}

# Unpacks the Debian package $1 for the tests, unless its program $2 already runs. Installing it would enable services.
need_unpacked() {
    local dir=$HOME/.cache/kfs-tests/debian
    if "$2" --version &>/dev/null || "$dir$2" --version &>/dev/null; then return; fi
    mkdir -p "$dir"
    (cd "$dir" && rm -f ./*.deb && apt-get download -q "$1" </dev/null && dpkg-deb -x ./*.deb .) ||
        echo "$1 could not be unpacked, so its test will fail. Update and upgrade the system's packages, or install it." >&2
}

# Puts MinIO in PATH, from conda-forge if necessary. Fails if that is impossible.
need_minio() {
    PATH=$PATH:$PWD/target/minio/bin
    command -v minio >/dev/null && return
    command -v micromamba >/dev/null && micromamba create -qy -p "$PWD/target/minio" -c conda-forge minio-server </dev/null
}

# Prints a program that runs Python $1, from conda-forge if necessary. Fails if that is impossible.
find_python() {
    local dir=$PWD/target/python-$1/conda program
    [ ! -x "/usr/bin/python$1" ] || need_packages "python$1-venv" >&2
    # A version manager's wrapper may exist, and still refuse to run.
    for program in $(type -ap "python$1") "$dir/bin/python"; do
        if "$program" -c 'import ensurepip' &>/dev/null; then
            echo "$program"
            return
        fi
    done
    command -v micromamba >/dev/null && micromamba create -qy -p "$dir" -c conda-forge "python=$1" </dev/null >&2 &&
        echo "$dir/bin/python"
}

# Puts the virtual environment $1 first in PATH, and creates it if necessary. It has Python $2, or else the version in
# .python-version. Returns 77 if that Python is missing.
need_virtual_environment() {
    local version=${2:-$(<.python-version)} python
    if ! "$1/bin/python$version" -m pip --version &>/dev/null; then
        if ! python=$(find_python "$version"); then
            echo "SKIPPED: this step needs python$version with its module venv, or micromamba." >&2
            return 77
        fi
        "$python" -m venv --clear "$1" || return
    fi
    export PATH=$1/bin:$PATH PIP_DISABLE_PIP_VERSION_CHECK=1
}

# Puts a Python in PATH that has the source of mount/python and its optional dependencies $1. $2 selects another version.
need_python() {
    local dir=$PWD/target/python
    [[ -z ${2:-} || $2 = "$(<.python-version)" ]] || dir+=-$2/environment
    need_virtual_environment "$dir" "${2:-}" || return
    cmp -s mount/python/pyproject.toml "$dir/$1.installed" && return
    echo "Installing the Python package's $1 dependencies in $dir" >&2
    python -m pip install --quiet --editable "mount/python[$1]" </dev/null &&
        cp mount/python/pyproject.toml "$dir/$1.installed"
}
