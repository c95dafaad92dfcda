//! Fetches the reports on users' storage and sessions.

use super::{Admin, AdminError};
use crate::state::report::{LockedFile, Report, SessionReport};
use crate::storage::unreadable::UnreadableFile;
use kfs_machine::{AccountRecord, ReportRequest, StoredUsage};
use proto::{Ino, NamespaceId, SessionId};
use std::collections::BTreeMap;

impl Admin {
    /// The usage of each home.
    pub(crate) async fn stored_usage(&mut self) -> Result<BTreeMap<NamespaceId, StoredUsage>, AdminError> {
        let entries = |report| if let Report::Usage(page) = report { Some(page) } else { None };
        self.pages(|after| ReportRequest::Usage { after }, entries).await
    }

    /// The live sessions.
    pub(crate) async fn sessions(&mut self) -> Result<BTreeMap<SessionId, SessionReport>, AdminError> {
        let entries = |report| if let Report::Sessions(page) = report { Some(page) } else { None };
        self.pages(|after| ReportRequest::Sessions { after, locks_after: None }, entries).await
    }

    /// The files with held or awaited locks.
    pub(crate) async fn locks(&mut self) -> Result<BTreeMap<Ino, LockedFile>, AdminError> {
        let entries = |report| if let Report::Locks(page) = report { Some(page) } else { None };
        self.pages(|after| ReportRequest::Sessions { after: None, locks_after: after.or(Some(Ino(0))) }, entries).await
    }

    /// The first files that the active server cannot read.
    pub(super) async fn damaged_files(&mut self) -> Result<Vec<UnreadableFile>, AdminError> {
        let Report::Damage(files) = self.report(ReportRequest::Damage).await? else { return Err(wrong_report()) };
        Ok(files)
    }

    async fn pages<K: Copy + Ord, V>(
        &mut self,
        request: fn(Option<K>) -> ReportRequest,
        entries: impl Fn(Report) -> Option<Vec<(K, V)>>,
    ) -> Result<BTreeMap<K, V>, AdminError> {
        let mut all = BTreeMap::new();
        loop {
            let known = all.len();
            let report = self.report(request(all.keys().next_back().copied())).await?;
            all.extend(entries(report).ok_or_else(wrong_report)?);
            if all.len() == known {
                return Ok(all);
            }
        }
    }

    async fn report(&mut self, request: ReportRequest) -> Result<Report, AdminError> {
        let record = AccountRecord::Conditions { replies_partition: self.replies_partition, report: Some(request) };
        self.repeat(0, &record, false, Some).await
    }
}

fn wrong_report() -> AdminError {
    AdminError::WrongAnswer { tried: "read the server's report".into() }
}
