//! Stores the base in redb, keyed so that a directory's entries are adjacent.

mod identity;
mod index;
mod pairing;
mod stored;

pub use identity::{Identity, Merge};
pub use pairing::Pairing;
pub use stored::Stored;

use crate::model::{Base, Hash, Node, Pause, RelPath, Side, Sketch};
use index::{IDS, INDEX};
use kfs_base::escape::shown;
use kfs_engines::error::{self, Context, Result, message};
use proto::message::FeedCursor;
use proto::{Epoch, Ino, NamespaceId};
use redb::{Database, ReadOnlyTable, ReadableDatabase, ReadableTable, Table, TableDefinition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

type Raw = &'static [u8];
const BASE: TableDefinition<Raw, Raw> = TableDefinition::new("base");
/// The [`Pause`] of each paused path, keyed like the base.
const PAUSES: TableDefinition<Raw, Raw> = TableDefinition::new("pauses");
const META: TableDefinition<(), Raw> = TableDefinition::new("meta");
const NOTES: TableDefinition<u8, Raw> = TableDefinition::new("notes");
const RULES: TableDefinition<Raw, Raw> = TableDefinition::new("rules");
const DAMAGED: &str = ".kfs/state is damaged; delete it, and sync merges both sides without deleting";
const CACHE_BYTES: usize = 16 << 20;

pub struct State {
    file: Option<PathBuf>,
    /// `None` after a failed write: redb has to be reopened then.
    database: Option<Database>,
    meta: Meta,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    pub root: Option<Ino>,
    /// A place in the feed after everything that the base records. A server that lacks it has lost changes.
    pub horizon: Option<(FeedCursor, Epoch)>,
    /// Files and symlinks in the base, without ignore files.
    pub files: u64,
    /// Deletions that were waiting for the user's decision.
    pub held_files: u64,
    pub identity: Option<Identity>,
    /// Set until a scan of the whole folder has been merged.
    pub merge: Option<Merge>,
    /// Counts the changes of the base. Earlier versions drop it.
    #[serde(default)]
    pub commits: u64,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Checkpoints {
    /// The last time at which no synced file was missing, as shown by a full scan.
    pub complete_nanos: i64,
    /// Only 0.1.3 uses it.
    uploaded_nanos: i64,
}

/// The keys of values that other components store.
#[derive(Clone, Copy)]
pub enum Note {
    Held = 0,
    Withheld = 1,
    Entrances = 2,
    ShareHorizons = 3,
    ShareLinks = 8,
    UnfinishedMoves = 9,
    HasLostRecords = 10,
    Checkpoints = 13,
    // 0.1 has stored a value under 14, so that key cannot be reused.
    WatchedMoves = 15,
    Secrets = 20,
    WithheldCauses = 21,
    ShareKeys = 31,
    Bookmark = 32,
    LocalRefills = 33,
    RemoteRefills = 34,
}

/// See [`Meta::horizon`]. Each share below the root has its own feed.
#[derive(Default)]
pub struct Horizons {
    pub top: Option<(FeedCursor, Epoch)>,
    pub shares: BTreeMap<NamespaceId, Option<(FeedCursor, Epoch)>>,
}

#[derive(Serialize, Deserialize)]
pub enum Update {
    Pause(RelPath, Option<Pause>),
    Set(RelPath, Box<Base>),
    /// This and `Move` include everything below the path.
    Remove(RelPath),
    Move {
        from: RelPath,
        to: RelPath,
    },
}

pub struct Snapshot {
    table: ReadOnlyTable<Raw, Raw>,
    index: ReadOnlyTable<Raw, ()>,
    ids: ReadOnlyTable<Raw, ()>,
    pauses: ReadOnlyTable<Raw, Raw>,
}

impl State {
    /// Without a file, the state is kept in memory.
    pub fn open(file: Option<PathBuf>) -> Result<State> {
        let mut state = State { file, database: None, meta: Meta::default() };
        state.write(|writer| writer.build_index())?;
        Ok(state)
    }

    pub fn meta(&self) -> Meta {
        self.meta
    }

    pub fn snapshot(&mut self) -> Result<Snapshot> {
        let read = self.read()?;
        Ok(Snapshot {
            table: read.open_table(BASE)?,
            index: read.open_table(INDEX)?,
            ids: read.open_table(IDS)?,
            pauses: read.open_table(PAUSES)?,
        })
    }

    pub fn load<T: DeserializeOwned + Default>(&mut self, note: Note) -> Result<T> {
        let row = self.read()?.open_table(NOTES)?.get_owned(note as u8)?;
        row.map_or_else(|| Ok(T::default()), |row| proto::msgpack::decode(row.value()).context(DAMAGED))
    }

    pub fn store(&mut self, note: Note, value: &impl Serialize) -> Result<()> {
        self.write(|writer| writer.store(note, value))
    }

    /// The rows of the remembered ignore rules.
    pub fn load_rules<T: DeserializeOwned>(&mut self) -> Result<Vec<T>> {
        let table = self.read()?.open_table(RULES)?;
        table.iter()?.map(|row| proto::msgpack::decode(row?.1.value()).context(DAMAGED)).collect()
    }

    /// `None` removes a row.
    pub fn store_rules(&mut self, rows: impl Iterator<Item = (impl Serialize, Option<impl Serialize>)>) -> Result<()> {
        self.write(|writer| {
            for (key, row) in rows {
                let key = rmp_serde::to_vec(&key)?;
                match row {
                    Some(row) => writer.rules.insert(&key[..], &rmp_serde::to_vec(&row)?[..])?,
                    None => writer.rules.remove(&key[..])?,
                };
            }
            Ok(())
        })
    }

    /// Drops the base, so that the next round merges both sides without deleting.
    pub fn reset(&mut self, root: Option<Ino>) -> Result<()> {
        self.write(|writer| {
            if writer.meta.root != root {
                writer.notes.remove(Note::ShareLinks as u8)?;
            }
            writer.meta =
                Meta { root, identity: writer.meta.identity, commits: writer.meta.commits + 1, ..Meta::default() };
            writer.notes.remove(Note::ShareHorizons as u8)?;
            writer.ids.retain(|_, _| false)?;
            writer.pauses.retain(|_, _| false)?;
            writer.index.retain(|_, _| false)?;
            Ok(writer.table.retain(|_, _| false)?)
        })
    }

    pub fn commit(&mut self, updates: &[Update], horizons: &Horizons) -> Result<()> {
        self.write(|writer| {
            writer.meta.horizon = horizons.top;
            writer.meta.commits += 1;
            if !horizons.shares.is_empty() {
                writer.store(Note::ShareHorizons, &horizons.shares)?;
            }
            updates.iter().try_for_each(|update| writer.apply(update))
        })
    }

    pub fn change_meta(&mut self, change: impl FnOnce(&mut Meta)) -> Result<()> {
        let mut meta = self.meta;
        change(&mut meta);
        if meta == self.meta {
            return Ok(());
        }
        self.write(|writer| {
            writer.meta = meta;
            Ok(())
        })
    }

    fn read(&mut self) -> Result<redb::ReadTransaction> {
        if self.database.is_none() {
            self.write(|_| Ok(()))?;
        }
        Ok(self.database.as_ref().expect("a write opens it").begin_read()?)
    }

    fn write(&mut self, change: impl FnOnce(&mut Writer) -> Result<()>) -> Result<()> {
        self.transact(change).map_err(|error| {
            let (file, remedy) = (
                shown(self.file.clone().unwrap_or_default()),
                "delete it, and sync merges both sides without deleting",
            );
            let text = format!("cannot update {file}: {error:#}");
            match error.kind() {
                error::Kind::Damaged => message!("{file} is damaged; {remedy}"),
                error::Kind::Local(_) => message!("{text}; free some disk space or check the disk"),
                _ => message!("{text}; if it is damaged, {remedy}"),
            }
        })
    }

    fn transact(&mut self, change: impl FnOnce(&mut Writer) -> Result<()>) -> Result<()> {
        let database = match (self.database.take(), &self.file) {
            (Some(database), _) => database,
            (None, Some(file)) => {
                Database::builder().set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true).create(file)?
            }
            (None, None) => Database::builder().create_with_backend(redb::backends::InMemoryBackend::new())?,
        };
        let transaction = database.begin_write()?;
        let meta = {
            let mut metas = transaction.open_table(META)?;
            let meta = metas.get(())?.map(|row| proto::msgpack::decode(row.value())).transpose()?.unwrap_or_default();
            let mut writer = Writer {
                table: transaction.open_table(BASE)?,
                index: transaction.open_table(INDEX)?,
                ids: transaction.open_table(IDS)?,
                pauses: transaction.open_table(PAUSES)?,
                notes: transaction.open_table(NOTES)?,
                rules: transaction.open_table(RULES)?,
                meta,
            };
            change(&mut writer)?;
            metas.insert((), &rmp_serde::to_vec_named(&writer.meta)?[..])?;
            writer.meta
        };
        transaction.commit()?;
        (self.database, self.meta) = (Some(database), meta);
        Ok(())
    }
}

impl Snapshot {
    pub fn get(&self, path: &RelPath) -> Result<Option<Box<Base>>> {
        self.table.get(&key(path)[..])?.map(|row| decode(row.value())).transpose()
    }

    /// See [`index::by_content`].
    pub fn find(&self, size: u64, fingerprint: Option<Hash>) -> Result<Vec<RelPath>> {
        index::by_content(&self.index, size, fingerprint)
    }

    /// Where the base has this node.
    pub fn paths_of(&self, side: Side, node: Node) -> Result<Vec<RelPath>> {
        let mut paths = Vec::new();
        for path in index::by_inode(&self.ids, side, node.id.ino)? {
            // No scan may reach a row whose directory has none.
            let is_reachable =
                path.parent().ancestry().all(|dir| matches!(self.table.get(&key(&dir)[..]), Ok(Some(_))));
            if is_reachable && self.get(&path)?.is_some_and(|base| base.nodes[side].key() == node.key()) {
                paths.push(path);
            }
        }
        Ok(paths)
    }

    pub fn pause(&self, path: &RelPath) -> Result<Option<Pause>> {
        self.pauses.get(&key(path)[..])?.map(|row| proto::msgpack::decode(row.value()).context(DAMAGED)).transpose()
    }

    pub fn paused_below(&self, dir: &RelPath, pause: Pause) -> Result<Vec<RelPath>> {
        let mut paths = Vec::new();
        for separator in [0, b'/'] {
            let [start, end] = bounds(dir, separator);
            for row in self.pauses.range(&start[..]..&end[..])? {
                let (key, value) = row?;
                if proto::msgpack::decode::<Pause>(value.value()).context(DAMAGED)? == pause {
                    paths.push(path_of(key.value()));
                }
            }
        }
        Ok(paths)
    }

    pub fn children(&self, dir: &RelPath) -> Result<Vec<(RelPath, Box<Base>)>> {
        let [start, end] = bounds(dir, 0);
        let rows = self.table.range(&start[..]..&end[..])?.map(|row| {
            let (key, value) = row?;
            Ok((path_of(key.value()), decode(value.value())?))
        });
        rows.collect()
    }

    /// How much of [`Meta::files`] is at or below a path.
    pub fn count_files(&self, path: &RelPath, base: &Base) -> Result<u64> {
        if !base.nodes.local.is_dir() {
            return Ok(is_counted(path, base).into());
        }
        self.children(path)?.iter().map(|(path, base)| self.count_files(path, base)).sum()
    }
}

struct Writer<'a> {
    table: Table<'a, Raw, Raw>,
    index: Table<'a, Raw, ()>,
    ids: Table<'a, Raw, ()>,
    pauses: Table<'a, Raw, Raw>,
    notes: Table<'a, u8, Raw>,
    rules: Table<'a, Raw, Raw>,
    meta: Meta,
}

impl Writer<'_> {
    fn store(&mut self, note: Note, value: &impl Serialize) -> Result<()> {
        self.notes.insert(note as u8, &rmp_serde::to_vec(value)?[..])?;
        Ok(())
    }

    /// Earlier versions do not keep every index up to date.
    fn build_index(&mut self) -> Result<()> {
        if self.meta.commits > 0 {
            return Ok(());
        }
        self.meta.commits = 1;
        self.ids.retain(|_, _| false)?;
        self.table.iter()?.try_for_each(|row| {
            let (key, value) = row?;
            let (path, base) = (path_of(key.value()), decode(value.value())?);
            index::update([&mut self.ids, &mut self.index], &path, None, Some(&base))
        })
    }

    fn apply(&mut self, update: &Update) -> Result<()> {
        match update {
            Update::Set(path, base) => {
                let was_dir = self.replace(path, Some(base))?.is_some_and(|old| old.nodes.local.is_dir());
                if was_dir && !base.nodes.local.is_dir() {
                    self.move_below(path, None)?;
                }
            }
            Update::Pause(path, Some(pause)) => {
                drop(self.pauses.insert(&key(path)[..], &rmp_serde::to_vec(pause)?[..])?)
            }
            Update::Pause(path, None) => drop(self.pauses.remove(&key(path)[..])?),
            Update::Remove(path) => self.move_tree(path, None)?,
            Update::Move { from, to } => {
                self.move_tree(to, None)?;
                self.move_tree(from, Some(to))?;
            }
        }
        Ok(())
    }

    /// Moves the rows at and below `from`. Without a target, removes them.
    fn move_tree(&mut self, from: &RelPath, to: Option<&RelPath>) -> Result<()> {
        self.move_below(from, to)?;
        self.move_row(from, to.cloned())
    }

    fn move_below(&mut self, from: &RelPath, to: Option<&RelPath>) -> Result<()> {
        for separator in [0, b'/'] {
            let [start, end] = bounds(from, separator);
            let paths = self.table.range(&start[..]..&end[..])?.map(|row| Ok(path_of(row?.0.value())));
            for path in paths.collect::<Result<Vec<RelPath>>>()? {
                self.move_row(&path, to.map(|to| path.moved(from, to)))?;
            }
        }
        Ok(())
    }

    fn move_row(&mut self, from: &RelPath, to: Option<RelPath>) -> Result<()> {
        let pause = self.pauses.remove(&key(from)[..])?.map(|row| row.value().to_vec());
        let Some((base, to)) = self.replace(from, None)?.zip(to) else { return Ok(()) };
        if let Some(pause) = pause {
            self.pauses.insert(&key(&to)[..], &pause[..])?;
        }
        self.replace(&to, Some(&base)).map(drop)
    }

    fn replace(&mut self, path: &RelPath, new: Option<&Base>) -> Result<Option<Box<Base>>> {
        let old = match new {
            Some(base) => self.table.insert(&key(path)[..], &encode(base)?[..])?,
            None => self.table.remove(&key(path)[..])?,
        };
        let old = old.map(|row| decode(row.value())).transpose()?;
        index::update([&mut self.ids, &mut self.index], path, old.as_deref(), new)?;
        let files = |base: Option<&Base>| u64::from(base.is_some_and(|base| is_counted(path, base)));
        self.meta.files = (self.meta.files + files(new)).saturating_sub(files(old.as_deref()));
        Ok(old)
    }
}

/// See [`Meta::files`].
pub fn is_counted(path: &RelPath, base: &Base) -> bool {
    !base.nodes.local.is_dir() && !path.is_ignore_file()
}

fn key(path: &RelPath) -> Vec<u8> {
    [path.parent().bytes(), path.name()].join(&0)
}

fn path_of(key: &[u8]) -> RelPath {
    key.split(|byte| *byte == 0).fold(RelPath::default(), |path, part| path.join(part))
}

/// The range of the keys that start with `dir` and `separator`: 0 for its entries, a slash for all deeper ones.
fn bounds(dir: &RelPath, separator: u8) -> [Vec<u8>; 2] {
    [separator, separator + 1].map(|byte| [dir.bytes(), &[byte]].concat())
}

fn encode(base: &Base) -> Result<Vec<u8>> {
    let mut row = [rmp_serde::to_vec(base)?, base.content.sketch.encode()].concat();
    if let Some(digest) = base.content.index_digest {
        row.extend(digest.into_iter().chain([0]));
    }
    Ok(row)
}

fn decode(mut row: &[u8]) -> Result<Box<Base>> {
    let mut base: Box<Base> = proto::msgpack::take(&mut row).context(DAMAGED)?;
    // A sketch has an even length, so the byte after a digest tells the two apart.
    if row.len() % 2 == 1
        && let Some((sketch, digest)) = row[..row.len() - 1].split_last_chunk()
    {
        base.content.index_digest = Some(Hash::new(*digest));
        row = sketch;
    }
    base.content.sketch = Sketch::decode(row);
    Ok(base)
}
