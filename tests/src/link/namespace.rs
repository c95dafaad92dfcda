//! Anonymous network namespaces. Each thread is in one, and passes it on to its sockets, threads and processes.

use anyhow::{Context, Result};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};
use std::fs::File;
use std::marker::PhantomData;
use std::os::fd::{AsFd, AsRawFd};

pub struct Namespace(File);

/// Returns the thread to its previous namespace on drop.
pub struct Entered {
    previous: Namespace,
    _same_thread: PhantomData<*const ()>,
}

impl Namespace {
    /// A new namespace with only a loopback device.
    pub fn create() -> Result<Namespace> {
        let previous = Namespace::current()?;
        // SAFETY: the thread keeps sharing its file descriptors.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.context("cannot create a network namespace; run as root")?;
        let (_entered, namespace) = (Entered::new(previous), Namespace::current()?);
        namespace.sh("ip link set lo up").context("a link needs iproute2")?;
        Ok(namespace)
    }

    pub fn enter(&self) -> Result<Entered> {
        let previous = Namespace::current()?;
        self.switch()?;
        Ok(Entered::new(previous))
    }

    pub fn run<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let _entered = self.enter()?;
        work()
    }

    pub fn sh(&self, script: &str) -> Result<()> {
        self.run(|| crate::sh(crate::run::root(), script, &[]).map(drop))
    }

    /// This namespace's version of a file in `/proc/net`.
    pub fn read_table(&self, name: &str) -> Result<String> {
        self.run(|| Ok(std::fs::read_to_string(format!("/proc/thread-self/net/{name}"))?))
    }

    /// A path by which other programs can open this namespace.
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    fn current() -> Result<Namespace> {
        File::open("/proc/thread-self/ns/net").map(Namespace).context("open this thread's network namespace")
    }

    fn switch(&self) -> Result<()> {
        move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network)).context("enter a network namespace")
    }
}

impl Entered {
    pub fn previous(&self) -> &Namespace {
        &self.previous
    }

    fn new(previous: Namespace) -> Entered {
        Entered { previous, _same_thread: PhantomData }
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        self.previous.switch().expect("the thread can return to its namespace");
    }
}
