//! Sharing folders between users, through the commands and running mounts.

use crate::{in_own_process, shared};
use harness::cluster::READY_BOUND;
use harness::tree::{self, Depth};
use harness::{Mount, Scratch, run, sh};
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

/// A user with a mount and a state directory of their own.
pub struct User {
    name: &'static str,
    pub mount: Mount,
    pub state: Scratch,
}

impl User {
    pub fn new(name: &'static str) -> User {
        User::with_options(name, "rw")
    }

    pub fn with_options(name: &'static str, options: &str) -> User {
        shared().user_add(name).unwrap();
        User::mounted(name, options)
    }

    /// A user who may erase history.
    pub fn unprotected(name: &'static str, options: &str) -> User {
        shared().user_add_unprotected(name).unwrap();
        User::mounted(name, options)
    }

    /// Mounts a user who exists already.
    pub fn mounted(name: &'static str, options: &str) -> User {
        let state = Scratch::new("state");
        User { name, mount: mount_with(name, &state, "", options), state }
    }

    /// Runs a script in the mount. `$T` is a local directory. Only `login kfs ...` has the password.
    pub fn run(&self, body: &str, args: &[&Path]) -> String {
        let (programs, dir, state) =
            (shared().programs().dir().display(), shared().dir().display(), self.state.path().display());
        let prelude = format!(
            r#"export PATH="{programs}:$PATH" HOME="{dir}/home" XDG_RUNTIME_DIR="{dir}/run" XDG_STATE_HOME="{state}" T="{state}"
            login() (cd "$T"; KFS_CONFIG="{dir}/config.toml" KFS_USER={0} KFS_PASSWORD_FILE="{dir}/{0}.password" exec "$@")
            fails() {{ if said=$("${{@:2}}" 2>&1); then return 1; fi; grep -qE -- "$1" <<<"$said"; }}
            soon() {{ for _ in $(seq 600); do if eval "$1" 2>/dev/null; then return; fi; sleep 0.1; done; return 1; }}
            set -x"#,
            self.name
        );
        sh(self.mount.path(), &format!("{prelude}\n{body}"), args).unwrap()
    }
}

pub fn mount(user: &str, state: &Scratch, path: &str) -> Mount {
    mount_with(user, state, path, "rw")
}

pub fn mount_with(user: &str, state: &Scratch, path: &str, options: &str) -> Mount {
    let dir = shared().mountpoint().unwrap();
    let mut command = shared().command("kfs-mount");
    command.args(["-o", options]);
    command.env("XDG_STATE_HOME", state.path()).env("KFS_PASSWORD_FILE", shared().password_file(user));
    harness::command::run(command.arg(shared().source(user) + path).arg(&dir), READY_BOUND).unwrap().done().unwrap();
    Mount::at(&dir).expect("is mounted")
}

#[test]
fn two_users_push_to_one_repository_and_a_third_only_reads() {
    let [owner, writer, reader] = ["gitowner", "gitwriter", "gitreader"].map(User::new);
    owner.run(
        "git init -q --bare -b main work/repo; kfs share work/repo gitwriter --rw; kfs share work/repo gitreader",
        &[],
    );
    let push = r#"git clone -q "$1" $T/clone; cd $T/clone
        for n in 1 2; do echo $RANDOM > file; git add .; git commit -qm $n; git push -q origin "HEAD:refs/heads/$2"; done"#;
    std::thread::scope(|scope| {
        scope.spawn(|| owner.run(push, &[Path::new("work/repo"), Path::new("main")]));
        writer.run(push, &[Path::new("Shared/gitowner/repo"), Path::new("topic")]);
    });
    let read = r#"soon 'test "$(ls)" = Shared'; repo=Shared/gitowner/repo
        git -C $repo fsck --strict; git clone -q $repo $T/clone
        test "$(git -C $T/clone rev-list --count --all)" -ge 3; git -C $T/clone rev-parse origin/topic~1
        fails rejected git -C $T/clone push origin HEAD:mine
        for change in "touch $repo/new" "rm $repo/HEAD" "chmod 600 $repo/HEAD" "tee $repo/HEAD" "mkdir Shared/x"; do
            fails Read-only $change
        done
        fails 'permission denied' login kfs put - /$repo/new
        fails 'only gitowner' kfs share $repo gitwriter
        [[ "$(kfs shares)" = "/$repo  read-only  key "* ]]"#;
    reader.run(read, &[]);
}

#[test]
fn unshare_ends_access_and_unsent_data_is_recoverable() {
    in_own_process(|| {
        let [owner, member] = ["revoker", "revoked"].map(User::new);
        owner.run("mkdir team; echo old > team/note; kfs share team revoked --rw", &[]);
        let team = member.mount.join("Shared/revoker/team");
        assert_eq!(fs::read_to_string(team.join("note")).unwrap(), "old\n");
        // Started first, because a child process would flush the file by closing it.
        let mut unshare = shared().kfs("revoker", &["unshare", "/team", "revoked", "--password-file", "-"]).command;
        let mut unshare = unshare.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let (mut file, mut written) = (File::create(team.join("draft")).unwrap(), Vec::new());
        writeln!(unshare.stdin.take().unwrap(), "{}", harness::Cluster::password("revoker")).unwrap();
        // A busy writer always has unsent data.
        for line in (0..).map(|number| format!("{number:>4095}\n")) {
            if file.write_all(line.as_bytes()).is_err() {
                break;
            }
            written.extend(line.as_bytes());
            assert!(written.len() < 1 << 27, "the member can still write");
            std::thread::sleep(Duration::from_millis(2));
        }
        assert!(unshare.wait().unwrap().success());
        drop(file);

        owner.run("echo new > team/note", &[]);
        let refused = r#"team=Shared/revoker/team
            fails 'denied|No such' cat $team/note; fails 'denied|No such' touch $team/x; soon 'test ! -e Shared'
            fails denied mkdir -p $team; fails 'no such' login kfs mkdir -p /$team"#;
        member.run(refused, &[]);
        member.mount.unmount().unwrap();
        let member = User { mount: mount(member.name, &member.state, ""), ..member };
        let saved = member.run("login kfs recover out >&2; find $T/out -type f", &[]);
        let (mut all, saved) = (fs::read(owner.mount.join("team/draft")).unwrap(), fs::read(saved.trim()).unwrap());
        // The server's file and the recovered file each have holes where the other has data.
        all.resize(all.len().max(saved.len()), 0);
        all.iter_mut().zip(saved).for_each(|(byte, saved)| *byte |= saved);
        assert!(all.starts_with(&written), "{} of {} bytes", all.len(), written.len());

        owner.run("kfs share team revoked", &[]);
        member.run("grep new Shared/revoker/team/note", &[]);
    });
}

#[test]
fn a_killed_share_command_loses_nothing_and_finishes_when_run_again() {
    let [owner, member] = ["killed", "killedmember"].map(User::new);
    let source = owner.state.join("source");
    tree::make(&source, 25, 65).unwrap();
    // The command is killed while it copies the folder, and while it removes the original.
    for (round, is_committed) in [false, true].into_iter().enumerate() {
        let name = format!("dir{round}");
        owner.run(r#"cp -a $T/source "$1"; echo one > "$1/edited"; touch -d @1 "$1/edited""#, &[Path::new(&name)]);
        let mut command = shared().command("kfs");
        command.args(["share", "--yes", &name, member.name]).current_dir(owner.mount.path());
        let mut child = command.stdout(Stdio::null()).spawn().unwrap();
        let state = if is_committed { r#""complete":true"# } else { "complete" };
        let watch = r#"until grep -F "/$1\"" <<<"$(kfs shares --json)" | grep -F "$2"; do :; done"#;
        owner.run(watch, &[Path::new(&name), Path::new(state)]);
        child.kill().unwrap();
        child.wait().unwrap();
        // The edit keeps the size and the time. It fails if it races with a commit that was already sent.
        let finish = r#"dir=$1; soon 'echo two > $dir/edited && touch -d @1 $dir/edited && grep two $dir/edited'
            kfs share --yes $dir killedmember; grep two $dir/edited; rm $dir/edited; touch -r $T/source $dir/"#;
        owner.run(finish, &[Path::new(&name)]);
        tree::compare(&source, &owner.mount.join(format!("{name}/")), Depth::Everything).unwrap();
        member.run(r#"test "$(ls -A Shared/killed/$1)" = "$(ls -A "$2")""#, &[Path::new(&name), &source]);
    }
    tree::lists(owner.mount.path(), &["Shared", "dir0", "dir1"].map(AsRef::as_ref)).unwrap();
    // Listings omit the originals, but `kfs shares` names them.
    owner.run(r#"test -z "$(kfs shares 2>&1 >/dev/null)""#, &[]);
}

#[test]
fn refused_shares_are_explained_and_change_nothing() {
    let owner = User::unprotected("refused", "rw");
    shared().user_add("refusedpeer").unwrap();
    shared().server_command(&["user", "quota", "refused", "--bytes", "1M"]).finish().unwrap();
    let body = r#"peer=refusedpeer; mkdir -p a/b/c other/b large; echo x > a/b/file; head -c 600K /dev/urandom > large/file
        fails 'put it into a folder' kfs share a/b/file $peer
        fails 'no user nobody' kfs share a nobody
        fails 'another user' kfs share a refused
        fails 'root cannot' kfs share . $peer
        fails 'no such file' kfs share missing $peer
        fails quota kfs share large $peer
        fails 'does not match' kfs share a $peer --fingerprint 00
        ln a/b/file outside; fails 'hard link' kfs share a $peer; rm outside
        fails 'not shared' kfs unshare a $peer
        test -z "$(kfs shares)"
        fails locked flock a/b/file kfs share a $peer; kfs unshare --delete a
        test -z "$(kfs shares)"; test "$(ls -A | xargs)" = 'a large other'

        echo x > a/b/secret; fails locked flock a/b/file kfs share a/b $peer; rm a/b/secret; kfs snapshot create old
        key=$(kfs share a/b $peer | grep -oE '[0-9a-f-]{35}')
        test -z "$(kfs ls --deleted -l a/b | grep -v ^@home)"; test "$(kfs get --at old /a/b/file -)" = x
        kfs restore a/b/file --at old; kfs shares --json | grep -F '"folder":"/a/b"'
        fails nested kfs share a $peer; fails nested kfs share a/b/c $peer
        fails --name kfs share other/b $peer
        fails 'not a member' kfs unshare a/b nobody
        kfs shares --fingerprint > $(ls $T/kfs/known-keys/*/$peer); fails 'has changed' kfs share a/b $peer --rw
        kfs share a/b $peer --rw --fingerprint $key; kfs shares --json | grep read-write
        fails members kfs unshare --delete a/b; kfs unshare a/b $peer
        fails 'not empty' kfs unshare --delete a/b; mv a/b/* a/
        kfs unshare --delete a/b; test "$(ls -A a | xargs)" = 'c file'"#;
    owner.run(body, &[]);
}

#[test]
fn locks_versions_watch_sync_and_file_commands_work_in_a_share() {
    let [owner, member] = ["teamowner", "teammember"].map(User::new);
    owner.run(
        "mkdir team; echo one > team/doc; login kfs share /team teammember --rw; cd team; kfs snapshot create first --share .",
        &[],
    );
    let body = r#"team=Shared/teamowner/team; theirs=$1/team
        test "$(flock $team/doc flock -n -E 7 $theirs/doc true; echo $?)" = 7
        login timeout 60 sh -c "echo \$\$ > pid; exec kfs watch /$team" > $T/watch 2>&1 &
        soon 'grep -q watching $T/watch'; echo two > $theirs/doc; grep two $team/doc
        soon "grep -q /$team/doc $T/watch"; kill $(cat $T/pid)
        test "$(kfs versions $team/doc | wc -l)" -ge 2
        kfs restore $team/doc --at first; grep one $theirs/doc
        rm $theirs/doc; kfs undelete $team/doc; grep one $theirs/doc
        fails denied kfs snapshot delete first --share $team
        mkdir $T/local; echo mine > $T/local/synced; login kfs sync local --init /$team --once
        grep one $T/local/doc; grep mine $theirs/synced
        echo put | login kfs put - /$team/a; login kfs mkdir -p /$team/d/e; login kfs mv /$team/a /$team/d
        test "$(login kfs get /$team/d/a -) $(login kfs ls /Shared/teamowner)" = 'put team'
        fails 'no such' login kfs mkdir -p /Shared/typo/x
        fails cross-device ln $team/doc home; mv $team/d/a .; grep put a"#;
    member.run(body, &[owner.mount.path()]);
    owner.run(
        "login kfs rm -r /team/d; test ! -e team/d; login kfs get -r / backup; grep one $T/backup/team/doc
        echo back > $T/backup/team/doc; login kfs put -r backup/team /; grep back team/doc",
        &[],
    );
}

#[test]
fn folders_show_their_shares_from_any_mount_and_after_a_move() {
    let owner = User::new("linker");
    shared().user_add("linkpeer").unwrap();
    let body = r#"mkdir -p Shared public/deep/team private; cd public/deep/team
        echo x > file; chmod 4755 file; mkdir sub; ln file sub/second; setfattr -n user.a -v 1 file; setfacl -d -m u:5:r .
        cd ../../..; touch public/deep/team/log; exec 3< public/deep/team/log
        (cd public/deep/team/sub; env -C "$1" kfs share public/deep/team linkpeer; fails Stale ls; fails Stale chmod 700 .)
        kfs share private linkpeer
        fails Stale dd conv=fsync of=/dev/fd/3 <<< late
        mv public/deep/team public/; cd public/team; getfacl -n . | grep default:user:5
        test "$(stat -c '%a %h' file) $(getfattr --only-values -n user.a sub/second)" = '755 2 1'
        test "$(ls -A "$1" | xargs)" = 'Shared private public'"#;
    owner.run(body, &[owner.mount.path()]);
    let [public, team] = ["/public", "/public/team/sub"].map(|path| mount("linker", &owner.state, path));
    let body = r#"grep x "$1/team/file"; test ! -e "$1/.kfs-shared/linker/private"
        fails denied ln -s .kfs-shared/linker/private "$1/link"
        kfs versions "$1/team/file"; kfs versions "$2/second"; echo y > "$2/second"; grep y public/team/file"#;
    owner.run(body, &[public.path(), team.path()]);
}

#[test]
fn the_next_mount_replays_a_shares_journal_without_being_used() {
    let [owner, member] = ["heirowner", "heirmember"].map(User::new);
    owner.run("mkdir team; kfs share team heirmember --rw", &[]);
    member
        .run("mkdir Shared/heirowner/team/new; kfs status -v > $T/status; grep /Shared/heirowner/team $T/status", &[]);
    (0..50).for_each(|n| fs::write(member.mount.join(format!("Shared/heirowner/team/new/{n}")), "kept").unwrap());
    member.mount.kill().unwrap();
    let _next = mount(member.name, &member.state, "");
    let last = || fs::read(owner.mount.join("team/new/49")).ok().filter(|content| content == b"kept");
    run::wait_for("the replay", READY_BOUND, last).unwrap();
}
