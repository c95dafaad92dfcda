//! Mount options that [`MountOptions`] cannot hold, because a new public field would break its users.

use super::{MountOptions, OptionError, required_value, split_unquoted, text};
use crate::rate::Rate;
use proto::metrics::parse_address;
use std::collections::BTreeMap;
use std::ffi::OsStr;

const LABELS: [&str; 4] = ["context", "fscontext", "defcontext", "rootcontext"];

#[derive(Debug, Default)]
pub struct ExtraOptions {
    /// `prefix=`: the cluster's topic prefix.
    pub prefix: Option<String>,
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
    /// `hide_shares`: keep `/Shared` out of the root's listing.
    pub hide_shares: bool,
    /// `share_dirs`: show the owner's link to a share as a directory.
    pub share_dirs: bool,
    /// `notify`: give inotify events for other clients' changes.
    pub notify: bool,
    /// `metrics=`: where to serve Prometheus metrics.
    pub metrics: Option<std::net::SocketAddr>,
}

/// SELinux contexts by option name, for the kernel.
#[derive(Debug, Default)]
pub struct Labels(BTreeMap<&'static str, String>);

impl ExtraOptions {
    /// Parses one `-o` text into `self` and `options`, as [`MountOptions::add`] does.
    pub fn add(&mut self, options: &mut MountOptions, text: &OsStr, sloppy: bool) -> Result<(), OptionError> {
        for option in split_unquoted(text)? {
            let mut parts = option.splitn(2, |byte| *byte == b'=');
            let (name, value) = (parts.next().unwrap_or_default(), parts.next());
            if name == b"prefix" {
                let is_valid = |prefix: &str| proto::config::check_prefix(prefix).is_ok();
                self.prefix = Some(checked("prefix", value, "NAME of up to 200 of A-Z a-z 0-9 . _ -", is_valid)?);
            } else if name == b"idmap" {
                let map = checked("idmap", value, "user or none", |map| matches!(map, "user" | "none"))?;
                self.idmap_user = Some(map == "user");
            } else if name == b"compat32" {
                self.compat32 = super::flag("compat32", value, true)?;
            } else if name == b"hide_shares" {
                self.hide_shares = super::flag("hide_shares", value, true)?;
            } else if name == b"share_dirs" {
                self.share_dirs = super::flag("share_dirs", value, true)?;
            } else if name == b"notify" {
                self.notify = super::flag("notify", value, true)?;
            } else if name == b"offline_reads" {
                self.offline_reads = super::flag("offline_reads", value, true)?;
            } else if name == b"metrics" {
                let address = checked("metrics", value, "PORT or IP:PORT", |text| parse_address(text).is_ok())?;
                self.metrics = parse_address(&address).ok();
            } else if name == b"bwlimit" {
                let allowed = "RATE of at least 1K bytes per second, like 500K or 2M, or 0 for no limit";
                let rate = checked("bwlimit", value, allowed, |text| text.parse::<Rate>().is_ok())?;
                self.bwlimit = rate.parse().unwrap_or_default();
            } else if name == b"at" {
                self.at = Some(checked("at", value, "WHEN, like yesterday or a snapshot name", |_| true)?);
            } else if let Some(name) = LABELS.into_iter().find(|label| label.as_bytes() == name) {
                let is_valid = |label: &str| label.chars().all(|c| c.is_ascii_alphanumeric() || "_:.,-".contains(c));
                let allowed = "CONTEXT, like system_u:object_r:nfs_t:s0";
                self.labels.0.insert(name, checked(name, value, allowed, is_valid)?);
            } else {
                options.add_one(&option, sloppy)?;
            }
        }
        if self.idmap_user == Some(true) {
            // Any local user's setuid file would run as the mapped owner.
            options.suid = Some(false);
        }
        Ok(())
    }

    /// [`MountOptions::of_daemon`], with the options of `self`.
    pub fn of_daemon(&self, options: &MountOptions) -> BTreeMap<String, String> {
        let own = [
            ("hide_shares", self.hide_shares.then(String::new)),
            ("share_dirs", self.share_dirs.then(String::new)),
            ("notify", self.notify.then(String::new)),
            ("offline_reads", self.offline_reads.then(String::new)),
            ("compat32", self.compat32.then(String::new)),
            ("idmap", self.idmap_user.map(|is_user| if is_user { "user" } else { "none" }.to_owned())),
            ("metrics", self.metrics.map(|address| address.to_string())),
            ("prefix", self.prefix.clone()),
            ("bwlimit", (self.bwlimit != Rate::default()).then(|| self.bwlimit.to_string())),
            ("at", self.at.clone()),
        ];
        own.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).chain(options.of_daemon()).collect()
    }
}

impl Labels {
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.0.iter().map(|(name, label)| (*name, label.as_str()))
    }

    /// Text to append to other options. The quotes protect the commas between categories.
    pub fn to_options(&self) -> String {
        self.iter().flat_map(|(name, label)| [",", name, "=\"", label, "\""]).collect()
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_and_contexts_are_parsed_beside_other_options() {
        let (mut extra, mut options) = (ExtraOptions::default(), MountOptions::default());
        extra.add(&mut options, r#"prefix=team.a,context="u:r:t:s0:c1,c2",ro"#.as_ref(), false).unwrap();
        assert_eq!((extra.prefix.as_deref(), options.read_only), (Some("team.a"), Some(true)));
        assert_eq!(extra.labels.to_options(), r#",context="u:r:t:s0:c1,c2""#);
        for bad in [
            "prefix",
            "prefix=a/b",
            "context=",
            "context=a\\b",
            "contexts=a",
            "idmap",
            "idmap=file",
            "compat32=1",
            "bwlimit",
            "bwlimit=500",
        ] {
            assert!(extra.add(&mut options, bad.as_ref(), false).is_err(), "{bad}");
        }
    }
}
