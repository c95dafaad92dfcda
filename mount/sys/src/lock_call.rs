//! Finds the system call with which a thread requests a lock.
//!
//! FUSE does not mark open file description locks, but `/proc/<tid>/syscall` shows the waiting caller's call and
//! arguments. Reading it needs root or ptrace permission.

use proto::message::LockKind;

const F_OFD_GETLK: u64 = 36;
const F_OFD_SETLKW: u64 = 38;

/// The kind of lock that the thread requests, if `/proc` shows it.
pub async fn kind(tid: u32) -> Option<LockKind> {
    parse(&super::syscall::current(tid).await?)
}

fn parse(call: &str) -> Option<LockKind> {
    let mut words = call.split_ascii_whitespace();
    let number: libc::c_long = words.next()?.parse().ok()?;
    let argument = |word: &str| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok();
    if number == libc::SYS_flock {
        return Some(LockKind::Flock);
    }
    if number != libc::SYS_fcntl {
        return None;
    }
    match argument(words.nth(1)?)? {
        F_OFD_GETLK..=F_OFD_SETLKW => Some(LockKind::OpenFile),
        command if [libc::F_GETLK, libc::F_SETLK, libc::F_SETLKW].contains(&(command as i32)) => {
            Some(LockKind::Process)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(number: libc::c_long, command: u64) -> String {
        format!("{number} 0x3 {command:#x} 0x7ffd3c5f1a50 0x0 0x0 0x0 0x7ffd3c5f1a38 0x7f3a9b1c6a9a\n")
    }

    #[test]
    fn calls_are_told_apart() {
        assert_eq!(parse(&call(libc::SYS_flock, 2)), Some(LockKind::Flock));
        assert_eq!(parse(&call(libc::SYS_fcntl, libc::F_SETLKW as u64)), Some(LockKind::Process));
        assert_eq!(parse(&call(libc::SYS_fcntl, libc::F_GETLK as u64)), Some(LockKind::Process));
        assert_eq!(parse(&call(libc::SYS_fcntl, 0x26)), Some(LockKind::OpenFile));
        assert_eq!(parse(&call(libc::SYS_fcntl, libc::F_DUPFD as u64)), None);
        assert_eq!((parse(&call(libc::SYS_read, 6)), parse("running\n"), parse("-1 0x0 0x0\n")), (None, None, None));
    }
}
