//! Lays out `kfs --help`: commands by task, examples, and the connection's flags after a command's own.
//!
//! No command is hidden from clap, so man pages and completions list them all.

use clap::{Arg, Command};
use kfs_client::connect::Access;

const GROUPS: [(&str, &[&str]); 7] = [
    ("Get started", &["dev", "login", "autostart", "doctor"]),
    ("Browse and organize", &["ls", "find", "cat", "stat", "du", "df", "mkdir", "cp", "mv", "rm"]),
    ("Transfer files", &["put", "get", "compare", "sync", "watch", "shell"]),
    ("Go back in time", &["versions", "diff", "restore", "undelete", "snapshot", "history"]),
    ("Share folders", &["share", "shares", "unshare", "leave", "rekey"]),
    ("Manage mounts and synced folders", &["status", "flush", "warm", "recover", "bench"]),
    ("Manage your account", &["passwd", "devices", "logout"]),
];

/// A command shows the lines that start with its name.
const EXAMPLES: &str = r#"
kfs dev trial
kfs login alice.kfs
kfs login alice@kafka1:9092
kfs autostart mount /mnt/files
kfs autostart mount /mnt/files --remove
kfs autostart sync ~/Documents --init /docs
kfs doctor --brokers kafka1:9092
kfs ls -lh /photos
kfs ls --deleted /docs
kfs ls -ltr /logs
kfs ls -S --no-glob "/scans[1]"
kfs find /logs -type f -name "*.gz" -mtime +30 -delete
kfs find /scans -iname "*.pdf" -print0 | xargs -0r kfs get -t scans
kfs find /photos -path "*/raw/*" -size +10M -newer /photos/last-backup --json
kfs find /inbox -mindepth 1 -maxdepth 1 -empty -mmin +60
kfs find --no-glob "/scans[1]"
kfs cat /docs/notes.txt
kfs cat --offset -1000 /logs/app.log
kfs cat --offset 512 --count 64 --no-glob "/images/disk[1].img"
kfs stat --json /docs/report.txt
kfs stat --no-glob "/docs/report[1].txt"
kfs du -d 1 /
kfs du --no-glob "/scans[1]"
kfs df
kfs mkdir -p /photos/2026/summer
kfs cp -r /project /project-copy
kfs cp -rT --delete --exclude .git --dry-run /project /project-copy
kfs cp -vL --no-glob -t /archive/2026 /logs/current "/logs/app[1].log"
kfs cp --json -0 --files-from list /project /release
kfs mv /docs/draft.txt /docs/report.txt
kfs mv /inbox/a.csv /inbox/b.csv /done/
kfs mv -t /done/today /inbox/a.csv
kfs mv --glob "/inbox/*.csv" /done/
kfs rm -r /project-copy
kfs rm --glob "/logs/*.gz"
kfs rm -r --dry-run --include "*.tmp" --min-age 30d /project
kfs put report.txt /docs/
kfs put -rT --update --exclude "*.tmp" project /backup/project
kfs put -rTu --delete --dry-run site /www
kfs put -rTup --delete --max-delete 100 --exclude-from skip.txt disk /backup
kfs put -rvL -t /backup/today photos notes.txt
kfs put --json -0 --files-from list project /backup/project
kfs get /docs/report.txt
kfs get "/photos/*.jpg" pictures/
kfs get -rTu --delete --dry-run /www site
kfs get -rTu --keep-newer --include "*.pdf" --max-size 10M /docs docs
kfs get -vL --no-glob -t downloads /logs/current "/logs/app[1].log"
kfs get --json -0 --files-from list /project project
kfs compare site /www
kfs compare -L --exclude "*.tmp" --json project /backup/project
kfs sync ~/Documents --init /docs
kfs sync ~/Documents --once
kfs watch /inbox
kfs watch --closed --publish new-files /inbox
kfs shell
kfs versions /docs/report.txt
kfs diff /docs/report.txt
kfs diff --at "last friday" /docs
kfs restore /docs/report.txt
kfs restore --at "2h ago" /docs
kfs undelete /docs/report.txt
kfs snapshot create before-cleanup
kfs snapshot list
kfs snapshot delete before-cleanup
kfs history
kfs history retention 30d
kfs history purge /docs/passwords.txt
kfs share --rw /project bob carol
kfs share /project --limit 15G
kfs share --adopt /project
kfs shares
kfs unshare /project bob
kfs leave /Shared/bob/photos
kfs rekey /project
kfs status /mnt/files
kfs flush --timeout 1h /mnt/files
kfs warm /mnt/files/project
kfs recover
kfs recover ~/recovered
kfs bench --size 16M /mnt/files
kfs passwd
kfs devices
kfs devices revoke old-laptop
kfs logout
"#;

pub(super) fn decorate(kfs: Command) -> Command {
    let (template, connection) = (overview(&kfs), <Access as clap::Args>::augment_args(Command::new("connection")));
    kfs.help_template(template).mut_subcommands(|command| decorate_command(command, "kfs", &connection))
}

/// The template of the main page. It shows the first sentence of each command's description.
fn overview(kfs: &Command) -> String {
    let (header, literal) = (kfs.get_styles().get_header(), kfs.get_styles().get_literal());
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        text += &format!("\n{header}{title}:{header:#}\n");
        for command in names.iter().filter_map(|name| kfs.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let summary = about.split(". ").next().unwrap_or_default();
            text += &format!("  {literal}{:10}{literal:#} {summary}\n", command.get_name());
        }
    }
    text += &format!("\n{header}Options:{header:#}\n");
    text + "{options}\n\n`kfs help COMMAND` shows a command's flags and examples.{after-help}"
}

fn decorate_command(command: Command, parent: &str, connection: &Command) -> Command {
    let name = format!("{parent} {}", command.get_name());
    let header = command.get_styles().get_header();
    let notes = command.get_after_help().map(|notes| format!("{notes}\n\n")).unwrap_or_default();
    let text = format!("{notes}{header}Examples:{header:#}\n  {}", examples(&name).join("\n  "));
    command
        .after_help(text)
        .mut_args(|arg| if has_flag(connection, &arg) { arg.help_heading("Connection") } else { arg })
        .mut_subcommands(|command| decorate_command(command, &name, connection))
}

/// Compares the help too, because `kfs flush` has a `--timeout` of its own.
fn has_flag(command: &Command, arg: &Arg) -> bool {
    command.get_arguments().any(|flag| flag.get_id() == arg.get_id() && flag.get_help() == arg.get_help())
}

fn examples(name: &str) -> Vec<&'static str> {
    let is_match = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '));
    EXAMPLES.lines().filter(is_match).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Args;
    use crate::shell::syntax::words;
    use clap::CommandFactory;

    #[test]
    fn every_command_is_in_one_group() {
        let kfs = Args::command();
        let mut commands = Vec::from_iter(kfs.get_subcommands().map(Command::get_name));
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(commands, grouped);
    }

    #[test]
    fn every_command_has_an_example() {
        fn check(command: &Command, name: &str) {
            assert!(!examples(name).is_empty(), "{name}");
            command.get_subcommands().for_each(|inner| check(inner, &format!("{name} {}", inner.get_name())));
        }
        check(&Args::command(), "kfs");
    }

    #[test]
    fn every_example_parses() {
        for line in EXAMPLES.trim().lines() {
            let words = words(line.split(" | ").next().unwrap().as_bytes(), &['"']).unwrap();
            let parsed = decorate(Args::command()).try_get_matches_from(crate::find::with_long_flags(words));
            assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
        }
    }
}
