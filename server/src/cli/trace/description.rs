//! Describes requests, replies and server records by their names, numbers and sizes. Encrypted values and key material
//! are left out.

mod accounts;

use proto::chunk::ChunkName;
use proto::message::{
    Acked, Admin, Attr, AttrChange, BatchItem, Delete, Envelope, Extension, FeedRequest, Heartbeat, Lease, Listing,
    Lock, LockOp, LockOwner, LockRange, Locked, NewContent, NewUser, Notification, Op, Open, Outcome, Owner, Piece,
    Progress, Quota, Refusal, Reply, Request, Resource, ServerRecord, SessionOp, Source, Ticket, Upload, View, WriteAt,
};
use proto::{Ino, Name, Time};
use serde::{Serialize, Serializer};
use std::fmt::{self, Display};

/// An operation's name and its fields, in display order.
#[derive(Clone, Debug, Serialize)]
pub struct Description {
    pub what: &'static str,
    #[serde(rename = "with", serialize_with = "as_map")]
    pub parts: Vec<(&'static str, FieldValue)>,
}

/// The value of one field of a [`Description`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldValue {
    Number(i128),
    Flag(bool),
    /// An inode number. Text shows it as `namespace:counter`, and JSON as the plain number.
    Ino(Ino),
    Text(String),
    List(Vec<FieldValue>),
}

impl Description {
    fn new(what: &'static str) -> Description {
        Description { what, parts: Vec::new() }
    }

    fn with(mut self, name: &'static str, part: impl Into<FieldValue>) -> Description {
        self.parts.push((name, part.into()));
        self
    }

    fn with_some<T: Into<FieldValue>>(self, name: &'static str, part: Option<T>) -> Description {
        match part {
            Some(part) => self.with(name, part),
            None => self,
        }
    }

    pub fn open(open: &Open, ticket: &Ticket) -> Description {
        let replaces: Vec<FieldValue> = open.predecessors.iter().map(|id| FieldValue::Text(short(&id.0))).collect();
        Description::new("open")
            .with("namespace", ticket.namespace.0)
            .with("issued", ticket.issued.0)
            .with("replies", ticket.replies_partition)
            .with_some("replaces", (!replaces.is_empty()).then_some(replaces))
            .with_some("delegable", open.delegable.then_some(true))
    }

    /// Describes each change in a request.
    pub fn request(request: &Request) -> Vec<Description> {
        let Acked { floor, also } = &request.acked;
        let first = Description::op(&request.op)
            .with("acked", floor.0)
            .with_some("acked_also", (!also.is_empty()).then(|| list(also, |number| number.0.into())))
            .with_some("local", request.local.then_some(true))
            .with_some("guards", request.assumes.as_ref().map(|assumes| assumes.guards.len() as u64))
            .with_some("seen", request.seen.map(|seen| seen.to_string()));
        let then = request.then.iter().map(|then| Description::op(&then.op).with("local", true));
        std::iter::once(first).chain(then).collect()
    }

    /// Describes a request with an extension, or each item of a batch.
    pub(super) fn extended(envelope: &Envelope) -> Vec<Description> {
        let Extension::Batch(batch) = &envelope.extension else { return vec![Description::envelope(envelope)] };
        let Some(items) = batch.items() else { return vec![Description::new("invalid_batch")] };
        let describe = |item: BatchItem| match item.extension {
            Some(extension) => {
                Description::envelope(&Envelope::new(Request::bare(Acked::default(), item.time, item.op), extension))
            }
            None => Description::op(&item.op),
        };
        items.into_iter().map(|item| describe(item).with("batched", true)).collect()
    }

    pub(super) fn envelope(envelope: &Envelope) -> Description {
        match &envelope.extension {
            Extension::At { mark, .. } => Description::op(&envelope.request.op).with("mark", mark.id.0),
            Extension::Content(content) => Description::op(&envelope.request.op).with("size", u64::from(content.size)),
            Extension::Restore { mark, .. } | Extension::Continue { mark, .. } => {
                Description::op(&envelope.request.op).with("from_mark", mark.id.0)
            }
            Extension::Folder(share) => Description::op(&envelope.request.op).with("folder_of", share.0),
            Extension::Publish(publish) => {
                let op = Description::op(&envelope.request.op).with("publish", true);
                match publish.content {
                    NewContent::Inline { size, .. } => op.with("size", u64::from(size)),
                    NewContent::Copy { ino, mark } => {
                        op.with("copy_of", ino).with_some("from_mark", mark.map(|mark| mark.id.0))
                    }
                    NewContent::Temporary { .. } => op,
                }
            }
            Extension::Tmpfile => Description::op(&envelope.request.op).with("tmpfile", true),
            Extension::Whiteout { .. } => Description::op(&envelope.request.op).with("whiteout", true),
            Extension::Checked(_) => Description::op(&envelope.request.op).with("checked", true),
            Extension::History(request) => Description::new("history").with("request", format!("{request:?}")),
            Extension::Account(request) => Description::account_request(request),
            Extension::Feed(FeedRequest::Writing { files, .. }) => {
                Description::new("writing").with("files", files.len() as u64)
            }
            Extension::Feed(_) => Description::new("feed"),
            Extension::Relocate(proto::message::Relocate::Preflight(_)) => Description::new("preflight"),
            Extension::Relocate(_) => Description::op(&envelope.request.op).with("relocate", true),
            Extension::Burst(step) => Description::new("burst").with("step", format!("{step:?}")),
            Extension::NoRecall => Description::op(&envelope.request.op).with("no_recall", true),
            Extension::Overdraft => Description::op(&envelope.request.op).with("overdraft", true),
            Extension::Open => Description::op(&envelope.request.op).with("open", true),
            Extension::Path(path) => Description::new("lookup_path")
                .with("dir", path.dir)
                .with("names", list(&path.names, |name| name.into()))
                .with_some("mark", path.mark.map(|mark| mark.id.0)),
            Extension::Barrier => Description::new("barrier"),
            Extension::Reclaim(files) => Description::new("reclaim").with("files", files.len() as u64),
            _ => Description::new("extension"),
        }
    }

    pub fn op(op: &Op) -> Description {
        match op {
            Op::View(view) => Description::view(view),
            Op::Upload(upload) => Description::upload(upload),
            Op::Delete(Delete::Unlink { dir, name }) => Description::new("unlink").with("dir", *dir).with("name", name),
            Op::Delete(Delete::Rmdir { dir, name }) => Description::new("rmdir").with("dir", *dir).with("name", name),
            Op::Lock(op) => Description::lock(op),
            Op::Session(op) => Description::session(op),
        }
    }

    fn view(view: &View) -> Description {
        match view {
            View::Lookup { dir, name } => Description::new("lookup").with("dir", *dir).with("name", name),
            View::Getattr { ino } => Description::new("getattr").with("ino", *ino),
            View::Readdir { dir, after, limit } | View::Scan { dir, after, limit, .. } => Description::new("readdir")
                .with("dir", *dir)
                .with_some("after", after.as_ref().map(|after| &after.name))
                .with("limit", *limit),
            View::Walk { dirs, limit } => {
                Description::new("walk").with("dirs", list(dirs, |dir| (*dir).into())).with("limit", *limit)
            }
            View::Lookups { dir, names } => {
                Description::new("lookups").with("dir", *dir).with("names", list(names, |name| name.into()))
            }
            View::Fingerprints { dir, from, limit } => {
                Description::new("fingerprints").with("dir", *dir).with("from", *from).with("limit", *limit)
            }
            View::Readlink { ino } => Description::new("readlink").with("ino", *ino),
            View::Xattrs { ino } => Description::new("xattrs").with("ino", *ino),
            View::Statfs => Description::new("statfs"),
            View::Layout { ino, from, .. } => Description::new("layout").with("ino", *ino).with("from", *from),
            View::Extents { ino, from, limit } => {
                Description::new("extents").with("ino", *ino).with("from", *from).with("limit", *limit)
            }
        }
    }

    fn upload(upload: &Upload) -> Description {
        match upload {
            Upload::Create { dir, name, new } => Description::new("create")
                .with("dir", *dir)
                .with("name", name)
                .with("kind", format!("{:?}", new.kind).to_lowercase())
                .with("mode", format!("{:04o}", new.mode))
                .with_some("umask", (new.umask != 0).then(|| format!("{:04o}", new.umask)))
                .with("uid", new.uid)
                .with("gid", new.gid)
                .with_some("ino", new.ino)
                .with_some("reserved", new.reserved.then_some(true))
                .with_some("target_bytes", new.target.as_ref().map(|target| target.sealed.len() as u64)),
            Upload::Link { ino, dir, name } => {
                Description::new("link").with("ino", *ino).with("dir", *dir).with("name", name)
            }
            Upload::Rename { from_dir, from, to_dir, to, how } => Description::new("rename")
                .with("from_dir", *from_dir)
                .with("from", from)
                .with("to_dir", *to_dir)
                .with("to", to)
                .with("how", format!("{how:?}").to_lowercase()),
            Upload::Setattr { ino, change } => {
                let AttrChange { mode, uid, gid, size, atime, mtime } = change;
                Description::new("setattr")
                    .with("ino", *ino)
                    .with_some("mode", mode.map(|mode| format!("{mode:04o}")))
                    .with_some("uid", *uid)
                    .with_some("gid", *gid)
                    .with_some("size", *size)
                    .with_some("atime", *atime)
                    .with_some("mtime", *mtime)
            }
            Upload::Write { ino, at, pieces, reserved } => {
                let what = match at {
                    WriteAt::Offsets => "write",
                    WriteAt::End => "append",
                };
                Description::new(what)
                    .with("ino", *ino)
                    .with("pieces", list(pieces, piece))
                    .with_some("reserved", reserved.then_some(true))
            }
            Upload::SetXattr { ino, name, value, how } => Description::new("setxattr")
                .with("ino", *ino)
                .with("name", name.escape_ascii().to_string())
                .with("value_bytes", value.sealed.len() as u64)
                .with("how", format!("{how:?}").to_lowercase()),
            Upload::RemoveXattr { ino, name } => {
                Description::new("removexattr").with("ino", *ino).with("name", name.escape_ascii().to_string())
            }
            Upload::SetAcl { ino, which, acl, clear_setgid } => Description::new("setacl")
                .with("ino", *ino)
                .with("which", format!("{which:?}").to_lowercase())
                .with_some("mode", acl.as_ref().map(|acl| format!("{:04o}", acl.shown(0))))
                .with_some("named", acl.as_ref().map(|acl| acl.named() as u64))
                .with_some("clear_setgid", clear_setgid.then_some(true)),
            Upload::Merge { ino, piece, .. } => {
                Description::new("merge").with("ino", *ino).with("offset", piece.offset).with("len", piece.len)
            }
            Upload::Accessed { inodes } => {
                Description::new("accessed").with("inos", list(inodes, |access| access.ino.into()))
            }
            Upload::Fallocate { ino, offset, len, how } => Description::new("fallocate")
                .with("ino", *ino)
                .with("offset", *offset)
                .with("len", *len)
                .with("how", format!("{how:?}").to_lowercase()),
            Upload::Clone { from, to, to_offset } => Description::new("clone")
                .with("from", from.ino)
                .with("offset", from.offset)
                .with("len", from.len)
                .with("to", *to)
                .with("to_offset", *to_offset),
        }
    }

    fn lock(op: &LockOp) -> Description {
        let describe = |what, ino: &Ino, lock: &Lock| {
            Description::new(what)
                .with("ino", *ino)
                .with("owner", owner_of_lock(&lock.owner))
                .with("pid", lock.pid)
                .with("range", range_of_lock(&lock.range))
                .with("mode", format!("{:?}", lock.mode).to_lowercase())
        };
        match op {
            LockOp::Lock { ino, lock, wait } => describe("lock", ino, lock).with("wait", *wait),
            LockOp::Unlock { ino, owner, range } => Description::new("unlock")
                .with("ino", *ino)
                .with("owner", owner_of_lock(owner))
                .with("range", range_of_lock(range)),
            LockOp::Test { ino, lock } => describe("testlock", ino, lock),
        }
    }

    fn session(op: &SessionOp) -> Description {
        match op {
            SessionOp::Renew => Description::new("renew"),
            SessionOp::Confirm { pushes } => {
                Description::new("confirm").with("pushes", list(pushes, |push| push.0.into()))
            }
            SessionOp::Repeat { from } => Description::new("repeat").with("from", from.0),
            SessionOp::Release { inos } => Description::new("release").with("inos", list(inos, |ino| (*ino).into())),
            SessionOp::Reserve { of, keep, need, extra, part } => Description::new("reserve")
                .with("of", resource(*of))
                .with("keep", *keep)
                .with("need", *need)
                .with("extra", *extra)
                .with_some("part", part.then_some(true)),
            SessionOp::Sync => Description::new("sync"),
            SessionOp::Forget { ended } => {
                Description::new("forget").with("ended", list(ended, |id| FieldValue::Text(short(&id.0))))
            }
            SessionOp::Inodes { count } => Description::new("inodes").with("count", *count),
            SessionOp::Undelegated => Description::new("undelegated"),
            SessionOp::Cancel { number } => Description::new("cancel").with("number", number.0),
            SessionOp::Close | SessionOp::Quit => Description::new("close"),
        }
    }

    pub fn server(record: &ServerRecord) -> Description {
        match record {
            ServerRecord::Incarnation { server, supports } => {
                Description::new("incarnation").with("server", short(&server.0)).with("supports", *supports)
            }
            ServerRecord::Epoch { server, supports, append_time, volatile, from, uploads_lost, is_restore } => {
                Description::new("epoch")
                    .with("server", short(&server.0))
                    .with("supports", *supports)
                    .with("append_time", *append_time)
                    .with("volatile", *volatile)
                    .with_some("from", from.as_ref().map(|hash| short(hash)))
                    .with_some("uploads_lost", uploads_lost.then_some(true))
                    .with_some("restore", is_restore.then_some(true))
            }
            ServerRecord::Tick { elapsed_ms, disk } => {
                let disk = (!disk.is_enough()).then(|| format!("{disk:?}").to_lowercase());
                Description::new("tick").with("elapsed_ms", *elapsed_ms).with_some("disk", disk)
            }
            ServerRecord::Version { version } => Description::new("version").with("version", *version),
            ServerRecord::LoginAttempt { attempt, user, credential } => Description::new("login_attempt")
                .with("attempt", short(attempt))
                .with("user", user.as_str())
                .with("credential", credential.to_string()),
            ServerRecord::LoginSuccess { attempt, user, credential } => Description::new("login_success")
                .with("attempt", short(attempt))
                .with("user", user.as_str())
                .with("credential", credential.to_string()),
            ServerRecord::Admin(request) => Description::admin(&request.admin),
            ServerRecord::UserEnded { user, decision } => {
                Description::new("user_ended").with("user", user.as_str()).with("decision", decision.to_string())
            }
            ServerRecord::Quota { namespace, quota, decision } => {
                limits(Description::new("quota").with("namespace", namespace.0), quota)
                    .with("decision", decision.to_string())
            }
            ServerRecord::Landed { decision } => Description::new("landed").with("decision", decision.to_string()),
            ServerRecord::Heartbeat(Heartbeat { answers, ends, partitions }) => Description::new("heartbeat")
                .with("answers", *answers)
                .with_some("ends", ends.then_some(true))
                .with("partitions", list(partitions, |progress| FieldValue::Text(format_progress(progress)))),
            ServerRecord::Deregister { server } => Description::new("deregister").with("server", short(&server.0)),
        }
    }

    fn admin(admin: &Admin) -> Description {
        let names = |users: &[NewUser]| list(users, |user| user.name.as_str().into());
        match admin {
            Admin::State => Description::new("admin_state"),
            Admin::UserStage { users } => Description::new("user_stage").with("users", names(users)),
            Admin::UserAdd { first_namespace, users } => {
                Description::new("user_add").with("first_namespace", first_namespace.0).with("users", names(users))
            }
            Admin::UserPasswd { user, seen, public_key, .. } => Description::new("user_passwd")
                .with("user", user.as_str())
                .with("seen", seen.to_string())
                .with("new_key_pair", !public_key.is_empty()),
            Admin::DeviceAdd { user, seen, credential } => Description::new("device_add")
                .with("user", user.as_str())
                .with("seen", seen.to_string())
                .with("credential", credential.id.to_string()),
            Admin::UserQuota { user, seen, quota } => {
                limits(Description::new("user_quota").with("user", user.as_str()).with("seen", seen.to_string()), quota)
            }
            Admin::Usage { namespaces } => {
                Description::new("admin_usage").with("namespaces", list(namespaces, |namespace| namespace.0.into()))
            }
            Admin::UserRemove { user } => Description::new("user_remove").with("user", user.as_str()),
            Admin::User { user } => Description::new("admin_user").with("user", user.as_str()),
            Admin::UserList { after } => {
                Description::new("user_list").with_some("after", after.as_ref().map(|after| after.as_str()))
            }
            Admin::Servers => Description::new("admin_servers"),
        }
    }

    /// Describes a reply.
    pub fn answer(answer: &Reply) -> Description {
        Description::result(&answer.result)
            .with("at", answer.at.to_string())
            .with("pushed", answer.pushed.0)
            .with_some("granted", (!answer.granted.is_empty()).then(|| list(&answer.granted, lease)))
            .with_some("delegated", (!answer.delegated.is_empty()).then(|| list(&answer.delegated, lease)))
    }

    fn result(result: &Result<Outcome, Refusal>) -> Description {
        result.as_ref().map_or_else(|refusal| Description::refusal(*refusal), Description::outcome)
    }

    pub fn refusal(refusal: Refusal) -> Description {
        Description::new("refused").with("why", format!("{refusal:?}"))
    }

    fn listing(Listing { dir, entries, end, .. }: &Listing) -> Description {
        Description::new("listing")
            .with("dir", dir.ino)
            .with("entries", list(entries, |entry| (&entry.name).into()))
            .with("end", *end)
    }

    fn outcome(outcome: &Outcome) -> Description {
        match outcome {
            Outcome::Done => Description::new("done"),
            Outcome::Each(results) => Description::new("each").with(
                "results",
                list(results, |result| match result {
                    Ok(outcome) => FieldValue::Text(Description::outcome(outcome).to_string()),
                    Err(refusal) => FieldValue::Text(refusal.to_string()),
                }),
            ),
            Outcome::Accessed(moved) => {
                Description::new("accessed").with("inos", list(moved, |(ino, _)| (*ino).into()))
            }
            Outcome::Entry(attr) => attributes("entry", attr),
            Outcome::Inodes { first, count } => Description::new("inodes").with("first", *first).with("count", *count),
            Outcome::Listing(listing) => Description::listing(listing),
            Outcome::Listings { listings, busy } => Description::new("listings")
                .with("listings", list(listings, |listing| FieldValue::Text(Description::listing(listing).to_string())))
                .with_some("busy", (!busy.is_empty()).then(|| list(busy, |dir| (*dir).into()))),
            Outcome::Fingerprints { fingerprints, end } => {
                Description::new("fingerprints").with("count", fingerprints.len() as u64).with("end", *end)
            }
            Outcome::Link(value) => Description::new("link").with("target_bytes", value.sealed.len() as u64),
            Outcome::Xattrs(xattrs) => Description::new("xattrs")
                .with("names", list(xattrs, |(name, _)| name.escape_ascii().to_string().into())),
            Outcome::Statfs { bytes_total, bytes_used, inodes_total, inodes_used } => Description::new("statfs")
                .with("bytes_total", *bytes_total)
                .with("bytes_used", *bytes_used)
                .with("inodes_total", *inodes_total)
                .with("inodes_used", *inodes_used),
            Outcome::Extents { attr, extents, end } => attributes("extents", attr)
                .with(
                    "extents",
                    list(extents, |extent| {
                        let end = extent.offset + u64::from(extent.len);
                        format!("{}..{end}:{}", extent.offset, chunk(&extent.chunk)).into()
                    }),
                )
                .with("end", *end),
            Outcome::Renamed { moved, other } => {
                let of = |what: fn(&Attr) -> FieldValue| other.as_deref().map(what);
                let names = of(|other| other.nlink.into());
                attributes("renamed", moved).with_some("other", of(|other| other.ino.into())).with_some("left", names)
            }
            Outcome::Cloned { to, len } => attributes("cloned", to).with("len", *len),
            Outcome::Removed(attr) => attributes("removed", attr),
            Outcome::Reserved { amount, more } => {
                Description::new("reserved").with("amount", *amount).with_some("more", more.then_some(true))
            }
            Outcome::Opened { root, ended, now, limited } => {
                let opened = Description::new("opened").with("root", root.ino).with("now", now.0);
                let limited: Vec<Resource> = Resource::ALL.into_iter().filter(|of| limited[*of]).collect();
                let limited = (!limited.is_empty()).then(|| list(&limited, |of| resource(*of).into()));
                opened.with_some("limited", limited).with_some(
                    "ended",
                    (!ended.is_empty()).then(|| {
                        list(ended, |ended| {
                            let known = if ended.known { ended.last.0.to_string() } else { "unknown".to_owned() };
                            format!("{}:{known}", short(&ended.session.0)).into()
                        })
                    }),
                )
            }
            Outcome::Locked(Locked { version }) => Description::new("locked").with("version", version.to_string()),
            Outcome::Waiting => Description::new("waiting"),
            Outcome::Holder(None) => Description::new("not_locked"),
            Outcome::Holder(Some(holder)) => Description::new("locked_by")
                .with("pid", holder.pid)
                .with("range", range_of_lock(&holder.range))
                .with("mode", format!("{:?}", holder.mode).to_lowercase()),
            Outcome::Gap { expected } => Description::new("gap").with("expected", expected.0),
        }
    }

    pub fn push(push: &Notification) -> Description {
        match push {
            Notification::Invalidate(things) => Description::new("invalidate").with("things", list(things, lease)),
            Notification::Accessed(inodes) => {
                Description::new("accessed").with("inos", list(inodes, |(ino, _)| (*ino).into()))
            }
            Notification::LastNameGone(ino) => Description::new("last_name_gone").with("ino", *ino),
            Notification::Limited(of) => Description::new("limited").with("of", resource(*of)),
            Notification::GiveBack(of) => Description::new("give_back").with("of", resource(*of)),
            Notification::Outcome { number, result } => Description::result(result).with("of", number.0),
        }
    }
}

fn resource(of: Resource) -> &'static str {
    match of {
        Resource::Bytes => "bytes",
        Resource::Inodes => "inodes",
    }
}

fn limits(description: Description, quota: &Quota) -> Description {
    let limit = |limit: Option<u64>| limit.map_or("none".into(), FieldValue::from);
    description.with("bytes", limit(quota.bytes)).with("inodes", limit(quota.inodes))
}

fn owner_of_lock(owner: &LockOwner) -> String {
    format!("{}:{:x}", format!("{:?}", owner.kind).to_lowercase(), owner.id)
}

fn range_of_lock(range: &LockRange) -> String {
    match range.end {
        LockRange::LAST => format!("{}..", range.start),
        end => format!("{}..={end}", range.start),
    }
}

/// An id's first 8 hexadecimal digits: enough to tell those of one incident apart.
pub(super) fn short(id: &[u8]) -> String {
    hex::encode(&id[..id.len().min(4)])
}

fn attributes(what: &'static str, attr: &Attr) -> Description {
    Description::new(what)
        .with("ino", attr.ino)
        .with("kind", format!("{:?}", attr.kind).to_lowercase())
        .with("mode", format!("{:04o}", attr.mode))
        .with("nlink", attr.nlink)
        .with("size", attr.size)
        .with("version", attr.version.to_string())
}

/// Formats a written range as `offset..end:source`.
fn piece(piece: &Piece) -> FieldValue {
    let end = piece.offset.saturating_add(u64::from(piece.len));
    let source = match &piece.source {
        Source::Chunk(name) => chunk(name),
        Source::Inline { payload_len, .. } => format!("inline({payload_len})"),
    };
    FieldValue::Text(format!("{}..{end}:{source}", piece.offset))
}

fn chunk(name: &ChunkName) -> String {
    format!("{}/{}", name.topic.suffix(), name.position())
}

fn lease(lease: &Lease) -> FieldValue {
    let (kind, ino) = match lease {
        Lease::Dir(ino) => ("dir", ino),
        Lease::Inode(ino) => ("inode", ino),
        Lease::Content(ino) => ("content", ino),
    };
    FieldValue::Text(format!("{kind}({})", FieldValue::Ino(*ino)))
}

/// `partition:applied/answered/checkpointed/ingested`, and the hash with its offset.
fn format_progress(progress: &Progress) -> String {
    let Progress { partition, applied, answered, checkpointed, ingested, hash_at, hash, .. } = progress;
    format!("{partition}:{applied}/{answered}/{checkpointed}/{ingested},{}@{hash_at}", short(hash))
}

fn list<T>(items: &[T], part: impl Fn(&T) -> FieldValue) -> FieldValue {
    FieldValue::List(items.iter().map(part).collect())
}

impl Display for Description {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.what)?;
        self.parts.iter().try_for_each(|(name, part)| write!(f, " {name}={part}"))
    }
}

impl Display for FieldValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FieldValue::Number(number) => write!(f, "{number}"),
            FieldValue::Flag(flag) => write!(f, "{flag}"),
            FieldValue::Ino(ino) => write!(f, "{}:{}", ino.namespace().0, ino.0 & ((1 << Ino::COUNTER_BITS) - 1)),
            // Spaces separate fields, so ambiguous text goes in quotation marks.
            FieldValue::Text(text) if text.is_empty() || text.contains([' ', '"', '=', '[', ']']) => {
                write!(f, "\"{}\"", text.replace('"', "\\\""))
            }
            FieldValue::Text(text) => f.write_str(text),
            FieldValue::List(parts) => {
                f.write_str("[")?;
                for (i, part) in parts.iter().enumerate() {
                    let comma = if i == 0 { "" } else { " " };
                    write!(f, "{comma}{part}")?;
                }
                f.write_str("]")
            }
        }
    }
}

/// The JSON format, with inode numbers as plain integers.
impl Serialize for FieldValue {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            FieldValue::Number(number) => match (u64::try_from(*number), i64::try_from(*number)) {
                (Ok(number), _) => out.serialize_u64(number),
                (_, Ok(number)) => out.serialize_i64(number),
                _ => out.collect_str(number),
            },
            FieldValue::Flag(flag) => out.serialize_bool(*flag),
            FieldValue::Ino(ino) => out.serialize_u64(ino.0),
            FieldValue::Text(text) => out.serialize_str(text),
            FieldValue::List(parts) => out.collect_seq(parts),
        }
    }
}

fn as_map<S: Serializer>(parts: &[(&'static str, FieldValue)], out: S) -> Result<S::Ok, S::Error> {
    out.collect_map(parts.iter().map(|(name, part)| (name, part)))
}

macro_rules! part_from {
    ($($source:ty => $variant:ident),+) => {
        $(impl From<$source> for FieldValue {
            fn from(value: $source) -> FieldValue {
                FieldValue::$variant(value.into())
            }
        })+
    };
}

part_from!(u32 => Number, u64 => Number, bool => Flag, Ino => Ino);
part_from!(String => Text, &str => Text, Vec<FieldValue> => List);

impl From<&Name> for FieldValue {
    /// Keeps printable UTF-8, and escapes names with other bytes or control characters.
    fn from(name: &Name) -> FieldValue {
        FieldValue::Text(match std::str::from_utf8(name.as_bytes()) {
            Ok(text) if !text.contains(|c: char| c.is_control() || c == '\\') => text.to_owned(),
            _ => name.as_bytes().escape_ascii().to_string(),
        })
    }
}

impl From<Owner> for FieldValue {
    fn from(owner: Owner) -> FieldValue {
        match owner {
            Owner::Namespace => FieldValue::Text("owner".to_owned()),
            Owner::Number(number) => number.into(),
        }
    }
}

impl From<Time> for FieldValue {
    fn from(time: Time) -> FieldValue {
        FieldValue::Text(format!("{}.{:09}", time.secs, time.nanos))
    }
}
