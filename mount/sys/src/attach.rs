//! Creates a mount, and returns its `/dev/fuse` descriptor and its [`MountIdentity`].
//!
//! * Root calls mount(2) directly, with type `fuse.kfs`. fuser would use `fuse`, whose remount runs the source as a
//!   shell command. The source reaches mountinfo byte for byte, or `mount -a` would mount it again.
//! * Other users go through `fusermount3`, which passes the descriptor over a socket.
//! * Each failure has its own message that says what to do.
//! * [`set_read_ahead`] must follow the FUSE handshake, which resets the read-ahead.

use std::ffi::{CString, OsStr, OsString};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use rustix::fs::{Mode, OFlags};
use rustix::mount::MountFlags;

use super::control::lock_mounting;
use super::detach::{DetachMode, detach};
use super::exposed::Exposed;
use super::mountinfo::{MountEntry, MountIdentity, MountpointState, examine};
use super::options::MountOptions;

/// The read-ahead that [`set_read_ahead`] asks for, in KiB: the fastest of those measured.
pub const READ_AHEAD_KIB: u32 = 8192;

/// How long `fusermount3` may take.
const FUSERMOUNT_TIMEOUT: Duration = Duration::from_secs(30);
const DEV_FUSE: &str = "/dev/fuse";

/// A mount whose FUSE session has not started yet.
#[derive(Debug)]
pub struct Attached {
    /// For `fuser::Session::from_fd`. The mount is dead once all copies of it are closed.
    pub fd: OwnedFd,
    pub identity: MountIdentity,
}

/// Why mounting failed.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error("mountpoint {} does not exist; create it: mkdir -p {}", .0.display(), .0.display())]
    Missing(PathBuf),
    #[error("mountpoint {} is not a directory", .0.display())]
    NotADirectory(PathBuf),
    #[error("mountpoint {} is not empty; choose an empty directory, or hide its content with -o nonempty", .0.display())]
    NotEmpty(PathBuf),
    #[error("{} is already mounted on {}; use `kfs-mount --replace`, or unmount it first: umount {}", .what.to_string_lossy(), .dir.display(), .dir.display())]
    AlreadyMounted { dir: PathBuf, what: OsString },
    #[error("mountpoint {} is a {fstype} mount that does not respond; unmount it first: umount -l {}", .dir.display(), .dir.display())]
    DeadForeign { dir: PathBuf, fstype: String },
    #[error("mountpoint {} is a dead kfs mount that cannot be detached: {why}; as its owner or root: umount -l {}", .dir.display(), .dir.display())]
    DeadKfs { dir: PathBuf, why: String },
    #[error("not permitted to mount on {}: {why}", .dir.display())]
    NotPermitted { dir: PathBuf, why: String },
    #[error("{DEV_FUSE} does not exist, so nothing can be mounted; load the module: modprobe fuse")]
    NoDevFuse,
    #[error("uid {uid} may not open {DEV_FUSE}; ask an administrator to run: chmod 666 {DEV_FUSE}")]
    DevFuseNotPermitted { uid: u32 },
    #[error("cannot open {DEV_FUSE}: {0}; load the module: modprobe fuse")]
    DevFuse(io::Error),
    #[error("fusermount3 is not installed, and only root can mount without it; install it: apt install fuse3")]
    NoFusermount,
    #[error("allow_other is disabled for unprivileged users; add user_allow_other to /etc/fuse.conf, or mount as root")]
    AllowOther,
    #[error("mount option `{0}` requires root; remove it, or mount as root")]
    RootOnly(&'static str),
    #[error("fusermount3 could not mount on {}: {said}", .dir.display())]
    Fusermount { dir: PathBuf, said: String },
    #[error("the source contains a NUL byte")]
    SourceNul,
    #[error("cannot mount on {}: {why}", .dir.display())]
    Other { dir: PathBuf, why: io::Error },
}

/// Whether a mount on `mountpoint` would hide `path`, which need not exist yet.
pub fn covers(mountpoint: &Path, path: &Path) -> bool {
    path.ancestors().find_map(|dir| dir.canonicalize().ok()).is_some_and(|there| there.starts_with(mountpoint))
}

/// Runs the checks that need no password or broker: the directory, `/dev/fuse`, `fusermount3` and root-only options. A
/// dead kfs mount stays until [`attach`], so that programs cannot write to the directory below it. Returns the path
/// without symbolic links.
pub fn preflight(dir: &Path, options: &MountOptions) -> Result<PathBuf, AttachError> {
    preflight_over(dir, options, None)
}

/// [`preflight`] that accepts the running mount `old` on the directory.
pub fn preflight_over(dir: &Path, options: &MountOptions, old: Option<&MountIdentity>) -> Result<PathBuf, AttachError> {
    let (dir, _) = usable_mountpoint(dir, options.nonempty, old)?;
    if !is_root() {
        refuse_options_for_root(options)?;
    }
    check_fuse()?;
    Ok(dir)
}

/// Checks that this user has the means to mount: `/dev/fuse` and, without root, `fusermount3`.
pub fn check_fuse() -> Result<(), AttachError> {
    if is_root() {
        open_dev_fuse()?;
    } else {
        // Only fusermount3 opens the device, and it may run as another user.
        if !Path::new(DEV_FUSE).exists() {
            return Err(AttachError::NoDevFuse);
        }
        super::detach::find_fusermount().ok_or(AttachError::NoFusermount)?;
    }
    Ok(())
}

/// Mounts. Checks the directory again, as [`preflight`] does.
pub fn attach(source: &OsStr, dir: &Path, options: &MountOptions) -> Result<Attached, AttachError> {
    Ok(attach_over(source, dir, options, None)?.0)
}

/// [`attach`] that takes the place of the running mount `old`, which is detached lazily. Also returns the directory
/// below, if programs could reach it between an earlier mount and this one.
pub fn attach_over(
    source: &OsStr,
    dir: &Path,
    options: &MountOptions,
    old: Option<&MountIdentity>,
) -> Result<(Attached, Option<Exposed>), AttachError> {
    // Without the lock, mounting still works unless another process mounts on this directory at the same time.
    let _lock = lock_mounting().inspect_err(|e| tracing::debug!("cannot lock out concurrent mounts: {e}"));
    let (dir, earlier) = usable_mountpoint(dir, options.nonempty, old)?;
    let (fd, exposed) = match earlier {
        Some(earlier) => take_over(&earlier, source, options, old)?,
        None => (mount(source, &dir, options)?, None),
    };
    match MountIdentity::at(&dir) {
        Ok(Some((identity, entry))) if entry.is_kfs() => {
            if is_root()
                && let Err(e) = super::utab::add(source, &dir)
            {
                tracing::debug!("cannot update utab, so umount(8) may not wait for pending changes: {e}");
            }
            Ok((Attached { fd, identity }, exposed))
        }
        Ok(_) => Err(AttachError::Other { dir, why: io::Error::other("the new mount has disappeared") }),
        Err(why) => Err(AttachError::Other { dir, why }),
    }
}

/// Sets the mount's read-ahead to [`READ_AHEAD_KIB`]. Call it after the FUSE handshake. It needs root; an unprivileged
/// user keeps the kernel's default.
pub fn set_read_ahead(identity: &MountIdentity) -> io::Result<()> {
    let (major, minor) = identity.device;
    let file = format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb");
    std::fs::write(&file, READ_AHEAD_KIB.to_string())
        .map_err(|e| io::Error::new(e.kind(), format!("cannot set the read-ahead in {file}: {e}")))
}

pub(super) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn mount(source: &OsStr, dir: &Path, options: &MountOptions) -> Result<OwnedFd, AttachError> {
    if is_root() { mount_as_root(source, dir, options) } else { mount_by_helper(source, dir, options) }
}

/// Mounts in the place of `earlier`, which is dead or `old`. Also returns the directory below, if it was bare meanwhile.
fn take_over(
    earlier: &MountEntry,
    source: &OsStr,
    options: &MountOptions,
    old: Option<&MountIdentity>,
) -> Result<(OwnedFd, Option<Exposed>), AttachError> {
    if is_root() {
        match replace(earlier, source, options) {
            Ok(fd) => return Ok((fd, None)),
            Err(error) => tracing::info!(
                "cannot mount beneath the earlier mount ({error}), which needs Linux 6.5 and a source of at most 255 \
                 bytes; detaching it first"
            ),
        }
    }
    refuse_unproven_options(old.map(|_| earlier), options)?;
    let dir = &earlier.mountpoint;
    let since = SystemTime::now();
    detach_earlier(dir, old)?;
    let exposed = Exposed::open(dir, since);
    // If the options are rejected, a mount that nothing serves covers the directory again.
    let cover = |_: &AttachError| drop(mount(source, dir, &MountOptions::default()));
    Ok((mount(source, dir, options).inspect_err(cover)?, exposed))
}

/// A running mount that has been detached cannot come back, so its successor must not use options that may be rejected.
fn refuse_unproven_options(running: Option<&MountEntry>, options: &MountOptions) -> Result<(), AttachError> {
    let Some(running) = running else { return Ok(()) };
    let adds_others = options.allow_other && !running.super_options.split(',').any(|it| it == "allow_other");
    let unproven =
        options.labels.iter().map(|(name, _)| name).next().or((adds_others && !is_root()).then_some("allow_other"));
    unproven.map_or(Ok(()), |name| {
        let why = format!("the running mount stays, because --replace cannot set {name} here; unmount it first");
        Err(AttachError::Other { dir: running.mountpoint.clone(), why: io::Error::other(why) })
    })
}

/// Detaches `old` and the dead kfs mounts on `dir`.
fn detach_earlier(dir: &Path, old: Option<&MountIdentity>) -> Result<(), AttachError> {
    // Detaching a dead mount may uncover another one.
    for _ in 0..8 {
        let (dir, earlier) = usable_mountpoint(dir, true, old)?;
        let Some(earlier) = earlier else { return Ok(()) };
        tracing::info!(dir = %dir.display(), source = ?earlier.source, "detaching an earlier kfs mount");
        MountIdentity::of(&earlier)
            .map_err(|e| e.to_string())
            .and_then(|identity| detach(&identity, DetachMode::Lazy).map_err(|e| e.to_string()))
            .map_err(|why| match old {
                Some(_) => AttachError::Other { dir, why: io::Error::other(why) },
                None => AttachError::DeadKfs { dir, why },
            })?;
    }
    Err(AttachError::DeadKfs { dir: dir.to_owned(), why: "dead mounts are stacked there".to_owned() })
}

/// Checks that `dir` can be mounted on. Returns its resolved path, and the kfs mount on it that is dead or `old`.
fn usable_mountpoint(
    dir: &Path,
    may_hide: bool,
    old: Option<&MountIdentity>,
) -> Result<(PathBuf, Option<MountEntry>), AttachError> {
    let (dir, state) = examine(dir).map_err(|why| not_permitted_or_other(dir, why))?;
    match state {
        MountpointState::Empty => Ok((dir, None)),
        MountpointState::NotEmpty if may_hide => Ok((dir, None)),
        MountpointState::Mounted(entry) if old.is_some_and(|old| old.is_entry(&entry)) => Ok((dir, Some(entry))),
        MountpointState::NotEmpty => Err(AttachError::NotEmpty(dir)),
        MountpointState::Missing => Err(AttachError::Missing(dir)),
        MountpointState::NotADirectory => Err(AttachError::NotADirectory(dir)),
        MountpointState::Mounted(entry) => Err(AttachError::AlreadyMounted { dir, what: entry.source }),
        MountpointState::DeadForeign(entry) => Err(AttachError::DeadForeign { dir, fstype: entry.fstype }),
        MountpointState::DeadKfs(entry) => Ok((dir, Some(entry))),
    }
}

fn not_permitted_or_other(dir: &Path, why: io::Error) -> AttachError {
    let dir = dir.to_owned();
    match why.kind() {
        io::ErrorKind::PermissionDenied => {
            AttachError::NotPermitted { dir, why: format!("{why}; choose a directory that you own") }
        }
        _ => AttachError::Other { dir, why },
    }
}

fn open_dev_fuse() -> Result<OwnedFd, AttachError> {
    use rustix::io::Errno;
    rustix::fs::open(DEV_FUSE, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).map_err(|e| match e {
        Errno::NOENT | Errno::NODEV | Errno::NXIO => AttachError::NoDevFuse,
        Errno::ACCESS | Errno::PERM => AttachError::DevFuseNotPermitted { uid: rustix::process::geteuid().as_raw() },
        other => AttachError::DevFuse(other.into()),
    })
}

/// The FUSE options of a root mount, each with its value if it has one.
fn fuse_options(fd: &OwnedFd, options: &MountOptions) -> Vec<(&'static str, Option<String>)> {
    let mut pairs = vec![
        ("fd", Some(fd.as_raw_fd().to_string())),
        ("rootmode", Some("40000".to_owned())),
        ("user_id", Some(rustix::process::geteuid().as_raw().to_string())),
        ("group_id", Some(rustix::process::getegid().as_raw().to_string())),
        ("default_permissions", None),
    ];
    pairs.extend(options.allow_other.then_some(("allow_other", None)));
    pairs
}

/// Mounts beneath an earlier mount and then detaches that, so that no program can write to the directory below in between.
/// Needs root and Linux 6.5.
fn replace(earlier: &MountEntry, source: &OsStr, options: &MountOptions) -> io::Result<OwnedFd> {
    use rustix::mount::{
        FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, fsconfig_create, fsconfig_set_flag,
        fsconfig_set_string, fsmount, fsopen, move_mount,
    };
    let identity = MountIdentity::of(earlier)?;
    let fd = open_dev_fuse().map_err(io::Error::other)?;
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", source)?;
    fsconfig_set_string(&context, "subtype", "kfs")?;
    for (name, value) in fuse_options(&fd, options) {
        match value {
            Some(value) => fsconfig_set_string(&context, name, value)?,
            None => fsconfig_set_flag(&context, name)?,
        }
    }
    for name in [options.is_read_only().then_some("ro"), options.sync.then_some("sync")].into_iter().flatten() {
        fsconfig_set_flag(&context, name)?;
    }
    for (name, label) in options.labels.iter() {
        fsconfig_set_string(&context, name, label)?;
    }
    fsconfig_create(&context)?;
    let mut attributes = MountAttrFlags::empty();
    for (flag, attribute) in [
        (MountFlags::RDONLY, MountAttrFlags::MOUNT_ATTR_RDONLY),
        (MountFlags::NOEXEC, MountAttrFlags::MOUNT_ATTR_NOEXEC),
        (MountFlags::NOSUID, MountAttrFlags::MOUNT_ATTR_NOSUID),
        (MountFlags::NODEV, MountAttrFlags::MOUNT_ATTR_NODEV),
        (MountFlags::NOATIME, MountAttrFlags::MOUNT_ATTR_NOATIME),
    ] {
        attributes.set(attribute, flags(options).contains(flag));
    }
    let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
    let beneath = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_BENEATH;
    move_mount(&mount, "", rustix::fs::CWD, identity.mountpoint(), beneath)?;
    detach(&identity, DetachMode::Lazy).map_err(io::Error::other)?;
    Ok(fd)
}

fn mount_as_root(source: &OsStr, dir: &Path, options: &MountOptions) -> Result<OwnedFd, AttachError> {
    use rustix::io::Errno;
    let fd = open_dev_fuse()?;
    let pairs = fuse_options(&fd, options).into_iter();
    let pairs = pairs.map(|(name, value)| value.map_or(name.to_owned(), |value| format!("{name}={value}")));
    let data =
        CString::new(pairs.collect::<Vec<_>>().join(",") + &options.labels.to_options()).expect("options hold no NUL");
    let source = CString::new(source.as_bytes()).map_err(|_| AttachError::SourceNul)?;
    rustix::mount::mount(&source, dir, c"fuse.kfs", flags(options), data.as_c_str()).map_err(|e| match e {
        Errno::PERM | Errno::ACCESS => AttachError::NotPermitted {
            dir: dir.to_owned(),
            why: "root lacks CAP_SYS_ADMIN here; in a container, give it --cap-add SYS_ADMIN --device /dev/fuse".into(),
        },
        Errno::NODEV => AttachError::NoDevFuse,
        Errno::INVAL if options.labels.iter().next().is_some() => AttachError::Other {
            dir: dir.to_owned(),
            why: io::Error::other("the kernel rejects the SELinux context; check it, and that SELinux is enabled"),
        },
        other => AttachError::Other { dir: dir.to_owned(), why: other.into() },
    })?;
    Ok(fd)
}

/// The mount(2) flags of a root mount.
pub(super) fn flags(options: &MountOptions) -> MountFlags {
    let mut flags = MountFlags::empty();
    flags.set(MountFlags::RDONLY, options.is_read_only());
    flags.set(MountFlags::NOEXEC, options.exec == Some(false));
    flags.set(MountFlags::NOSUID, options.suid == Some(false));
    flags.set(MountFlags::NODEV, options.dev == Some(false));
    flags.set(MountFlags::NOATIME, options.noatime);
    flags.set(MountFlags::SYNCHRONOUS, options.sync);
    flags
}

fn refuse_options_for_root(options: &MountOptions) -> Result<(), AttachError> {
    match (options.suid, options.dev) {
        (Some(true), _) => Err(AttachError::RootOnly("suid")),
        (_, Some(true)) => Err(AttachError::RootOnly("dev")),
        _ => Ok(()),
    }
}

fn mount_by_helper(source: &OsStr, dir: &Path, options: &MountOptions) -> Result<OwnedFd, AttachError> {
    refuse_options_for_root(options)?;
    let helper = super::detach::find_fusermount().ok_or(AttachError::NoFusermount)?;
    let other = |why: io::Error| AttachError::Other { dir: dir.to_owned(), why };
    let (ours, theirs) = UnixStream::pair().map_err(other)?;
    ours.set_read_timeout(Some(FUSERMOUNT_TIMEOUT)).map_err(other)?;
    let theirs_number = theirs.as_raw_fd();
    let mut command = Command::new(helper);
    command
        .arg("-o")
        .arg(OsString::from_iter([helper_options(source, options), options.labels.to_options().into()]))
        .arg("--")
        .arg(dir)
        .env("_FUSE_COMMFD", theirs_number.to_string())
        // `helper_error` matches the English messages.
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    // SAFETY: runs between fork and exec, and only calls fcntl, which is async-signal-safe.
    unsafe {
        command.pre_exec(move || match libc::fcntl(theirs_number, libc::F_SETFD, 0) {
            -1 => Err(io::Error::last_os_error()),
            _ => Ok(()),
        });
    }
    let child = command.spawn().map_err(other)?;
    drop(theirs);
    let received = receive_fd(&ours);
    drop(ours);
    if received.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock) {
        let mut child = child;
        // fusermount3 runs as root, so the kill may fail. It then exits because its socket is closed.
        let _ = child.kill();
        let said = format!("timed out after {FUSERMOUNT_TIMEOUT:?}");
        return Err(AttachError::Fusermount { dir: dir.to_owned(), said });
    }
    let output = child.wait_with_output().map_err(other)?;
    match received {
        Ok(Some(fd)) => Ok(fd),
        Ok(None) => Err(helper_error(dir, &String::from_utf8_lossy(&output.stderr))),
        Err(why) => Err(other(why)),
    }
}

fn helper_options(source: &OsStr, options: &MountOptions) -> OsString {
    let mut text = b"fsname=".to_vec();
    for byte in source.as_bytes() {
        if matches!(byte, b',' | b'\\') {
            text.push(b'\\');
        }
        text.push(*byte);
    }
    text.extend_from_slice(b",subtype=kfs,default_permissions,nosuid,nodev");
    for (on, option) in [
        (options.allow_other, ",allow_other"),
        (options.is_read_only(), ",ro"),
        (options.exec == Some(false), ",noexec"),
        (options.noatime, ",noatime"),
        (options.sync, ",sync"),
    ] {
        if on {
            text.extend_from_slice(option.as_bytes());
        }
    }
    OsString::from_vec(text)
}

/// The descriptor that fusermount3 sends, or `None` if it ended without sending one.
fn receive_fd(socket: &UnixStream) -> io::Result<Option<OwnedFd>> {
    use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let mut buffers = [io::IoSliceMut::new(&mut byte)];
    loop {
        match recvmsg(socket.as_fd(), &mut buffers, &mut ancillary, RecvFlags::CMSG_CLOEXEC) {
            Err(rustix::io::Errno::INTR) => continue,
            Err(e) => return Err(e.into()),
            Ok(_) => break,
        }
    }
    let fd = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
        _ => None,
    });
    Ok(fd)
}

fn helper_error(dir: &Path, stderr: &str) -> AttachError {
    let said = stderr.trim().trim_start_matches("fusermount3:").trim().replace('\n', "; ");
    let has = |part: &str| said.contains(part);
    let dir = dir.to_owned();
    if has("user_allow_other") {
        AttachError::AllowOther
    } else if has("fuse device not found") {
        AttachError::NoDevFuse
    } else if has("failed to open /dev/fuse") {
        AttachError::DevFuseNotPermitted { uid: rustix::process::getuid().as_raw() }
    } else if has("no write access to mountpoint") || has("not owner of mountpoint") || has("bad mount point") {
        AttachError::NotPermitted { dir, why: format!("{said}; choose a directory that you own") }
    } else if has("mount failed: Operation not permitted") {
        let why =
            "fusermount3 is not permitted to mount; it must be installed setuid root (apt install --reinstall fuse3)";
        AttachError::NotPermitted { dir, why: why.to_owned() }
    } else if said.is_empty() {
        AttachError::Fusermount { dir, said: "it exited without an error message".to_owned() }
    } else {
        AttachError::Fusermount { dir, said }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_helper_gets_the_source_escaped() {
        let options = MountOptions::parse(OsStr::new("ro,noexec,allow_other")).expect("known");
        let text = helper_options(OsStr::new(r"a@h:1,i:2/x\y"), &options);
        assert_eq!(text, r"fsname=a@h:1\,i:2/x\\y,subtype=kfs,default_permissions,nosuid,nodev,allow_other,ro,noexec");
    }

    #[test]
    fn fusermount_messages_map_to_specific_errors() {
        let of = |stderr: &str| helper_error(Path::new("/d"), stderr).to_string();
        assert!(
            of("fusermount3: option allow_other only allowed if 'user_allow_other' is set in /etc/fuse.conf\n")
                .contains("/etc/fuse.conf")
        );
        assert!(of("fusermount3: fuse device not found, try 'modprobe fuse' first\n").contains("modprobe fuse"));
        assert!(of("fusermount3: failed to open /dev/fuse: Permission denied\n").contains("chmod 666"));
        assert!(of("fusermount3: user has no write access to mountpoint /d\n").contains("not permitted"));
        assert!(of("fusermount3: mount failed: Operation not permitted\n").contains("setuid root"));
        assert!(of("fusermount3: odd\nthing\n").ends_with("odd; thing"));
        assert!(of("").contains("without an error message"));
    }
}
