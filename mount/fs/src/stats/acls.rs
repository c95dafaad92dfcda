//! Converts POSIX ACLs between Linux's format and the server's.
//!
//! Programs see ACLs as the extended attributes `system.posix_acl_access` and `system.posix_acl_default`. The server
//! stores them with mode and owner, and returns them with all attributes, so the kernel's frequent queries need no
//! request.

use super::Stats;
use crate::error::FsError;
use bytes::Bytes;
use proto::message::{Acl, AclKind, Attr};

/// The names of the extended attributes that hold ACLs.
const ACCESS: &[u8] = b"system.posix_acl_access";
const DEFAULT: &[u8] = b"system.posix_acl_default";

/// Linux's format: this version, then entries of tag, permissions and id, sorted by tag.
const VERSION: u32 = 2;
const ENTRY_BYTES: usize = 8;
const USER_OBJ: u16 = 0x01;
const USER: u16 = 0x02;
const GROUP_OBJ: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHER: u16 = 0x20;
/// The id in an entry that names no user or group.
const UNDEFINED_ID: u32 = u32::MAX;

/// The kind of ACL that an extended attribute of this name holds, if any.
pub fn acl_kind(name: &[u8]) -> Option<AclKind> {
    match name {
        ACCESS => Some(AclKind::Access),
        DEFAULT => Some(AclKind::Default),
        _ => None,
    }
}

pub fn acl_name(which: AclKind) -> &'static [u8] {
    match which {
        AclKind::Access => ACCESS,
        AclKind::Default => DEFAULT,
    }
}

impl Stats {
    pub fn shown_acl(&self, attr: &Attr, which: AclKind) -> Result<Bytes, FsError> {
        let acl = attr.rights.as_ref().and_then(|rights| rights.acl(which)).ok_or(FsError::NoAttribute)?;
        let mut acl = acl.clone();
        if which == AclKind::Access {
            // Hide the same bits as in the mode, because the kernel checks the ACL if there is one.
            acl.chmod(acl.shown(0) & !self.hidden_mode_bits(attr));
        }
        Ok(Bytes::from(encode_acl(&acl)))
    }
}

pub fn parse_acl(value: &[u8]) -> Result<Option<Acl>, FsError> {
    let (version, entries) = value.split_first_chunk().ok_or(FsError::BadAcl)?;
    if u32::from_le_bytes(*version) != VERSION {
        return Err(FsError::Unsupported("this ACL format version"));
    }
    if !entries.len().is_multiple_of(ENTRY_BYTES) {
        return Err(FsError::BadAcl);
    }
    if entries.is_empty() {
        return Ok(None);
    }
    let mut acl = Acl { user: 0, users: Vec::new(), group: 0, groups: Vec::new(), mask: None, other: 0 };
    let mut last = 0;
    let mut seen = 0;
    for entry in entries.as_chunks::<ENTRY_BYTES>().0 {
        let tag = u16::from_le_bytes([entry[0], entry[1]]);
        let perm = u16::from_le_bytes([entry[2], entry[3]]);
        let id = u32::from_le_bytes([entry[4], entry[5], entry[6], entry[7]]);
        let is_named = matches!(tag, USER | GROUP);
        if perm > 7 || tag < last || (tag == last && !is_named) || (is_named && id == UNDEFINED_ID) {
            return Err(FsError::BadAcl);
        }
        let perm = perm as u8;
        match tag {
            USER_OBJ => acl.user = perm,
            USER => acl.users.push((id, perm)),
            GROUP_OBJ => acl.group = perm,
            GROUP => acl.groups.push((id, perm)),
            MASK => acl.mask = Some(perm),
            OTHER => acl.other = perm,
            _ => return Err(FsError::BadAcl),
        }
        last = tag;
        seen |= tag;
    }
    const NEEDED: u16 = USER_OBJ | GROUP_OBJ | OTHER;
    if acl.named() > Acl::MAX_NAMED {
        return Err(FsError::AttributeTooLarge);
    }
    if seen & NEEDED != NEEDED || !acl.is_valid() {
        return Err(FsError::BadAcl);
    }
    Ok(Some(acl))
}

fn encode_acl(acl: &Acl) -> Vec<u8> {
    let mut out = VERSION.to_le_bytes().to_vec();
    let mut entry = |tag: u16, perm: u8, id: u32| {
        out.extend_from_slice(&tag.to_le_bytes());
        out.extend_from_slice(&u16::from(perm).to_le_bytes());
        out.extend_from_slice(&id.to_le_bytes());
    };
    entry(USER_OBJ, acl.user, UNDEFINED_ID);
    acl.users.iter().for_each(|(id, perm)| entry(USER, *perm, *id));
    entry(GROUP_OBJ, acl.group, UNDEFINED_ID);
    acl.groups.iter().for_each(|(id, perm)| entry(GROUP, *perm, *id));
    acl.mask.iter().for_each(|perm| entry(MASK, *perm, UNDEFINED_ID));
    entry(OTHER, acl.other, UNDEFINED_ID);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl() -> Acl {
        Acl { user: 7, users: vec![(9, 6), (5, 1)], group: 5, groups: vec![(20, 4)], mask: Some(7), other: 0 }
    }

    #[test]
    fn an_acl_round_trips() {
        let plain = Acl { users: vec![], groups: vec![], mask: None, ..acl() };
        for acl in [acl(), plain, Acl { users: vec![(1, 7); Acl::MAX_NAMED], groups: vec![], ..acl() }] {
            let value = encode_acl(&acl);
            assert!(value.len() <= 4096, "the kernel asks for no more");
            assert_eq!(parse_acl(&value).expect("is a list"), Some(acl));
        }
        assert_eq!(parse_acl(&VERSION.to_le_bytes()).expect("is none"), None);
    }

    #[test]
    fn a_malformed_acl_is_refused() {
        let good = encode_acl(&acl());
        let entry = |n: usize| 4 + n * ENTRY_BYTES..4 + (n + 1) * ENTRY_BYTES;
        let without = |n| [&good[..entry(n).start], &good[entry(n).end..]].concat();
        let twice = |n| [&good[..entry(n).end], &good[entry(n)], &good[entry(n).end..]].concat();
        // Owner, two users, group, a group, mask, others.
        let mut wrong = vec![Vec::new(), good[..5].to_vec(), good[4..].to_vec()];
        wrong.extend([0, 3, 5, 6].map(without));
        wrong.extend([0, 3, 5, 6].map(twice));
        wrong.push([&good[..4], &good[entry(6)], &good[entry(0).start..entry(5).end]].concat());
        let mut perm = good.clone();
        perm[entry(6).start + 2] = 8;
        wrong.push(perm);
        let mut nobody = good.clone();
        nobody[entry(1).start + 4..entry(1).end].fill(0xff);
        wrong.push(nobody);
        for value in wrong {
            assert!(parse_acl(&value).is_err(), "{value:?}");
        }
        assert!(parse_acl(&without(1)).is_ok() && parse_acl(&twice(4)).is_ok());
        let many = Acl { users: vec![(1, 7); Acl::MAX_NAMED + 1], ..acl() };
        assert!(matches!(parse_acl(&encode_acl(&many)), Err(FsError::AttributeTooLarge)));
    }
}
