//! Parses `-o` into [`MountOptions`], and the source into a [`Source`].
//!
//! * As in mount(8), a later option overrides an earlier one. Options for mount(8), systemd and fstab (`_netdev`,
//!   `x-*`, ...) are accepted and ignored.
//! * An option that was not given stays `None`, so that the configuration file and the environment can set it.
//! * The error for a bad or unknown option names it and says what is allowed. Only options with an effect are listed.
//! * Paths are made absolute while parsing, because the daemon leaves the caller's directory.

pub mod advice;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::time::Duration;

use kfs_base::metrics::parse_address;
use kfs_base::print::escape_controls;
use kfs_config::{check_prefix, parse_duration, parse_size};
use nix::unistd::{Group, User};

use super::mountinfo::MountEntry;
use super::rate::Rate;

/// How long an unmount waits for the daemon to drain and end when `umount_timeout=` is not given.
pub const UMOUNT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);
const CACHE_BYTES_MIN: u64 = 1 << 20;
const CACHE_DIR_BYTES_MIN: u64 = 16 << 20;
const SIZE_BYTES_MAX: u64 = 1 << 44;
const LABELS: [&str; 4] = ["context", "fscontext", "defcontext", "rootcontext"];

/// Every option that does something, as `--help` lists them.
pub const KNOWN: &str = "ro, rw, uid=, gid=, umask=, allow_other, default_permissions, nonempty, at=, exec, noexec, suid, \
                         nosuid, dev, nodev, noatime, sync, dirsync, timeout=, hard, bg, umount_timeout=, cache=, cache_dir=, \
                         cache_dir_size=, journal=, bwlimit=, \
                         password_file=, credential=, config=, prefix=, context=, fscontext=, defcontext=, \
                         rootcontext=, idmap=, compat32, notify, offline_reads, metrics=, remount";

/// The mount options as given. An absent option is `None` or `false`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountOptions {
    /// `ro` (true) or `rw`.
    pub read_only: Option<bool>,
    /// `uid=`: the owner shown for every file.
    pub uid: Option<u32>,
    /// `gid=`: the group shown for every file.
    pub gid: Option<u32>,
    /// `umask=`: permission bits taken away from every file shown, at most 0o777.
    pub umask: Option<u32>,
    /// `allow_other`: users other than the mounting one may enter.
    pub allow_other: bool,
    /// `nonempty`: mount over a directory that has content.
    pub nonempty: bool,
    /// `exec` (true) or `noexec`.
    pub exec: Option<bool>,
    /// `suid` (true) or `nosuid`. The default is on only for root; but see [`MountOptions::by_hand`].
    pub suid: Option<bool>,
    /// `dev` (true) or `nodev`, with the same default as `suid`.
    pub dev: Option<bool>,
    /// `noatime`.
    pub noatime: bool,
    /// `sync`: a write returns once it is durable. Implies `dirsync`.
    pub sync: bool,
    /// `dirsync`: a create, rename or removal returns once the server has applied it.
    pub dirsync: bool,
    /// `timeout=`: 1 ms to 24 h.
    pub timeout: Option<Duration>,
    /// `hard`: operations wait for ever.
    pub hard: bool,
    /// `bg`: the mount command does not wait for an unreachable broker or server.
    pub background: bool,
    /// `umount_timeout=`: 1 ms to 24 h.
    pub umount_timeout: Option<Duration>,
    /// `cache=`: bytes of file content kept in memory, 1 MiB to 16 TiB.
    pub cache_bytes: Option<u64>,
    /// `cache_dir=`, absolute: the directory of the disk cache.
    pub cache_dir: Option<PathBuf>,
    /// `cache_dir_size=`: the size of the disk cache, 16 MiB to 16 TiB.
    pub cache_dir_bytes: Option<u64>,
    /// `journal=`: bytes, at most 16 TiB. With 0, close() waits for the server's reply instead.
    pub journal_bytes: Option<u64>,
    /// `password_file=`, absolute.
    pub password_file: Option<PathBuf>,
    /// `credential=`, absolute.
    pub credential: Option<PathBuf>,
    /// `config=`, absolute.
    pub config: Option<PathBuf>,
    /// `prefix=`: the cluster's topic prefix.
    pub prefix: Option<String>,
    /// `context=`, `fscontext=`, `defcontext=` and `rootcontext=`.
    pub labels: Labels,
    /// `at=`: mount the tree as of an earlier time or a snapshot.
    pub at: Option<String>,
    /// `offline_reads`: serve cached data during an outage.
    pub offline_reads: bool,
    /// `bwlimit=`: the rate of file content in each direction.
    pub bwlimit: Rate,
    /// `idmap=user` (true) or `idmap=none`: whether `uid=` owns every file. The default is on except for root.
    pub idmap_user: Option<bool>,
    /// `compat32`: keep numbers within the range of 32-bit programs.
    pub compat32: bool,
    /// `notify`: give inotify events for other clients' changes.
    pub notify: bool,
    /// `metrics=`: where to serve Prometheus metrics.
    pub metrics: Option<std::net::SocketAddr>,
    /// `remount`: change `ro`/`rw` of an existing mount.
    pub remount: bool,
    /// Unknown options that were skipped because of `mount -s`.
    pub skipped: Vec<String>,
}

/// SELinux contexts by option name, for the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Labels(BTreeMap<&'static str, String>);

impl Labels {
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.0.iter().map(|(name, label)| (*name, label.as_str()))
    }

    /// Text to append to other options. The quotes protect the commas between categories.
    pub fn to_options(&self) -> String {
        self.iter().flat_map(|(name, label)| [",", name, "=\"", label, "\""]).collect()
    }
}

/// Why an option is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    /// kfs has no such option.
    #[error("unknown mount option `{}`; {}", escape_controls(.0), advice::for_option(.0))]
    Unknown(String),
    /// For example `timeout` without `=VALUE`.
    #[error("mount option `{name}` needs a value: {name}={allowed}")]
    NeedsValue { name: &'static str, allowed: &'static str },
    /// For example `ro=1`.
    #[error("mount option `{name}` takes no value, but got `{}`; write just `{name}`", escape_controls(.value))]
    TakesNoValue { name: &'static str, value: String },
    /// The value is malformed or out of range.
    #[error("mount option `{name}={}` is invalid; expected {allowed}", escape_controls(.value))]
    BadValue { name: &'static str, value: String, allowed: &'static str },
    /// An unmatched `"`.
    #[error("mount options `{}` have an unmatched double quote", escape_controls(.0))]
    Quote(String),
}

impl MountOptions {
    /// Parses one `-o` text.
    pub fn parse(text: &OsStr) -> Result<Self, OptionError> {
        let mut options = Self::default();
        options.add(text, false)?;
        Ok(options)
    }

    /// Parses a further `-o` text, which overrides these options. With `sloppy`, unknown options go to `skipped`
    /// instead of failing.
    pub fn add(&mut self, text: &OsStr, sloppy: bool) -> Result<(), OptionError> {
        for option in split_unquoted(text)? {
            match self.set(&option) {
                Err(OptionError::Unknown(name)) if sloppy => self.skipped.push(name),
                other => other?,
            }
        }
        if self.idmap_user == Some(true) {
            // Any local user's setuid file would run as the mapped owner.
            self.suid = Some(false);
        }
        Ok(())
    }

    /// Copies a mount's current flags, which a remount may have changed.
    pub fn take_flags(&mut self, entry: &MountEntry) {
        (self.read_only, self.exec, self.suid, self.dev, self.noatime) = (None, None, None, None, false);
        // The filesystem itself may be read-only as well.
        let read_only = entry.super_options.split(',').filter(|option| *option == "ro");
        for option in entry.options.split(',').chain(read_only) {
            // The kernel's other options are irrelevant here.
            let _ = self.set(option.as_bytes());
        }
    }

    /// The options that are fixed for the life of the daemon, by name. A remount does not change them.
    pub fn of_daemon(&self) -> BTreeMap<String, String> {
        fn value<T: std::fmt::Debug>(given: &Option<T>) -> Option<String> {
            given.as_ref().map(|given| format!("{given:?}"))
        }
        let flag = |on: bool| on.then(String::new);
        let all = [
            ("uid", value(&self.uid)),
            ("gid", value(&self.gid)),
            ("umask", value(&self.umask)),
            ("noatime", flag(self.noatime)),
            ("sync", flag(self.sync)),
            ("dirsync", flag(self.dirsync)),
            ("allow_other", flag(self.allow_other)),
            ("timeout", value(&self.timeout)),
            ("hard", flag(self.hard)),
            ("umount_timeout", value(&self.umount_timeout)),
            ("cache", value(&self.cache_bytes)),
            ("cache_dir", value(&self.cache_dir)),
            ("cache_dir_size", value(&self.cache_dir_bytes)),
            ("journal", value(&self.journal_bytes)),
            ("password_file", value(&self.password_file)),
            ("credential", value(&self.credential)),
            ("config", value(&self.config)),
            ("notify", flag(self.notify)),
            ("offline_reads", flag(self.offline_reads)),
            ("compat32", flag(self.compat32)),
            ("idmap", self.idmap_user.map(|is_user| if is_user { "user" } else { "none" }.to_owned())),
            ("metrics", self.metrics.map(|address| address.to_string())),
            ("prefix", self.prefix.clone()),
            ("bwlimit", (self.bwlimit != Rate::default()).then(|| self.bwlimit.to_string())),
            ("at", self.at.clone()),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }

    /// `journal=`, or 0 with `sync` or `dirsync`, under which no change completes before the server has applied it.
    pub fn journal_bytes(&self) -> Option<u64> {
        if self.sync || self.dirsync { Some(0) } else { self.journal_bytes }
    }

    /// Whether the mount is read-only (the default is not).
    pub fn is_read_only(&self) -> bool {
        self.read_only.unwrap_or(false)
    }

    /// Applies the defaults for a direct call of `kfs-mount`: `nosuid` and `nodev`, because root on another machine may
    /// have created setuid programs or device nodes. The mount(8) helper cannot do this, because mount(8) assumes
    /// `suid` and `dev` and does not pass them.
    pub fn by_hand(mut self) -> Self {
        self.suid.get_or_insert(false);
        self.dev.get_or_insert(false);
        self
    }

    /// Applies the defaults for a remount by mount(8), which passes every wanted option except `exec`, `suid` and
    /// `dev`.
    pub fn by_mount8(mut self) -> Self {
        for granted in [&mut self.exec, &mut self.suid, &mut self.dev] {
            granted.get_or_insert(true);
        }
        self
    }

    fn set(&mut self, option: &[u8]) -> Result<(), OptionError> {
        let (name, value) = match option.iter().position(|b| *b == b'=') {
            Some(at) => (&option[..at], Some(&option[at + 1..])),
            None => (option, None),
        };
        match name {
            b"ro" => self.read_only = Some(flag("ro", value, true)?),
            b"rw" => self.read_only = Some(flag("rw", value, false)?),
            b"uid" => self.uid = Some(id("uid", value, |name| Some(User::from_name(name).ok()??.uid.as_raw()))?),
            b"gid" => self.gid = Some(id("gid", value, |name| Some(Group::from_name(name).ok()??.gid.as_raw()))?),
            b"umask" => self.umask = Some(umask(value)?),
            b"allow_other" => self.allow_other = flag("allow_other", value, true)?,
            // The kernel checks mode bits with or without this option.
            b"default_permissions" => drop(flag("default_permissions", value, true)?),
            b"nonempty" => self.nonempty = flag("nonempty", value, true)?,
            b"exec" => self.exec = Some(flag("exec", value, true)?),
            b"noexec" => self.exec = Some(flag("noexec", value, false)?),
            b"suid" => self.suid = Some(flag("suid", value, true)?),
            b"nosuid" => self.suid = Some(flag("nosuid", value, false)?),
            b"dev" => self.dev = Some(flag("dev", value, true)?),
            b"nodev" => self.dev = Some(flag("nodev", value, false)?),
            b"noatime" => self.noatime = flag("noatime", value, true)?,
            b"atime" => self.noatime = flag("atime", value, false)?,
            b"sync" => self.sync = flag("sync", value, true)?,
            b"async" => self.sync = flag("async", value, false)?,
            b"dirsync" => self.dirsync = flag("dirsync", value, true)?,
            b"timeout" => self.timeout = Some(duration("timeout", value)?),
            // `hard` wins over `timeout=`, as in fstab lines for NFS.
            b"hard" => self.hard = flag("hard", value, true)?,
            b"bg" => self.background = flag("bg", value, true)?,
            b"fg" => self.background = flag("fg", value, false)?,
            b"umount_timeout" => self.umount_timeout = Some(duration("umount_timeout", value)?),
            b"cache" => {
                let allowed = "SIZE from 1M to 16T, like 256M";
                self.cache_bytes = Some(size("cache", value, CACHE_BYTES_MIN, allowed)?);
            }
            b"cache_dir" => self.cache_dir = Some(path("cache_dir", value)?),
            b"cache_dir_size" => {
                let allowed = "SIZE from 16M to 16T, like 4G";
                self.cache_dir_bytes = Some(size("cache_dir_size", value, CACHE_DIR_BYTES_MIN, allowed)?);
            }
            b"journal" => {
                let allowed = "SIZE up to 16T, like 1G, or 0 for none";
                self.journal_bytes = Some(size("journal", value, 0, allowed)?);
            }
            b"password_file" => self.password_file = Some(path("password_file", value)?),
            b"credential" => self.credential = Some(path("credential", value)?),
            b"config" => self.config = Some(path("config", value)?),
            b"remount" => self.remount = flag("remount", value, true)?,
            b"prefix" => {
                let allowed = "NAME of up to 200 of A-Z a-z 0-9 . _ -";
                self.prefix = Some(checked("prefix", value, allowed, |prefix| check_prefix(prefix).is_ok())?);
            }
            b"idmap" => {
                let map = checked("idmap", value, "user or none", |map| matches!(map, "user" | "none"))?;
                self.idmap_user = Some(map == "user");
            }
            b"compat32" => self.compat32 = flag("compat32", value, true)?,
            b"notify" => self.notify = flag("notify", value, true)?,
            b"offline_reads" => self.offline_reads = flag("offline_reads", value, true)?,
            b"metrics" => {
                let address = checked("metrics", value, "PORT or IP:PORT", |text| parse_address(text).is_ok())?;
                self.metrics = parse_address(&address).ok();
            }
            b"bwlimit" => {
                let allowed = "RATE of at least 1K bytes per second, like 500K or 2M, or 0 for no limit";
                let rate = checked("bwlimit", value, allowed, |text| text.parse::<Rate>().is_ok())?;
                self.bwlimit = rate.parse().unwrap_or_default();
            }
            b"at" => self.at = Some(checked("at", value, "WHEN, like yesterday or a snapshot name", |_| true)?),
            _ if is_ignored_option(name) => {}
            _ => {
                let label = LABELS.into_iter().find(|label| label.as_bytes() == name);
                let name = label.ok_or_else(|| OptionError::Unknown(text(name)))?;
                let is_valid = |label: &str| label.chars().all(|c| c.is_ascii_alphanumeric() || "_:.,-".contains(c));
                let allowed = "CONTEXT, like system_u:object_r:nfs_t:s0";
                self.labels.0.insert(name, checked(name, value, allowed, is_valid)?);
            }
        }
        Ok(())
    }
}

/// Whether the option is meant for mount(8), systemd or autofs, or has no effect on kfs.
fn is_ignored_option(name: &[u8]) -> bool {
    const NAMES: [&[u8]; 31] = [
        b"",
        b"_netdev",
        b"nofail",
        b"user",
        b"nouser",
        b"users",
        b"owner",
        b"group",
        b"auto",
        b"noauto",
        b"defaults",
        b"comment",
        b"relatime",
        // Like other network filesystems, kfs ignores these.
        b"norelatime",
        b"strictatime",
        b"nostrictatime",
        b"diratime",
        b"nodiratime",
        b"lazytime",
        b"nolazytime",
        b"iversion",
        b"noiversion",
        b"nomand",
        b"symfollow",
        b"silent",
        b"loud",
        b"nousers",
        b"noowner",
        b"nogroup",
        // Options of 0.1, whose behaviour every mount has.
        b"share_dirs",
        b"hide_shares",
    ];
    // On a remount, mount(8) passes back these options from the kernel's mount table and from utab.
    const FROM_MOUNT_TABLE: [&[u8]; 6] = [b"seclabel", b"user_id", b"group_id", b"max_read", b"blksize", b"uhelper"];
    NAMES.contains(&name) || FROM_MOUNT_TABLE.contains(&name) || name.starts_with(b"x-") || name.starts_with(b"X-")
}

/// Splits at commas outside double quotes (mount(8) quotes values that hold a comma) and takes the
/// quotes away.
fn split_unquoted(text_in: &OsStr) -> Result<Vec<Vec<u8>>, OptionError> {
    let mut parts = vec![Vec::new()];
    let mut quoted = false;
    for byte in text_in.as_bytes() {
        match byte {
            b'"' => quoted = !quoted,
            b',' if !quoted => parts.push(Vec::new()),
            other => parts.last_mut().expect("starts with one part").push(*other),
        }
    }
    if quoted {
        return Err(OptionError::Quote(text(text_in.as_bytes())));
    }
    Ok(parts)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn flag(name: &'static str, value: Option<&[u8]>, means: bool) -> Result<bool, OptionError> {
    match value {
        None => Ok(means),
        Some(value) => Err(OptionError::TakesNoValue { name, value: text(value) }),
    }
}

fn required_value<'a>(
    name: &'static str,
    value: Option<&'a [u8]>,
    allowed: &'static str,
) -> Result<&'a [u8], OptionError> {
    value.filter(|value| !value.is_empty()).ok_or(OptionError::NeedsValue { name, allowed })
}

fn checked(
    name: &'static str,
    value: Option<&[u8]>,
    allowed: &'static str,
    is_valid: impl Fn(&str) -> bool,
) -> Result<String, OptionError> {
    let value = text(required_value(name, value, allowed)?);
    if is_valid(&value) { Ok(value) } else { Err(OptionError::BadValue { name, value, allowed }) }
}

fn id(name: &'static str, value: Option<&[u8]>, look_up: fn(&str) -> Option<u32>) -> Result<u32, OptionError> {
    let allowed = "NAME that exists on this machine, or NUMBER below 4294967295, like 1000";
    let value = required_value(name, value, allowed)?;
    // u32::MAX means "no id" to every system call that takes one.
    match decimal(value).or_else(|| look_up(str::from_utf8(value).ok()?).map(u64::from)) {
        Some(number) if number < u64::from(u32::MAX) => Ok(number as u32),
        _ => Err(OptionError::BadValue { name, value: text(value), allowed }),
    }
}

fn umask(value: Option<&[u8]>) -> Result<u32, OptionError> {
    let (name, allowed) = ("umask", "OCTAL up to 777, like 022");
    let value = required_value(name, value, allowed)?;
    let bad = || OptionError::BadValue { name, value: text(value), allowed };
    let digits = std::str::from_utf8(value).ok().filter(|v| v.bytes().all(|b| b.is_ascii_digit())).ok_or_else(bad)?;
    u32::from_str_radix(digits, 8).ok().filter(|mask| *mask <= 0o777).ok_or_else(bad)
}

fn duration(name: &'static str, value: Option<&[u8]>) -> Result<Duration, OptionError> {
    let allowed = "TIME from 1ms to 24h, like 30, 30s, 500ms or 2m (plain numbers are seconds)";
    let value = required_value(name, value, allowed)?;
    word(value)
        .and_then(|word| parse_duration(word).ok())
        .filter(|time| *time <= DURATION_MAX)
        .ok_or_else(|| OptionError::BadValue { name, value: text(value), allowed })
}

fn size(name: &'static str, value: Option<&[u8]>, min: u64, allowed: &'static str) -> Result<u64, OptionError> {
    let value = required_value(name, value, allowed)?;
    word(value)
        .and_then(|word| parse_size(word).ok())
        .filter(|bytes| (min..=SIZE_BYTES_MAX).contains(bytes))
        .ok_or_else(|| OptionError::BadValue { name, value: text(value), allowed })
}

fn path(name: &'static str, value: Option<&[u8]>) -> Result<PathBuf, OptionError> {
    let allowed = "FILE";
    let value = required_value(name, value, allowed)?;
    let path = PathBuf::from(OsStr::from_bytes(value));
    // Shells do not expand a tilde in the middle of a word.
    let in_home = path.strip_prefix("~").ok().and_then(|rest| Some(std::env::home_dir()?.join(rest)));
    std::path::absolute(in_home.unwrap_or(path)).map_err(|_| OptionError::BadValue {
        name,
        value: text(value),
        allowed: "a path (an absolute one if the current directory is gone)",
    })
}

/// Mount options allow no whitespace in a number, unlike the configuration file.
fn word(value: &[u8]) -> Option<&str> {
    str::from_utf8(value).ok().filter(|text| !text.contains(char::is_whitespace))
}

fn decimal(digits: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(digits).ok()?;
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

/// A parsed source, `[USER@]HOST:PORT[,HOST:PORT][/PATH]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// The text as given, which mountinfo must show byte for byte.
    pub text: OsString,
    /// The user, if given. The name may contain `@`, because the last one is the separator.
    pub user: Option<String>,
    /// Kafka's `bootstrap.servers`: at least one `HOST:PORT`, IPv6 addresses in brackets.
    pub brokers: Vec<String>,
    /// The directory inside the namespace that becomes the mount's root; starts with `/`, any bytes.
    pub path: OsString,
}

/// Why a source is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    #[error("the source has an empty list of brokers; write it as [USER@]HOST:PORT[,HOST:PORT][/PATH]")]
    Empty,
    #[error("source `{source_text}`: broker `{broker}` has no port; write HOST:PORT (Kafka's is usually 9092)")]
    NoPort { source_text: String, broker: String },
    #[error("source `{source_text}`: {}", advice::for_port(.source_text, .port))]
    BadPort { source_text: String, port: String },
    #[error(
        "source `{source_text}`: `{broker}` is not a valid host; write HOST:PORT, with an IPv6 address in brackets: \
         [::1]:9092"
    )]
    BadHost { source_text: String, broker: String },
    #[error("source `{source_text}`: the user name before `@` is empty; write USER@HOST:PORT, or omit the `@`")]
    NoUser { source_text: String },
    #[error("source `{source_text}`: the user and brokers must be valid UTF-8")]
    NotText { source_text: String },
}

impl Source {
    /// Parses a source as `kfs-mount`, `mount.kfs` and fstab give it.
    pub fn parse(source: &OsStr) -> Result<Self, SourceError> {
        let bytes = source.as_bytes();
        let source_text = escape_controls(&source.to_string_lossy());
        let (head, path) = bytes.split_at(bytes.iter().position(|b| *b == b'/').unwrap_or(bytes.len()));
        let head = std::str::from_utf8(head).map_err(|_| SourceError::NotText { source_text: source_text.clone() })?;
        let (user, hosts) = match head.rsplit_once('@') {
            Some(("", _)) => return Err(SourceError::NoUser { source_text }),
            Some((user, hosts)) => (Some(user.to_owned()), hosts),
            None => (None, head),
        };
        if hosts.is_empty() {
            return Err(SourceError::Empty);
        }
        let brokers = hosts.split(',').map(|broker| check_broker(broker, &source_text)).collect::<Result<_, _>>()?;
        let path = if path.is_empty() { b"/" } else { path };
        Ok(Self { text: source.to_owned(), user, brokers, path: OsString::from_vec(path.to_vec()) })
    }
}

fn check_broker(broker: &str, source_text: &str) -> Result<String, SourceError> {
    let source_text = source_text.to_owned();
    let bad_host = || SourceError::BadHost { source_text: source_text.clone(), broker: escape_controls(broker) };
    let no_port = || SourceError::NoPort { source_text: source_text.clone(), broker: escape_controls(broker) };
    let port = if let Some(rest) = broker.strip_prefix('[') {
        let (address, rest) = rest.split_once(']').ok_or_else(bad_host)?;
        // The resolver validates a zone, as in fe80::1%eth0.
        let address = address.split('%').next().unwrap_or(address);
        address.parse::<std::net::Ipv6Addr>().map_err(|_| bad_host())?;
        rest.strip_prefix(':').ok_or_else(no_port)?
    } else {
        let (host, port) = broker.split_once(':').ok_or_else(no_port)?;
        let fits = |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_');
        if host.is_empty() || !host.chars().all(fits) || port.contains(':') {
            return Err(bad_host());
        }
        port
    };
    match decimal(port.as_bytes()) {
        Some(1..=65535) => Ok(broker.to_owned()),
        _ => Err(SourceError::BadPort { source_text, port: escape_controls(port) }),
    }
}

#[cfg(test)]
mod tests;
