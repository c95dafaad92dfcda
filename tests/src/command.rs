//! Runs commands to completion. Output goes to files, so that a full pipe cannot block a command. A timeout kills the
//! command's process group.

use crate::run::{self, Scratch};
use anyhow::{Context, Result, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

/// A command's exit status and output.
#[derive(Debug)]
pub struct Finished {
    pub status: ExitStatus,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl Finished {
    /// The exit code; -1 if a signal ended it.
    pub fn code(&self) -> i32 {
        self.status.code().unwrap_or(-1)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Turns a nonzero exit code into an error that includes the output.
    pub fn done(self) -> Result<Finished> {
        ensure!(self.status.success(), "{}\nstdout: {}\nstderr: {}", self.status, self.text(), self.stderr);
        Ok(self)
    }
}

/// Runs the command with `input` on its stdin.
pub fn run_with(command: &mut Command, input: &str, bound: Duration) -> Result<Finished> {
    let scratch = Scratch::new("command");
    let (out, err, inp) = (scratch.join("out"), scratch.join("err"), scratch.join("in"));
    std::fs::write(&inp, input)?;
    let mut child = command
        .env(run::MARK, run::root())
        .stdin(File::open(&inp)?)
        .stdout(File::create(&out)?)
        .stderr(File::create(&err)?)
        .process_group(0)
        .spawn()
        .with_context(|| format!("start {command:?}"))?;
    let group = child.id() as libc::pid_t;
    let waited = wait(&mut child, bound).with_context(|| format!("wait {bound:?} for the end of {command:?}"));
    let read = |path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
    let status = match waited {
        Ok(status) => status,
        Err(timeout) => {
            // SAFETY: a plain system call; the leader has not been waited for, so its group is still its own.
            unsafe { libc::kill(-group, libc::SIGKILL) };
            // A process that hangs in the kernel is left to the run's cleanup process.
            let _ = wait(&mut child, Duration::from_secs(5));
            bail!("{timeout:#}\nstdout: {}\nstderr: {}", read(&out), read(&err));
        }
    };
    Ok(Finished { status, stdout: std::fs::read(&out)?, stderr: read(&err) })
}

/// Returns as soon as the child ends, so that benchmarks can time short commands.
fn wait(child: &mut Child, bound: Duration) -> Result<ExitStatus> {
    let (pidfd, deadline) = (pidfd_open(Pid::from_child(child), PidfdFlags::empty())?, Instant::now() + bound);
    retry_on_intr(|| {
        let left = Timespec::try_from(deadline.saturating_duration_since(Instant::now())).ok();
        poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], left.as_ref())
    })?;
    child.try_wait()?.context("it is still running")
}

/// Runs the command with nothing on its stdin.
pub fn run(command: &mut Command, bound: Duration) -> Result<Finished> {
    run_with(command, "", bound)
}

/// The timeout of a test script, sized for a busy machine.
pub const SCRIPT_BOUND: Duration = Duration::from_secs(300);

/// A script for `bash -e` that also ends when a command fails left of `&&`, or succeeds after `!`.
pub fn strict(script: &str) -> String {
    // Saves most scripts two processes.
    if !script.contains("&&") && !script.contains("! ") {
        return script.to_owned();
    }
    let body = r#""$(print_with_checks whole_script | sed '1,2d;$d')""#;
    format!("{}whole_script() {{\n{script}\n}}\neval {body}", include_str!("strict.sh"))
}

/// Runs a bash script in `dir`; anything but exit code 0 is an error that shows
/// what it printed. `$1`, `$2`... are `args`.
pub fn sh(dir: &Path, script: &str, args: &[&Path]) -> Result<String> {
    let mut command = Command::new("bash");
    command.args(["-e", "-u", "-o", "pipefail", "-c", &strict(script), "script"]).args(args).current_dir(dir);
    // Fix the locale and disable prompts.
    command.env("LC_ALL", "C.UTF-8").env("GIT_TERMINAL_PROMPT", "0").env("GIT_CONFIG_GLOBAL", git_config()?);
    let finished = run(&mut command, SCRIPT_BOUND)?.done().with_context(|| format!("in {dir:?}:\n{script}"))?;
    Ok(finished.text())
}

/// Makes git independent of the developer's settings and of the checkout's owner.
pub fn git_config() -> Result<PathBuf> {
    let path = run::root().join("gitconfig");
    if !path.exists() {
        let new = tempfile::NamedTempFile::new_in(run::root())?;
        let text =
            "[user]\nname = A\nemail = a@example.org\n[safe]\ndirectory = *\n[gc]\nauto = 0\n[core]\nexcludesFile =\n";
        std::fs::write(new.path(), text)?;
        new.persist(&path)?;
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(script: &str) -> bool {
        sh(run::root(), script, &[]).is_ok()
    }

    #[test]
    fn every_failed_statement_fails_its_script() {
        for script in [
            "false && true; true",
            "true && false && true\ntrue",
            "! true; true",
            "(! true; true); true",
            "f() { [ a = b ] && true; true; }; f",
            "for n in 1 2; do [ $n = 2 ] && true; done",
            "false && for n in 1; do true; done; true",
            "false && { true; }; true",
            "false && cat <<END\nit's\nEND\ntrue",
            "cat <<'END'\nit's\nEND\nfalse && true; true",
            "cat <<END_2\ntext\nEND_2\nfalse && true; true",
            "false || ! true; true",
            "true; echo \"$(echo \"it's\")\"; false && true; true",
            "false && echo 'two\nlines'; true",
            "false || { false && true; }; true",
            "case a in a) false && true ;; esac; true",
        ] {
            assert!(!passes(script), "{script}");
        }
    }

    #[test]
    fn conditions_and_quoted_text_keep_their_meaning() {
        for script in [
            "true && true; ! false; false && true || true",
            "if false && true; then exit 1; fi; while false && true; do exit 1; done",
            "f() { false && true; }; if f; then exit 1; fi; ! f",
            "echo a | awk '{\n        if (1 && 1) print;\n    }' && true; true",
            "printf ab >file && printf c 1<>file; grep -x cb file",
            "cat >text <<END\na && b;\nEND\n[ \"$(cat text)\" = 'a && b;' ]",
            "true && for n in 1; do true; done; true",
            "sleep 0 && true & wait $!",
            "[ \"$(echo 'a && b;')\" = 'a && b;' ]; true && cat <<END | grep -x text\ntext\nEND",
        ] {
            assert!(passes(script), "{script}");
        }
    }
}
