//! Causes each kind of error through the commands, Rust and Python.

use crate::executable;
use harness::Cluster;
use mount::{Access, ErrorKind, Kfs};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

const TWO_MIB: usize = 2 << 20;

#[derive(Clone, Copy, Debug)]
enum Call {
    Read(&'static str),
    ReadPast(&'static str),
    Write(&'static str),
    CreateNew(&'static str),
    Rename(&'static str, &'static str),
    RemoveTree(&'static str),
}

/// The call, Rust's kind, the command's JSON kind and exit code, and Python's exception and `errno`.
type Row = (Call, ErrorKind, &'static str, i32, &'static str);

const REFUSALS: [Row; 10] = [
    (Call::Read("/absent"), ErrorKind::NotFound, "not_found", 3, "FileNotFoundError ENOENT"),
    (Call::CreateNew("/dir/file"), ErrorKind::AlreadyExists, "other", 1, "FileExistsError EEXIST"),
    (Call::Write("/dir/file/below"), ErrorKind::NotADirectory, "other", 1, "NotADirectoryError ENOTDIR"),
    (Call::Read("/dir"), ErrorKind::IsADirectory, "other", 1, "IsADirectoryError EISDIR"),
    (Call::Rename("/dir", "/dir/sub/inner"), ErrorKind::InvalidInput, "other", 1, "OSError EINVAL"),
    (
        Call::Write("/Shared/bob/docs/new"),
        ErrorKind::PermissionDenied,
        "permission_denied",
        6,
        "PermissionError EACCES",
    ),
    (Call::Rename("/team", "/Shared/bob/open/team"), ErrorKind::CrossesShares, "other", 1, "OSError EXDEV"),
    (Call::RemoveTree("/team"), ErrorKind::HasMembers, "other", 1, "OSError EBUSY"),
    (Call::Write("/large"), ErrorKind::QuotaExceeded, "quota_exceeded", 7, "OSError EDQUOT"),
    (Call::ReadPast("/dir/file"), ErrorKind::Expired, "other", 1, "ExpiredError ENODATA"),
];
const READ: Call = Call::Read("/dir/file");

#[test]
fn each_kind_of_error_has_its_code_and_exception_in_each_interface() {
    let mut cluster = Cluster::start(&executable()).unwrap();
    for user in ["ann", "bob"] {
        cluster.user_add(user).unwrap();
    }
    let prepare = r#"
        as() { KFS_USER=$1 KFS_PASSWORD_FILE=${KFS_CONFIG%/*}/$1.password kfs "${@:2}"; }
        as ann mkdir -p /dir/sub /team; echo text | as ann put - /dir/file; as ann share /team bob
        as bob mkdir /docs /open; as bob share /docs ann; as bob share /open ann --rw"#;
    cluster.shell(prepare).finish().unwrap();
    cluster.server_command(&["user", "quota", "ann", "--bytes", "1M"]).finish().unwrap();
    std::fs::write(cluster.dir().join("large"), vec![1; TWO_MIB]).unwrap();

    let (password, patient) = (cluster.password_file("ann"), harness::cluster::COMMAND_BOUND);
    for row in REFUSALS {
        check(&cluster, &password, patient, row);
    }
    let history = r#"
        export KFS_USER=ann KFS_PASSWORD_FILE=${KFS_CONFIG%/*}/ann.password KFS_DETAILED_EXIT_CODES=1
        exits() { local code=0; kfs "${@:2}" || code=$?; test "$code" = "$1"; }
        set -x
        exits 3 rm '/dir/*'; exits 3 undelete /absent; exits 3 restore /absent --at now
        exits 6 restore /Shared/bob/docs --at now"#;
    cluster.shell(history).finish().unwrap();
    let wrong = cluster.password_file("bob");
    check(&cluster, &wrong, patient, (READ, ErrorKind::LoginRefused, "login_refused", 5, "LoginError EACCES"));
    let missing = cluster.dir().join("absent");
    check(&cluster, &missing, patient, (READ, ErrorKind::Config, "other", 1, "LoginError EACCES"));
    cluster.kill_server();
    let outage = (READ, ErrorKind::Unavailable, "unavailable", 4, "TimeoutError ETIMEDOUT");
    check(&cluster, &password, Duration::from_secs(1), outage);
    cluster.start_server().unwrap();
}

fn check(cluster: &Cluster, password: &Path, timeout: Duration, (call, kind, name, code, exception): Row) {
    let access = Access {
        config: Some(cluster.dir().join("config.toml")),
        brokers: Some(cluster.broker.bootstrap()),
        user: Some("ann".to_owned()),
        password_file: Some(password.to_owned()),
        timeout: Some(timeout),
        ..Access::default()
    };
    let error = Kfs::connect(&access).and_then(|kfs| call.in_rust(&kfs)).unwrap_err();
    assert_eq!(error.kind(), kind, "{call:?}: {error}");
    assert!(!error.to_string().contains(" -"), "{call:?} names a flag: {error}");

    let run = |script: &str| {
        let shell = cluster.shell(script).env("KFS_USER", "ann").env("KFS_PASSWORD_FILE", password);
        shell.env("KFS_DETAILED_EXIT_CODES", "1").env("TIMEOUT", timeout.as_secs().to_string()).run().unwrap()
    };
    let failed = run(&format!(r#"cd "${{KFS_CONFIG%/*}}"; exec kfs {} --timeout "$TIMEOUT"s"#, call.as_command()));
    assert_eq!(failed.code(), code, "{call:?}: {}", failed.stderr);
    if call.as_command().contains("--json") {
        let line: Value = serde_json::from_str(failed.stderr.lines().last().unwrap()).unwrap();
        assert_eq!(line["kind"], name, "{call:?}");
    }

    let python = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/python/bin/python");
    let code = format!(
        "import errno, kfs\ntry: fs = kfs.KfsFileSystem(timeout=$TIMEOUT); fs.{}\n\
         except OSError as error: print(type(error).__name__, errno.errorcode[error.errno])",
        call.in_python()
    );
    let raised = run(&format!(r#"KFS_PROGRAM=$(command -v kfs) {} -B -c "{code}""#, python.display()));
    assert_eq!(raised.text().trim(), exception, "{call:?}: {}", raised.stderr);
}

impl Call {
    fn in_rust(self, kfs: &Kfs) -> mount::Result<()> {
        match self {
            Call::Read(path) => kfs.read(path).map(drop),
            Call::ReadPast(path) => kfs.at("2001-01-01").open_file(path).map(drop),
            Call::Write(path) => kfs.write(path, vec![1; TWO_MIB]),
            Call::CreateNew(path) => kfs.create_new(path).map(drop),
            Call::Rename(from, to) => kfs.rename(from, to),
            Call::RemoveTree(path) => kfs.remove_all(path),
        }
    }

    fn as_command(self) -> String {
        match self {
            Call::Read(path) => format!("get --json {path} copy"),
            Call::ReadPast(path) => format!("get --json {path} copy --at 2001-01-01"),
            Call::Write(path) => format!("put --json large {path}"),
            Call::CreateNew(path) => format!("mkdir {path}"),
            Call::Rename(from, to) => format!("mv {from} {to}"),
            Call::RemoveTree(path) => format!("rm -r {path}"),
        }
    }

    fn in_python(self) -> String {
        match self {
            Call::Read(path) => format!("cat_file('{path}')"),
            Call::ReadPast(path) => format!("cat_file('{path}', at='2001-01-01')"),
            Call::Write(path) => format!("pipe_file('{path}', b'1' * {TWO_MIB})"),
            Call::CreateNew(path) => format!("open('{path}', 'xb')"),
            Call::Rename(from, to) => format!("mv('{from}', '{to}')"),
            Call::RemoveTree(path) => format!("rm('{path}', recursive=True)"),
        }
    }
}
