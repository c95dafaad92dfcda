//! Sends one desktop notification for each question of a running sync, and one when it runs out of space.

use kfs_base::escape::{quoted, shown};
use kfs_sync::status::{Monitor, Report};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

pub const DEFAULT_PROGRAM: &str = "notify-send";
const NO_PROGRAM: &str = "none";
/// A question is announced once it has lasted this long, because the middle of a save or a checkout can raise one.
const INTERVAL: Duration = Duration::from_secs(3);

struct Notification {
    kind: String,
    title: String,
    body: String,
}

/// Runs until the runtime ends.
pub async fn announce_questions(program: OsString, dir: PathBuf, monitor: Arc<Monitor>) {
    if program == NO_PROGRAM {
        return;
    }
    let (mut seen, mut announced) = (BTreeSet::new(), BTreeSet::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let current = monitor.update(|report| notifications(report, &dir));
        let earlier = std::mem::replace(&mut seen, current.iter().map(|it| it.kind.clone()).collect());
        announced.retain(|kind| seen.contains(kind));
        for lasting in current.into_iter().filter(|it| earlier.contains(&it.kind) && announced.insert(it.kind.clone()))
        {
            match send(&program, lasting) {
                Err(error) if error.kind() != ErrorKind::NotFound || program != DEFAULT_PROGRAM => {
                    monitor.reporter.notice(format!("cannot run {}: {error}; correct --notify", shown(&program)));
                }
                _ => {}
            }
        }
    }
}

/// No text starts with a path, because an argument that starts with a dash would be an option.
fn notifications(report: &Report, dir: &Path) -> Vec<Notification> {
    let status = format!("kfs status {}", quoted(dir));
    let questions = report.questions.iter().map(|question| Notification {
        kind: question.kind.clone(),
        title: format!("kfs sync has a question about {}", shown(dir)),
        body: format!("About {}\n{} To answer, see: {status}", question.summary(), question.question),
    });
    let lack_of_space = report.is_out_of_space.then(|| Notification {
        kind: "out_of_space".to_owned(),
        title: format!("kfs sync cannot upload from {}", shown(dir)),
        body: format!("Your quota or the server's disk is full. Delete files or ask for more space.\nSee: {status}"),
    });
    questions.chain(lack_of_space).collect()
}

fn send(program: &OsStr, Notification { title, mut body, .. }: Notification) -> io::Result<()> {
    if Path::new(program).ends_with(DEFAULT_PROGRAM) {
        // It expands backslash escapes in the body, and desktops read that as markup.
        body = body.replace('\\', r"\\").replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    }
    let mut child = Command::new(program).args([title, body]).stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    std::thread::Builder::new().spawn(move || child.wait()).map(drop)
}
