//! Decides what each file of a repository is to sync. `docs/spec/git.md` shows the same table.

use crate::model::RelPath;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It belongs to a process of one machine, and would only block git on another.
    Local,
    /// Git writes it again, or names it after its content, so either version will do.
    Rebuilt,
    /// A reflog. Two versions are merged.
    Log,
    /// Shared, and merged by the names of the refs.
    Ref,
    /// Two versions are a conflict.
    Shared,
}

impl Kind {
    /// `names` lead from a repository to the file. Unknown files are no part of git's work: a bare repository can have
    /// work trees inside it.
    fn of(names: &[&str]) -> Option<Kind> {
        Some(match names {
            ["worktrees", _, inner @ ..] => return Kind::of(inner),
            ["refs" | "logs" | "objects" | "reftable", .., name] if name.ends_with(".lock") => Kind::Local,
            [name] if name.strip_suffix(".lock").is_some_and(|file| Kind::of(&[file]).is_some()) => Kind::Local,
            ["objects", .., name] if name.starts_with("tmp_") || name.starts_with(".tmp-") => Kind::Local,
            ["gc.pid" | "gc.log" | "packed-refs.new"] => Kind::Local,
            ["objects", "info", "alternates"] => Kind::Shared,
            ["objects", ..] | ["refs", "remotes" | "prefetch", ..] | ["info", "refs"] => Kind::Rebuilt,
            ["logs", "refs", "remotes", ..] => Kind::Rebuilt,
            ["FETCH_HEAD" | "ORIG_HEAD" | "AUTO_MERGE" | "COMMIT_EDITMSG"] => Kind::Rebuilt,
            ["logs", "HEAD"] | ["logs", "refs", ..] => Kind::Log,
            ["refs", _, ..] | ["packed-refs"] => Kind::Ref,
            ["HEAD" | "index" | "config" | "shallow" | "gitdir"] | ["reftable", ..] => Kind::Shared,
            _ => return None,
        })
    }
}

/// The repository that has this file, and the file's kind.
pub fn classify(path: &RelPath, exists: impl Fn(&RelPath) -> bool) -> Option<(RelPath, Kind)> {
    let text = String::from_utf8_lossy(path.bytes());
    let names = Vec::from_iter(text.split('/'));
    (1..=names.len()).find_map(|count| {
        let kind = Kind::of(&names[names.len() - count..])?;
        let dir = path.ancestry().nth(count - 1)?.parent();
        (exists(&dir.join(b"HEAD")) && exists(&dir.join(b"objects"))).then_some((dir, kind))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_a_repository_have_a_kind() {
        let exists = |path: &RelPath| ["r", "r/modules/m"].map(RelPath::from).contains(&path.parent());
        for (path, expected) in [
            ("r/index.lock", Some(("r", Kind::Local))),
            ("r/worktrees/w/HEAD.lock", Some(("r", Kind::Local))),
            ("r/objects/pack/tmp_pack_1", Some(("r", Kind::Local))),
            ("r/refs/heads/tmp_1", Some(("r", Kind::Ref))),
            ("r/refs/heads/logs/HEAD", Some(("r", Kind::Ref))),
            ("r/logs/refs/heads/main", Some(("r", Kind::Log))),
            ("r/modules/m/FETCH_HEAD", Some(("r/modules/m", Kind::Rebuilt))),
            ("r/main/Cargo.lock", None),
            ("r/worktrees/w/Cargo.lock", None),
            ("other/index.lock", None),
        ] {
            assert_eq!(classify(&path.into(), exists), expected.map(|(dir, kind)| (dir.into(), kind)), "{path}");
        }
    }
}
