//! Reports who stores what and who is connected, for commands and metrics.

use super::Apply;
use crate::state::report::{Report, SessionReport, Storage};
use crate::state::traffic::Flow;
use kfs_machine::{Caller, ReportRequest, StoredUsage};
use proto::NamespaceId;
use proto::login::CredentialId;
use proto::message::UserName;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Entries in one reply. Each takes less than 400 bytes.
const PAGE_ENTRIES: usize = 512;

impl Apply {
    pub(super) fn report(&mut self, request: &ReportRequest, now: Instant) -> Report {
        match *request {
            ReportRequest::Damage => Report::Damage(self.packs.damaged_files()),
            ReportRequest::Usage { after } => {
                let mut by_home = self.usage_by_home();
                self.add_activity(&mut by_home);
                let homes = by_home.into_iter().filter(|(home, _)| Some(*home) > after);
                Report::Usage(homes.take(PAGE_ENTRIES).collect())
            }
            ReportRequest::Sessions { locks_after: Some(after), .. } => Report::Locks(self.locked_files(after)),
            ReportRequest::Sessions { after, .. } => {
                let callers =
                    self.partitions.iter().flat_map(|at| at.machine.callers().map(|caller| (at.number, caller)));
                let later = callers.filter(|(_, caller)| Some(caller.session) > after);
                let sorted = BTreeMap::from_iter(later.map(|found| (found.1.session, found)));
                let page = sorted.into_iter().take(PAGE_ENTRIES);
                Report::Sessions(
                    page.map(|(id, (partition, caller))| (id, self.describe(partition, caller, now))).collect(),
                )
            }
        }
    }

    pub(in crate::run) fn storage(&mut self) -> Storage {
        let names = kfs_machine::check::files::owners(&mut self.partitions[0].store);
        Storage { by_home: self.usage_by_home(), names }
    }

    fn usage_by_home(&mut self) -> BTreeMap<NamespaceId, StoredUsage> {
        let mut by_home = BTreeMap::new();
        self.partitions.iter_mut().for_each(|at| kfs_machine::add_usage(&mut at.store, &mut by_home));
        by_home
    }

    /// Adds the live sessions, and the devices' logins, which also cover the time before machine version 7.
    fn add_activity(&mut self, by_home: &mut BTreeMap<NamespaceId, StoredUsage>) {
        for caller in self.partitions.iter().flat_map(|at| at.machine.callers()) {
            by_home.entry(caller.home).or_default().is_connected = true;
        }
        let users = &mut self.partitions[0].store;
        for (home, name) in kfs_machine::check::files::owners(users) {
            let devices = kfs_machine::user(users, &name).map(|user| user.devices(users)).unwrap_or_default();
            let usage = by_home.entry(home).or_default();
            usage.last_used = usage.last_used.max(devices.iter().filter_map(|device| device.last_login).max());
        }
    }

    fn describe(
        &self,
        partition: u32,
        Caller { session, user, credential, .. }: Caller,
        now: Instant,
    ) -> SessionReport {
        let traffic = &self.sessions.traffic;
        SessionReport {
            user,
            device: match credential {
                // Version 1 accepted device names of any length.
                Some(CredentialId::Device(name)) => Some(name[..name.floor_char_boundary(UserName::MAX_BYTES)].into()),
                Some(CredentialId::Password) | None => None,
            },
            version: traffic.version(session),
            in_share: self.sessions.find(partition, session).is_some_and(|peer| peer.namespace.is_share()),
            uploaded_bytes: traffic.recent_bytes(session, Flow::Up, now),
            downloaded_bytes: traffic.recent_bytes(session, Flow::Down, now),
        }
    }
}
