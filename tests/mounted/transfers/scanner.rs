//! `put --move` beside an on-access virus scanner, which can hold a writer inside `open` for any time.

use crate::shared;
use harness::cluster::READY_BOUND;
use harness::{Scratch, run};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::{mem, ptr, thread};

/// Holds one kind of call on one file. Dropping the scanner allows all calls.
struct Scanner(File);

impl Scanner {
    fn new(path: &Path, calls: u64) -> Scanner {
        let file = File::open(path).unwrap();
        let flags = libc::FAN_CLASS_CONTENT | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK;
        // SAFETY: a null path selects `file`, and nothing else owns the new descriptor.
        unsafe {
            let group = libc::fanotify_init(flags, libc::O_CLOEXEC as u32);
            assert!(group >= 0, "fanotify_init: {}", io::Error::last_os_error());
            let marked = libc::fanotify_mark(group, libc::FAN_MARK_ADD, calls, file.as_raw_fd(), ptr::null());
            assert_eq!(marked, 0, "fanotify_mark: {}", io::Error::last_os_error());
            Scanner(File::from_raw_fd(group))
        }
    }

    fn next_call(&mut self) -> OwnedFd {
        let mut event = [0; size_of::<libc::fanotify_event_metadata>()];
        run::wait_for("a call on the file", READY_BOUND, || self.0.read_exact(&mut event).ok()).unwrap();
        let descriptor = event[mem::offset_of!(libc::fanotify_event_metadata, fd)..].first_chunk().unwrap();
        // SAFETY: each event carries a new descriptor.
        unsafe { OwnedFd::from_raw_fd(RawFd::from_ne_bytes(*descriptor)) }
    }

    fn allow(&mut self, call: OwnedFd) {
        self.0.write_all(&[call.as_raw_fd().to_ne_bytes(), libc::FAN_ALLOW.to_ne_bytes()].concat()).unwrap();
    }
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to use fanotify")]
fn move_keeps_a_file_whose_writer_waits_for_a_scanner() {
    let (cluster, scratch) = (shared(), Scratch::new("scanner"));
    cluster.user_add("scanned").unwrap();
    let path = scratch.join("report");
    fs::write(&path, "uploaded").unwrap();
    let put = cluster.kfs("scanned", &["put", "--move"]).arg(&path).arg("/");

    let outcome = thread::scope(|scope| {
        let mut reads = Scanner::new(&path, libc::FAN_ACCESS_PERM);
        let put = scope.spawn(|| put.finish());
        // The first read after the upload belongs to the last comparison, which already holds the lease.
        let mut read = reads.next_call();
        while cluster.kfs("scanned", &["ls", "/report"]).finish().is_err() {
            reads.allow(read);
            read = reads.next_call();
        }
        let mut opens = Scanner::new(&path, libc::FAN_OPEN_PERM);
        scope.spawn(|| File::options().append(true).open(&path).unwrap().write_all(b" and appended").unwrap());
        opens.next_call();
        drop(reads);
        put.join().unwrap()
    });

    assert_eq!(fs::read_to_string(&path).expect("the source was deleted"), "uploaded and appended");
    assert!(outcome.is_err_and(|error| format!("{error:#}").contains("it is open for writing")));
}
