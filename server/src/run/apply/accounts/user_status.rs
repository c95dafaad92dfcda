//! Responds to an administrator's requests about disabled users and memberships.

use super::{Apply, PAGE_ENTRIES, needs_checkpoint};
use crate::state::partition::Partition;
use kfs_machine::{Memberships, ShareRow, StatusRequest, StatusResponse, StatusResult, StoredUser};
use proto::NamespaceId;
use proto::message::{AccountRefusal, Role};
use tokio::time::Instant;

impl Apply {
    pub(super) fn user_status(&mut self, request: StatusRequest, now: Instant) -> StatusResult {
        match request {
            StatusRequest::Set { user, is_disabled, .. } => {
                let (user, zero) = (self.stored_user(&user)?, &mut self.partitions[0]);
                if kfs_machine::is_disabled(&mut zero.store, user.namespace) != is_disabled {
                    return Err(AccountRefusal::Conflict);
                }
                let is_pending = needs_checkpoint(zero, user.seen, now) || zero.machine.is_revoking(&user.name);
                Ok(if is_pending { StatusResponse::Pending } else { StatusResponse::Done })
            }
            StatusRequest::Disabled { mut among } => {
                among.retain(|home| kfs_machine::is_disabled(&mut self.partitions[0].store, *home));
                Ok(StatusResponse::Disabled(among))
            }
            StatusRequest::Memberships { user } => {
                let user = self.stored_user(&user)?;
                Ok(StatusResponse::Memberships(self.memberships(&user)))
            }
        }
    }

    fn memberships(&mut self, user: &StoredUser) -> Memberships {
        let is_member =
            |share: &ShareRow| share.role_of(&user.name, user.namespace).is_some_and(|role| role < Role::Owner);
        let mut found = Memberships::default();
        let list = |partition: &mut Partition| {
            ShareRow::list(&mut partition.store, user.namespace, NamespaceId(0), usize::MAX)
        };
        for number in Vec::from_iter(self.partitions.iter_mut().flat_map(list)) {
            let Some(share) = self.share_row(number).ok().filter(is_member) else { continue };
            if found.listed.len() == PAGE_ENTRIES {
                found.unlisted += 1;
                continue;
            }
            let is_gone = self.is_owner_removed(&share)
                || kfs_machine::is_disabled(&mut self.partitions[0].store, share.owner_home);
            found.listed.push((String::from_utf8_lossy(&share.path()).into_owned(), (!is_gone).then_some(share.owner)));
        }
        found.listed.sort();
        found
    }
}
