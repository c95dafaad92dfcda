//! Checks the source tree: layout, links and dependencies between modules.
//!
//! Only tracked files (`git ls-files`) are checked. Each test prints every violation.

mod selection;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("tests/tidy lies in the workspace").to_owned()
}

/// Every tracked file that exists, relative to the workspace root.
fn files() -> Vec<String> {
    let output = Command::new("git")
        .args(["-c", "safe.directory=*", "ls-files", "-z"])
        .current_dir(top())
        .output()
        .expect("git is installed");
    assert!(output.status.success(), "git ls-files failed: {}", String::from_utf8_lossy(&output.stderr));
    let list = String::from_utf8(output.stdout).expect("our file names are UTF-8");
    list.split('\0').filter(|path| !path.is_empty() && top().join(path).is_file()).map(str::to_owned).collect()
}

fn rust_files() -> Vec<String> {
    files().into_iter().filter(|path| path.ends_with(".rs")).collect()
}

/// Reads a tracked file. Returns `None` if it is not UTF-8.
fn text(path: &str) -> Option<String> {
    String::from_utf8(std::fs::read(top().join(path)).expect("the file is readable")).ok()
}

/// `path:line: text` of every line for which `bad` holds.
fn offenders(paths: &[String], bad: impl Fn(&str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for path in paths {
        for (i, line) in text(path).unwrap_or_default().lines().enumerate() {
            if bad(line) {
                found.push(format!("{path}:{}: {}", i + 1, line.trim()));
            }
        }
    }
    found
}

fn assert_none(what: &str, found: Vec<String>) {
    assert!(found.is_empty(), "{what}:\n{}", found.join("\n"));
}

/// Strips a line comment. A `//` inside a string literal also ends the line.
fn code(line: &str) -> &str {
    line.split("//").next().unwrap_or_default()
}

#[test]
fn the_top_level_holds_the_workspace_and_nothing_else() {
    const DIRECTORIES: [&str; 5] = ["mount", "packaging", "proto", "server", "tests"];
    const FILES: [&str; 3] = ["Cargo.lock", "Cargo.toml", "README.md"];
    let found = files()
        .into_iter()
        .filter(|path| match path.split_once('/') {
            _ if path.starts_with('.') => false,
            Some((directory, _)) => !DIRECTORIES.contains(&directory),
            None => !(FILES.contains(&path.as_str()) || path.starts_with("LICENSE")),
        })
        .collect();
    assert_none("does not belong at the top level", found);
}

#[test]
fn no_committed_file_names_a_path_of_one_machine() {
    // The patterns are concatenated so that this file does not match them.
    let mut paths = vec![["/ho", "me/"].concat(), ["/ro", "ot/"].concat()];
    paths.push(format!("{}/", top().display()));
    let found = offenders(&files(), |line| paths.iter().any(|path| line.contains(path.as_str())));
    assert_none("names a path that only one machine has", found);
}

#[test]
fn every_rust_file_starts_with_a_doc_comment() {
    let found = rust_files()
        .into_iter()
        .filter(|path| {
            let text = text(path).expect("Rust files are UTF-8");
            !text.starts_with("//!")
        })
        .collect();
    assert_none("does not start with `//!`", found);
}

#[test]
fn the_machine_has_no_clock_no_io_and_no_random_order() {
    const FORBIDDEN: [&str; 12] = [
        "#![allow",
        "HashMap",
        "HashSet",
        "Instant::now",
        "Mutex",
        "RandomState",
        "SystemTime",
        "std::env",
        "std::fs",
        "std::net",
        "std::process",
        "std::thread",
    ];
    let files: Vec<String> = rust_files().into_iter().filter(|path| path.starts_with("server/machine/")).collect();
    assert!(!files.is_empty(), "the machine has moved; this test must follow it");
    let found = offenders(&files, |line| FORBIDDEN.iter().any(|word| code(line).contains(word)));
    assert_none("is not a pure function of the log", found);
}

#[test]
fn nothing_is_unfinished_or_switched_off() {
    let words: Vec<String> = ["to|do!(", "unimple|mented!(", "#[ig|nore", "FIX|ME", "XX|X", "db|g!("]
        .map(|word| word.replace('|', ""))
        .into();
    // `.ci/run` runs the ignored tests that state a prerequisite.
    let is_off = |line: &str| words.iter().any(|word| line.contains(word.as_str())) && !line.contains("= \"needs ");
    let found = offenders(&rust_files(), is_off);
    assert_none("is unfinished or switched off", found);
}

/// The targets of the Markdown links in `text`.
fn links(text: &str) -> impl Iterator<Item = &str> {
    text.split("](").skip(1).filter_map(|rest| rest.split(')').next()).filter(|target| !target.contains("://"))
}

/// The anchors of a page's headings.
fn anchors(page: &str) -> Vec<String> {
    let headings = page.split("```").step_by(2).flat_map(str::lines).filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
        words.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
    };
    headings.map(anchor).collect()
}

#[test]
fn every_link_in_a_document_leads_to_a_file_and_its_heading() {
    let mut found = Vec::new();
    for path in files().into_iter().filter(|path| path.ends_with(".md")) {
        for target in links(&text(&path).unwrap_or_default()) {
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let file = if file.is_empty() { top().join(&path) } else { top().join(&path).with_file_name(file) };
            let has_anchor = |page: String| anchors(&page).iter().any(|known| known == anchor);
            if !(file.exists() && (anchor.is_empty() || std::fs::read_to_string(&file).is_ok_and(has_anchor))) {
                found.push(format!("{path}: {target}"));
            }
        }
    }
    assert_none("links to nothing", found);
}

#[test]
fn the_readme_lists_every_page_of_the_manual_and_the_guides_are_short() {
    let readme = text("README.md").expect("the page is UTF-8");
    let mut pages = files();
    pages.retain(|path| path.contains("/docs/") && !links(&readme).any(|target| target == path));
    assert_none("is missing from the README's table", pages);

    let guides = readme.lines().find(|line| line.starts_with("| Guides |")).expect("the README lists the guides");
    let is_long = |guide: &&str| text(guide).unwrap_or_default().split_whitespace().count() >= 600;
    assert_none(
        "has 600 words or more; move rules to spec/",
        links(guides).filter(is_long).map(str::to_owned).collect(),
    );
}

#[test]
fn the_pages_for_contributors_are_short() {
    let words = |page: &str| text(page).unwrap_or_default().split_whitespace().count();
    for (page, limit) in [(".github/DESIGN.md", 1500), (".github/CONTRIBUTING.md", 600)] {
        assert!(words(page) < limit, "{page} has {limit} words or more");
    }
}

#[test]
fn the_files_that_the_page_on_contributing_names_exist() {
    let page = text(".github/CONTRIBUTING.md").expect("the page is UTF-8");
    let is_path = |span: &&str| ["mount/", "proto/", "server/"].iter().any(|directory| span.starts_with(directory));
    let missing = page.split('`').filter(is_path).filter(|path| !top().join(path).exists());
    assert_none("has moved; update CONTRIBUTING.md", missing.map(str::to_owned).collect());
}

#[test]
fn the_readme_compares_with_the_rows_of_the_benchmarks() {
    let [readme, benchmarks] = ["README.md", "tests/BENCHMARKS.md"].map(|page| text(page).expect("the page is UTF-8"));
    let section = readme.split("\n## ").find(|section| section.starts_with("Comparison")).expect("the README compares");
    let rows = Vec::from_iter(section.lines().filter(|line| line.starts_with("| ")));
    assert!(!rows.is_empty(), "the comparison has no table");
    let stale = rows.into_iter().filter(|row| !benchmarks.lines().any(|line| line == *row));
    assert_none("is not a row of tests/BENCHMARKS.md", stale.map(str::to_owned).collect());
}

/// The modules of `mount/fs/src`, and the modules that each may use besides [`FS_BASE`]. Each uses only earlier ones.
const COMPONENTS: [(&str, &str); 26] = [
    ("error", ""),
    ("metrics", ""),
    ("disk_cache", ""),
    ("context", ""),
    ("handles", ""),
    ("kernel", ""),
    ("chunks", ""),
    ("locktable", ""),
    ("meta", "kernel chunks"),
    ("write", "kernel chunks locktable meta"),
    ("lookahead", "chunks meta"),
    ("locks", "kernel locktable meta write"),
    ("read", "chunks meta write lookahead"),
    ("stats", "kernel meta write"),
    ("saves", "meta write stats"),
    ("quota", "meta write locks read"),
    ("volume", "kernel chunks meta write lookahead locks read stats saves quota"),
    ("cached", "volume kernel meta stats"),
    ("attributes", "volume kernel meta write stats saves"),
    ("names", "volume kernel meta write lookahead stats saves quota cached"),
    ("files", "volume handles kernel chunks meta write lookahead locks read stats saves quota cached attributes names"),
    ("directories", "volume handles kernel meta write lookahead stats names"),
    ("usage", "volume kernel meta directories"),
    ("flusher", "volume kernel meta write stats"),
    // These two hold an `Fs`, so that it does not count as idle during their call.
    ("ttl", "Fs stats"),
    ("past", "Fs cached"),
];

/// Each of these may be used by all the modules after it in [`COMPONENTS`].
const FS_BASE: [&str; 4] = ["error", "metrics", "disk_cache", "context"];

/// A source file below some parent module.
struct Source {
    path: String,
    /// The child of the parent module that the file belongs to.
    module: String,
    /// The path of the parent module, such as `crate::`.
    parent: String,
    /// How many `super::` lead from the file to the parent module.
    depth: usize,
    /// The text without comments and unit tests.
    code: String,
}

impl Source {
    fn all_in(directory: &str) -> Vec<Source> {
        let parent = format!("crate::{}", directory.split_once("src/").unwrap_or_default().1.replace('/', "::"));
        let source = |path: String| {
            let parts: Vec<&str> = path.strip_prefix(directory)?.strip_suffix(".rs")?.split('/').collect();
            let text = text(&path)
                .filter(|_| parts != ["lib"] && !parts.contains(&"tests") && !path.contains("sync/src/simulation"))?;
            let lines: Vec<&str> = text.lines().take_while(|line| *line != "mod tests {").map(code).collect();
            let module = parts[0].to_owned();
            Some(Source { module, parent: parent.clone(), depth: parts.len(), code: lines.join("\n"), path })
        };
        let sources: Vec<Source> = rust_files().into_iter().filter_map(source).collect();
        assert!(!sources.is_empty(), "{directory} has moved; update this test");
        sources
    }

    /// The items of the parent module that the file names.
    fn imports(&self) -> BTreeSet<String> {
        let code = self.code.replace(&"super::".repeat(self.depth), &self.parent);
        code.split(&self.parent).skip(1).flat_map(first_segments).filter(|name| *name != self.module).collect()
    }
}

/// The first segment of the path that `text` starts with, or of each path in a `{...}` group.
fn first_segments(text: &str) -> Vec<String> {
    let first =
        |text: &str| text.trim_start().chars().take_while(|c| c.is_alphanumeric() || "_*".contains(*c)).collect();
    let (mut names, mut depth): (Vec<String>, i32) = (vec![first(text)], 0);
    for (at, c) in text.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        match (depth, c) {
            (0, _) => break,
            (1, '{' | ',') => names.push(first(&text[at + 1..])),
            _ => {}
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

#[test]
fn the_import_scanner_finds_absolute_relative_and_grouped_paths() {
    let code = "use crate::{a::{x, y}, b}; use super::super::c::Z; use super::sibling; crate::d::f(crate::own::G);";
    let imports = |parent: &str| {
        let source = Source {
            path: String::new(),
            module: "own".to_owned(),
            parent: parent.to_owned(),
            depth: 2,
            code: code.to_owned(),
        };
        Vec::from_iter(source.imports())
    };
    assert_eq!(imports("crate::"), ["a", "b", "c", "d"]);
    assert_eq!(imports("crate::d::"), ["c", "f"]);
}

#[test]
fn filesystem_components_use_only_their_listed_dependencies() {
    let position = |module: &str| COMPONENTS.iter().position(|(name, _)| *name == module);
    let mut found = Vec::new();
    for source in Source::all_in("mount/fs/src/") {
        let row = position(&source.module).unwrap_or_else(|| panic!("add {} to COMPONENTS", source.path));
        let listed = COMPONENTS[row].1.split_whitespace().chain(FS_BASE);
        let allowed = Vec::from_iter(listed.filter(|name| position(name) < Some(row)));
        let forbidden = source.imports().into_iter().filter(|name| !allowed.contains(&name.as_str()));
        found.extend(forbidden.map(|name| format!("{}: {name}", source.path)));
    }
    assert_none("uses a module that its component may not depend on", found);
}

#[test]
fn filesystem_components_export_no_mutex_guard() {
    let paths = Vec::from_iter(Source::all_in("mount/fs/src/").into_iter().map(|source| source.path));
    assert_none("exports a guard", offenders(&paths, |line| line.contains("pub fn") && line.contains("Guard<")));
}

/// The modules of `mount/engines`, and the modules that each may use.
const ENGINES: [(&str, &[&str]); 10] = [
    ("shares", &["history", "transfer", "job", "arguments", "remote", "report", "error"]),
    ("moves", &["history", "job", "arguments", "remote", "report", "error"]),
    ("concatenate", &["transfer", "remote", "report", "error"]),
    ("watch", &["history", "remote", "error"]),
    ("history", &["job", "arguments", "remote", "report", "error"]),
    ("transfer", &["job", "arguments", "remote", "report", "error"]),
    ("job", &["remote", "report", "error"]),
    ("arguments", &["remote", "error"]),
    ("remote", &["error"]),
    ("error", &["bail", "ensure", "message"]),
];

/// Checks the modules in `directory` that have a row in `table`.
fn assert_imports(directory: &str, table: &[(&str, &[&str])]) {
    let (sources, mut found) = (Source::all_in(directory), Vec::new());
    for (module, allowed) in table {
        assert!(sources.iter().any(|source| source.module == *module), "{module} has moved; update the table");
        for source in sources.iter().filter(|source| source.module == *module) {
            let forbidden = source.imports().into_iter().filter(|name| !allowed.contains(&name.as_str()));
            found.extend(forbidden.map(|name| format!("{}: {name}", source.path)));
        }
    }
    assert_none("uses a module that it may not depend on", found);
}

#[test]
fn engines_use_only_their_listed_dependencies() {
    assert_imports("mount/engines/src/", &ENGINES);
}

/// The modules of `mount/sync`. Each may use those before it.
const SYNC_LAYERS: [&str; 12] =
    ["model", "events", "local", "state", "remote", "plan", "privacy", "scan", "safety", "apply", "status", "syncer"];

#[test]
fn sync_uses_only_lower_layers() {
    assert_layers("mount/sync/src/", &SYNC_LAYERS);
}

#[test]
fn the_folders_of_the_server_form_layers() {
    let layers = "text storage error state config admin services backup run restore_points main cli";
    assert_layers("server/src/", &Vec::from_iter(layers.split(' ')));
}

#[test]
fn the_folders_of_the_kafka_adapter_form_layers() {
    let layers = "connection settings logins sockets view io admin metrics embedded contract_tests";
    assert_layers("proto/kafka/src/", &Vec::from_iter(layers.split(' ')));
}

#[test]
fn the_machine_builds_without_kafka_and_the_library_without_the_server_or_fuse() {
    for (package, forbidden) in
        [("kfs-machine", &["rdkafka"][..]), ("kfs-mount", &["kfs-server", "kfs-machine", "fuser"])]
    {
        let output = Command::new("cargo")
            .args([
                "tree",
                "--locked",
                "--no-default-features",
                "--edges=normal",
                "--prefix=none",
                "--package",
                package,
            ])
            .current_dir(top())
            .output()
            .expect("cargo is installed");
        assert!(output.status.success(), "cargo tree failed: {}", String::from_utf8_lossy(&output.stderr));
        let tree = String::from_utf8_lossy(&output.stdout);
        let names = tree.lines().filter_map(|line| line.split(' ').next());
        let found = names.filter(|name| forbidden.contains(name)).map(str::to_owned).collect();
        assert_none(&format!("is a dependency of {package}"), found);
    }
}

/// Checks that each module in `directory` uses only those before it.
fn assert_layers(directory: &str, layers: &[&str]) {
    let mut found = Vec::new();
    for source in Source::all_in(directory) {
        let Some(layer) = layers.iter().position(|name| *name == source.module) else {
            panic!("{} belongs to no layer; add it to the list", source.path);
        };
        // Only the top layer may use the crate's root, which re-exports from all layers.
        let is_allowed = |name: &str| layers[..layer].contains(&name) || layer + 1 == layers.len();
        let forbidden = source.imports().into_iter().filter(|name| !is_allowed(name) && name != "simulation");
        found.extend(forbidden.map(|name| format!("{}: {name}", source.path)));
    }
    assert_none("uses a higher layer", found);
}

#[test]
fn engines_print_nothing() {
    const FORBIDDEN: [&str; 6] = ["outln!", "errln!", "println!", "print!", "stdout()", "stderr()"];
    let directories = ["mount/engines/src/", "mount/routing/src/", "mount/sync/src/", "mount/cli/src/location/"];
    let mut sources: Vec<Source> = directories.into_iter().flat_map(Source::all_in).collect();
    sources.retain(|source| FORBIDDEN.iter().any(|word| source.code.contains(word)));
    assert_none("belongs in cli/; engines use a `Reporter`", sources.into_iter().map(|source| source.path).collect());
}

/// Rust and Python show these messages too. A whole `kfs` command helps their users, but a lone flag does not.
#[test]
fn engines_name_flags_only_in_whole_commands() {
    let mut paths = rust_files();
    paths.retain(|path| path.starts_with("mount/engines/src/") || path.starts_with("mount/library/src/"));
    let is_flag = |word: &str| {
        let name = word.strip_prefix("--").or(word.strip_prefix('-').filter(|letter| letter.len() == 1));
        name.is_some_and(|name| name.starts_with(|first: char| first.is_ascii_alphabetic()))
    };
    let names_flag = |line: &str| {
        let text = code(line).split_once('"').map_or("", |(_, text)| text);
        text.split("kfs").next().unwrap_or_default().split([' ', '`', '"']).any(is_flag)
    };
    assert_none("names a flag; give the error a `Hint`", offenders(&paths, names_flag));
}

/// The components of `mount/client/src`, and the components that each may use.
const CLIENT_COMPONENTS: [(&str, &[&str]); 15] = [
    ("leases", &[]),
    ("types", &["leases"]),
    ("core", &["types", "leases"]),
    ("auth", &["core", "types", "share_path"]),
    ("context", &["auth", "types"]),
    ("journal", &["auth", "core", "types"]),
    ("chunks", &["journal", "context", "auth", "core", "types"]),
    ("retention", &["chunks", "journal", "context", "core", "types"]),
    ("session", &["retention", "journal", "context", "auth", "core", "types", "leases", "metrics", "kafka"]),
    ("reservations", &["session", "context", "types"]),
    ("account", &["session", "context", "auth", "types", "leases", "share_path"]),
    ("content", &["session", "retention", "chunks", "context", "auth", "types"]),
    ("durability", &["session", "retention", "context", "types"]),
    ("health", &["session", "retention", "context", "core", "leases"]),
    ("recovery", &["content", "journal", "context", "auth", "types"]),
];

#[test]
fn client_components_use_only_their_listed_dependencies() {
    let all = CLIENT_COMPONENTS.map(|(name, _)| name);
    let mut table = CLIENT_COMPONENTS.to_vec();
    table.push(("connection", &all));
    assert_imports("mount/client/src/", &table);

    let mut sources = Source::all_in("mount/client/src/");
    sources.retain(|source| {
        !["conflicts", "keyring", "connect", "kafka", "lending", "metrics", "share_path"]
            .contains(&source.module.as_str())
            && table.iter().all(|(name, _)| *name != source.module)
    });
    assert_none("has no row in CLIENT_COMPONENTS", sources.into_iter().map(|source| source.path).collect());
}

#[test]
fn only_the_content_component_encrypts_chunks() {
    // A saved conflict may belong to a share in which the user has no session, and so no `Content`.
    const ALLOWED: [&str; 3] =
        ["mount/client/src/content.rs", "mount/client/src/auth/keys.rs", "mount/client/src/journal/conflict.rs"];
    let mut paths = rust_files();
    paths.retain(|path| path.starts_with("mount/") && !path.contains("/tests") && !ALLOWED.contains(&path.as_str()));
    let uses_keys = |line: &str| line.contains("seal_content(") || line.contains("open_content(");
    assert_none("must call `Client::content`", offenders(&paths, uses_keys));
}

/// The modules of `server/machine/src` that every component may use, and the modules that each uses itself.
const MACHINE_TYPES: [(&str, &[&str]); 6] =
    [("features", &[]), ("limits", &[]), ("kv", &[]), ("notice", &[]), ("command", &["features"]), ("effect", &["kv"])];

/// The components of `server/machine/src`, lowest first, and the components that each may use.
const MACHINE_COMPONENTS: [(&str, &[&str]); 14] = [
    ("rows", &[]),
    ("history", &["rows"]),
    ("tree", &["rows", "history"]),
    ("cluster", &["rows"]),
    ("sessions", &["rows", "history"]),
    ("transfers", &["rows", "history", "sessions"]),
    ("device_actions", &["rows"]),
    ("queue", &["rows", "history", "sessions"]),
    ("files", &["rows", "tree", "sessions"]),
    ("locks", &["rows", "tree", "sessions", "queue", "files"]),
    ("quota", &["rows", "history", "tree", "sessions", "queue", "files"]),
    ("clients", &["rows", "history", "tree", "cluster", "sessions", "queue", "files", "locks", "quota", "transfers"]),
    ("retention", &["rows", "history", "tree", "cluster", "sessions", "device_actions"]),
    (
        "accounts",
        &["rows", "history", "tree", "cluster", "sessions", "locks", "quota", "clients", "retention", "device_actions"],
    ),
];

#[test]
fn machine_components_use_only_their_listed_dependencies() {
    const SEE_ALL: [&str; 4] = ["apply", "check", "dump", "migrate"];
    let types = MACHINE_TYPES.map(|(name, _)| name);
    let components = MACHINE_COMPONENTS.map(|(name, uses)| (name, [uses, &types].concat()));
    let mut table = MACHINE_TYPES.to_vec();
    for (name, uses) in &components {
        assert!(uses.iter().all(|used| table.iter().any(|(lower, _)| lower == used)), "{name} uses a higher component");
        table.push((name, uses));
    }
    assert_imports("server/machine/src/", &table);

    let is_listed = |module: &str| SEE_ALL.contains(&module) || table.iter().any(|(name, _)| *name == module);
    let unlisted = Source::all_in("server/machine/src/").into_iter().filter(|source| !is_listed(&source.module));
    assert_none("has no row in MACHINE_COMPONENTS", unlisted.map(|source| source.path).collect());
}

#[test]
fn the_server_readme_shows_the_machine_components() {
    let readme = text("server/README.md").expect("the page is UTF-8");
    for (name, uses) in MACHINE_COMPONENTS {
        let uses = Vec::from_iter(uses.iter().map(|used| format!("`{used}`"))).join(", ");
        let (start, end) = (format!("| `{name}` |"), format!("| {uses} |"));
        assert!(
            readme.lines().any(|line| line.starts_with(&start) && line.ends_with(&end)),
            "no row {start} ... {end}"
        );
    }
}

#[test]
fn the_machine_compares_its_version_only_in_the_table_of_features() {
    let compares = |line: &str| {
        let line = code(line).replace("version()", "version");
        let operands = ["<", "<=", "==", "!=", ">=", ">"].map(|sign| line.split(&format!("version {sign} ")).nth(1));
        operands.into_iter().flatten().any(|rest| rest.starts_with(char::is_numeric) || rest.contains("_VERSION"))
    };
    assert!(compares("if txn.ctx.version >= 2 {") && !compares("if attr.version <= seen {"));
    let sources = Source::all_in("server/machine/src/").into_iter().filter(|source| source.module != "features");
    assert_none("needs a `Feature`", offenders(&Vec::from_iter(sources.map(|source| source.path)), compares));
}

/// Central types, their modules, and the number of files that may give each one methods.
const METHOD_FILE_LIMITS: &[(&str, &str, usize)] = &[
    ("Machine", "server/machine/src", 8),
    ("Transaction", "server/machine/src", 8),
    ("Clients", "server/machine/src", 8),
    ("Core", "mount/client/src", 8),
];

/// Whether `line` starts an `impl` block for the type `name`.
fn implements(line: &str, name: &str) -> bool {
    let target = line.rsplit(" for ").next().unwrap_or_default();
    line.starts_with("impl") && target.split(|c: char| !c.is_alphanumeric()).any(|word| word == name)
}

#[test]
fn central_types_have_methods_in_few_files() {
    for &(name, module, limit) in METHOD_FILE_LIMITS {
        let mut paths = rust_files();
        paths.retain(|path| path.starts_with(module) && !path.contains("/tests"));
        paths.retain(|path| text(path).unwrap_or_default().lines().any(|line| implements(line, name)));
        assert!(!paths.is_empty(), "`{name}` has moved; update the table");
        assert!(paths.len() <= limit, "`{name}` has methods in more than {limit} files:\n{}", paths.join("\n"));
    }
}

#[test]
fn the_modules_of_proto_have_no_dependency_cycle() {
    let mut graph: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for source in Source::all_in("proto/src/") {
        // The types at the crate's root are re-exports from `ids`.
        let module = |name: String| if name.starts_with(char::is_uppercase) { "ids".to_owned() } else { name };
        let imports = source.imports().into_iter().map(module);
        graph.entry(source.module).or_default().extend(imports);
    }
    while let Some(leaf) = graph.keys().find(|name| graph[*name].iter().all(|used| !graph.contains_key(used))).cloned()
    {
        graph.remove(&leaf);
    }
    let found = graph.iter().map(|(name, imports)| format!("{name} uses {imports:?}")).collect();
    assert_none("is part of a cycle, or depends on one", found);
}

/// A switch stays for as long as old logs are replayed. New behaviour belongs in a new request, record or field.
#[test]
fn a_new_feature_of_the_machine_has_at_most_one_switch() {
    const FEATURES: &str = "server/machine/src/features.rs";
    let source = text(FEATURES).expect("the features have moved; this test must follow them");
    // Released versions have features with more switches. `Turns` is their last.
    let (_, later) = source.split_once("\n    Turns,\n").expect("the features are listed in order");
    let variants = later.lines().take_while(|line| *line != "}").filter_map(|line| code(line).trim().strip_suffix(','));
    let is_rule = |path: &String| path.starts_with("server/machine/src/") && !path.contains("/tests/");
    let rules = Vec::from_iter(rust_files().into_iter().filter(|path| is_rule(path) && path != FEATURES));
    let switches = variants.map(|variant| offenders(&rules, |line| line.contains(&format!("Feature::{variant}"))));
    assert_none(
        "is one of several switches on a feature",
        switches.filter(|lines| lines.len() > 1).flatten().collect(),
    );
}
