//! Ignore rules, compared with `git check-ignore`.

use super::*;
use crate::simulation::shell;
use std::collections::BTreeSet;
use std::fs;

fn rules(dir: &str, text: impl AsRef<[u8]>, kind: RuleKind, syntax: Syntax) -> Rules {
    let patterns = Patterns::new(dir.into(), text.as_ref(), &OuterRules::default(), kind, syntax).unwrap();
    Rules { files: vec![patterns], ..Rules::new(syntax) }
}

/// Runs the script in a new directory. Returns its output, and the files that sync takes from the `folder` that it makes.
fn run_and_scan(script: &str, folder: &str) -> [BTreeSet<RelPath>; 2] {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().canonicalize().unwrap().join(folder);
    let output = shell(&root, dir.path(), script).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    let disk = Disk::new(&root);
    let mut walk = crate::local::Walk::new(&disk, [(RelPath::default(), Rules::new(Syntax::Git))]);
    let mut synced = BTreeSet::new();
    while let Some((dir, mut rules, entries)) = walk.next() {
        rules.enter(&disk, &dir).into_iter().for_each(|(_, file)| drop(file.unwrap()));
        for listed in entries.iter().filter(|it| !it.path.is_in_dot_git() && !rules.excludes(&it.path, it.is_dir)) {
            walk.enter(listed, rules.clone());
            synced.extend((!listed.is_dir && !listed.path.may_have_rules()).then(|| listed.path.clone()));
        }
    }
    [str::from_utf8(&output.stdout).unwrap().lines().map(RelPath::from).collect(), synced]
}

#[test]
fn ignore_files_may_have_a_bom_and_crlf() {
    let text = "\u{feff}*.o\r\n!keep.o\r\n/build/\r\n.env\r\n";
    for bytes in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        let rules = rules("d", &*kfs_base::text::decode(&bytes).unwrap(), RuleKind::Kfsignore, Syntax::Git);
        let excludes = |path: &str| rules.excludes(&path.into(), true);
        assert_eq!(["d/x/a.o", "d/build", "d/.env"].map(excludes), [true; 3]);
        assert_eq!(["d/keep.o", "d/x/build", "a.o"].map(excludes), [false; 3]);
    }
}

#[test]
fn a_kfs_rule_may_end_in_any_white_space() {
    for text in [".env\t", ".env\u{a0}", ".env \t "] {
        assert!(rules("", text, RuleKind::Kfsignore, Syntax::Git).excludes(&".env".into(), false), "{text:?}");
    }
}

#[test]
fn a_file_with_a_run_of_zeros_is_damaged() {
    for kind in [RuleKind::Kfsignore, RuleKind::Gitignore] {
        assert!(pattern::parse(b"ok\n\0\0\0\0", kind, Syntax::Git).unwrap_err().to_string().starts_with("line 2"));
    }
}

#[test]
fn only_kfs_rules_match_both_unicode_forms() {
    let forms = ["priv\u{e9}/cl\u{e9}", "prive\u{301}/cle\u{301}"];
    let excludes = |text: &str, path: &str, kind| rules("", text, kind, Syntax::Git).excludes(&path.into(), false);
    for (rule, path) in forms.into_iter().flat_map(|rule| forms.map(|path| (rule, path))) {
        assert!(excludes(rule, path, RuleKind::Kfsignore));
        assert!(!excludes(&format!("*/cl*\n!{rule}"), path, RuleKind::Kfsignore));
        assert_eq!(excludes(rule, path, RuleKind::Gitignore), rule == path);
    }
    assert!(excludes("cle*", forms[1], RuleKind::Kfsignore), "the name's own bytes still match");
}

#[test]
fn folders_of_earlier_versions_still_expand_braces() {
    for (syntax, expected) in [(Syntax::Git, [false, true, true]), (Syntax::GitAndBraces, [true; 3])] {
        let rules = rules("", "*.{key,p{em,12}}\n{id}\n{open", RuleKind::Kfsignore, syntax);
        assert_eq!(rules.excludes(&"a.p12".into(), false), expected[0]);
        assert_eq!(["a.key", "{id}", "{open"].map(|path| rules.excludes(&path.into(), false)), expected);
    }
    assert!(pattern::parse("{a,b}".repeat(40).as_bytes(), RuleKind::Kfsignore, Syntax::GitAndBraces).is_err());
}

/// Tries all patterns of one or two parts, and `KFS_TEST_SEEDS` longer ones.
#[test]
fn rules_match_as_in_git() {
    const PARTS: &str = r"a|b|.|/|*|**|?|{a,b}|{|[|]|[!a]|[a-c]|[b-a]|[]-]|[\]]|[[:digit:]]|[ä]|ä|!|#|\!|\\|\ | ";
    const PATHS: &str =
        "a|b|ab|a.|.a|a.b|a/a|a/b|a/a/b|ab/b|a/.a|b/a.|{a,b}|{|[|[a|]|-|1|ä|aä|!|!a|#|\\|a | a|a\nb|A|a\r";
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
    let mut texts = Vec::from_iter(texts.into_iter().map(String::into_bytes));
    let unusual: [&[u8]; 9] = [
        b"a\r\r\n",
        b"a\r",
        b"a\rb\n",
        b"a[\r]\n",
        b"# caf\xe9\na",
        b"\xef\xbb\xbfa\r\nb\r\n",
        b"b\n\xef\xbb\xbfa",
        b"\xff\xfe*\0.\0b\0\r\0\n\0",
        b"ab\na\0b\0\r\0\n\0",
    ];
    texts.extend(unusual.map(Vec::from));
    let (root, mut asked) = (tempfile::tempdir().unwrap(), String::new());
    for (dir, text) in texts.iter().enumerate() {
        fs::create_dir(root.path().join(dir.to_string())).unwrap();
        fs::write(root.path().join(format!("{dir}/.gitignore")), text).unwrap();
        asked.extend(PATHS.split('|').map(|path| format!("{dir}/{path}\0")));
    }
    fs::write(root.path().join("asked"), asked).unwrap();
    let script = "git init -q --template=; git check-ignore -z --stdin <asked";
    let output = shell(root.path(), root.path(), script).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let ignored = BTreeSet::from_iter(output.stdout.split(|byte| *byte == 0).map(RelPath::new));
    let differences = Vec::from_iter(texts.iter().enumerate().filter_map(|(dir, text)| {
        let rules = rules(&dir.to_string(), text, RuleKind::Gitignore, Syntax::Git);
        let excludes = |path: &RelPath| path.ancestry().any(|at| at.depth() > 0 && rules.excludes(&at, at != *path));
        let mut paths = PATHS.split('|').map(|path| RelPath::from(&*format!("{dir}/{path}")));
        let path = paths.find(|path| excludes(path) != ignored.contains(path))?;
        Some((text.escape_ascii().to_string(), ignored.contains(&path), path))
    }));
    assert!(differences.is_empty(), "{differences:?}");
}

const RANDOM_TREES: &str = r#"git() { command git -c user.name=a -c user.email=a@example.org -c protocol.file.allow=always "$@"; }
    patterns=(a b lib lib/ /a '*.o' '!x.o' '!a' 'lib/*' '!lib/b' '**/d/a' d/ '!d/' sub nested '*' '!*/')
    files=({,lib/,d/,lib/d/,d/d/}{a,b,x.o,y.o})
    rules() { mkdir -p "${1%/*}"; for n in 1 2 3; do echo "${patterns[RANDOM % ${#patterns[@]}]}"; done >"$1"; }
    fill() { mkdir -p "$1"/{lib,d}/d; for file in "${files[@]}"; do : >"$1/$file"; done; rules "$1/.gitignore"; rules "$1/lib/.gitignore"; }
    track() { git -C "$1" add -f "${files[RANDOM % 20]}" "${files[RANDOM % 20]}"; }
    create() { git init -q --template= "$1"; fill "$1"; track "$1"; git -C "$1" commit -qm one; }
    kept() { git ls-files; printf '%s\n' "${files[@]}" | git check-ignore --stdin -nv | grep -P '^(::|[^:]*:\d+:!)' | cut -f2; }
    rules ~/.config/git/ignore"#;

fn compare_with_git(script: &str, folder: &str) {
    for seed in 0_u32..std::env::var("KFS_TEST_GIT_SEEDS").map_or(12, |seeds| seeds.parse().unwrap()) {
        let [expected, synced] = run_and_scan(&format!("RANDOM={seed}; {RANDOM_TREES}\n{script}"), folder);
        assert_eq!(Vec::from_iter(synced.symmetric_difference(&expected)), [] as [&RelPath; 0], "seed {seed}");
    }
}

/// Each seed makes a repository with a nested one, a submodule and a further work tree, and tracks some ignored files.
#[test]
fn synced_files_are_those_that_git_tracks_or_does_not_ignore() {
    let script = r#"create origin; create folder/app; create folder/app/nested; cd folder; touch .kfsignore-git
        git -C app submodule -q add -f ../../origin d/sub; git -C app worktree add -q --detach ../review
        for tree in app/d/sub review; do fill $tree; track $tree; done
        for dir in .git .git/modules/d/sub nested/.git; do rules app/$dir/info/exclude; done
        for tree in app app/d/sub review app/nested; do (
            [ $tree != app/nested ] || ! git -C app check-ignore -q nested || exit 0
            cd $tree; kept | grep -vx d/sub | sed "s|^|$tree/|"
        ) done"#;
    compare_with_git(script, "folder");
}

#[test]
fn a_folder_obeys_the_repository_around_it() {
    let script = r#"patterns=(a /a lib/ '*.o' '!x.o' '!a' '**/d/a' {/,,up/,'*/'}folder/{a,lib,'*.o'} '!/folder/y.o' '!up/*/b')
        git init -q --template= outer; fill outer/up/folder; track outer/up/folder
        for file in .git/info/exclude .gitignore up/.gitignore; do rules outer/$file; done
        rules ~/.config/git/ignore; cd outer/up/folder; touch .kfsignore-git; kept"#;
    compare_with_git(script, "outer/up/folder");
}

#[test]
fn gits_configuration_names_the_global_rules() {
    const SETUP: &str = "git init -q --template= -b main folder; cd folder; touch .kfsignore-git default one two TWO
        mkdir -p ~/.config/git; echo default >~/.config/git/ignore; echo one >~/one; echo two >~/two
        git config --global core.excludesFile '~/one'; git config -f ~/more core.excludesFile '~/two'";
    for (change, expected) in [
        ("rm ~/.gitconfig", "TWO one two"),
        ("true", "TWO default two"),
        ("mv ~/.gitconfig ~/.config/git/config", "TWO default two"),
        ("git config core.excludesFile ''", "TWO default one two"),
        ("git config core.excludesFile ../folder.home/two", "TWO default one"),
        ("git config --global include.path more", "TWO default one"),
        ("git config --global includeIf.gitdir:folder/.path more", "TWO default one"),
        ("git config --global includeIf.gitdir:other/.path more", "TWO default two"),
        ("git config --global includeIf.onbranch:main.path more", "TWO default one"),
        ("git config include.path ~/more; git config core.ignoreCase true", "default one"),
    ] {
        let script = format!("{SETUP}; {change}; git ls-files -o --exclude-standard -x .kfsignore-git");
        let expected = BTreeSet::from_iter(expected.split(' ').map(RelPath::from));
        assert_eq!(run_and_scan(&script, "folder"), [expected.clone(), expected], "{change}");
    }
}

#[test]
fn a_rule_for_the_whole_folder_does_not_count() {
    for rule in ["*", "up/", "/up/folder", "up/folder/*", "up/**"] {
        let script = format!(
            "git init -q --template=; printf '%s\\n' .env '{rule}' >.gitignore; git init -q --template= up/folder/app
            cd up/folder; touch .kfsignore-git .env notes app/code; printf '%s\\n' notes app/code"
        );
        let [expected, synced] = run_and_scan(&script, "up/folder");
        assert_eq!(synced, expected, "{rule}");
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
