//! Runs the README's set-up commands and example, with only the broker's address replaced.

use crate::executable;
use harness::broker::Broker;
use harness::programs::Programs;
use harness::{Scratch, command};
use std::fs;
use std::process::Command;

const README: &str = include_str!("../../README.md");
const HEADING: &str = "## Set up on your Kafka\n";
const BROKER: &str = "kafka1:9092";

/// Hides the system directories that the commands write to, and stops the background server at the end.
/// `df` shows the quota only on a disk that is larger.
const PROLOGUE: &str = r#"
for dir in /var/lib /mnt /run; do mount -n -t tmpfs -o mode=755,size=200g tmpfs "$dir"; done
trap 'umount -l /mnt/files 2>/dev/null || true; kill $!; wait' EXIT
"#;

/// The lines of the section's code blocks in `language`.
fn code_lines(language: &str) -> Vec<&'static str> {
    let (_, rest) = README.split_once(HEADING).expect("the README has a set-up section");
    let (section, _) = rest.split_once("\n## ").expect("another section follows");
    let blocks = section.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).flat_map(str::lines).collect()
}

#[test]
#[ignore = "needs Apache Kafka, and root for a mount namespace"]
fn the_setup_commands_work_and_the_example_shows_real_output() {
    let setup = code_lines("sh").join("\n");
    let transcript = code_lines("console");
    let example = transcript.iter().filter_map(|line| line.strip_prefix("$ ")).collect::<Vec<_>>().join("\n");
    let expected: Vec<&str> = transcript.into_iter().filter(|line| !line.starts_with("$ ")).collect();
    assert!(setup.contains(BROKER) && !expected.is_empty(), "the README's example has moved");

    // The commands use the default topic prefix, so they cannot share a broker with other tests.
    let broker = Broker::own_kafka("kfs").unwrap();
    let programs = Programs::install(&executable()).unwrap();
    let scratch = Scratch::new("readme");
    let script = format!("{PROLOGUE}\n{setup}\n{{\n{example}\n}} >output\n").replace(BROKER, &broker.bootstrap());
    fs::write(scratch.join("commands"), script).unwrap();

    // script(1) provides the terminal on which `user add` asks for the password.
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "--propagation", "private", "script", "-qec", "bash -exo pipefail commands", "/dev/null"]);
    shell.current_dir(scratch.path()).env_clear().env("HOME", scratch.path()).env("KFS_CONFIG", "/dev/null");
    shell.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", programs.dir().display()));
    command::run_with(&mut shell, "a password\na password\n", command::SCRIPT_BOUND).unwrap().done().unwrap();

    assert_eq!(fs::read_to_string(scratch.join("output")).unwrap().lines().collect::<Vec<_>>(), expected);
    assert!(scratch.join("kfs-recovery.key").exists());
}
