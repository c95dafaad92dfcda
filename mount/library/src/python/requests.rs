//! Translates Python's requests into calls of [`Kfs`], and their results into JSON.

use super::lists::{Lists, Pair};
use super::replies::{Parts, receive_descriptor};
use crate::writer::Amendment;
use crate::{File, Intent, Kfs, Metadata, Result, Watcher, Writer};
use bytes::Bytes;
use kfs_engines::history::author;
use kfs_engines::transfer::Direction;
use kfs_engines::transfer::attributes::{inherit, local_mode};
use kfs_engines::transfer::unnamed::KfsMounts;
use kfs_engines::transfer::upload::Patch;
use kfs_sys::socket::Channel;
use proto::message::ChangeKind;
use serde::Deserialize;
use serde_json::{Value, json};
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const ENTRIES_PER_PART: usize = 1000;

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Request {
    Info {
        path: RemotePath,
        at: At,
    },
    /// Has `null` for each path that cannot be opened.
    Infos {
        paths: Vec<RemotePath>,
        at: At,
    },
    Resolve {
        path: RemotePath,
        at: At,
    },
    /// The root's entry for `/Shared`, if it has one.
    SharesEntry,
    /// What a copy of this local file may keep of its mode.
    LocalMode {
        path: RemotePath,
        mode: u32,
    },
    /// For each of these entries of a local directory, the notice if a walk skips it.
    Skipped {
        paths: Vec<RemotePath>,
    },
    /// Gives the local file that follows the request the owner and permissions of the one at this local path.
    Inherit {
        path: RemotePath,
    },
    Walk {
        path: RemotePath,
        depth: Option<usize>,
        at: At,
    },
    /// The bounds work as in a Python slice.
    ReadRanges {
        ranges: Vec<(RemotePath, i64, Option<i64>)>,
        at: At,
    },
    /// Whether `Get` and `Put` would have Python's rights on local files.
    HasRights,
    Get {
        pairs: Vec<(RemotePath, RemotePath)>,
        at: At,
    },
    Put {
        pairs: Vec<(RemotePath, RemotePath)>,
    },
    Copy {
        pairs: Vec<(RemotePath, RemotePath)>,
    },
    Versions {
        path: RemotePath,
    },
    Mkdir {
        path: RemotePath,
        mode: u32,
    },
    Touch {
        path: RemotePath,
    },
    CopyFile {
        path: RemotePath,
        to: RemotePath,
    },
    Rename {
        pairs: Vec<(RemotePath, RemotePath)>,
    },
    Remove {
        paths: Vec<RemotePath>,
        recursive: bool,
        #[serde(default)]
        is_expanded: bool,
    },
    /// Has each file's size. The payload is their content.
    Pipe {
        files: Vec<(RemotePath, usize)>,
        intent: Intent,
    },
    Open {
        path: RemotePath,
        at: At,
    },
    Read {
        start: u64,
        end: u64,
    },
    Create {
        path: RemotePath,
        intent: Intent,
        mode: u32,
    },
    Write,
    /// Has each patch's offset and length. The payload is their content. Patches follow the last `Write` with content.
    Patch {
        places: Vec<(u64, usize)>,
    },
    /// Follows the patches.
    Truncate {
        size: u64,
    },
    Commit,
    Watch {
        path: RemotePath,
        cursor: Option<String>,
    },
    Next {
        wait_ms: u64,
    },
}

/// WHEN, and the Unix time in microseconds that it is relative to.
type At = Option<(String, u64)>;

/// JSON has only Unicode, so each byte of a path travels as the character with that number.
#[derive(Deserialize)]
#[serde(from = "String")]
struct RemotePath(PathBuf);

/// The stream that is open on the channel.
pub enum Stream {
    None,
    File(Box<File>),
    Writer(Box<Writer>),
    /// An append without content yet, the mode of a new file, and the writer if the path has been looked up.
    Append(PathBuf, u32, Option<Box<Writer>>),
    Watcher(Box<Watcher>),
}

/// Answers the next request. Fails once Python has closed the channel.
pub fn serve(login: &Result<Kfs>, channel: &Channel, stream: &mut Stream) -> io::Result<()> {
    let (request, payload) = channel.receive_with(None)?;
    let reply = match login {
        Ok(kfs) => match answer(kfs, channel, stream, request, &payload) {
            Ok(result) => json!({ "done": result }),
            Err(error) => json!({ "error": error.for_python() }),
        },
        Err(error) => json!({ "error": error.for_python(), "login_failed": true }),
    };
    channel.send(&reply)
}

fn answer(kfs: &Kfs, channel: &Channel, stream: &mut Stream, request: Request, payload: &[u8]) -> Result<Value> {
    let view = |at: At| kfs.view(at.map(|(when, micros)| (when, UNIX_EPOCH + Duration::from_micros(micros))));
    let parts = Parts(channel);
    let lists = Lists { kfs, parts };
    match (request, &mut *stream) {
        (Request::Info { path, at }, _) => return Ok(describe(&path.0, &view(at).metadata(&path.0)?)),
        (Request::Infos { paths, at }, _) => {
            let paths = decode_paths(paths);
            let found = paths.iter().zip(lists.describe(&view(at), &paths)?);
            return Ok(Value::from_iter(found.map(|(path, found)| found.map(|metadata| describe(path, &metadata)))));
        }
        (Request::Resolve { path, at }, _) => {
            let found = view(at).resolve(&path.0)?;
            return Ok(json!([describe(&found.path, &found.metadata), found.copy_mode]));
        }
        (Request::SharesEntry, _) => {
            let entry = view(None).shares_entry("/".as_ref())?;
            return Ok(Value::from_iter(entry.map(|it| describe(&Path::new("/").join(it.name), &it.metadata))));
        }
        (Request::LocalMode { path, mode }, _) => return Ok(local_mode(&path.0, mode)?.into()),
        (Request::Skipped { paths }, _) => {
            let mounts = KfsMounts::default();
            return Ok(Value::from_iter(paths.iter().map(|path| mounts.reason_to_skip(&path.0))));
        }
        (Request::Inherit { path }, _) => {
            let file = receive_descriptor(channel)
                .and_then(|passed| passed.ok_or(rustix::io::Errno::MFILE))
                .map_err(io::Error::from)?;
            inherit(&path.0, &file.into())?;
        }
        (Request::Walk { path, depth, at }, _) => {
            for entries in view(at).walk_past_locks(&path.0, depth.unwrap_or(usize::MAX))?.chunks(ENTRIES_PER_PART) {
                let part = Value::from_iter(entries.iter().map(|(path, metadata)| describe(path, metadata)));
                parts.send(&part, &[])?;
            }
        }
        (Request::ReadRanges { ranges, at }, _) => {
            let paths: Vec<&OsStr> = ranges.iter().map(|(path, ..)| path.0.as_os_str()).collect();
            let range_of = |index: usize, size: u64| {
                let (_, start, end) = ranges[index];
                let offset = |bound: i64| u64::try_from(bound).unwrap_or(size.saturating_add_signed(bound));
                offset(start)..end.map_or(size, offset)
            };
            view(at).stream_ranges(&paths, range_of, |index, piece| match piece {
                Ok(content) => parts.send(&json!([index, null]), content),
                Err(error) => parts.send(&json!([index, error.for_python()]), &[]),
            })?;
        }
        (Request::HasRights, _) => return Ok(has_rights_of_python().into()),
        (Request::Get { pairs, at }, _) => lists.transfer(Direction::Get, &view(at), decode_pairs(pairs))?,
        (Request::Put { pairs }, _) => lists.transfer(Direction::Put, &view(None), decode_pairs(pairs))?,
        (Request::Copy { pairs }, _) => lists.transfer(Direction::Copy, &view(None), decode_pairs(pairs))?,
        (Request::Versions { path }, _) => {
            return Ok(Value::from_iter(kfs.versions(path.0)?.iter().map(|version| {
                let (info, author) = (describe(&version.path, &version.metadata), version.author.as_ref());
                json!({ "id": version.id, "time": seconds(version.time), "info": info, "author": author::to_json(author) })
            })));
        }
        (Request::Mkdir { path, mode }, _) => kfs.create_dir_with(&path.0, mode)?,
        (Request::Touch { path }, _) => kfs.touch(&path.0)?,
        (Request::CopyFile { path, to }, _) => kfs.copy(path.0, to.0)?,
        (Request::Rename { pairs }, _) => lists.rename(&decode_pairs(pairs))?,
        (Request::Remove { paths, recursive: true, is_expanded }, _) => {
            lists.remove_trees(&decode_paths(paths), is_expanded)?
        }
        (Request::Remove { paths, recursive: false, .. }, _) => lists.remove(&decode_paths(paths))?,
        (Request::Pipe { files, intent }, _) => {
            let files = split_payload(files.into_iter().map(|(path, size)| (path.0, size)), payload)?;
            lists.write(&files, intent)?;
        }
        (Request::Open { path, at }, _) => {
            let file = view(at).open_file(&path.0)?;
            let opened = json!([describe(&path.0, &file.metadata()), file.copy_mode()]);
            *stream = Stream::File(Box::new(file));
            return Ok(opened);
        }
        (Request::Read { start, end }, Stream::File(file)) => file.read_range_into(start..end, parts)?,
        (Request::Create { path, intent: Intent::Append, mode }, _) if kfs.has_appended_to(&path.0) => {
            *stream = Stream::Append(path.0, mode, None);
        }
        (Request::Create { path, intent, mode }, _) => {
            let (writer, old_size) = kfs.open_writer(&path.0, intent, mode)?;
            *stream = match intent {
                Intent::Append => Stream::Append(path.0, mode, Some(Box::new(writer))),
                _ => Stream::Writer(Box::new(writer)),
            };
            return Ok(old_size.into());
        }
        (Request::Write, Stream::Writer(writer)) => writer.write_all(payload)?,
        (Request::Write, Stream::Append(path, mode, opened)) => {
            let mut writer = opened.take().map_or_else(|| kfs.open_late_append(path, *mode).map(Box::new), Ok)?;
            writer.write_all(payload)?;
            *stream = Stream::Writer(writer);
        }
        (Request::Patch { places }, Stream::Writer(writer)) => {
            let patches = split_payload(places, payload)?.into_iter();
            let patches = patches.map(|(offset, content)| Patch { offset, content: Bytes::copy_from_slice(content) });
            writer.amend(Some(Amendment::Patches(patches.collect())))?;
        }
        (Request::Truncate { size }, Stream::Writer(writer)) => writer.amend(Some(Amendment::Truncate(size)))?,
        (Request::Commit, Stream::Append(path, mode, opened)) => {
            kfs.append(path, *mode, opened.take().map(|writer| *writer), payload)?;
            *stream = Stream::None;
        }
        (Request::Commit, Stream::Writer(_)) => {
            if let Stream::Writer(mut writer) = std::mem::replace(stream, Stream::None) {
                writer.write_all(payload)?;
                writer.commit()?;
            }
        }
        (Request::Watch { path, cursor }, _) => {
            let cursor = cursor.map(|text| text.parse()).transpose().map_err(io::Error::other::<&str>)?;
            let watcher = kfs.watch_closed(path.0, cursor)?;
            let cursor = watcher.cursor().to_string();
            *stream = Stream::Watcher(Box::new(watcher));
            return Ok(cursor.into());
        }
        (Request::Next { wait_ms }, Stream::Watcher(watcher)) => {
            let event = watcher.recv_timeout(Duration::from_millis(wait_ms))?.map(|event| {
                let (author, is_rescan) = (author::to_json(event.author.as_ref()), event.kind == ChangeKind::Rescan);
                json!({ "path": encode(&event.path), "time": seconds(event.time), "author": author, "rescan": is_rescan })
            });
            return Ok(json!({ "event": event, "cursor": watcher.cursor().to_string() }));
        }
        _ => return Err(io::Error::other("the file is not open for this call; open it again").into()),
    }
    Ok(Value::Null)
}

/// Whether this process may act for Python on local files. Python can have changed its user, umask or root since the start.
fn has_rights_of_python() -> bool {
    let rights = |pid: u32| {
        let status = kfs_sys::process::status(pid).ok()?;
        let uids = [status.ruid, status.euid, status.suid, status.fuid];
        let gids = [status.rgid, status.egid, status.sgid, status.fgid];
        let links = ["root", "ns/mnt"].map(|link| std::fs::read_link(format!("/proc/{pid}/{link}")).ok());
        Some((status.umask, uids, gids, status.groups, status.capeff, links))
    };
    rights(std::process::id()).is_some_and(|own| rights(std::os::unix::process::parent_id()) == Some(own))
}

/// Pairs each item with its part of the payload.
fn split_payload<T>(sizes: impl IntoIterator<Item = (T, usize)>, mut rest: &[u8]) -> io::Result<Vec<(T, &[u8])>> {
    let parts = sizes.into_iter().map(|(item, size)| Some((item, rest.split_off(..size)?)));
    parts.collect::<Option<_>>().ok_or_else(|| io::Error::other("the payload is too short"))
}

fn decode_paths(paths: Vec<RemotePath>) -> Vec<PathBuf> {
    paths.into_iter().map(|path| path.0).collect()
}

fn decode_pairs(pairs: Vec<(RemotePath, RemotePath)>) -> Vec<Pair> {
    pairs.into_iter().map(|(source, target)| (source.0, target.0)).collect()
}

fn describe(path: &Path, metadata: &Metadata) -> Value {
    let Metadata { kind, size, mode, modified, content_id } = metadata;
    json!([encode(path), kind, size, mode, seconds(*modified), format!("{content_id:032x}")])
}

fn seconds(time: SystemTime) -> f64 {
    time.duration_since(UNIX_EPOCH).map_or_else(|before| -before.duration().as_secs_f64(), |after| after.as_secs_f64())
}

pub fn encode(path: &Path) -> String {
    path.as_os_str().as_bytes().iter().copied().map(char::from).collect()
}

impl From<String> for RemotePath {
    fn from(text: String) -> RemotePath {
        RemotePath(OsString::from_vec(text.chars().map(|character| character as u8).collect()).into())
    }
}
