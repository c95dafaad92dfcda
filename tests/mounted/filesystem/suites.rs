//! Third-party filesystem test suites, run on a mount from mount(8).
//!
//! Install them with `cargo install --locked pjdfstest@0.2.2 fsx@0.3.2`. `KFS_TEST_SEEDS` and `KFS_TEST_OPERATIONS` set
//! the number of `fsx` seeds and of operations per seed.

use crate::mounts::mount8::{in_namespace, in_namespace_within};
use crate::{number, shared};
use harness::command;
use std::time::Duration;

/// Adds Cargo's bin directory to `PATH` and mounts kfs.
const PROLOGUE: &str = r#"
    PATH="$PATH:${CARGO_HOME:-$HOME/.cargo}/bin"
    installed() {
        if command -v "$1" >/dev/null; then return; fi
        echo "$1 is needed: cargo install --locked $1@$2" >&2
        exit 1
    }
    # Mount at a path that other users can reach.
    mount -t tmpfs -o mode=755 none /mnt
    mkdir /mnt/kfs /mnt/other
    mount -t kfs "$SOURCE" /mnt/kfs -o "$OPTIONS,dev,suid,allow_other"
    chmod 755 /mnt/kfs
"#;

const PJDFSTEST: &str = r#"
    installed pjdfstest 0.2.2
    mount -t tmpfs none /mnt/other
    configure() {
        cat > "$SCRATCH/pjdfstest.toml" <<-TOML
				[features]
				posix_fallocate = {}
				rename_ctime = {}
				utime_now = {}
				utimensat = {}
				[settings]
				naptime = 0.001
				allow_remount = $1
				[dummy_auth]
				entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
			TOML
    }
"#;

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to act as other users")]
fn pjdfstest_passes() {
    let script = r#"
        mkdir /mnt/kfs/suite
        # Arguments: whether read-only remounts are allowed, then the cases to run.
        suite() {
            configure $1
            shift
            pjdfstest -c "$SCRATCH/pjdfstest.toml" -p /mnt/kfs/suite -s /mnt/other "$@" > "$SCRATCH/told" 2>&1 ||
                { grep -v '^ *[0-9]*: \|^ *at ' "$SCRATCH/told" >&2; exit 1; }
            grep '^Summary\|skipped$' "$SCRATCH/told"
        }
        suite false
        # Run separately, because other cases leave files open for writing, which blocks a remount.
        suite true erofs
        umount /mnt/kfs
    "#;
    let output = in_namespace("pjdfstest", &format!("{PROLOGUE}{PJDFSTEST}{script}"));
    let mut skipped: Vec<&str> =
        output.lines().filter_map(|line| line.strip_suffix("skipped")).map(str::trim).collect();
    skipped.retain(|name| !name.contains("erofs"));
    // The C library does not know LINK_MAX for kfs. The state machine's tests cover a file with 65,000 links.
    assert_eq!(skipped, ["link::link_count_max"], "{output}");
    let summaries: Vec<&str> = output.lines().filter(|line| line.starts_with("Summary")).collect();
    let [all, read_only] = summaries[..] else { panic!("{output}") };
    assert!(all.starts_with("Summary: 0 failed, 14 skipped, 384 passed"), "{output}");
    assert!(read_only.starts_with("Summary: 0 failed, 0 skipped, 13 passed"), "{output}");
}

/// A share hides setuid bits and device numbers, so some cases fail in any share.
#[test]
#[cfg_attr(unprivileged, ignore = "needs root to act as other users")]
fn pjdfstest_passes_in_a_shared_folder_wherever_it_passes_in_a_mount_of_the_share() {
    let script = r#"
        run() { pjdfstest -c "$SCRATCH/pjdfstest.toml" -s /mnt/other -p "$@" 2>&1 | awk '$NF == "ok" { print $1 }'; }
        passes() { configure false; run "$1"; configure true; run "$1" erofs; }
        mkdir /mnt/kfs/suite
        kfs share /mnt/kfs/suite pjdmember >&2
        umount /mnt/kfs
        mount -t kfs "$SOURCE/Shared/pjdowner/suite" /mnt/kfs -o "$OPTIONS,dev,suid,allow_other"
        passes /mnt/kfs | sort > "$SCRATCH/in-share"
        umount /mnt/kfs
        test "$(wc -l < "$SCRATCH/in-share")" -gt 300

        mount -t kfs "$SOURCE" /mnt/kfs -o "$OPTIONS,dev,suid,allow_other"
        test ! -L /mnt/kfs/suite
        passes /mnt/kfs/suite | sort | comm -13 - "$SCRATCH/in-share"
        umount /mnt/kfs
    "#;
    shared().user_add("pjdmember").unwrap();
    let failed = in_namespace_within(2 * command::SCRIPT_BOUND, "pjdowner", &format!("{PROLOGUE}{PJDFSTEST}{script}"));
    assert_eq!(failed, "", "these cases fail only in the owner's home");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to run mount(8) with a type")]
fn fsx_finds_nothing() {
    let script = r#"
        installed fsx 0.3.2
        cat > "$SCRATCH/fsx.toml" <<-'TOML'
			flen = 1048576
			[opsize]
			max = 131072
			[weights]
			close_open = 1
			invalidate = 1
			mapread = 10
			mapwrite = 10
			read = 10
			write = 10
			truncate = 10
			fsync = 1
			fdatasync = 1
			posix_fallocate = 5
			punch_hole = 10
			sendfile = 5
			posix_fadvise = 1
			copy_file_range = 5
		TOML
        seed=0 done=0
        while [ $done -lt "$SEEDS" ]; do
            seed=$((seed + 1))
            if fsx -f "$SCRATCH/fsx.toml" -N "$OPERATIONS" -S "$seed" -P "$SCRATCH" "/mnt/kfs/file-$seed" > "$SCRATCH/told" 2>&1; then
                done=$((done + 1))
                cat "$SCRATCH/told"
            # Some seeds call posix_fallocate(3) with length 0, which fails on every filesystem.
            elif ! tail -1 "$SCRATCH/told" | grep -q 'POSIX_FALLOCATE .* 0x0 bytes'; then
                cat "$SCRATCH/told" >&2
                exit 1
            fi
        done
        umount /mnt/kfs
    "#;
    let (seeds, operations) = (number("KFS_TEST_SEEDS").unwrap_or(3), number("KFS_TEST_OPERATIONS").unwrap_or(1000));
    // 60 ms is ten times an operation's duration on the embedded broker, which is mostly waiting for checkpoints.
    let bound = command::SCRIPT_BOUND + Duration::from_millis(60) * (seeds * operations) as u32;
    let script = format!("SEEDS={seeds} OPERATIONS={operations}\n{PROLOGUE}{script}");
    let output = in_namespace_within(bound, "fsx", &script);
    assert_eq!(output.matches("All operations completed A-OK!").count(), seeds as usize, "{output}");
}
