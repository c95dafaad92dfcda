//! Reads the system call in which a thread waits for this mount. Only root and those whom ptrace allows can do that.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

/// A caller may not be asleep yet. On a busy machine that takes time, so it is polled for up to 2 s.
const POLLS: u32 = 220;
const FAST_POLLS: u32 = 20;
const FAST_INTERVAL: Duration = Duration::from_millis(1);
const SLOW_INTERVAL: Duration = Duration::from_millis(10);

/// The line of `/proc/<tid>/syscall`: the call's number, then its arguments.
pub async fn current(tid: u32) -> Option<String> {
    for poll in 0..POLLS {
        let call = fs::read_to_string(format!("/proc/{tid}/syscall")).ok()?;
        if call.trim_end() != "running" {
            return Some(call);
        }
        tokio::time::sleep(if poll < FAST_POLLS { FAST_INTERVAL } else { SLOW_INTERVAL }).await;
    }
    None
}

/// Whether the thread is creating a path that ends in `name`. FUSE does not tell what a lookup is for.
pub async fn creates(tid: u32, name: &[u8]) -> bool {
    let Some(address) = current(tid).await.as_deref().and_then(new_path_address) else { return false };
    let read = move || {
        let mut bytes = vec![0; libc::PATH_MAX as usize];
        // Bytes after the path may be mapped from this mount, so this must not block a FUSE thread.
        File::open(format!("/proc/{tid}/mem")).ok()?.read_at(&mut bytes, address).ok()?;
        bytes.truncate(bytes.iter().position(|byte| *byte == 0)?);
        Some(bytes)
    };
    let Ok(Some(path)) = tokio::task::spawn_blocking(read).await else { return false };
    path.rsplit(|byte| *byte == b'/').find(|part| !part.is_empty()) == Some(name)
}

/// Whether the thread is known to be in a call that creates no name.
pub async fn creates_nothing(tid: u32) -> bool {
    let is_bind = |call: &str| call.starts_with(&format!("{} ", libc::SYS_bind));
    current(tid).await.is_some_and(|call| new_path_address(&call).is_none() && !is_bind(&call))
}

fn new_path_address(call: &str) -> Option<u64> {
    let word = |index: usize| call.split_ascii_whitespace().nth(index);
    let argument = |index: usize| u64::from_str_radix(word(index + 1)?.strip_prefix("0x")?, 16).ok();
    let opened = |path: usize| {
        argument(path).filter(|_| argument(path + 1).is_some_and(|flags| flags & libc::O_CREAT as u64 != 0))
    };
    match word(0)?.parse().ok()? {
        libc::SYS_openat => opened(1),
        libc::SYS_mkdirat | libc::SYS_mknodat => argument(1),
        libc::SYS_symlinkat => argument(2),
        libc::SYS_linkat | libc::SYS_renameat2 => argument(3),
        // The libc crate lacks the number of renameat here.
        #[cfg(target_arch = "aarch64")]
        38 => argument(3),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_renameat => argument(3),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_open => opened(0),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_creat | libc::SYS_mkdir | libc::SYS_mknod => argument(0),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_link | libc::SYS_rename | libc::SYS_symlink => argument(1),
        _ => None,
    }
}
