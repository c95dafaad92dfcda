//! Users who leave shares, are disabled or have their password reset.

use crate::sharing::shares::User;
use crate::{in_own_process, shared};
use harness::cluster::Invocation;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

/// The password stays the same, but the user gets a new key.
pub fn reset_password(user: &str) -> Invocation {
    let reset = shared().server_command(&["user", "passwd", user]).arg("--password-file");
    reset.arg(shared().password_file(user)).arg("--recovery").arg(shared().dir().join("recovery.key"))
}

fn admin(args: &[&str]) -> String {
    shared().server_command(&[&["user"], args].concat()).finish().unwrap().text()
}

#[test]
fn a_mirror_stays_out_of_shares_and_a_member_can_leave() {
    let [owner, member] = ["offerer", "leaver"].map(User::new);
    owner.run("mkdir -p team/sub; kfs share team leaver --rw; fails 'you own' kfs leave team", &[]);
    let second = shared().mount("leaver").unwrap();
    let body = r#"team=Shared/offerer/team; mkdir -p $T/source/own; test -d "$1/$team/sub"
        rsync -a --delete $T/source/ "$1/"; test "$(LC_ALL=C ls -A "$1" | xargs) $(ls "$1/$team")" = 'Shared own sub'
        fails 'not a share' kfs leave own; fails 'inside the share' kfs leave $team/sub
        fails 'only offerer' kfs rekey $team; fails 'a share cannot be moved' login kfs mv /$team /mine
        echo bye > $team/sub/note; kfs leave $team; kfs leave $team; test -z "$(kfs shares)"
        fails 'denied|No such' touch "$1/$team/late"; soon 'test ! -e Shared'"#;
    member.run(body, &[second.path()]);
    let body = r#"test "$(kfs shares | wc -l)" = 1; kfs rekey team | grep 'epoch 2'; kfs share team leaver"#;
    owner.run(body, &[]);
    member.run("grep bye Shared/offerer/team/sub/note; kfs status . > $T/status; ! grep 'not applied' $T/status", &[]);
}

#[test]
fn a_disabled_users_mount_stops_and_later_sends_its_unsent_data() {
    in_own_process(|| {
        // Under a quota, the writes below would need the server.
        let [user, peer] = ["paused", "pausedpeer"].map(|name| {
            shared().user_add_with(name, &[]).unwrap();
            User::mounted(name, "rw")
        });
        peer.run("mkdir team; echo old > team/note; kfs share team paused --rw", &[]);
        user.run("mkdir own; kfs share own pausedpeer --rw; cat Shared/pausedpeer/team/note", &[]);
        let drafts = ["draft", "Shared/pausedpeer/team/draft"].map(|path| File::create(user.mount.join(path)).unwrap());
        drafts.iter().for_each(|draft| draft.sync_all().unwrap());

        admin(&["disable", "paused"]);
        for mut draft in drafts {
            // The write is only buffered, so it succeeds.
            draft.write_all(b"unsent").unwrap();
            assert!(draft.sync_all().is_err());
        }
        peer.run("test ! -s team/draft; echo new | tee team/note Shared/paused/own/note", &[]);
        let refused = "fails denied cat Shared/pausedpeer/team/note; fails denied cat own/note; fails denied mkdir late
            fails disabled login kfs ls /";
        user.run(refused, &[]);
        let list = admin(&["list"]);
        let is_marked =
            |name: &str| list.lines().any(|line| line.starts_with(name) && line.contains("(user disabled)"));
        assert!(is_marked("paused ") && !is_marked("pausedpeer "), "{list}");

        admin(&["enable", "paused"]);
        peer.run("soon 'grep unsent team/draft'", &[]);
        user.run("soon 'grep new own/note'; login kfs get /draft - | grep unsent", &[]);
    });
}

#[test]
fn a_password_reset_is_reported_and_the_printed_command_repairs_a_transferred_share() {
    let ([creator, owner], member, name) = (["resetcreator", "resetowner"].map(User::new), "forgetful", "it's\n$a");
    shared().user_add(member).unwrap();
    let body = r#"mkdir team; kfs share team forgetful --rw --name "$1"; kfs share team --transfer resetowner
        kfs leave team 2>&1 | grep 'leads nowhere'"#;
    creator.run(body, &[Path::new(name)]);
    let warning = reset_password(member).finish().unwrap().stderr;
    assert!(warning.contains("of resetowner"), "{warning}");

    let advice = shared().kfs(member, &["shares"]).finish().unwrap().stderr;
    let body = r#"kfs shares --json | grep '"locked_out":true'
        test "$(kfs shares 2>&1 | tail -1)" = "${1% *} FINGERPRINT"
        eval "$1"; test "$(kfs shares 2>&1 | wc -l)" = 2
        fails 'you own' kfs leave Shared/*/*; kfs rekey Shared/*/*"#;
    owner.run(body, &[Path::new(advice.lines().last().unwrap())]);
    let note = format!("Shared/resetcreator/{name}/note");
    shared().kfs(member, &["put", "-", &note]).input("back").finish().unwrap();
    assert_eq!(fs::read(owner.mount.join(note)).unwrap(), b"back");
}

#[test]
fn an_unverified_transfer_waits_for_the_recipient_or_the_administrator() {
    let [giver, taker] = ["doubted", "doubter"].map(User::new);
    // Pins another key for the giver, as from before a password reset.
    taker.run("key=$(kfs shares --fingerprint); echo $key >$T/kfs/known-keys/$key/doubted", &[]);
    let body = r#"for dir in "it's" other; do
            mkdir "$dir"; kfs share "$dir" doubter; kfs share "$dir" --transfer doubter
        done"#;
    giver.run(body, &[]);
    let body = r#"soon 'echo text >Shared/doubted/other/file'; fails 'cannot verify' kfs rekey Shared/doubted/it*
        eval "$(kfs shares 2>&1 | grep -v /other | grep -o 'kfs share --accept [^`]*')"
        kfs rekey Shared/doubted/it*; fails 'cannot verify' kfs rekey Shared/doubted/other"#;
    taker.run(body, &[]);
    let again = shared().server_command(&["share", "transfer", "/Shared/doubted/other", "doubter"]);
    again.arg("--recovery").arg(shared().dir().join("recovery.key")).finish().unwrap();
    let body = r#"kfs rekey Shared/doubted/other; rm -r $T/kfs/known-keys; touch $T/kfs/known-keys
        fails 'cannot write' kfs share --accept Shared/doubted/other"#;
    taker.run(body, &[]);
}

#[test]
fn a_share_that_was_created_again_waits_for_its_fingerprint() {
    let (owner, member) = (User::unprotected("recreator", "rw"), User::new("comparer"));
    let share =
        "mkdir team; echo $RANDOM >team/$RANDOM; kfs share team comparer --rw >&2; kfs shares | grep -oP 'key \\K\\S+'";
    let first = owner.run(share, &[]);
    let body = r#"kfs shares | grep "key $1"; kfs shares --json | grep "$1"
        login kfs sync copy --init /Shared/recreator/team --once"#;
    member.run(body, &[Path::new(first.trim())]);
    let second =
        owner.run(&format!("kfs unshare team comparer >&2; rm team/*; kfs unshare --delete team >&2; {share}"), &[]);
    let body = r#"team=Shared/recreator/team; fails 'has changed' login kfs ls /$team; kfs shares 2>&1 | grep 'has changed'
        fails 'does not match' kfs share --accept $team --fingerprint $1
        rm -r $T/kfs/known-keys; fails 'add --yes' login kfs sync copy --init /$team --once
        fails 'has changed' login kfs sync copy --init /$team --once --yes
        kfs share --accept $team --fingerprint $2; login kfs sync copy --init /$team --once --yes
        soon "test \$(ls $team | wc -l) = \$(ls $T/copy | wc -l)""#;
    member.run(body, &[first.trim(), second.trim()].map(Path::new));
}

#[test]
fn a_reset_at_a_terminal_asks_before_it_renews_received_shares() {
    let giver = User::new("askgiver");
    shared().user_add("asked").unwrap();
    giver.run("mkdir team; kfs share team asked; kfs share team --transfer asked", &[]);
    let reset = "kfs-server user passwd asked --password-file asked.password --recovery recovery.key --data data";
    let script = shared().shell(&format!(r#"cd "$1"; {reset}"#)).arg(shared().dir()).run().unwrap();
    assert!(script.code() == 1 && script.stderr.contains("was not reset"), "{script:?}");
    for (answer, opens) in [("n\n", false), ("y\n", true)] {
        let at_terminal = shared().shell(&format!(r#"cd "$1"; script -qec '{reset}' /dev/null"#)).arg(shared().dir());
        assert!(at_terminal.input(answer).finish().unwrap().text().contains("/Shared/askgiver/team"));
        assert_eq!(shared().kfs("asked", &["ls", "/Shared/askgiver/team"]).run().unwrap().code() == 0, opens);
    }
}

#[test]
fn a_locked_share_fails_only_itself_and_is_not_opened_if_excluded() {
    let [giver, owner] = ["lockgiver", "lockedout"].map(User::new);
    owner.run("mkdir -p d/{a,z}; touch d/{a,z}/f; ln -s .kfs-shared/lockgiver/team d/team; kfs flush .", &[]);
    giver.run("mkdir team; kfs share team lockedout; kfs share team --transfer lockedout", &[]);
    owner.run("login kfs share --primary /d/team", &[]);
    reset_password("lockedout").arg("--no-shares").finish().unwrap();
    let body = r#"continues() { if kfs "$@" >out 2>log; then exit 1; fi; grep /d/team log; }
        continues find /d; grep /d/z/f out
        continues cp -r /d /copy; kfs stat /copy/{a,z}/f
        continues du /d; continues ls -R /d; grep -x /d/z: out
        kfs get -r --exclude team/ /d got; kfs cp -rT /copy/a /d/a
        continues rm -r /d; test "$(kfs ls /d)" = team"#;
    let mut shell = shared().shell(body).env("KFS_USER", "lockedout");
    shell.command.current_dir(owner.state.path());
    shell.env("KFS_PASSWORD_FILE", shared().password_file("lockedout")).finish().unwrap();
}

#[test]
fn a_scripted_reset_renews_only_the_named_shares() {
    let giver = User::new("scriptgiver");
    shared().user_add("scripted").unwrap();
    let body = r#"for dir in one two; do mkdir $dir; kfs share $dir scripted; kfs share $dir --transfer scripted; done >&2
        kfs shares | grep /two | grep -oE '[0-9a-f-]{35}'"#;
    let key = giver.run(body, &[]).trim().to_owned();
    let reset = |args: &[&str]| args.iter().fold(reset_password("scripted"), |reset, arg| reset.arg(arg));
    let opens =
        |dir| shared().kfs("scripted", &["ls", &format!("/Shared/scriptgiver/{dir}")]).run().unwrap().code() == 0;

    let typo = reset(&["--share", "/Shared/scriptgiver/typo"]).run().unwrap();
    assert!(typo.code() == 1 && typo.stderr.contains("was not reset"), "{typo:?}");
    let unanswered = reset(&[]).run().unwrap();
    assert!(unanswered.code() == 1 && unanswered.stderr.contains("add --yes"), "{unanswered:?}");
    assert!(opens("one"));
    for (args, expected) in [
        (&["--share", "/Shared/scriptgiver/one"][..], [true, false]),
        (&["--share", &key], [false, true]),
        (&["--no-shares"], [false, false]),
        (&["--yes"], [true, true]),
    ] {
        let listed = reset(args).finish().unwrap().stderr;
        assert!(listed.lines().any(|line| line.contains("/two") && line.ends_with(&key)), "{listed}");
        assert_eq!(["one", "two"].map(opens), expected, "{args:?}");
    }
}
