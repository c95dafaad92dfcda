//! POSIX access control lists.
//!
//! The state machine interprets ACLs because they change atomically with modes and owners: a new inode inherits from
//! its directory as it is created. An access ACL always agrees with the mode: its owner, mask and other entries equal
//! the mode's bits.

use serde::{Deserialize, Serialize};

/// An inode's ACLs and file capability flag. Few inodes have any, so attributes omit this when it is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    pub access: Option<Acl>,
    /// The ACL that new inodes in this directory inherit. For directories only.
    pub default: Option<Acl>,
    /// The inode has the extended attribute [`Rights::CAPABILITY`], which a write must remove.
    pub capability: bool,
}

/// An access control list. Each permission is 0 to 7.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acl {
    pub user: u8,
    /// The uid and permissions of each named user, in the order given.
    pub users: Vec<(u32, u8)>,
    pub group: u8,
    pub groups: Vec<(u32, u8)>,
    /// The upper bound for the permissions of named users, the owning group and named groups. Required if there is a
    /// named entry.
    pub mask: Option<u8>,
    pub other: u8,
}

/// Selects one of an inode's two ACLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclKind {
    Access,
    Default,
}

impl Rights {
    /// The extended attribute that holds file capabilities.
    pub const CAPABILITY: &[u8] = b"security.capability";

    /// Converts to the form that attributes store: `None` if empty.
    pub fn some(self) -> Option<Box<Rights>> {
        (self != Rights::default()).then(|| Box::new(self))
    }

    pub fn acl(&self, which: AclKind) -> Option<&Acl> {
        match which {
            AclKind::Access => self.access.as_ref(),
            AclKind::Default => self.default.as_ref(),
        }
    }

    /// The number of named users and groups in both ACLs.
    pub fn named(&self) -> usize {
        [&self.access, &self.default].into_iter().flatten().map(Acl::named).sum()
    }
}

impl Acl {
    /// The maximum number of named entries: as many as fit in one kernel page.
    pub const MAX_NAMED: usize = 507;
    /// The mode bits that an ACL determines.
    const MODE: u32 = 0o777;

    pub fn named(&self) -> usize {
        self.users.len() + self.groups.len()
    }

    pub fn is_valid(&self) -> bool {
        let named = self.users.iter().chain(&self.groups).map(|(_, perm)| *perm);
        let all = named.chain([self.user, self.group, self.other]).chain(self.mask);
        let is_masked = self.mask.is_some() || self.named() == 0;
        is_masked && self.named() <= Acl::MAX_NAMED && all.into_iter().all(|perm| perm <= 7)
    }

    /// Whether mode bits alone can express this ACL.
    pub fn is_mode(&self) -> bool {
        self.mask.is_none()
    }

    /// Returns `mode` with its permission bits taken from this ACL.
    pub fn shown(&self, mode: u32) -> u32 {
        let group = self.mask.unwrap_or(self.group);
        mode & !Acl::MODE | u32::from(self.user) << 6 | u32::from(group) << 3 | u32::from(self.other)
    }

    /// Applies a chmod. The group bits set the mask, if there is one.
    pub fn chmod(&mut self, mode: u32) {
        let perm = |shift: u32| (mode >> shift & 7) as u8;
        self.user = perm(6);
        *self.mask.as_mut().unwrap_or(&mut self.group) = perm(3);
        self.other = perm(0);
    }

    /// The access ACL that a new inode with `mode` inherits from this default ACL: only the permissions that both
    /// allow.
    pub fn inherited(&self, mode: u32) -> Acl {
        let mut acl = self.clone();
        acl.chmod(self.shown(0) & mode);
        acl
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(mask: Option<u8>) -> Acl {
        Acl { user: 7, users: vec![(10, 6)], group: 5, groups: vec![(20, 4)], mask, other: 1 }
    }

    #[test]
    fn a_mode_shows_the_mask() {
        assert_eq!(acl(Some(4)).shown(0o106777), 0o106741);
        assert_eq!(Acl { users: vec![], groups: vec![], ..acl(None) }.shown(0o4000), 0o4751);
    }

    #[test]
    fn chmod_and_inheritance_touch_the_mask_and_no_group() {
        let mut one = acl(Some(4));
        one.chmod(0o640);
        assert_eq!(one, Acl { user: 6, mask: Some(4), other: 0, ..acl(None) });
        assert_eq!(acl(Some(6)).inherited(0o666), Acl { user: 6, mask: Some(6), other: 0, ..acl(None) });
        let plain = Acl { users: vec![], groups: vec![], ..acl(None) };
        assert_eq!(plain.inherited(0o666), Acl { user: 6, group: 4, other: 0, ..plain });
    }

    #[test]
    fn invalid_acls_are_detected() {
        assert!(acl(Some(7)).is_valid());
        assert!(!acl(None).is_valid(), "who is named needs a mask");
        assert!(!acl(Some(8)).is_valid());
        let many = Acl { users: vec![(1, 7); Acl::MAX_NAMED], ..acl(Some(7)) };
        assert!(!many.is_valid());
        assert!(Acl { groups: vec![], ..many }.is_valid());
    }

    #[test]
    fn empty_rights_are_not_serialised() {
        #[derive(Serialize, Deserialize, PartialEq, Debug)]
        struct Attributes {
            a: u8,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            rights: Option<Box<Rights>>,
        }
        let none = Attributes { a: 1, rights: None };
        let some = Attributes { rights: Rights { access: Some(acl(Some(1))), ..Rights::default() }.some(), ..none };
        for attributes in [&none, &some] {
            // With named fields on the wire, without names in rows.
            let named = rmp_serde::to_vec_named(attributes).unwrap();
            let row = rmp_serde::to_vec(attributes).unwrap();
            assert_eq!(crate::msgpack::decode::<Attributes>(&named).unwrap(), *attributes);
            assert_eq!(crate::msgpack::decode::<Attributes>(&row).unwrap(), *attributes);
        }
        assert_eq!(rmp_serde::to_vec_named(&none).unwrap().len(), 4);
    }
}
