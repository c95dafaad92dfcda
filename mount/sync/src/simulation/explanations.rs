//! `kfs status PATH` in a folder whose sync is stopped.

use super::laptop::Laptop;
use super::script::Choice;
use crate::status;
use crate::status::path::Unsent::{Changes, Deletions, Nothing};

fn explain(laptop: &Laptop, path: &str) -> String {
    let root = &laptop.device.root;
    let report = status::read(root).unwrap().unwrap();
    let line = status::path::read(root, path.as_ref(), &report).unwrap().map(|status| status.to_string());
    line.unwrap_or_default().replace(root.to_str().unwrap(), "DIR")
}

#[test]
fn an_ignored_path_names_its_rule() {
    Laptop::test(async |laptop| {
        laptop.device.gitignore = Some(true);
        laptop.sh(r"mkdir -p app/{build,out} ~/.config/git; cd app; git init -q --template=; mkdir .git/info
            printf '# mine\r\n*.tmp\r\n!kept.tmp\r\n/build/\r\n' >.kfsignore; printf '\n*.o\nout\n' >.gitignore
            echo notes >.git/info/exclude; printf '#\n.idea\n' >~/.config/git/ignore
            touch a.tmp a.tmp~ kept.tmp build/x a.o out/{tracked,other} notes .idea
            git add -f out/tracked; touch .git/HEAD.lock");
        laptop.sync().await;
        for (path, line) in [
            ("a.tmp", "ignored: an ignore rule excludes it (app/.kfsignore:2:*.tmp)"),
            ("missing.tmp", "ignored: an ignore rule excludes it (app/.kfsignore:2:*.tmp)"),
            ("a.tmp~", "ignored: it is an editor's backup of an ignored file (app/.kfsignore:2:*.tmp)"),
            ("build/x", "ignored with app/build: an ignore rule excludes it (app/.kfsignore:4:/build/)"),
            ("a.o", "ignored: an ignore rule excludes it (app/.gitignore:2:*.o)"),
            ("out/other", "ignored: an ignore rule excludes it (app/.gitignore:3:out)"),
            ("notes", "ignored: an ignore rule excludes it (app/.git/info/exclude:1:notes)"),
            (".idea", "ignored: an ignore rule excludes it (DIR.home/.config/git/ignore:2:.idea)"),
            (".git/HEAD.lock", "ignored: it is a lock or temporary file of git"),
            ("kept.tmp", "synced: it has not changed here since sync stopped"),
            ("out/tracked", "synced: it has not changed here since sync stopped"),
        ] {
            assert_eq!(explain(laptop, &format!("app/{path}")), format!("app/{path} is {line}"));
        }
        assert_eq!(explain(laptop, "app/missing"), "");
    });
}

#[test]
fn a_path_is_held_or_waits_also_beyond_the_listed_ones() {
    Laptop::test(async |laptop| {
        laptop.sh("mkdir many old; echo '*' >many/.kfsignore; touch many/{100..299} old/{1..30}");
        laptop.sync().await;
        laptop.sh("rm -r many/.kfsignore old");
        laptop.sync().await;
        laptop.sh("sed -i s/B/b/ work/b; touch new");
        for (path, start) in [
            ("many/100", "held by the question \"Publish these?\": it was ignored until"),
            ("many/299", "held by the question \"Publish these?\": it was ignored until"),
            ("old/7", "held by the question \"Delete these everywhere?\": many files"),
            ("work/b", "waiting: sync is not running; run `kfs sync DIR`"),
            ("new", "waiting: sync is not running"),
        ] {
            let line = explain(laptop, path);
            assert!(line.starts_with(&format!("{path} is {start}")), "{line}");
        }
        let unsent = |path: &str| status::path::unsent(&laptop.device.root, &[path.into()]).unwrap();
        assert_eq!(["", "work", "new", "many", "club"].map(unsent), [Deletions, Changes, Changes, Nothing, Nothing]);

        laptop.device.new_choice = Some(Choice::Only(vec!["work".into()]));
        laptop.sync().await;
        assert_eq!(explain(laptop, "club/x"), "club/x is ignored with club: it is outside --only");
    });
}

#[test]
fn a_sync_of_the_home_names_the_shares_that_it_lacks() {
    Laptop::test(async |laptop| {
        assert_eq!(laptop.sync().await.paths("other_shares"), []);
        laptop.device = laptop.other_device(super::script::User::Alice);
        laptop.device.remote_dir = "/";
        let shares = laptop.sync().await.paths("other_shares");
        assert_eq!(shares, ["/Shared/alice/team".into()]);
        let text = status::read(&laptop.device.root).unwrap().unwrap().text(false);
        assert!(text.contains(&format!("not included: {}", shares[0])), "{text}");
        laptop.sh("mkdir -p Shared/alice/team");
        assert_eq!(laptop.sync().await.paths("skipped"), ["Shared".into()]);
    });
}
