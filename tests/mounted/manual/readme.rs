//! Runs the README's example, and those that `kfs dev` prints.

use crate::executable;
use harness::programs::Programs;
use harness::{Process, Scratch, command, run};
use std::fs;
use std::process::Command;

const README: &str = include_str!("../../../README.md");

/// The lines of the section's code blocks in `language`.
fn code_lines(heading: &str, language: &str) -> Vec<&'static str> {
    let (_, rest) = README.split_once(heading).expect("the README has the section");
    let (section, _) = rest.split_once("\n## ").expect("another section follows");
    let blocks = section.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).flat_map(str::lines).collect()
}

/// Runs `kfs dev` on a terminal, and in another shell the script that `choose` makes of its output.
fn beside_dev(choose: impl FnOnce(&str) -> String) -> String {
    let (programs, scratch) = (Programs::install(&executable()).unwrap(), Scratch::new("readme"));
    let home = scratch.join("it's home");
    let config = home.join(".config/kfs");
    fs::create_dir_all(&config).unwrap();
    fs::write(config.join("config.toml"), "reading this fails").unwrap();
    let shell = |script: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(&home).env_clear().env("HOME", &home).env("PATH", "/usr/bin:/bin");
        shell.env("XDG_RUNTIME_DIR", scratch.path()).env("KFS_USER", "other");
        shell
    };
    let mut start = shell(r#"exec script -qec 'exec "$KFS" dev kfs-try $FLAGS' /dev/null"#);
    let (_, flags) = README.split_once("packaging/quickstart ~/kfs-try").expect("the README starts the trial");
    start.env("FLAGS", flags.split(['#', '\n']).next().unwrap());
    let mut dev =
        Process::start("kfs dev", start.env("KFS", programs.dir().join("kfs")), &scratch.join("log")).unwrap();
    let is_ready = || (dev.output().contains("Ctrl-C") || dev.ended().is_some()).then_some(());
    run::wait_for("kfs dev", command::SCRIPT_BOUND, is_ready).unwrap();
    assert!(dev.ended().is_none(), "{}", dev.output());
    let script = choose(&dev.output()) + "\ncd; fusermount3 -uz kfs-try";
    let finished = command::run(&mut shell(&script), command::SCRIPT_BOUND).unwrap().done().unwrap();
    assert!(dev.wait(command::SCRIPT_BOUND).unwrap().success(), "{}", dev.output());
    assert_eq!(fs::read_dir(config).unwrap().count(), 1, "no login is saved");
    finished.text()
}

fn file_name(path: &str) -> String {
    path.rsplit('/').next().unwrap().to_owned()
}

#[test]
fn the_first_example_works_with_only_kfs_dev() {
    let output = beside_dev(|_| code_lines("## Try it\n", "sh").join("\n") + "\ntest ! -L team");
    // Times and keys are in parentheses, and the user's name varies too.
    let stable = |line: &str| Vec::from_iter(line.split(" (").take(1).flat_map(str::split_whitespace).map(file_name));
    let shown = code_lines("## Try it\n", "text");
    assert_eq!(Vec::from_iter(output.lines().map(stable)), Vec::from_iter(shown.into_iter().map(stable)));
}

#[test]
fn the_short_commands_of_kfs_dev_work() {
    let output = beside_dev(|printed| {
        let commands = Vec::from_iter(printed.lines().filter(|line| line.starts_with("  ")));
        assert!(commands.iter().all(|line| line.len() < 80), "{printed}");
        commands.join("\n") + "\ncd; cat kfs-copy/note kfs-second/team/note; fusermount3 -uz kfs-second"
    });
    assert_eq!(output.matches("hello\n").count(), 3, "{output}");
}
