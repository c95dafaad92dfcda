//! `user quota` and what `user list` shows of quotas.

use super::{Setting, connected};
use kfs_base::outln;
use kfs_config::parse_size;
use proto::message::{Quota, Usage, UserName};
use std::io::IsTerminal;

/// A quota limit from the command line; `None` means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit(Option<u64>);

/// Parses a byte limit such as `10G`, or `none`.
pub fn bytes(text: &str) -> Result<Limit, String> {
    if text == "none" {
        return Ok(Limit(None));
    }
    parse_size(text).map(|bytes| Limit(Some(bytes))).map_err(|wrong| format!("{wrong}, or none"))
}

/// Parses an inode limit such as `100000`, or `none`.
pub fn inodes(text: &str) -> Result<Limit, String> {
    match text {
        "none" => Ok(Limit(None)),
        // The root directory always takes one inode.
        _ => match text.parse() {
            Ok(inodes @ 1..) => Ok(Limit(Some(inodes))),
            _ => Err(format!("`{text}` is not a number of inodes; use an integer of at least 1, or none")),
        },
    }
}

pub(super) fn run(name: &str, bytes: Option<Limit>, inodes: Option<Limit>, setting: &Setting) -> anyhow::Result<()> {
    let name = UserName::new(name)?;
    let (quota, usage) = if bytes.is_some() || inodes.is_some() {
        set(&name, bytes, inodes, setting)?
    } else {
        let (info, usage) = connected(setting, async |mut admin| Ok(admin.usage(&name).await?))?;
        (info.quota, usage)
    };
    Ok(outln!("{name}: {}", format_usage(quota, usage))?)
}

/// Changes the limits that are given, and keeps the others.
pub(super) fn set(
    name: &UserName,
    bytes: Option<Limit>,
    inodes: Option<Limit>,
    setting: &Setting,
) -> anyhow::Result<(Quota, Usage)> {
    let changed = |quota: Quota| Quota {
        bytes: bytes.map_or(quota.bytes, |limit| limit.0),
        inodes: inodes.map_or(quota.inodes, |limit| limit.0),
    };
    connected(setting, async |mut admin| Ok(admin.user_quota(name, changed).await?))
}

fn format_usage(quota: Quota, usage: Usage) -> String {
    let inodes = quota.inodes.map_or_else(|| "no limit".to_owned(), |limit| format!("of {limit}"));
    format!("{} ({}), {} inodes ({inodes})", format_bytes(usage.bytes, " bytes"), of_limit(quota.bytes), usage.inodes)
}

/// Formats a limit that follows the bytes in use.
pub fn of_limit(limit: Option<u64>) -> String {
    limit.map_or_else(|| "no limit".to_owned(), |limit| format!("of {}", format_bytes(limit, "")))
}

/// Formats a limit for a table cell.
pub fn format_limit(limit: Option<u64>) -> String {
    limit.map_or_else(|| "-".to_owned(), |limit| format_bytes(limit, ""))
}

/// A rounded size on a terminal. Scripts get the exact number, followed by `unit`.
pub fn format_bytes(bytes: u64, unit: &str) -> String {
    if std::io::stdout().is_terminal() { indicatif::BinaryBytes(bytes).to_string() } else { format!("{bytes}{unit}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_sizes_numbers_or_none() {
        assert_eq!(bytes("2M"), Ok(Limit(Some(2 << 20))));
        assert_eq!(bytes("none"), Ok(Limit(None)));
        assert!(bytes("-1").unwrap_err().contains("or none"));
        assert_eq!(inodes("7"), Ok(Limit(Some(7))));
        assert!(inodes("0").is_err() && inodes("7K").is_err() && inodes("").is_err());
    }
}
