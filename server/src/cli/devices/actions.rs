//! Describes a revoked device's actions, with the commands that undo them.
//!
//! The device chose the names in them, so each is printed as one shell word without control characters.

use proto::message::{ActionKind, DeviceAction, Role, UserName};
use std::time::Duration;

pub const CHECK: &str = "check `kfs shares`, `kfs snapshot list`, `kfs history` and the server's audit log";

/// Formats the actions newest first, which is the order in which to undo them.
pub fn lines(user: &UserName, mut actions: Vec<DeviceAction>) -> Vec<String> {
    actions.sort_by_key(|action| action.time);
    let mut lines = Vec::from_iter(actions.first().map(|_| "its destructive actions, newest first:".to_owned()));
    for action in actions.iter().rev() {
        let time = jiff::Timestamp::from_second(action.time.secs).unwrap_or_default();
        let (what, undo) = describe(user, action);
        lines.extend([format!("{time}  {what}"), format!("  {undo}")]);
        if action.unlisted > 0 {
            lines.push(format!("  warning: {} later actions of this kind are not listed; {CHECK}", action.unlisted));
        }
    }
    lines
}

/// Describes an action, and how to undo it.
fn describe(me: &UserName, action: &DeviceAction) -> (String, String) {
    const FINAL: &str = "no undo: only the administrator's backups have that history";
    let path = word(action.share.as_deref().unwrap_or(b"/"));
    let scope = if action.share.is_some() { format!(" --share {path}") } else { String::new() };
    let duration = |ms: &u64| humantime::format_duration(Duration::from_millis(*ms)).to_string().replace(' ', "");
    let grant = |user: &UserName, role: Option<Role>| match role {
        None => format!("kfs unshare {path} {user}"),
        Some(role) => format!("kfs share {path} {user}{}", if role.can_write() { " --rw" } else { "" }),
    };
    match &action.kind {
        ActionKind::DeletedSnapshot { name, mark } => {
            // In a share, a home's snapshot is named `OWNER@NAME`, but `kfs snapshot create` rejects `@`.
            let new_name = name.replace(|c: char| !c.is_alphanumeric() && !"._-:+".contains(c), "-");
            let name = word(name.as_bytes());
            (
                format!("deleted the snapshot {name} of {path}"),
                format!(
                    "undo, unless that version has expired: kfs snapshot create{scope} --at @{} -- {new_name}",
                    mark.0
                ),
            )
        }
        ActionKind::ShortenedRetention { from_ms, to_ms } => (
            format!("shortened the retention of {path} to {}, which erased older history", duration(to_ms)),
            format!("undo: kfs history retention {}{scope}", duration(from_ms)),
        ),
        ActionKind::PurgedHistory => (format!("purged history in {path}"), FINAL.to_owned()),
        ActionKind::ChangedMember { user, from, to } => {
            let what = match to {
                Some(role) => format!("gave {user} {role} access to {path}"),
                None => format!("removed {user} from {path}"),
            };
            (what, format!("undo: {}", grant(user, *from)))
        }
        ActionKind::TransferredShare { to } => (
            format!("made {to} the owner of {path}"),
            format!(
                "undo, as the administrator: kfs-server share transfer {path} {me} --recovery kfs-recovery.key\n  \
                 then, unless {to} is to keep read-write access: {}",
                grant(to, None)
            ),
        ),
        ActionKind::LeftShare { owner, role } => {
            (format!("left {path}"), format!("undo, as {owner}: {}", grant(me, Some(*role))))
        }
        ActionKind::DeletedShare => (format!("deleted the share {path} with its history"), FINAL.to_owned()),
        ActionKind::RevokedDevice { device } => {
            (format!("revoked the device {}", word(device.as_bytes())), "undo, on that device: kfs login".to_owned())
        }
    }
}

/// Formats text as one shell word without control characters.
fn word(text: &[u8]) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+:@%,=".contains(c);
    match str::from_utf8(text) {
        Ok(text) if !text.is_empty() && text.chars().all(is_plain) => text.to_owned(),
        Ok(text) if text.chars().all(|c| c == ' ' || c.is_ascii_graphic() || c.is_alphanumeric()) => {
            format!("'{}'", text.replace('\'', r"'\''"))
        }
        _ => format!("$'{}'", text.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_one_harmless_word() {
        assert_eq!(word("/Shared/ann/grüße".as_bytes()), "/Shared/ann/grüße");
        assert_eq!(word(b"it's $(x)"), r"'it'\''s $(x)'");
        assert_eq!(word(b"a'\n\x1b\xff"), r"$'a\'\n\x1b\xff'");
    }
}
