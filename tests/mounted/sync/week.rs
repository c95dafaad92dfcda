//! A working week on three machines, with real git and editors. Sync must lose nothing, disclose nothing, and ask only
//! about a first mass deletion and a lapsed ignore rule.

use super::*;

const DESKTOP: &str = "desktop";
const LAPTOP: &str = "laptop";
const OFFICE: &str = "office";
/// Starts each file that must stay on its machine.
const PRIVATE: &[u8] = b"private";
const TOOLS: &str = r#"umask 022
    git() { command git -c user.name=test -c user.email=test@example.org -c gc.auto=0 "$@"; }
    edit() { vim -esn -u NONE -i NONE --cmd 'set nocompatible writebackup' -c "normal Go$2" -c wq "$1"; }
    private() { for file; do mkdir -p "$(dirname "$file")"; echo "private $file" >"$file"; done; }
    fill() { mkdir -p "$1"; for n in $(seq "$2"); do echo "$1 $n" | sha256sum >"$1/$n.$3"; done; }"#;

struct Week {
    user: User,
    running: BTreeMap<&'static str, Process>,
}

#[test]
fn a_working_week_asks_only_justified_questions() {
    let mut week = Week { user: User::add(shared(), "sync-week"), running: BTreeMap::new() };
    week.run(".", "mkdir Trash desktop; cd desktop; fill letters 6 txt; fill photos/trip 12 jpg; fill old 200 c
        echo '*.log' >.kfsignore; echo /target >old/.gitignore; cd ..
        git init -q --template= -b main origin; cd origin; fill src 8 js; git add .; git commit -qm one; git branch plain
        printf '%s\n' node_modules dist .env >.gitignore; git add .; git commit -qm two");
    week.user.output("sync desktop --once --init /s --gitignore");
    week.user.pair(&[LAPTOP, OFFICE]);
    [DESKTOP, LAPTOP, OFFICE].into_iter().for_each(|machine| week.start(machine));

    week.step(DESKTOP, "edit letters/1.txt monday; sed -i 1p letters/2.txt");
    week.step(DESKTOP, "git clone -q --template= ../origin app");
    week.step(DESKTOP, "cd app; private node_modules/{a,b}/{1..8}.js dist/1.js .env server.log");
    week.step(OFFICE, "private app/node_modules/a/1.js old/target/program");
    week.step(
        DESKTOP,
        "cd app; edit src/1.js draft; git stash -q; git checkout -qb topic; git stash pop -q; git commit -qam x",
    );
    week.step(DESKTOP, "private app/server.log; mv letters/3.txt ../Trash; private app/other.log");
    week.step(LAPTOP, "tar czf photos/trip.tgz photos/trip; rm -r photos/trip");

    week.stop(LAPTOP);
    week.run(LAPTOP, "edit letters/4.txt offline; mv letters/5.txt ../Trash; private trip.log; fill notes 3 md");
    week.step(DESKTOP, "cd app; git checkout -q main; git rm -q src/8.js; git commit -qm y; git rebase -q main topic");
    week.step(DESKTOP, "cd app; rm -r node_modules; private node_modules/{a,c}/{1..8}.js; git mv src/2.js src/two.js; git commit -qm z");
    week.step(OFFICE, "cd app; git gc -q; git worktree add -q ../review main");
    week.step(OFFICE, "cd app; git worktree remove ../review; git clean -qfdx");
    week.step(DESKTOP, "mkdir archive; mv photos archive/; edit letters/6.txt final; mv letters/6.txt archive/six.txt");
    week.run(DESKTOP, "rm -r old");
    week.answer(DESKTOP, "mass_deletion", "delete the files");
    week.check(DESKTOP, &Tree::new());
    week.start(LAPTOP);
    week.check(LAPTOP, &Tree::new());
    week.run(DESKTOP, "grep -q offline letters/4.txt; test ! -e letters/5.txt -a ! -e old -a -e notes/3.md");
    week.run(OFFICE, "test \"$(ls -A old | xargs)\" = '.gitignore target' -a -e old/target/program");

    // Editing a rule in place is consent, however slowly it is written.
    week.step(DESKTOP, "printf '%s\n' '*.log' '*.a' manual >.kfsignore; mkdir manual; echo guide >manual/index");
    week.step(DESKTOP, "{ echo '*.log'; sleep 1; echo '*.c'; } >.kfsignore");
    week.run(LAPTOP, "test -e manual/index");
    week.run(DESKTOP, "git -C app checkout -q plain");
    week.wait_for_question(DESKTOP, "rule_ended");
    week.step(DESKTOP, "git -C app checkout -q main");
    week.run(LAPTOP, "git -C app fsck --no-dangling; test -z \"$(git -C app status --porcelain)\"");
    assert_eq!(week.user.output("find /s -name *.log") + &week.user.output("find /s -name .env"), "");
}

#[test]
fn a_question_is_in_the_status_the_doctor_and_one_notification() {
    let user = User::add(shared(), "sync-visible");
    user.sh(r#"mkdir a; echo '*.key' >a/.kfsignore; touch a/other 'a/-$(x) <b>.key' a/2.key
        printf '#!/bin/sh\nprintf "%%s|" "$@" >>notified\n' >notify-send; chmod +x notify-send"#);
    let kfs = |words: &str| user.kfs(words).env("XDG_STATE_HOME", user.home.join("state"));
    kfs("sync a --once --init /s").finish().unwrap();
    let mut command = kfs("sync a --notify ./notify-send").command;
    let _syncer = Process::start("sync", &mut command, &user.home.join("log")).unwrap();
    user.sh("rm a/.kfsignore");
    eventually("the notification", || user.home.join("notified").exists());
    assert_eq!(user.status("a")["state"], "incomplete");
    let status = kfs("status").finish().unwrap().text();
    assert!(status.lines().nth(2).unwrap().starts_with("  QUESTION: -$(x) <b>.key, 2.key: it was ignored"), "{status}");
    assert!(kfs("doctor").run().unwrap().text().contains("has a question about -$(x)"));
    assert_eq!(kfs("status --json --folders").finish().unwrap().text().matches("rule_ended").count(), 1);

    let command = status.lines().find_map(|line| line.split_once("to upload it: ")).unwrap().1;
    user.sh(&format!("PATH={}:$PATH; {command}", user.program.parent().unwrap().display()));
    eventually("the uploads", || user.output("ls /s") == "-$(x) <b>.key\n2.key\nother\n");
    let notified = user.sh("cat notified");
    assert!(notified.matches('|').count() == 2 && notified.contains("-$(x) &lt;b&gt;.key"), "{notified}");

    user.sh("echo '*.own' >a/.kfsignore; mv a/other a/other.own");
    eventually("the question", || kfs("status a").run().unwrap().text().contains("there: kfs rm -r /s/other\n"));
}

#[test]
fn an_exhausted_quota_sends_one_notification() {
    let user = User::add(shared(), "sync-stuck");
    shared().server_command(&["user", "quota", "sync-stuck", "--bytes", "900K"]).finish().unwrap();
    user.sh(r#"mkdir a; printf '#!/bin/sh\necho "$1" >>notified\n' >notify; chmod +x notify"#);
    user.pair(&["a"]);
    user.sh("head -c 2M /dev/urandom >a/large");
    let _syncer = user.start("sync a --notify ./notify");
    eventually("the notification", || user.sh("cat notified || true").starts_with("kfs sync cannot upload from"));
    user.sh("rm a/large");
    eventually("the recovery", || user.status("a")["is_out_of_space"] == false);
    assert_eq!(user.sh("cat notified").lines().count(), 1);
}

impl Week {
    fn start(&mut self, machine: &'static str) {
        self.running.insert(machine, self.user.start(&format!("sync {machine}")));
        eventually("the start", || self.user.status(machine)["pid"].is_number());
    }

    fn stop(&mut self, machine: &str) {
        assert!(self.running.remove(machine).unwrap().stop(BOUND).unwrap().success());
    }

    fn run(&self, dir: &str, script: &str) {
        self.user.sh(&format!("{TOOLS}; cd {dir}; {script}"));
    }

    /// Sync must add nothing but a project's marker to the result of the script, and bring it to the other machines.
    fn step(&self, machine: &str, script: &str) {
        let private = self.private_files();
        self.run(machine, script);
        let tree = || {
            let mut tree = self.user.tree(machine);
            tree.retain(|path, _| !path.ends_with(".kfsignore-git"));
            tree
        };
        let result = tree();
        self.check(machine, &private);
        assert!(tree() == result, "sync has changed the result of: {script}");
    }

    /// Waits until all machines agree with `source`. The others must still have their `private` files.
    fn check(&self, source: &str, private: &Tree) {
        for machine in [source].into_iter().chain(self.running.keys().copied()) {
            self.user.output(&format!("flush {machine}"));
            assert_eq!(self.questions(machine), [] as [Value; 0], "on {machine}");
        }
        let (server, now) = (self.user.output("find /s -type f"), self.private_files());
        let server = BTreeSet::from_iter(server.lines().map(|line| Path::new(line).strip_prefix("/s").unwrap()));
        for path in now.keys() {
            assert!(!server.contains(path.iter().skip(1).collect::<PathBuf>().as_path()), "{path:?} is disclosed");
        }
        assert!(
            private.keys().all(|path| path.starts_with(source) || now.contains_key(path)),
            "a private file is lost"
        );
        let expected = self.user.tree(source);
        for machine in self.running.keys() {
            let tree = self.user.tree(machine);
            for path in &server {
                // Each machine keeps its own cached data in git's index.
                let is_same =
                    |file| path.ends_with("index") && path.starts_with("app/.git") || expected.get(*path) == Some(file);
                assert!(tree.get(*path).is_some_and(is_same), "{path:?} on {machine}");
            }
            let is_local = |path: &Path| path.starts_with("manual") || path.ends_with(".gitignore");
            for (path, _) in
                tree.iter().filter(|(_, (_, mtime, content))| mtime.is_some() && !content.starts_with(PRIVATE))
            {
                assert!(server.contains(path.as_path()) || is_local(path), "only {machine} has {path:?}");
            }
        }
    }

    /// By machine and path.
    fn private_files(&self) -> Tree {
        let of = |machine| {
            self.user.tree(machine).into_iter().map(move |(path, file)| (Path::new(machine).join(path), file))
        };
        [DESKTOP, LAPTOP, OFFICE].into_iter().flat_map(of).filter(|(_, file)| file.2.starts_with(PRIVATE)).collect()
    }

    fn questions(&self, machine: &str) -> Vec<Value> {
        self.user.status(machine)["questions"].as_array().unwrap().clone()
    }

    /// No other machine may have a question meanwhile.
    fn wait_for_question(&self, machine: &str, kind: &str) -> Value {
        self.user.fails(&format!("flush {machine}"), "");
        for other in self.running.keys().filter(|other| **other != machine) {
            self.user.output(&format!("flush {other}"));
        }
        let mut questions = self.questions(machine);
        assert!(questions.len() == 1 && questions[0]["kind"] == kind, "{questions:?}");
        questions.remove(0)
    }

    fn answer(&self, machine: &str, kind: &str, effect: &str) {
        let question = self.wait_for_question(machine, kind);
        let answer = question["answers"].as_array().unwrap().iter().find(|answer| answer["effect"] == effect).unwrap();
        self.user.output(answer["command"].as_str().unwrap().strip_prefix("kfs ").unwrap());
    }
}
