//! Reads a process's or thread's state from `/proc`. That never waits for a filesystem.

use procfs_core::FromRead;
pub use procfs_core::process::{Stat, Status};
use std::io;

pub fn status(tid: u32) -> io::Result<Status> {
    read(&format!("/proc/{tid}/status"))
}

pub fn own_status() -> io::Result<Status> {
    read("/proc/thread-self/status")
}

pub fn stat(tid: u32) -> io::Result<Stat> {
    read(&format!("/proc/{tid}/stat"))
}

fn read<T: FromRead>(file: &str) -> io::Result<T> {
    // The parsers need UTF-8, but a thread's name may hold any bytes.
    T::from_read(String::from_utf8_lossy(&std::fs::read(file)?).as_bytes()).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_may_have_any_name() {
        let check = || {
            for name in [c"\xff\xfe", c"a ) b: (c", c"x\nUmask:\t7", c"", c" "] {
                rustix::thread::set_name(name).unwrap();
                let tid = rustix::thread::gettid().as_raw_pid();
                assert_eq!(status(tid as u32).unwrap().pid, tid, "{name:?}");
                assert_eq!(stat(tid as u32).unwrap().comm, name.to_string_lossy());
            }
        };
        std::thread::spawn(check).join().unwrap();
        assert_eq!(status(u32::MAX).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
