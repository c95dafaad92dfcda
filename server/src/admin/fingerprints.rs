//! The fingerprints of the keys that the administrator's commands have made, so that a server cannot exchange them.
//!
//! Each half of the recovery key has a file beside it, with lines `TIME USER home|user FINGERPRINT`. The private half
//! is usually offline when a user is added, so a command reads and extends every file that it has.

use anyhow::{Context, Result, bail, ensure};
use kfs_base::errln;
use proto::keys::NamespaceKey;
use proto::message::{UserKey, UserName};
use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const MAX_FILE_BYTES: u64 = 64 << 20;

#[derive(Default)]
pub(super) struct Fingerprints {
    files: Vec<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Home,
    /// The public key, which a password reset replaces.
    User,
}

/// Which holder of a name is meant. A removed user's name can be used again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Holder {
    Current,
    Any,
}

struct Line {
    unix_s: u64,
    name: UserName,
    kind: Kind,
    fingerprint: String,
}

impl Fingerprints {
    pub fn keep_beside(&mut self, key: &Path) {
        self.files.push(key.with_extension("fingerprints"));
    }

    /// Only warns of a failure, because the keys are in use by now. Returns a file that has the new lines.
    pub fn record<'a>(&self, keys: impl IntoIterator<Item = (&'a UserName, Kind, String)>) -> Option<&Path> {
        let unix_s = next_time(&self.read().unwrap_or_default());
        let line = |(name, kind, fingerprint)| {
            format!("{}\n", Line { unix_s, name: UserName::clone(name), kind, fingerprint })
        };
        let text: String = keys.into_iter().map(line).collect();
        let results = Vec::from_iter(self.files.iter().map(|file| (file.as_path(), append(file, &text))));
        let written = results.iter().rfind(|(_, result)| result.is_ok()).map(|(file, _)| *file);
        if let (None, Some((file, Err(error)))) = (written, results.last()) {
            errln!("kfs-server: warning: cannot record fingerprints in {file:?}: {error}; make that file writable");
        }
        written
    }

    /// Fails unless `key` is the user's home key.
    pub fn check_home(&self, name: &UserName, key: &NamespaceKey, holder: Holder) -> Result<()> {
        let (lines, fingerprint) = (self.read()?, key.fingerprint());
        let homes = || lines.iter().filter(|line| line.kind == Kind::Home);
        let own = Vec::from_iter(homes().filter(|line| line.name == *name).map(|line| &line.fingerprint));
        if own.last() == Some(&&fingerprint) || holder == Holder::Any && own.contains(&&fingerprint) {
            return Ok(());
        }
        if let Some(other) = homes().find(|line| line.fingerprint == fingerprint && line.name != *name) {
            bail!("the server sent the home key of {} as that of {name}; it may be compromised", other.name);
        }
        if let Some(file) = self.files.last().filter(|_| !own.is_empty()) {
            let unix_s = if holder == Holder::Current { next_time(&lines) } else { 0 };
            let line = Line { unix_s, name: name.clone(), kind: Kind::Home, fingerprint };
            bail!(
                "the server's home key for {name} is not the recorded one, so the server may be compromised. Only if \
                 several users have had this name, add the line `{line}` to {file:?}"
            );
        }
        self.trust_first_use(name, Kind::Home, fingerprint);
        Ok(())
    }

    /// Fails unless `key` is `confirmed` or recorded. An unknown user's key passes only if nothing is `confirmed`.
    pub fn check_user(&self, key: &UserKey, confirmed: &[String]) -> Result<()> {
        let (lines, name, fingerprint) = (self.read()?, &key.name, key.fingerprint());
        // A restore can bring back an earlier key of the name's current holder.
        let own = lines.iter().rev().filter(|line| line.name == *name).take_while(|line| line.kind == Kind::User);
        let own = Vec::from_iter(own.map(|line| &line.fingerprint));
        if own.contains(&&fingerprint) {
            return Ok(());
        }
        if is_confirmed(key, confirmed) {
            self.record([(name, Kind::User, fingerprint)]);
            return Ok(());
        }
        ensure!(
            own.is_empty() && confirmed.is_empty(),
            "the server's key for {name} ({fingerprint}) is not recorded here; ask {name} for the output of `kfs shares \
             --fingerprint`, and pass it with a further --fingerprint"
        );
        self.trust_first_use(name, Kind::User, fingerprint);
        Ok(())
    }

    fn trust_first_use(&self, name: &UserName, kind: Kind, fingerprint: String) {
        if self.files.is_empty() {
            return;
        }
        let place =
            self.record([(name, kind, fingerprint.clone())]).map(|file| format!(", and recorded it in {file:?}"));
        errln!(
            "kfs-server: the {kind} key of {name} was not recorded; trusted {fingerprint} on first use{}",
            place.unwrap_or_default()
        );
    }

    /// The lines of all files, oldest first.
    fn read(&self) -> Result<Vec<Line>> {
        let mut lines = Vec::new();
        for path in &self.files {
            let read = |file: File| file.lock_shared().and_then(|()| kfs_base::text::read(&file, MAX_FILE_BYTES));
            let text = match File::open(path).and_then(read) {
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => continue,
                text => text.with_context(|| format!("cannot read {path:?}"))?,
            };
            let rows = (1..).zip(text.lines()).map(|(number, row)| (number, row.split('#').next().unwrap_or(row)));
            for (number, row) in rows.filter(|(_, row)| !row.trim().is_empty()) {
                lines.push(Line::parse(row).with_context(|| {
                    format!("line {number} of {path:?} is not `TIME USER home|user FINGERPRINT`; correct or delete it")
                })?);
            }
        }
        lines.sort_by_key(|line| line.unix_s);
        Ok(lines)
    }
}

pub(super) fn is_confirmed(key: &UserKey, confirmed: &[String]) -> bool {
    confirmed.iter().any(|given| given.trim().eq_ignore_ascii_case(&key.fingerprint()))
}

/// Later than every line, even if the clock was set back.
fn next_time(lines: &[Line]) -> u64 {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    lines.last().map_or(now, |last| now.max(last.unix_s.saturating_add(1)))
}

fn append(path: &Path, text: &str) -> io::Result<()> {
    let mut file = File::options().read(true).append(true).create(true).open(path)?;
    file.lock()?;
    let (length, mut last) = (file.metadata()?.len(), *b"\n");
    file.read_at(&mut last, length.saturating_sub(1))?;
    let text = if last == *b"\n" { text.to_owned() } else { format!("\n{text}") };
    // Half a line would make the file unreadable.
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).inspect_err(|_| drop(file.set_len(length)))
}

impl Line {
    fn parse(row: &str) -> Option<Line> {
        let [time, name, kind, fingerprint] = Vec::from_iter(row.split_whitespace())[..] else { return None };
        let kind = [Kind::Home, Kind::User].into_iter().find(|it| it.to_string() == kind)?;
        crate::text::unhex::<16>(&fingerprint.replace('-', ""))?;
        let fingerprint = fingerprint.to_ascii_lowercase();
        Some(Line { unix_s: time.parse().ok()?, name: UserName::new(name).ok()?, kind, fingerprint })
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} {}", self.unix_s, self.name, self.kind, self.fingerprint)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Kind::Home { "home" } else { "user" })
    }
}
