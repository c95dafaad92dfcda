//! Runs the user's commands that print a token or credentials, with limits on their time and output.

use std::io::Read;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_OUTPUT_BYTES: u64 = 64 << 10;

pub(crate) fn run(command: &str, timeout: Duration) -> Result<String, String> {
    let failed = |error: std::io::Error| format!("cannot run: {error}");
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", command]).current_dir("/").process_group(0);
    let mut child = shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(failed)?;
    let stdout = read_in_background(child.stdout.take().expect("stdout is piped"));
    let stderr = read_in_background(child.stderr.take().expect("stderr is piped"));
    let deadline = Instant::now() + timeout;
    let status = loop {
        if stdout.is_finished()
            && stderr.is_finished()
            && let Some(status) = child.try_wait().map_err(failed)?
        {
            break status;
        }
        if Instant::now() >= deadline {
            // SAFETY: a plain system call. The child has not been reaped, so the process group is still its own.
            unsafe { libc::kill(-(child.id() as libc::pid_t), libc::SIGKILL) };
            child.wait().map_err(failed)?;
            return Err(format!("did not finish within {timeout:?}"));
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let [stdout, stderr] = [stdout, stderr].map(|reader| reader.join().unwrap_or_default());
    if stdout.len() as u64 > MAX_OUTPUT_BYTES {
        return Err(format!("printed more than {MAX_OUTPUT_BYTES} bytes"));
    }
    match status.success() {
        true => Ok(stdout),
        false => Err(format!("failed ({status}): {:?}", stderr.trim().lines().last().unwrap_or_default())),
    }
}

fn read_in_background(pipe: impl Read + Send + 'static) -> JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let read = pipe.take(MAX_OUTPUT_BYTES + 1).read_to_end(&mut bytes);
        read.map(|_| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    })
}
