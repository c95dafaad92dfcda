//! Commands inside mounts and synced folders: dot paths, the fstab account, `kfs flush` and usage errors.

mod cli;
mod dev;
pub mod doctor;
mod file_commands;
mod helper;
mod messages;
mod shell;

use crate::{executable, mounted, shared};
use harness::{Cluster, Scratch};
use std::path::Path;

/// Runs a script in `dir`. Its commands log in as `user`, and `$1` is an empty directory.
fn script(cluster: &Cluster, user: &str, dir: &Path, body: &str) {
    let prelude = r#"
        says() { said=$("${@:2}" 2>&1); grep -q -- "$1" <<<"$said"; }
        fails() { if said=$("${@:2}" 2>&1); then return 1; fi; grep -q -- "$1" <<<"$said"; }
        passwords=${KFS_CONFIG%/*}
        set -x; cd "$2""#;
    let scratch = Scratch::new("commands");
    let shell = cluster.shell(&format!("{prelude}\n{body}")).arg(scratch.path()).arg(dir);
    shell.env("KFS_USER", user).env("KFS_PASSWORD_FILE", cluster.password_file(user)).finish().unwrap();
}

#[test]
fn a_dot_path_never_changes_another_file() {
    let mount = mounted("dot");
    shared().user_add("dot-other").unwrap();
    let body = r#"
        mkdir project; echo root >notes; echo inner >project/notes; cd project
        for command in 'rm /notes' mkdir 'mv /notes' 'put notes' 'undelete --user dot' \
            'restore --user dot --at now' 'history purge --user dot --yes'; do
            fails 'path /notes .* sees /project/notes' kfs $command ./notes
        done
        fails 'sees /project' kfs share . dot-other --user dot
        fails 'local spelling of the remote path /notes' kfs rm ../notes
        fails 'sees /project/notes' kfs shell <<<'DELETE ./notes'
        test "$(kfs get ./notes -)" = root
        says 'sees /project' kfs du .
        fails 'write /project' kfs du "$PWD"
        says online kfs status .
        kfs snapshot create kept --user dot
        cd ..
        fails 'another login' kfs mkdir ./new --user dot-other --password-file - <"$passwords/dot-other.password"
        kfs rm ./notes; test "$(ls)" = project"#;
    script(shared(), "dot", mount.path(), body);
}

#[test]
fn a_bare_name_never_changes_another_file() {
    let mount = mounted("bare");
    let body = r#"
        mkdir old; echo root | tee data other; echo inner | tee old/{data,new}; cd old
        for command in 'rm -r' 'mv /other' 'put new' 'history purge --user bare --yes'; do
            fails 'path /data .* sees /old/data' kfs $command data
        done
        fails 'sees /old/data' kfs share data nobody --user bare
        says 'sees /old/data' kfs get data -; grep -x root <<<"$said"
        kfs put new new; kfs rm other
        cd ..; kfs rm data; test "$(echo * old/*)" = 'new old old/data old/new'"#;
    script(shared(), "bare", mount.path(), body);
}

#[test]
fn logins_stay_on_their_machine() {
    shared().user_add("two-logins").unwrap();
    let body = r#"
        cd "$1"; mkdir -p {laptop,desktop}/kfs; echo dark >laptop/kfs/theme; unset KFS_PASSWORD_FILE
        on() { XDG_CONFIG_HOME=$PWD/$1 kfs "${@:2}"; }
        for machine in laptop desktop; do
            on $machine login --device $machine --password-file - <"$passwords/two-logins.password"
            says 'skipped kfs/logins' on $machine sync $machine --init /settings --once
        done
        on laptop flush laptop; test "$(on laptop ls /settings/kfs)" = theme
        on laptop put -r laptop /copy; test "$(on laptop ls /copy/kfs)" = theme

        # The state that an earlier release leaves.
        on laptop put -r laptop/kfs/logins /settings/kfs
        says 'skipped /settings/kfs/logins' on desktop get -r /settings/kfs desktop
        on desktop sync desktop --once; says 'kfs devices revoke laptop' on desktop status desktop

        on laptop mv /settings/kfs /settings/moved; on desktop sync desktop --once
        test "$(grep -rh '^device = ' desktop)" = 'device = desktop'
        cat desktop/moved/theme desktop/kfs/logins/*/login.json
        says 'revoke laptop.* /settings/moved/logins' on desktop status desktop
        on desktop rm -r /settings/moved/logins; on desktop sync desktop --once
        says '"exposed":{"count":0' on desktop status --json desktop"#;
    script(shared(), "two-logins", shared().dir(), body);
}

#[test]
fn a_renamed_directory_is_not_confused_with_its_successor() {
    let mount = mounted("renamed-dot");
    let body = r#"
        mkdir -p old synced/{public,private}; touch synced/{public,private}/file; kfs snapshot create s
        cd old; kfs mv /old /new; kfs mkdir -p /old/work
        fails moved kfs restore . --delete --at s
        test -d "$2/old/work"

        cd "$1"; kfs sync . --init /synced --once
        mv public hidden; mv private public
        fails 'sync is behind' kfs share ./public nobody
        kfs flush .; kfs restore ./public --at now
        (cd "$2/synced"; mv public other; mv hidden public)
        fails 'sync is behind' kfs share ./public nobody"#;
    script(shared(), "renamed-dot", mount.path(), body);
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to act as another user")]
fn the_fstab_account_uses_its_own_login() {
    shared().user_add("fstab-account").unwrap();
    shared().user_add("fstab-member").unwrap();
    let mount = shared().mount_for_all("fstab-account", "allow_other,uid=54321,gid=54321").unwrap();
    let body = r#"
        install -m 644 "$KFS_CONFIG" "$1/config.toml"; chown 54321 "$1"
        export HOME=$1 KFS_CONFIG=$1/config.toml; unset XDG_STATE_HOME XDG_RUNTIME_DIR KFS_USER KFS_PASSWORD_FILE
        as() { setpriv --reuid $1 --regid $1 --clear-groups "${@:2}"; }
        mkdir docs; cd docs; echo one >file
        says online as 54321 kfs status .
        mkdir site; kfs share site fstab-member; as 54321 kfs flush .
        fails 'kfs login fstab-account@' as 54321 kfs versions file
        as 54321 kfs login --user fstab-account --password-file - <"$passwords/fstab-account.password"
        says current as 54321 kfs versions file
        for command in status flush versions; do fails 'belongs to root' as 54322 kfs $command .; done"#;
    script(shared(), "fstab-account", mount.path(), body);
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to act as another user")]
fn flush_tells_the_fstab_account_only_the_number_of_conflicts() {
    let cluster = Cluster::start(&executable()).unwrap();
    cluster.user_add("ann").unwrap();
    let mount = cluster.mount_with("ann", "allow_other,uid=54321,gid=54321").unwrap();
    let body = r#"
        conflicts=$passwords/state/kfs/conflicts; ln -s conflicts "$conflicts"; trap 'rm "$conflicts"' EXIT
        fails 'The first' kfs flush .
        export HOME=$1; unset XDG_STATE_HOME XDG_RUNTIME_DIR KFS_USER KFS_PASSWORD_FILE KFS_CONFIG
        fails 'in the state directory$' setpriv --reuid 54321 --regid 54321 --clear-groups kfs flush ."#;
    script(&cluster, "ann", mount.path(), body);
}

#[test]
fn flush_fails_while_an_earlier_mounts_journal_is_unsent() {
    let mut cluster = Cluster::start(&executable()).unwrap();
    cluster.user_add("ann").unwrap();
    let [mount, earlier] = [(); 2].map(|()| cluster.mount("ann").unwrap());
    script(&cluster, "ann", earlier.path(), "mkdir dir; cd dir; echo one >log; sync log; ls");
    let server = cluster.server().pid();
    script(&cluster, "ann", &earlier.join("dir"), &format!("kill -STOP {server}; echo two >>log || true"));
    earlier.kill().unwrap();
    let flush = cluster.kfs("ann", &["flush", "--timeout", "20s"]).arg(mount.path()).refused(1);
    cluster.server().signal(libc::SIGCONT);
    assert!(flush.as_ref().unwrap().contains("earlier mount"), "{flush:?}");
}

#[test]
fn flush_and_sync_wait_for_a_share() {
    let mut cluster = Cluster::start(&executable()).unwrap();
    cluster.user_add("ann").unwrap();
    cluster.user_add("bob").unwrap();
    let mount = cluster.mount("ann").unwrap();
    // The writer keeps its file open, so no close sends the data.
    let body = r#"
        mkdir team; kfs share team bob; mkfifo "$1/input"
        cat <"$1/input" >team/file & exec 3>"$1/input"
        write() { echo >&3; until test "$(stat -c %s team/file)" = $1; do sleep 0.01; done; }
        write 1; sync .
        write 2; kfs flush team; says '"dirty_bytes":0' kfs status --json .
        says '"pending_bytes":0' kfs status --json .
        test "$(kfs get /team/file - | wc -c)" = 2
        trap 'kill -CONT $server' EXIT; kill -STOP $server
        echo >&3; sleep 0.5; fails 'timed out' kfs flush . --timeout 1s
        kill -CONT $server; kfs flush .; exec 3>&-; wait"#;
    let body = format!("server={}\n{body}", cluster.server().pid());
    script(&cluster, "ann", mount.path(), &body);
}

#[test]
fn flush_covers_stopped_and_running_syncs() {
    shared().user_add("flusher").unwrap();
    let body = r#"
        cd "$1"; fails 'not in a kfs mount' kfs flush .
        kfs sync docs --init /docs --once
        echo one >docs/file; kfs flush docs; test "$(kfs get /docs/file -)" = one
        kfs sync docs & trap "kill $!" EXIT
        until kfs status docs | grep -q 'up to date'; do sleep 0.1; done
        mkdir docs/sub; echo two >docs/sub/file; kfs flush docs/sub; test "$(kfs get /docs/sub/file -)" = two
        kfs sync inbox --init /inbox --once --receive-only
        echo local >inbox/file; fails 'one-way folder (1, such as file' kfs flush inbox"#;
    script(shared(), "flusher", shared().dir(), body);
}

#[test]
fn usage_errors_name_the_fix() {
    let body = r#"
        export XDG_CONFIG_HOME=$1
        says kfs-mount kfs --help
        fails kfs-mount kfs mount "$1"
        fails '-o credential=' kfs-mount --credential file "$1"
        fails 'source is missing' kfs-mount "$1"
        for command in restore undelete versions diff; do says 'A local path' kfs $command --help; done"#;
    script(shared(), "nobody", shared().dir(), body);
}
