//! Fetches the reports on users' storage and sessions.

use super::{Admin, AdminError};
use crate::report::{LockedFile, Report, SessionReport};
use crate::unreadable::UnreadableFile;
use kfs_machine::{AccountRecord, Feature, ReportRequest, StoredUsage};
use proto::{Ino, NamespaceId, SessionId};
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

#[derive(Deserialize)]
#[serde(untagged)]
enum Reply {
    Report(Report),
    /// From a server before 0.1.4.
    Other(IgnoredAny),
}

impl Admin {
    /// The usage of each home. `None` if the active server is too old.
    pub(crate) async fn stored_usage(&mut self) -> Result<Option<BTreeMap<NamespaceId, StoredUsage>>, AdminError> {
        let entries = |report| if let Report::Usage(page) = report { Some(page) } else { None };
        self.pages(|after| ReportRequest::Usage { after }, entries).await
    }

    /// The live sessions. `None` if the active server is too old.
    pub(crate) async fn sessions(&mut self) -> Result<Option<BTreeMap<SessionId, SessionReport>>, AdminError> {
        let entries = |report| if let Report::Sessions(page) = report { Some(page) } else { None };
        self.pages(|after| ReportRequest::Sessions { after, locks_after: None }, entries).await
    }

    /// The files with held or awaited locks. `None` if the active server is too old.
    pub(crate) async fn locks(&mut self) -> Result<Option<BTreeMap<Ino, LockedFile>>, AdminError> {
        let entries = |report| if let Report::Locks(page) = report { Some(page) } else { None };
        self.pages(|after| ReportRequest::Sessions { after: None, locks_after: after.or(Some(Ino(0))) }, entries).await
    }

    /// The first files that the active server cannot read. Needs [`Feature::DamageReports`].
    pub(super) async fn damaged_files(&mut self) -> Result<Vec<UnreadableFile>, AdminError> {
        let report = Some(ReportRequest::Damage);
        let record = AccountRecord::Conditions { replies_partition: self.replies_partition, report };
        let Reply::Report(Report::Damage(files)) = self.repeat(0, &record, false, Some).await? else {
            return Ok(Vec::new());
        };
        Ok(files)
    }

    async fn pages<K: Copy + Ord, V>(
        &mut self,
        request: fn(Option<K>) -> ReportRequest,
        entries: impl Fn(Report) -> Option<Vec<(K, V)>>,
    ) -> Result<Option<BTreeMap<K, V>>, AdminError> {
        if !self.has_version(Feature::ServerConditions).await? {
            return Ok(None);
        }
        let mut all = BTreeMap::new();
        loop {
            let (report, known) = (Some(request(all.keys().next_back().copied())), all.len());
            let record = AccountRecord::Conditions { replies_partition: self.replies_partition, report };
            let Reply::Report(report) = self.repeat(0, &record, false, Some).await? else { return Ok(None) };
            let Some(page) = entries(report) else { return Ok(None) };
            all.extend(page);
            if all.len() == known {
                return Ok(Some(all));
            }
        }
    }
}
