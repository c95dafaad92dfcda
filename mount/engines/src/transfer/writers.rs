//! Tells whether a local file is open for writing. The kernel grants a read lease only while it is not.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;

const F_SETSIG: libc::c_int = 10;

/// Fails if the kernel does not tell, for example about another user's file.
pub fn has_writer(file: &File) -> io::Result<bool> {
    match take_lease(file) {
        Ok(()) => fcntl(file, libc::F_SETLEASE, libc::F_UNLCK).map(|_| false),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(true),
        Err(error) => Err(error),
    }
}

pub(super) fn take_lease(file: &File) -> io::Result<()> {
    // A break sends SIGURG, which is ignored, instead of SIGIO, which would end the process.
    fcntl(file, F_SETSIG, libc::SIGURG)?;
    fcntl(file, libc::F_SETLEASE, libc::F_RDLCK).map(drop)
}

pub(super) fn fcntl(file: &File, command: libc::c_int, argument: libc::c_int) -> io::Result<libc::c_int> {
    // SAFETY: the descriptor is open, and the commands for leases take no pointer.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
