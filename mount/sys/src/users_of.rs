//! Finds the processes that keep a mount or a file busy.
//!
//! * The scan reads only /proc, so it works on a mount that hangs.
//! * Paths in /proc belong to each process's mount namespace, whose mountinfo says where the device is mounted. A
//!   detached mount has no paths, but open files still show its id, and mappings its device.
//! * Processes that this user may not inspect are missed. [`USERS_MAX`] and [`SCAN_TIMEOUT`] bound the scan.
//! * Reading `maps` can wait for a page fault on the mount, so a thread that serves the mount must not scan.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::mountinfo::{MountIdentity, read_from};

/// The limit on processes returned.
pub const USERS_MAX: usize = 64;
/// The time limit of a scan.
pub const SCAN_TIMEOUT: Duration = Duration::from_secs(2);

/// A process that uses the mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub pid: u32,
    /// The program's name, at most 15 bytes of it, as the kernel keeps it.
    pub program: String,
    pub how: Use,
}

/// How a process uses the mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// The working directory is in the mount.
    CurrentDirectory,
    /// The root directory is in the mount.
    Root,
    /// The executable is in the mount.
    Program,
    /// A file or directory is open.
    OpenFile,
    /// A file is mapped into memory.
    Mapping,
}

impl std::fmt::Display for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let how = match self.how {
            Use::CurrentDirectory => "has its working directory in it",
            Use::Root => "has its root in it",
            Use::Program => "runs from it",
            Use::OpenFile => "has a file open in it",
            Use::Mapping => "has a file mapped from it",
        };
        write!(f, "{} (pid {}) {how}", kfs_base::escape::shown(&self.program), self.pid)
    }
}

/// The other processes that use the mount, ordered by pid.
pub fn users_of(mount: &MountIdentity) -> Vec<User> {
    let deadline = Instant::now() + SCAN_TIMEOUT;
    let mut mountpoints = Mountpoints { mount, by_namespace: HashMap::new() };
    let mut users = Vec::new();
    for pid in other_pids() {
        if users.len() == USERS_MAX || Instant::now() > deadline {
            break;
        }
        let proc = PathBuf::from(format!("/proc/{pid}"));
        if let Some(how) = mountpoints.use_by(&proc) {
            users.push(User { pid, program: program_of(&proc), how });
        }
    }
    users
}

/// Another process that has the file open for writing. The path is absolute and has no symlink.
pub fn writer_of(file: &Path) -> Option<User> {
    let deadline = Instant::now() + SCAN_TIMEOUT;
    other_pids().into_iter().take_while(|_| Instant::now() < deadline).find_map(|pid| {
        let proc = PathBuf::from(format!("/proc/{pid}"));
        let mut open = std::fs::read_dir(proc.join("fd")).ok()?.flatten();
        // The mode of a descriptor's link shows how it was opened.
        let writes = |fd: std::fs::DirEntry| {
            fd.path().read_link().is_ok_and(|target| target == file)
                && fd.metadata().is_ok_and(|link| !link.permissions().readonly())
        };
        open.any(writes).then(|| User { pid, program: program_of(&proc), how: Use::OpenFile })
    })
}

fn other_pids() -> Vec<u32> {
    let mut pids: Vec<u32> = std::fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid| *pid != std::process::id())
        .collect();
    pids.sort_unstable();
    pids
}

fn program_of(proc: &Path) -> String {
    let name = std::fs::read(proc.join("comm")).unwrap_or_default();
    String::from_utf8_lossy(&name).trim_end().to_owned()
}

struct Mountpoints<'a> {
    mount: &'a MountIdentity,
    /// Where the device is mounted, by mount namespace.
    by_namespace: HashMap<OsString, Vec<PathBuf>>,
}

impl Mountpoints<'_> {
    fn use_by(&mut self, proc: &Path) -> Option<Use> {
        // Skip kernel threads. They use no mount, and on Linux 7 may have a separate root from which no mount is
        // visible.
        std::fs::read_link(proc.join("exe")).ok()?;
        let namespace = std::fs::read_link(proc.join("ns/mnt")).ok()?.into_os_string();
        let device = self.mount.device;
        let mountpoints = self.by_namespace.entry(namespace).or_insert_with(|| {
            let mounts = read_from(&proc.join("mountinfo")).unwrap_or_default();
            mounts.into_iter().filter(|m| m.device == device).map(|m| m.mountpoint).collect()
        });
        let is_inside = |link: &Path| {
            std::fs::read_link(link)
                .is_ok_and(|target| mountpoints.iter().any(|mountpoint| target.starts_with(mountpoint)))
        };
        let links = [("cwd", Use::CurrentDirectory), ("root", Use::Root), ("exe", Use::Program)];
        if let Some((_, how)) = links.iter().find(|(name, _)| is_inside(&proc.join(name))) {
            return Some(*how);
        }
        let mut open = std::fs::read_dir(proc.join("fd")).into_iter().flatten().flatten();
        let detached = mountpoints.is_empty();
        if open.any(|fd| is_inside(&fd.path()) || (detached && is_open_on(self.mount.id, proc, &fd.file_name()))) {
            return Some(Use::OpenFile);
        }
        let maps = std::fs::read(proc.join("maps")).ok()?;
        let device = format!("{:02x}:{:02x}", device.0, device.1);
        let maps_it = |line: &[u8]| line.split(|b| *b == b' ').nth(3) == Some(device.as_bytes());
        maps.split(|b| *b == b'\n').any(maps_it).then_some(Use::Mapping)
    }
}

/// Mount ids are the same in all namespaces, and not reused while a file is open there.
fn is_open_on(mount_id: u64, proc: &Path, fd: &OsStr) -> bool {
    let info = std::fs::read(proc.join("fdinfo").join(fd)).unwrap_or_default();
    let wanted = format!("mnt_id:\t{mount_id}");
    info.split(|b| *b == b'\n').any(|line| line == wanted.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_programs_name_is_escaped() {
        let user = User { pid: 7, program: "a\x1b[2J".to_owned(), how: Use::Program };
        assert_eq!(user.to_string(), r"a\x1b[2J (pid 7) runs from it");
    }
}
