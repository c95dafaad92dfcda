//! Checks what an edit makes `.ci/run full` and `tests/run --changed` repeat.

use crate::top;
use std::io::Write;
use std::process::{Command, Stdio};

const STAGES: [&str; 8] = ["style", "quick", "manual", "seeds", "kafka", "packages", "release", "boot"];

#[test]
fn an_edit_repeats_only_the_stages_that_depend_on_it() {
    let every_stage = STAGES.join(" ");
    for (file, expected) in [
        ("tests/README.md", "style"),
        ("mount/docs/sync.md", "style manual packages boot"),
        ("mount/docs/spec/guarantees.md", "style quick manual kafka packages boot"),
        ("tests/mounted/sync/commands.rs", "style quick manual kafka"),
        ("tests/sim/tests/sim/bursts.rs", "style quick seeds"),
        ("mount/fs/tests/fs/counts.rs", "style quick manual"),
        ("tests/boot/guest.sh", "style boot"),
        ("packaging/build-deb", "style packages release boot"),
        ("packaging/mount.kfs", "style quick manual kafka packages release boot"),
        ("mount/engines/src/lib.rs", &every_stage),
        ("tests/src/cluster.rs", &every_stage),
        ("Cargo.lock", &every_stage),
        ("a new file", &every_stage),
    ] {
        let depends =
            |stage: &&str| Command::new(top().join(".ci/inputs")).args([stage, file]).status().unwrap().success();
        assert_eq!(Vec::from_iter(STAGES.into_iter().filter(depends)).join(" "), expected, "{file}");
    }
}

#[test]
fn a_changed_file_selects_its_package() {
    for (file, expected) in [
        ("mount/engines/src/lib.rs", "kfs-engines"),
        ("mount/src/lib.rs", "kfs-mount"),
        ("tests/src/cluster.rs", "kfs-tests"),
        ("tests/mounted/sync/commands.rs", "module sync::commands::"),
        ("tests/mounted/scenario/rules.rs", "module scenario::"),
        ("mount/docs/python.md", "python ci"),
        ("mount/python/kfs/__init__.py", "python"),
        ("mount/docs/sync.md", "pages"),
        ("mount/docs/spec/guarantees.md", "module guarantees::"),
        ("Cargo.lock", "all"),
    ] {
        let script = ". tests/runner.sh; packages_of <(cargo metadata --no-deps --format-version 1)";
        let mut shell = Command::new("bash");
        shell.args(["-euc", script]).current_dir(top()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = shell.spawn().unwrap();
        writeln!(child.stdin.take().unwrap(), "{file}").unwrap();
        assert_eq!(String::from_utf8_lossy(&child.wait_with_output().unwrap().stdout).trim(), expected, "{file}");
    }
}
