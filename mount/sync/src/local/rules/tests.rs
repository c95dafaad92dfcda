//! Ignore rules, compared with `git check-ignore`.

use super::*;
use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

fn rules(dir: &str, text: &str, syntax: Syntax) -> Rules {
    Rules { files: vec![Patterns::new(dir.into(), text, RuleKind::Kfsignore, syntax).unwrap()], ..Rules::new(syntax) }
}

#[test]
fn ignore_files_may_have_a_bom_and_crlf() {
    let text = "\u{feff}*.o\r\n!keep.o\r\n/build/\r\n.env\r\n";
    for bytes in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        let rules = rules("d", &proto::text::decode(&bytes).unwrap(), Syntax::Git);
        let excludes = |path: &str| rules.excludes(&path.into(), true);
        assert_eq!(["d/x/a.o", "d/build", "d/.env"].map(excludes), [true; 3]);
        assert_eq!(["d/keep.o", "d/x/build", "a.o"].map(excludes), [false; 3]);
    }
    assert!(parse("ok\n[z-a]", Syntax::Git).unwrap_err().to_string().starts_with("line 2"));
}

#[test]
fn folders_of_earlier_versions_still_expand_braces() {
    for (syntax, expected) in [(Syntax::Git, [false, true, true]), (Syntax::GitAndBraces, [true; 3])] {
        let rules = rules("", "*.{key,pem}\n{id}\n{open", syntax);
        assert_eq!(["a.key", "{id}", "{open"].map(|path| rules.excludes(&path.into(), false)), expected);
    }
}

/// Tries all patterns of one or two parts, and `KFS_TEST_SEEDS` longer ones.
#[test]
fn rules_match_as_in_git() {
    const PARTS: &str = r"a|b|.|/|*|**|?|{a,b}|{|[|]|[!a]|[a-c]|[]-]|[\]]|[[:digit:]]|[ä]|ä|!|#|\!|\\|\ | ";
    const PATHS: &str = "a|b|ab|a.|.a|a.b|a/a|a/b|a/a/b|ab/b|a/.a|b/a.|{a,b}|{|[|[a|]|-|1|ä|aä|!|!a|#|\\|a | a|a\nb|A";
    let parts = Vec::from_iter(PARTS.split('|'));
    let mut texts =
        Vec::from_iter(parts.iter().flat_map(|one| parts.iter().chain([&""]).map(move |two| format!("{one}{two}"))));
    for seed in 0_u32..std::env::var("KFS_TEST_SEEDS").map_or(300, |seeds| seeds.parse().unwrap()) {
        let random = crate::model::hash(&seed.to_le_bytes());
        // Most patterns use only the first few parts, which match more often.
        let choices = if seed % 4 == 0 { parts.len() } else { 7 };
        let line =
            String::from_iter(random[..3 + seed as usize % 3].iter().map(|byte| parts[usize::from(*byte) % choices]));
        texts.push(if seed % 5 == 0 { format!("*b\n!{line}") } else { line });
    }
    // Contrary to its manual, git can let the stars in `a**/b` match slashes.
    let follows_name = |before: &str| !before.is_empty() && !before.ends_with('/');
    texts.retain(|text| !text.contains('/') || !text.split_once("**").is_some_and(|(before, _)| follows_name(before)));
    let (root, mut asked) = (tempfile::tempdir().unwrap(), String::new());
    for (dir, text) in texts.iter().enumerate() {
        fs::create_dir(root.path().join(dir.to_string())).unwrap();
        fs::write(root.path().join(format!("{dir}/.gitignore")), text).unwrap();
        asked.extend(PATHS.split('|').map(|path| format!("{dir}/{path}\0")));
    }
    fs::write(root.path().join("asked"), asked).unwrap();
    let script = "git init -q --template=; git -c core.excludesFile= check-ignore -z --stdin <asked";
    let output = Command::new("sh").args(["-ec", script]).current_dir(&root).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let ignored = BTreeSet::from_iter(output.stdout.split(|byte| *byte == 0).map(RelPath::new));
    let differences = Vec::from_iter(texts.iter().enumerate().filter_map(|(dir, text)| {
        let rules = rules(&dir.to_string(), text, Syntax::Git);
        let excludes = |path: &RelPath| path.ancestry().any(|at| at.depth() > 0 && rules.excludes(&at, at != *path));
        let mut paths = PATHS.split('|').map(|path| RelPath::from(&*format!("{dir}/{path}")));
        paths.find(|path| excludes(path) != ignored.contains(path)).map(|path| (text, ignored.contains(&path), path))
    }));
    assert!(differences.is_empty(), "{differences:?}");
}

/// Each seed makes a repository with a nested one, a submodule and a further work tree, and tracks some ignored files.
#[test]
fn synced_files_are_those_that_git_tracks_or_does_not_ignore() {
    const SCRIPT: &str = r#"git() { command git -c user.name=a -c user.email=a@example.org -c core.excludesFile= \
            -c protocol.file.allow=always "$@"; }
        patterns=(a b lib lib/ /a '*.o' '!x.o' '!a' 'lib/*' '!lib/b' '**/d/a' d/ '!d/' sub nested '*' '!*/')
        files=({,lib/,d/,lib/d/,d/d/}{a,b,x.o,y.o})
        rules() { for n in 1 2 3; do echo "${patterns[RANDOM % ${#patterns[@]}]}"; done >"$1"; }
        fill() { mkdir -p "$1"/{lib,d}/d; for file in "${files[@]}"; do : >"$1/$file"; done; rules "$1/.gitignore"; rules "$1/lib/.gitignore"; }
        track() { git -C "$1" add -f "${files[RANDOM % 20]}" "${files[RANDOM % 20]}"; }
        create() { git init -q --template= "$1"; fill "$1"; track "$1"; git -C "$1" commit -qm one; }
        exclude() { mkdir -p "$1/info"; rules "$1/info/exclude"; }
        create origin; create folder/app; create folder/app/nested; cd folder; touch .kfsignore-git
        git -C app submodule -q add -f ../../origin d/sub; git -C app worktree add -q --detach ../review
        for tree in app/d/sub review; do fill $tree; track $tree; done
        exclude app/.git; exclude app/.git/modules/d/sub; exclude app/nested/.git
        for tree in app app/d/sub review app/nested; do (
            [ $tree != app/nested ] || ! git -C app check-ignore -q nested || exit 0
            cd $tree; { git ls-files; printf '%s\n' "${files[@]}" | git check-ignore --stdin -nv | grep -P '^(::|.*:!)' | cut -f2; } |
                grep -vx d/sub | sed "s|^|$tree/|"
        ) done"#;
    for seed in 0_u32..std::env::var("KFS_TEST_GIT_SEEDS").map_or(12, |seeds| seeds.parse().unwrap()) {
        let dir = tempfile::tempdir().unwrap();
        let script = format!("RANDOM={seed}; {SCRIPT}");
        let output = Command::new("bash").args(["-ec", &script]).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "seed {seed}: {output:?}");
        let expected = BTreeSet::from_iter(str::from_utf8(&output.stdout).unwrap().lines().map(RelPath::from));
        let disk = Disk::new(&dir.path().join("folder").canonicalize().unwrap());
        let mut walk = crate::local::Walk::new(&disk, [(RelPath::default(), Rules::new(Syntax::Git))]);
        let mut synced = BTreeSet::new();
        while let Some((dir, mut rules, entries)) = walk.next() {
            assert!(rules.enter(&disk, &dir).iter().all(|(_, file)| file.is_ok()));
            for listed in entries.iter().filter(|it| !it.path.is_in_dot_git() && !rules.excludes(&it.path, it.is_dir)) {
                walk.enter(listed, rules.clone());
                synced.extend((!listed.is_dir && !listed.path.may_have_rules()).then(|| listed.path.clone()));
            }
        }
        assert_eq!(Vec::from_iter(synced.symmetric_difference(&expected)), [] as [&RelPath; 0], "seed {seed}");
    }
}

#[test]
fn a_merged_exception_uncovers_nothing_that_the_other_side_ignores() {
    let dir = tempfile::tempdir().unwrap();
    let [local, remote] = ["local", "remote"].map(|name| dir.path().join(name));
    fs::write(&local, "*.tmp\n!prod.env").unwrap();
    fs::write(&remote, "*.env").unwrap();
    merge(&local, &remote).unwrap();
    assert_eq!(fs::read_to_string(remote).unwrap(), "!prod.env\n*.env\n*.tmp\n");
}
