//! Chooses the steps of a plan that delete their targets.
//!
//! The server keeps a shared folder that has members. A job that meets one in its tree deletes nothing in it either:
//! whoever removes a directory may not know that others work below it. A folder that the command names is emptied.

use super::plan::{self, Action, Kept};
use super::{Node, Step};
use crate::error::Result;
use crate::remote::{RemoteError, pipeline};
use std::collections::HashSet;
use std::path::Path;

pub struct Deletions<'s> {
    pub steps: Vec<&'s Step>,
    /// The reason for each folder that stays.
    pub refusals: Vec<RemoteError>,
}

impl<'s> Deletions<'s> {
    pub async fn of(plan: &'s [Step]) -> Result<Deletions<'s>> {
        let mut steps = plan::removals(plan);
        let check = async |step: &'s Step| {
            let Some(Node::Folder(folder)) = &step.ends.folder else { return Ok(None) };
            match folder.refuse_members().await {
                Err(error @ RemoteError::HasMembers { .. }) => Ok(Some((step.path.as_path(), error))),
                checked => Ok(checked.map(|()| None)?),
            }
        };
        // A spared entry keeps its folder out of the removals, but not the other entries.
        let is_doomed = |step: &&Step| matches!(step.action, Action::Delete | Action::Displace);
        let loses_entries = |folder: &&Step| steps.iter().any(|step| step.path.starts_with(&folder.path));
        let folders = plan.iter().filter(|step| step.ends.folder.is_some() && !step.ends.is_named);
        let folders = folders.filter(is_doomed).filter(loses_entries);
        let mut refused = Vec::from_iter(pipeline(folders.map(&check)).await?.into_iter().flatten());
        refused.sort_by_key(|(path, _)| *path);
        if !refused.is_empty() {
            let folders = HashSet::<&Path>::from_iter(refused.iter().map(|(path, _)| *path));
            let mut above = Kept::default();
            folders.iter().for_each(|folder| above.add(folder));
            steps.retain(|step| !above.contains(&step.path) && !step.path.ancestors().any(|dir| folders.contains(dir)));
        }
        Ok(Deletions { steps, refusals: refused.into_iter().map(|(_, error)| error).collect() })
    }
}
