//! Secrets in small text files: a title line with the format version, comments, and `name = value` lines.
//!
//! A file is created with mode 0600 and never overwritten. Reading fails if anyone but its owner has access,
//! unless root has provided the file to this process, or `KFS_TRUSTED_GROUP` names the file's group.

use std::fs::{File, Metadata, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

/// The largest secret file that is read, in bytes.
const MAX_BYTES: u64 = 64 * 1024;

const GROUP_HINT: &str = ". If the file's group is meant to have access, as with Kubernetes' fsGroup, set \
                          KFS_TRUSTED_GROUP to that group's number instead";

/// Why a file with a secret cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    #[error("{path} exists and is never overwritten; move it, or choose another path")]
    Exists { path: PathBuf },
    #[error("cannot {tried} {path}: {why}")]
    Io { tried: &'static str, path: PathBuf, why: std::io::Error },
    #[error(
        "{path} can be read by others (mode {mode:04o}); run `chmod 600 {path}`, and replace the secret if it may \
         have leaked (a cluster key with `kfs-server rekey`){}",
        if mode & 0o007 == 0 { GROUP_HINT } else { "" }
    )]
    Readable { path: PathBuf, mode: u32 },
    #[error("{path} is not a {title}: {reason}")]
    Format { path: PathBuf, title: &'static str, reason: String },
}

/// One kind of secret file.
pub struct SecretFile {
    /// The first line, version included.
    pub title: &'static str,
    /// Comment lines for the user, without their `# `.
    pub comments: &'static [&'static str],
}

/// The parsed fields of a secret file, in the file's order.
pub struct Fields {
    path: PathBuf,
    title: &'static str,
    fields: Vec<(String, Zeroizing<String>)>,
}

impl SecretFile {
    /// Creates the file and syncs it to disk. Values must be single lines.
    pub fn write(&self, path: &Path, fields: &[(&str, &str)]) -> Result<(), KeyFileError> {
        create_secret_file(path, &self.text(fields))
    }

    /// Reads a file that only its owner can read.
    pub fn read(&self, path: &Path) -> Result<Fields, KeyFileError> {
        let io = |tried, why| KeyFileError::Io { tried, path: path.to_owned(), why };
        let file = File::open(path).map_err(|e| io("open", e))?;
        // Checks the open descriptor, so that the file cannot be swapped between the check and the read.
        let meta = file.metadata().map_err(|e| io("examine", e))?;
        let mode = meta.mode() & 0o7777;
        // Before the mode check, so that nobody is told to chmod a file that they named by mistake.
        let text = kfs_base::text::read(file, MAX_BYTES).map_err(|error| match error.kind() {
            ErrorKind::FileTooLarge => self.malformed(path, error.to_string()),
            _ => io("read", error),
        })?;
        let forbidden = if is_trusted_group(meta.gid()) { 0o007 } else { 0o077 };
        if mode & forbidden != 0 && !is_systemd_credential(path) && !is_provided_by_root(&meta) {
            return Err(KeyFileError::Readable { path: path.to_owned(), mode });
        }
        self.parse(path, &text)
    }

    fn text(&self, fields: &[(&str, &str)]) -> Zeroizing<String> {
        let mut text = Zeroizing::new(format!("{}\n", self.title));
        for remark in self.comments {
            *text += &format!("# {remark}\n");
        }
        for (name, value) in fields {
            #[cfg(feature = "simulation")]
            assert!(!value.contains('\n'));
            text.push_str(name);
            text.push_str(" = ");
            text.push_str(value);
            text.push('\n');
        }
        text
    }

    fn parse(&self, path: &Path, text: &str) -> Result<Fields, KeyFileError> {
        let mut lines = text.lines().map(str::trim).zip(1u32..);
        match lines.next() {
            Some((title, _)) if title == self.title => {}
            _ => return Err(self.malformed(path, format!("its first line is not \"{}\"", self.title))),
        }
        let mut fields = Vec::new();
        for (line, number) in lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')) {
            let (name, value) = line
                .split_once('=')
                .ok_or_else(|| self.malformed(path, format!("line {number} is not `name = value`")))?;
            fields.push((name.trim().to_owned(), Zeroizing::new(value.trim().to_owned())));
        }
        Ok(Fields { path: path.to_owned(), title: self.title, fields })
    }

    fn malformed(&self, path: &Path, reason: String) -> KeyFileError {
        KeyFileError::Format { path: path.to_owned(), title: self.title, reason }
    }
}

pub fn create_secret_file(path: &Path, text: &str) -> Result<(), KeyFileError> {
    let io = |tried, why| KeyFileError::Io { tried, path: path.to_owned(), why };
    let mut file = match OpenOptions::new().write(true).create_new(true).mode(0o600).open(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            return Err(KeyFileError::Exists { path: path.to_owned() });
        }
        other => other.map_err(|e| io("create", e))?,
    };
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    if let Err(error) = written {
        // A partial file could be mistaken for a key, and would block the next attempt.
        let _ = std::fs::remove_file(path);
        return Err(io("write", error));
    }
    let parent = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent).and_then(|d| d.sync_all()).map_err(|e| io("sync", e))
}

/// Kubernetes gives a pod's `fsGroup` access to all files of its volumes at each start, so `chmod` does not last.
fn is_trusted_group(gid: u32) -> bool {
    std::env::var("KFS_TRUSTED_GROUP").is_ok_and(|trusted| trusted.parse() == Ok(gid))
}

/// systemd keeps credentials in a private directory of the service. There the ACL mask shows as group bits, although no
/// group has access.
fn is_systemd_credential(path: &Path) -> bool {
    std::env::var_os("CREDENTIALS_DIRECTORY")
        .is_some_and(|dir| !dir.is_empty() && path.parent() == Some(Path::new(&dir)))
}

/// Whether root lets one of this process's groups read a file that the process is not meant to change. Kubernetes mounts
/// a secret like this for a pod with an `fsGroup`.
fn is_provided_by_root(meta: &Metadata) -> bool {
    let groups = rustix::process::getgroups().unwrap_or_default();
    let is_member = groups.into_iter().chain([rustix::process::getegid()]).any(|group| group.as_raw() == meta.gid());
    let forbidden = if rustix::process::geteuid().is_root() { 0o237 } else { 0o037 };
    meta.uid() == 0 && is_member && meta.mode() & forbidden == 0
}

impl Fields {
    /// The value of a line that may be missing.
    pub fn find(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }

    /// The value of a line that must be there.
    pub fn get(&self, name: &str) -> Result<&str, KeyFileError> {
        self.find(name).ok_or_else(|| self.malformed(format!("it has no line `{name} = ...`")))
    }

    /// A value's bytes, written in base64.
    pub fn bytes(&self, name: &str) -> Result<Zeroizing<Vec<u8>>, KeyFileError> {
        decode(self.get(name)?)
            .map(Zeroizing::new)
            .ok_or_else(|| self.malformed(format!("the value of `{name}` is not base64")))
    }

    /// As [`Fields::bytes`], of exactly `N` bytes.
    pub fn array<const N: usize>(&self, name: &str) -> Result<Zeroizing<[u8; N]>, KeyFileError> {
        let bytes = self.bytes(name)?;
        let array = bytes[..].try_into().map_err(|_| self.malformed(format!("`{name}` does not have {N} bytes")))?;
        Ok(Zeroizing::new(array))
    }

    pub fn malformed(&self, reason: String) -> KeyFileError {
        KeyFileError::Format { path: self.path.clone(), title: self.title, reason }
    }
}

/// The base64 of a secret, wiped when dropped.
pub fn encode(bytes: &[u8]) -> Zeroizing<String> {
    use base64::Engine;
    Zeroizing::new(base64::engine::general_purpose::STANDARD.encode(bytes))
}

fn decode(text: &str) -> Option<Vec<u8>> {
    use base64::Engine;
    base64::engine::general_purpose::STANDARD.decode(text).ok()
}
