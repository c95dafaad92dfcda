//! `kfs put --move`: uploads a file, waits until a server has it on disk, and deletes it.
//!
//! Each file is deleted as soon as it is safe, so a killed run has made progress. Runs need no lock: a copy is published
//! only over the target that was there before the source's last check, so an older file never replaces a newer one.

use super::blocks::Blocks;
use super::durability::Durability;
use super::exports::Exports;
use super::order::Order;
use super::source::{self, Source};
use super::{changed, expected, key_of};
use crate::error::{self, Context, Error, Hint, Result, bail, ensure, message};
use crate::job::plan::Action;
use crate::job::{self, Change, Copied, Effect, Job, Node, Step};
use crate::remote::Tree;
use crate::transfer::download::Download;
use crate::transfer::run::Transfer;
use crate::transfer::upload::{LocalSource, Overwrite, Target};
use crate::transfer::{STANDARD, age_of, dir_of, with_path};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::chunk::ChunkName;
use proto::message::Refusal;
use proto::{Ino, NamespaceId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{ErrorKind, Seek};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::OnceCell;

pub struct Mover {
    min_age: Duration,
    /// Empty if the user allows them.
    exports: Exports,
    /// The source of each target.
    claims: RefCell<BTreeMap<PathBuf, PathBuf>>,
    young: Cell<usize>,
    order: RefCell<Order>,
    /// The directories to delete at the end, if they are empty then. `None` if directories stay.
    dirs: Option<RefCell<BTreeSet<PathBuf>>>,
    durability: RefCell<BTreeMap<NamespaceId, Rc<OnceCell<Durability>>>>,
}

impl Mover {
    pub(crate) fn new(sources: &[OsString], min_age: Duration, transfer: &Transfer<'_>) -> Result<Mover> {
        ensure!(
            sources.iter().all(|source| source != STANDARD),
            message!("standard input cannot be deleted").with_hint(Hint::UploadWithoutMoving)
        );
        let (dirs, files): (Vec<&Path>, Vec<&Path>) = sources.iter().map(Path::new).partition(|path| path.is_dir());
        let exports = if transfer.options.allow_nfs_export { Exports::default() } else { Exports::read()? };
        for dir in dirs {
            source::check_directory(dir).and_then(|()| exports.check(dir)).with_context(|| unmovable(dir))?;
        }
        for dir in BTreeSet::from_iter(files.into_iter().map(dir_of).filter(|_| !transfer.options.dry_run)) {
            source::recover(dir, transfer.job.reporter);
        }
        Ok(Mover {
            min_age,
            exports,
            claims: RefCell::default(),
            young: Cell::new(0),
            order: RefCell::default(),
            dirs: transfer.options.delete_empty_dirs.then(RefCell::default),
            durability: RefCell::default(),
        })
    }

    /// Whether to move this entry to `target`.
    pub(crate) fn accepts(
        &self,
        job::Source { node, path, is_named, .. }: &job::Source,
        target: &Path,
    ) -> Result<bool> {
        let Node::Local(meta) = node else { return Ok(false) };
        if meta.is_dir() {
            if let Some(dirs) = &self.dirs
                && !is_named
                && age_of(meta) >= self.min_age
            {
                dirs.borrow_mut().insert(path.clone());
            }
            // Emptied directories stay in an outbox, and must not come back once a consumer has removed them.
            return Ok(*is_named || !source::has_only_directories(path));
        }
        if age_of(meta) < self.min_age {
            self.young.update(|count| count + 1);
            return Ok(false);
        }
        self.exports.check(dir_of(path)).with_context(|| unmovable(path))?;
        let mut claims = self.claims.borrow_mut();
        let first = claims.entry(target.to_owned()).or_insert_with(|| path.clone());
        ensure!(first == path, "{}: {} has the same target; rename one of them", unmovable(path), shown(&*first));
        Ok(true)
    }

    /// An entry of a source could not be listed, and so does not reach `target`.
    pub(crate) fn note_unlisted(&self, target: PathBuf) {
        self.order.borrow_mut().note_unlisted(target);
    }

    pub(crate) fn begin(&self, steps: &[Step]) {
        self.order.borrow_mut().plan(steps);
    }

    pub(crate) fn round(&self, step: &Step) -> usize {
        self.order.borrow().round(&step.path)
    }

    /// A dry run also names the sources that would go.
    pub(crate) fn finish(&self, job: &Job<'_>, steps: &[Step]) {
        if let Some(on_change) = job.settings.on_change.filter(|_| job.settings.dry_run) {
            for step in
                steps.iter().filter(|step| !step.has_dir_source() && (step.writes() || step.action == Action::Equal))
            {
                on_change(Change { effect: Effect::Delete, path: &step.input().path, is_dir: false });
            }
        }
        if let Some(dirs) = &self.dirs
            && !job.settings.dry_run
        {
            for dir in dirs.borrow().iter().rev() {
                if let Err(error) = fs::remove_dir(dir)
                    && !matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::NotFound)
                {
                    job.failures.add(Error::from(error).context(format!("cannot delete {}", shown(dir))));
                }
            }
        }
        if let count @ 1.. = self.young.get() {
            job.reporter
                .notice(format!("kept {count} file{} younger than the minimum age", if count == 1 { "" } else { "s" }));
        }
    }

    pub(crate) fn explain(error: Error) -> Error {
        match (error.kind(), error.path()) {
            (error::Kind::Refused(Refusal::Exists), Some(path)) => {
                message!("{path} exists and differs, and may be an earlier part of its source; rename one to keep both")
            }
            _ => error,
        }
    }

    pub(crate) async fn move_file(&self, put: &Transfer<'_>, step: &Step, progress: &ProgressBar) -> Result<Copied> {
        let source = &step.input().path;
        if let Some(blocker) = self.order.borrow().blocker(&step.path) {
            let reason = format!("the newest file goes last, and {} has not arrived", shown(blocker));
            bail!(message!("{}: {reason}", unmovable(source)).with_hint(Hint::ExcludePath));
        }
        let result = self.upload_and_delete(put, step, progress).await;
        // An overlapping run may have delivered the file.
        let is_gone = source.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        if is_gone || matches!(result, Ok(Copied::Bytes(_))) {
            self.order.borrow_mut().note_arrived(&step.path);
        }
        let Err(error) = result else { return result };
        let error = with_path(step.path.as_os_str(), error);
        let reason = match error.kind() {
            _ if error.kind().is_connection_failure() => return Err(error),
            _ if is_gone => message!("another program has moved or deleted it"),
            error::Kind::Refused(Refusal::Exists | Refusal::Conflict) => changed(&step.path),
            _ => error,
        };
        Err(reason.context(unmovable(source)))
    }

    async fn upload_and_delete(&self, put: &Transfer<'_>, step: &Step, progress: &ProgressBar) -> Result<Copied> {
        let (job::Source { node: Node::Local(meta), path: local, .. }, Some(facts)) = (step.input(), step.source)
        else {
            unreachable!("a moved file is local")
        };
        let (uploader, target) = put.target(step, &facts)?;
        let (tree, path, size) = (step.parent().slot(&step.path)?.0, step.path.as_os_str(), meta.len());
        let durability = Rc::clone(self.durability.borrow_mut().entry(target.dir.namespace()).or_default());
        let durability = durability.get_or_try_init(|| Durability::new(uploader.client.clone())).await?;
        // A consumer may have removed the target since it was listed.
        let old = if step.replaced().is_some() { step.parent().find(&step.path).await? } else { None };
        let old = old.as_ref();
        if old.is_some() && expected(old) != expected(step.ends.target.as_ref()) {
            return Ok(Copied::Outdated(changed(&step.path).context(unmovable(local))));
        }
        let allowance = put.flow.admit(size).await;
        let source = Source::open(local, meta).await?;
        let chunks = if let Some(old) = old.and_then(Node::entry).filter(|_| step.action == Action::Equal) {
            // The plan's comparison was made before the source was checked.
            let download = Download { tree, path, ino: old.attr.ino, allowance: &allowance, progress };
            ensure!(download.equals(&old.attr, &source.file).await?, "it has changed during the command");
            (&source.file).rewind()?;
            Node::from(old.clone())
                .place()
                .set(&step.path, step.attribute_guards()?, put.job.attributes(step), put.job.reporter)
                .await?;
            chunks_of(tree, path, old.attr.ino).await?
        } else {
            let overwrite = if old.is_some() { Overwrite::Only(expected(old)) } else { Overwrite::Never };
            let (target, mut blocks) = (Target { overwrite, ..target }, Blocks::new(&source.file, meta));
            let (file, next) = (Some(LocalSource { file: &source.file, originals: &[] }), async || Ok(blocks.read()?));
            let uploaded = uploader.send(&target, key_of(&target, size), file, next, &allowance, progress).await?;
            // List the chunks first, because a consumer may remove the file as soon as it has its name.
            let is_inline = old.is_none() && size <= uploader.client.content().inline_bytes() as u64;
            let chunks = match uploaded.ino().filter(|_| !is_inline) {
                Some(ino) => chunks_of(tree, path, ino).await?,
                None => Vec::new(),
            };
            source.check(blocks.digest())?;
            uploader.publish(uploaded, &target).await?;
            if old.is_some() {
                put.job.reporter.advise(format!("replaced {}", shown(path)), &[Hint::KeepExistingFiles]);
            }
            chunks
        };
        drop(allowance);
        durability.wait(chunks).await?;
        source.delete(put.job.reporter).await?;
        Ok(Copied::Bytes(size))
    }
}

fn unmovable(source: &Path) -> String {
    format!("cannot move {}", shown(source))
}

async fn chunks_of(tree: &Tree, path: &OsStr, ino: Ino) -> Result<Vec<ChunkName>> {
    let mut chunks = Vec::new();
    tree.each_extent(path, ino, 0..u64::MAX, |extent| chunks.push(extent.chunk)).await?;
    Ok(chunks)
}
