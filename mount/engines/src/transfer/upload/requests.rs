//! Single requests of uploads, with typed results.

use super::{Inherit, Overwrite, PRIVATE_MODE, Target};
use crate::remote::new_inode;
use crate::remote::session::SessionError;
use bytes::Bytes;
use kfs_client::reply::{Renamed, ReplyType};
use kfs_client::{Client, Reply, Request};
use proto::chunk::ValuePurpose;
use proto::message::{
    Assumptions, Attr, AttrChange, Expected, Extension, FileKind, Guard, NewContent, NewInode, Op, Outcome, Publish,
    Range, Refusal, RenameHow, Resource, Upload, View,
};
use proto::{Ino, Name};

#[derive(Clone)]
pub struct Requests {
    pub client: Client,
    /// See [`Assumptions::replaces`].
    replaces: Option<(Ino, Name)>,
}

impl Requests {
    pub(super) fn new(client: Client) -> Requests {
        Requests { client, replaces: None }
    }

    /// The requests that build a file for `target`. Under a quota, they say which file it replaces.
    pub(super) fn replacing(&self, target: &Target) -> Requests {
        let is_limited = Resource::ALL.into_iter().any(|of| self.client.quota().is_limited(of));
        let mut requests = self.clone();
        if is_limited && target.overwrite != Overwrite::Never && target.inherit != Inherit::Nothing {
            requests.replaces = Some((target.dir, target.name.clone()));
        }
        requests
    }

    /// The quota that these requests' file frees when it gets its name.
    pub(super) async fn replaced_bytes(&self) -> Result<u64, SessionError> {
        let Some((dir, name)) = self.replaces.clone() else { return Ok(0) };
        let old = self.lookup(dir, name).await?;
        Ok(old.filter(|old| old.nlink == 1).map_or(0, |old| old.allocated))
    }

    pub(super) fn assumptions(&self, guards: Vec<Guard>) -> Assumptions {
        Assumptions { guards, replaces: self.replaces.clone() }
    }

    pub async fn create(
        &self,
        place: (Ino, Name),
        kind: FileKind,
        mode: u32,
        link: Option<&[u8]>,
    ) -> Result<Attr, SessionError> {
        Ok(self.call_joined(self.creation(place, kind, mode, link)).await?.typed()?.outcome)
    }

    /// Creates the temporary file for `target`, or a symlink to `link`.
    pub(super) async fn create_temporary(
        &self,
        place: (Ino, Name),
        target: &Target,
        link: Option<&[u8]>,
    ) -> Result<Attr, SessionError> {
        let guards = target.guards.clone();
        match link {
            Some(_) => self.create_if(place, FileKind::Symlink, 0o777, link, guards).await,
            None => self.create_if(place, FileKind::File, PRIVATE_MODE, None, guards).await,
        }
    }

    async fn create_if(
        &self,
        place: (Ino, Name),
        kind: FileKind,
        mode: u32,
        link: Option<&[u8]>,
        guards: Vec<Guard>,
    ) -> Result<Attr, SessionError> {
        self.ask(self.creation(place, kind, mode, link).assuming(self.assumptions(guards))).await
    }

    fn creation(&self, (dir, name): (Ino, Name), kind: FileKind, mode: u32, link: Option<&[u8]>) -> Request {
        let target = link.map(|link| self.client.keys().seal_value(ValuePurpose::SymlinkTarget, link));
        let create = Upload::Create { dir, name, new: NewInode { target, ..new_inode(kind, mode) } };
        Request::new(Op::Upload(create))
    }

    pub async fn rename(&self, from: (Ino, Name), to: (Ino, Name), overwrite: Overwrite) -> Result<Attr, SessionError> {
        self.rename_if(from, to, overwrite, Vec::new()).await
    }

    pub async fn rename_if(
        &self,
        (from_dir, from): (Ino, Name),
        (to_dir, to): (Ino, Name),
        overwrite: Overwrite,
        guards: Vec<Guard>,
    ) -> Result<Attr, SessionError> {
        let how = if matches!(overwrite, Overwrite::Never) { RenameHow::NoReplace } else { RenameHow::Replace };
        let rename = Upload::Rename { from_dir, from, to_dir, to, how };
        let check = if let Overwrite::Only(expected) = overwrite { Some(Extension::Checked(expected)) } else { None };
        Ok(self.ask::<Renamed>(Request::new(Op::Upload(rename)).with_modifier(check).assuming(guards)).await?.moved)
    }

    /// Creates or replaces the target with all its content.
    pub(super) async fn create_whole(
        &self,
        target: &Target,
        content: NewContent,
        payload: Bytes,
    ) -> Result<Attr, SessionError> {
        let new = new_inode(FileKind::File, target.mode);
        self.send_publish(Upload::Create { dir: target.dir, name: target.name.clone(), new }, target, content, payload)
            .await
    }

    /// Makes a complete temporary file the target.
    pub(super) async fn rename_whole(
        &self,
        (from_dir, from): (Ino, Name),
        target: &Target,
    ) -> Result<Attr, SessionError> {
        let rename =
            Upload::Rename { from_dir, from, to_dir: target.dir, to: target.name.clone(), how: RenameHow::Replace };
        self.send_publish(rename, target, NewContent::Temporary { mode: target.mode }, Bytes::new()).await
    }

    /// The request shares its record with those of other files.
    async fn send_publish(
        &self,
        upload: Upload,
        target: &Target,
        content: NewContent,
        payload: Bytes,
    ) -> Result<Attr, SessionError> {
        let publish = Publish { content, mtime: target.mtime, overwrite: target.overwrite, inherit: target.inherit };
        let request =
            Request::new(Op::Upload(upload)).with_modifier(Extension::Publish(Box::new(publish))).with_payload(payload);
        let request = request.assuming(self.assumptions(target.guards.clone()));
        Ok(self.call_joined(request).await?.typed::<Renamed>()?.outcome.moved)
    }

    async fn call_joined(&self, request: Request) -> Result<Reply, SessionError> {
        Ok(self.client.requests().call_batched(request.joinable(), &self.client.patience()).await?)
    }

    pub async fn call_checked(&self, op: Op, expected: Expected) -> Result<Outcome, SessionError> {
        let request = Request::new(op).with_modifier(Extension::Checked(expected));
        Ok(self.call_joined(request).await?.outcome)
    }

    pub async fn set_attributes(&self, ino: Ino, change: AttrChange) -> Result<(), SessionError> {
        if change != AttrChange::default() {
            self.change(Upload::Setattr { ino, change }).await?;
        }
        Ok(())
    }

    pub async fn attributes(&self, ino: Ino) -> Result<Attr, SessionError> {
        self.view(View::Getattr { ino }).await
    }

    pub(super) async fn lookup(&self, dir: Ino, name: Name) -> Result<Option<Attr>, SessionError> {
        match self.view(View::Lookup { dir, name }).await {
            Err(SessionError::Refused(Refusal::NotFound)) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Clones a range into the file `to`, at the same offset.
    pub(super) async fn clone_range(&self, mut from: Range, to: Ino) -> Result<(), SessionError> {
        while from.len > 0 {
            let outcome = self.change(Upload::Clone { from, to, to_offset: from.offset }).await?;
            // Nothing is cloned if the source was truncated meanwhile.
            let Outcome::Cloned { len: len @ 1.., .. } = outcome else {
                return Err(SessionError::Refused(Refusal::Conflict));
            };
            (from.offset, from.len) = (from.offset + len, from.len.saturating_sub(len));
        }
        Ok(())
    }

    pub(super) async fn view<T: ReplyType>(&self, view: View) -> Result<T, SessionError> {
        self.ask(view).await
    }

    pub(super) async fn ask<T: ReplyType>(&self, request: impl Into<Request>) -> Result<T, SessionError> {
        Ok(self.client.requests().ask(request, &self.client.patience()).await?)
    }

    pub(super) async fn change(&self, upload: Upload) -> Result<Outcome, SessionError> {
        self.call(Op::Upload(upload), Bytes::new()).await
    }

    pub(super) async fn call(&self, op: Op, payload: Bytes) -> Result<Outcome, SessionError> {
        let request = Request::new(op).with_payload(payload).assuming(self.assumptions(Vec::new()));
        Ok(self.client.requests().call(request, &self.client.patience()).await?.outcome)
    }
}
