//! `kfs versions` and `kfs ls --deleted`.

use crate::list::{LsArgs, long_line, to_json};
use kfs_base::escape::printable;
use kfs_base::outln;
use kfs_engines::error::{Kind, Result};
use kfs_engines::history::author;
use kfs_engines::history::versions::{NamedVersion, not_in_history};
use kfs_engines::history::when::{local_time, version_id};
use kfs_engines::history::{before_sharing, original};
use kfs_engines::remote::is_transient;
use kfs_engines::remote::{Pattern, Tree};
use proto::message::{MarkId, Version, VersionAuthors};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub async fn print(home: &Tree, path: &OsStr, json: bool, shows_authors: bool) -> Result<()> {
    let tree = &home.enter(path).await?;
    let now = tree.session.mark_now().await?;
    let versions = original::all_versions(home, tree, path).await?;
    if versions.is_empty() {
        return Err(not_in_history(tree, path).await);
    }
    for (index, NamedVersion { path: name, version }) in versions.iter().enumerate() {
        let former_path = (name != path).then_some(name);
        let is_before_sharing = version.attr.ino.namespace() != tree.root.namespace();
        let is_current = !is_before_sharing && (version.first.at..=version.last.at).contains(&now.at);
        let id = original::qualify(version_id(&version.first), is_before_sharing);
        let has_others = has_unlisted_writers(version, &versions[..index]);
        if json {
            let mut object = version_json(path.as_bytes(), version, id);
            object["current"] = is_current.into();
            object["former_path"] = former_path.map(|name| name.to_string_lossy().into_owned()).into();
            object["before_sharing"] = is_before_sharing.into();
            object["author"] = author::to_json(version.authors.written_by.as_ref());
            object["other_authors"] = has_others.into();
            object["placed_by"] = author::to_json(version.authors.placed_by.as_ref());
            outln!("{object}")?;
        } else {
            let note = match former_path {
                _ if is_before_sharing => format!("  before sharing, as {}", printable(name.as_bytes())),
                Some(name) => format!("  as {}", printable(name.as_bytes())),
                None if is_current => "  current".to_owned(),
                None => String::new(),
            };
            let authors = if shows_authors { authors_column(&version.authors, has_others) } else { String::new() };
            outln!("{id:<8} {} {:>12}{authors}{note}", time(version), version.attr.size)?;
        }
    }
    Ok(())
}

pub async fn print_deleted(home: &Tree, path: &OsStr, args: &LsArgs) -> Result<()> {
    let tree = &home.enter(path).await?;
    let pattern = Path::new(path).file_name().and_then(|name| Pattern::parse(name.as_bytes()));
    let deleted = match (before_sharing::list_deleted(home, tree, path).await, pattern.zip(Path::new(path).parent())) {
        (Err(error), Some((pattern, dir))) if error.kind() == Kind::NoDirectory => {
            let all = before_sharing::list_deleted(home, tree, dir.as_os_str()).await?;
            all.into_iter().filter(|(name, _)| pattern.matches(name.as_bytes())).collect()
        }
        (deleted, _) if args.format.all || args.format.json => deleted?,
        (deleted, _) => deleted?.into_iter().filter(|(name, _)| !is_transient(name.as_bytes())).collect(),
    };
    let is_before_sharing = |version: &Version| version.attr.ino.namespace() != tree.root.namespace();
    if !args.format.json && deleted.iter().any(|(_, version)| is_before_sharing(version)) {
        kfs_base::errln!("kfs: members cannot see the names deleted before sharing, which have an @home id with -l");
    }
    for (name, version) in &deleted {
        let id = original::qualify(version_id(&version.first), is_before_sharing(version));
        let deleted_by = version.authors.deleted_by.as_ref();
        let by = if args.format.author { format!("{:<16} ", author::label(deleted_by)) } else { String::new() };
        if args.format.json {
            let mut object = version_json(name.as_bytes(), version, id);
            object["author"] = author::to_json(deleted_by);
            object["before_sharing"] = is_before_sharing(version).into();
            outln!("{object}")?;
        } else if args.format.long {
            outln!("{id:<8} {by}{}", long_line(name.as_bytes(), &version.attr, args.format))?;
        } else {
            outln!("{by}{}", printable(name.as_bytes()))?;
        }
    }
    Ok(())
}

/// Whether the version contains someone else's change that no earlier version shows.
fn has_unlisted_writers(version: &Version, earlier: &[NamedVersion]) -> bool {
    let previous = || earlier.iter().map(|named| &named.version.attr).rfind(|attr| attr.ino == version.attr.ino);
    version.authors.others_at.is_some_and(|at| previous().is_none_or(|attr| attr.version < at))
}

fn authors_column(authors: &VersionAuthors, has_others: bool) -> String {
    let others = if has_others { " and others" } else { "" };
    let placed = authors.placed_by.as_ref().map(|by| format!(", placed by {}", author::label(Some(by))));
    format!("  {}{others}{}", author::label(authors.written_by.as_ref()), placed.unwrap_or_default())
}

fn time(version: &Version) -> String {
    local_time(if version.first.id == MarkId::LEGACY { version.attr.mtime } else { version.first.time })
}

fn version_json(name: &[u8], version: &Version, id: String) -> serde_json::Value {
    let mut object = to_json(name, &version.attr);
    object["id"] = id.into();
    object["time"] = time(version).into();
    object
}
