//! The patterns of `--exclude` and `--include`. They mean what they do in rsync; `docs/spec/transfers.md` lists the
//! differences.
//!
//! A pattern is matched name by name against the path below a source. Its start may stand for the source instead, but
//! no wildcard matches a directory above the source.

use crate::error::{Error, Result, ensure};
use globset::{GlobBuilder, GlobSet};
use kfs_base::escape::shown;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use unicode_normalization::UnicodeNormalization;

#[derive(Clone)]
pub struct Pattern {
    text: String,
    /// Without a leading `/` or `./`, the first is [`Part::AnyNames`].
    parts: Vec<Part>,
    needs_dir: bool,
}

#[derive(Clone)]
enum Part {
    /// Any number of names, or none.
    AnyNames,
    /// One name, which equals the text or fits one of its readings as a glob.
    Name(Name, GlobSet),
}

/// A name and its composed form (NFC), because macOS decomposes the accents that a keyboard composes.
#[derive(Clone)]
pub(super) struct Name([OsString; 2]);

/// A source that a command names.
#[derive(Clone)]
pub struct Root {
    path: PathBuf,
    spelled: Vec<Name>,
    absolute: Vec<Name>,
    /// The command has no other source, and this is a directory. Patterns are then meant for its contents.
    is_only_dir: bool,
    /// As in rsync, the name of `dir` counts as the start of its paths, and that of `dir/` does not.
    has_name: bool,
}

impl Root {
    /// One of a command's `count` sources.
    pub fn local(path: &Path, is_dir: bool, count: usize) -> Root {
        Root { absolute: names_of(&std::path::absolute(path).unwrap_or_default()), ..Root::remote(path, is_dir, count) }
    }

    pub fn remote(path: &Path, is_dir: bool, count: usize) -> Root {
        let is_only_dir = is_dir && count == 1;
        let means_contents = [&b"/"[..], b"/."].iter().any(|end| path.as_os_str().as_bytes().ends_with(end));
        let has_name = !(is_only_dir && means_contents);
        Root { path: path.to_owned(), spelled: names_of(path), absolute: names_of(path), is_only_dir, has_name }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The names of `path` below this source.
    pub(super) fn below(&self, path: &Path) -> Vec<Name> {
        names_of(path.strip_prefix(&self.path).unwrap_or(path))
    }
}

impl std::str::FromStr for Pattern {
    type Err = Error;

    fn from_str(text: &str) -> Result<Pattern> {
        ensure!(
            !["~/", "$HOME/", "${HOME}/", "../"].iter().any(|start| text.starts_with(start)),
            "a pattern cannot start with ~, $HOME or ..; write the path below the source, or its absolute path"
        );
        // rsync's `dir/***` is the directory with its contents.
        let path = text.strip_suffix("***").filter(|dir| dir.len() > 1 && dir.ends_with('/')).unwrap_or(text);
        let mut names = Vec::from_iter(path.split('/').filter(|name| !["", "."].contains(name)));
        // `dir/**` does not match `dir` itself.
        if names.last() == Some(&"**") {
            names.insert(names.len() - 1, "*");
        }
        if !names.is_empty() && !text.starts_with('/') && !text.starts_with("./") {
            names.insert(0, "**");
        }
        let parts = names.into_iter().map(Part::parse).collect::<Result<_>>()?;
        Ok(Pattern { text: text.to_owned(), parts, needs_dir: path.ends_with('/') })
    }
}

impl Pattern {
    /// Whether it matches every path.
    pub fn is_wildcard(&self) -> bool {
        self.selects_all(&self.parts) && !self.is_empty()
    }

    /// Whether it is empty, as an unset variable makes it.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Refuses a pattern that would miss what most users mean, such as `dir/file` for the source `dir/`.
    pub(super) fn check(&self, root: &Root) -> Result<()> {
        ensure!(
            !self.has_wildcard_above(root),
            "the pattern {text} has a wildcard above the source {}; spell out the source, or write .{text} if the \
             pattern starts below it",
            shown(&root.path),
            text = shown(&self.text)
        );
        if let ([Part::AnyNames, Part::Name(first, _), rest @ ..], Some(name)) = (&self.parts[..], root.spelled.last())
        {
            let text = shown(&self.text);
            ensure!(
                root.has_name || !first.equals(name) || self.selects_all(rest),
                "the pattern {text} is ambiguous: if it starts with the source {}, omit the source's final slash; if \
                 it starts below, write **/{text}",
                shown(&root.path)
            );
        }
        Ok(())
    }

    /// Refuses a pattern that names a path in a mirror's target, which it would not protect.
    pub(super) fn check_target(&self, sources: &[Root], target: &Root) -> Result<()> {
        let names = if self.text.starts_with('/') { &target.absolute } else { &target.spelled };
        let start = usize::from(self.parts.first().is_some_and(Part::is_any_names));
        let is_spelled = |(part, name): (&Part, &Name)| matches!(part, Part::Name(text, _) if text.equals(name));
        let names_target = self.parts[start..].split_at_checked(names.len()).is_some_and(|(head, rest)| {
            !head.is_empty() && head.iter().zip(names).all(is_spelled) && !self.selects_all(rest)
        });
        let text = shown(&self.text);
        ensure!(
            !names_target
                || self.text.starts_with(['.', '*'])
                || sources.iter().any(|it| self.readings(it).count() > 1),
            "the pattern {text} starts with the target {}, but patterns select sources; omit that start, or put {} \
             before it if it lies below the source",
            shown(&target.path),
            if start == 0 { "." } else { "**/" }
        );
        Ok(())
    }

    /// Whether it is an absolute path that leads into the source only through a wildcard, as `/users/**/*.key` does.
    fn has_wildcard_above(&self, root: &Root) -> bool {
        let (Some(Part::Name(first, _)), [top, _, ..]) = (self.parts.first(), &root.absolute[..]) else { return false };
        let enters = |len: usize| fits(&self.parts[..len], &root.absolute) && !self.selects_all(&self.parts[len..]);
        let is_spelled = self.spelled_rest(root).is_some();
        self.text.starts_with('/') && first.equals(top) && !is_spelled && (2..self.parts.len()).any(enters)
    }

    pub(super) fn matches(&self, root: &Root, below: &[Name], is_dir: bool) -> bool {
        (is_dir || !self.needs_dir) && self.readings(root).any(|parts| fits(parts, below))
    }

    /// False if it matches nothing at, above or below the directory `below`.
    pub(super) fn may_reach(&self, root: &Root, below: &[Name]) -> bool {
        self.readings(root).any(|parts| {
            parts.iter().take_while(|part| !part.is_any_names()).zip(below).all(|(part, name)| part.matches(name))
        })
    }

    /// The parts that a path below `root` has to fit: all of them, or those after the source's name or path.
    fn readings<'p>(&'p self, root: &Root) -> impl Iterator<Item = &'p [Part]> {
        let start = self.parts.iter().take_while(|part| part.is_any_names()).count();
        let parts = &self.parts[start..];
        let name = root.spelled.last().filter(|_| root.has_name);
        let after_name = name.and_then(|name| parts.split_first().filter(|(first, _)| first.matches(name)));
        let rests = [after_name.map(|(_, rest)| rest), self.spelled_rest(root)];
        let rests = rests.map(|rest| rest.filter(|rest| !(root.is_only_dir && self.selects_all(rest))));
        (!self.is_empty()).then_some(&self.parts[..]).into_iter().chain(rests.into_iter().flatten())
    }

    /// The parts after the source's whole path, if the pattern starts with that.
    fn spelled_rest(&self, root: &Root) -> Option<&[Part]> {
        let start = self.parts.iter().take_while(|part| part.is_any_names()).count();
        let is_absolute = self.text.starts_with('/');
        let path = if is_absolute { &root.absolute } else { &root.spelled };
        // A single name without an anchor follows rsync's rule for the source's name.
        let is_full_path = start == 0 && !path.is_empty() || start == 1 && path.len() > 1;
        let (head, rest) = self.parts[start..].split_at_checked(path.len()).filter(|_| is_full_path)?;
        // `/users/*/.ssh` is meant for the source `/users/me`, and `src/*/.env` for `src/app`.
        let is_meant = is_absolute || root.path.is_relative() || !root.is_only_dir;
        let wildcard = Some(path.len()).filter(|len| *len > 1 && is_meant);
        let is_spelled = |(number, (part, name)): (usize, (&Part, &Name))| match part {
            Part::Name(text, _) => text.equals(name) || wildcard == Some(number) && part.matches(name),
            Part::AnyNames => false,
        };
        (1..).zip(head.iter().zip(path)).all(is_spelled).then_some(rest)
    }

    /// Whether these parts match a directory itself, or all its entries.
    fn selects_all(&self, parts: &[Part]) -> bool {
        match Vec::from_iter(parts.iter().filter(|part| !part.is_any_names()))[..] {
            [] => true,
            [Part::Name(Name([text, _]), _)] => text == "*" && !self.needs_dir,
            _ => false,
        }
    }
}

impl Part {
    fn parse(text: &str) -> Result<Part> {
        if text == "**" {
            return Ok(Part::AnyNames);
        }
        refuse_foreign_syntax(text)?;
        let mut globs = GlobSet::builder();
        if text.contains(['*', '?', '[', '{', '\\']) {
            // Braces are alternatives in rclone, and plain text in rsync.
            let mut readings = vec![text.to_owned(), text.nfc().collect()];
            readings.extend(readings.clone().iter().map(|glob| glob.replace('{', r"\{").replace('}', r"\}")));
            readings.dedup();
            let built =
                Vec::from_iter(readings.iter().map(|glob| GlobBuilder::new(glob).empty_alternates(true).build()));
            // A name such as `[2024-01] notes` is no glob, and matches only itself.
            let is_understood = built.iter().any(Result::is_ok) || !text.contains(['*', '?']);
            ensure!(is_understood, r"{} has an invalid [class]; write \[ for a bracket", shown(text));
            for glob in built.into_iter().flatten() {
                globs.add(glob);
            }
        }
        Ok(Part::Name(Name::of(text.as_ref()), globs.build()?))
    }

    fn is_any_names(&self) -> bool {
        matches!(self, Part::AnyNames)
    }

    fn matches(&self, name: &Name) -> bool {
        let Part::Name(text, globs) = self else { return true };
        text.equals(name) || !globs.is_empty() && name.0.iter().any(|form| globs.is_match(form))
    }
}

impl Name {
    fn of(name: &OsStr) -> Name {
        let composed = name.to_str().filter(|text| !text.is_ascii()).map(|text| String::from_iter(text.nfc()));
        Name([name.to_owned(), composed.map_or_else(|| name.to_owned(), OsString::from)])
    }

    fn equals(&self, other: &Name) -> bool {
        self.0[1] == other.0[1]
    }
}

/// globset accepts these forms of rsync and rclone, but would match less than they do.
fn refuse_foreign_syntax(name: &str) -> Result<()> {
    ensure!(!name.contains("**"), "** must stand between slashes, as in 'src/**/*.key'");
    ensure!(
        !name.contains("{{"),
        r"{{{{regexp}}}} is not supported; write {{a,b}} for alternatives, or \{{\{{ for braces"
    );
    ensure!(
        !name.contains("[:") || !name.contains(":]"),
        "named classes are not supported; write a range such as [0-9]"
    );
    let (mut chars, mut is_in_class, mut open_braces) = (name.chars(), false, 0_usize);
    while let Some(next) = chars.next() {
        match next {
            '\\' => ensure!(
                !is_in_class && chars.next().is_some_and(|escaped| !escaped.is_alphanumeric()),
                r"\ only escapes punctuation outside a class; write [0-9] for \d, or \\ for a backslash"
            ),
            '[' | ']' => is_in_class = next == '[',
            '{' if !is_in_class => open_braces += 1,
            '}' if !is_in_class => open_braces = open_braces.saturating_sub(1),
            _ => {}
        }
    }
    ensure!(open_braces == 0, r"braces must close before the next slash; give several patterns, or write \{{");
    Ok(())
}

/// Whether `parts` match all of `names`.
fn fits(parts: &[Part], names: &[Name]) -> bool {
    let is_same = |run: &[Part], names: &[Name]| {
        run.len() == names.len() && run.iter().zip(names).all(|(part, name)| part.matches(name))
    };
    let mut runs = parts.split(Part::is_any_names);
    let first = runs.next().unwrap_or_default();
    let Some(last) = runs.next_back() else { return is_same(first, names) };
    let Some(spare) = names.len().checked_sub(first.len() + last.len()) else { return false };
    let (head, rest) = names.split_at(first.len());
    let (middle, tail) = rest.split_at(spare);
    // The earliest place of each run leaves the most for the next.
    let place = |names: &[Name], run: &[Part]| names.windows(run.len()).position(|window| is_same(run, window));
    let mut inner = runs.filter(|run| !run.is_empty());
    is_same(first, head)
        && is_same(last, tail)
        && inner.try_fold(middle, |names, run| Some(&names[place(names, run)? + run.len()..])).is_some()
}

fn names_of(path: &Path) -> Vec<Name> {
    let names = path.components().filter(|part| !matches!(part, Component::RootDir | Component::CurDir));
    names.map(|name| Name::of(name.as_os_str())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(text: &str, source: &str, count: usize, below: &str) -> bool {
        let root = Root::remote(source.as_ref(), true, count);
        text.parse::<Pattern>().unwrap().matches(&root, &names_of(below.as_ref()), false)
    }

    #[test]
    fn a_pattern_starts_below_the_source_or_spells_it() {
        let own = ["a.tmp", "*.tmp", "lib/*", "/lib/a.tmp", "./lib/**", "lib/**/a.tmp", "{lib,x}/?.{tmp,}"];
        let spelled = ["app/lib/a.tmp", "/app/lib/*", "/srv/app/lib/a.tmp", "srv/app/lib/*", "/srv/*/lib/a.tmp"];
        for text in own.into_iter().chain(spelled) {
            assert!(matches(text, "/srv/app", 1, "lib/a.tmp"), "{text}");
        }
        for text in ["", "/", "tmp", "/a.tmp", "a.tmp/", "app/*.tmp", "**/srv/**", "srv/**/*.tmp", "/*/app/lib/*"] {
            assert!(!matches(text, "/srv/app", 1, "lib/a.tmp"), "{text}");
        }
    }

    #[test]
    fn only_one_of_several_sources_is_matched_whole() {
        for text in ["app/*", "**/app/**", "/srv/app/**", "*/*"] {
            assert!(!matches(text, "/srv/app", 1, "main.c") && matches(text, "/srv/app/", 2, "main.c"), "{text}");
        }
        assert!(matches("src/*/.env", "src/app", 1, ".env") && matches("src/*/.env", "src/app", 2, ".env"));
        assert!(!matches("app", "app", 1, "") && matches("app", "app", 2, "") && !matches("app/**", "app", 2, ""));
    }

    #[test]
    fn a_pattern_for_a_mirrors_target_is_refused() {
        let check = |text: &str, source: &str, target: &str| {
            let [source, target] = [source, target].map(|path| Root::remote(path.as_ref(), true, 1));
            text.parse::<Pattern>().unwrap().check_target(&[source], &target).is_ok()
        };
        assert!(!check("/srv/copy/keep", "/docs", "/srv/copy") && !check("copy/keep", "/docs", "copy"));
        for text in ["keep", "copy", "copy/*", "**/copy/keep", "./copy/keep", ""] {
            assert!(check(text, "/docs", "copy"), "{text}");
        }
        assert!(check("/docs/keep", "docs", "/docs") && check("a/b", "docs", "/"));
    }

    #[test]
    fn a_pattern_that_could_miss_in_silence_is_refused() {
        for text in
            ["*.{{pem|key}}", r"*.\d\d\d", r"[\w]", "[[:digit:]]*", "**.key", "{a/b,c}", "[z-a]*", "/***", "~/.ssh"]
        {
            assert!(text.parse::<Pattern>().is_err(), "{text}");
        }
        let check = |text: &str, source: &str| {
            text.parse::<Pattern>().unwrap().check(&Root::remote(source.as_ref(), true, 1)).is_ok()
        };
        assert!(!check("app/.env", "srv/app/") && check("app/.env", "srv/app"));
        assert!(!check("/users/**/*.key", "/users/me") && !check("/users/*/app/.env", "/users/me/app"));
        for text in ["/users/*/.ssh", "/users/me/**/*.key", "/users/**", "./users/**/*.key", "/users/other/x"] {
            assert!(check(text, "/users/me"), "{text}");
        }
        assert!(check("**/app/.env", "app/") && check("app/*", "app/") && !matches("**/app/.env", "app/", 1, ".env"));
    }
}
