//! Commands inside mounts and synced folders: dot paths, the fstab account, `kfs flush` and usage errors.

mod cli;
mod dev;
pub mod doctor;
mod errors;
mod file_commands;
mod helper;
mod messages;
mod paths;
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
fn a_relative_path_is_the_file_that_the_shell_means() {
    let mount = mounted("relative");
    let body = r#"
        mkdir -p 'work [1]/sub'; echo root | tee plan old.tmp; cd 'work [1]'; echo mine | tee plan sub/{a,b}.tmp
        silent() { said=$("$@" 2>&1); test -z "$said"; }
        test "$(kfs cat plan ../plan sub/../plan /plan | xargs)" = 'mine root mine root'
        test "$(kfs ls | xargs)" = 'plan sub'
        diff <(kfs find . -path './sub/*' | sort) <(find . -path './sub/*' | sort)
        diff <(kfs find sub -newer ../plan -type f) <(find sub -newer ../plan -type f | sort)
        says ' 3 files .*: \.$' kfs du; says '"path":"sub/a.tmp"' kfs ls --json sub; says 'File: plan' kfs stat plan
        kfs get plan "$1/got"; grep mine "$1/got"; kfs compare "$1/got" plan
        silent kfs mkdir made; silent kfs cp plan made/; silent kfs mv made/plan made/copy; silent kfs put "$1/got"
        test "$(cat made/copy got | xargs)" = 'mine mine'
        mkdir "$1/all"; kfs get -r . "$1/all"; diff -r . "$1/all"
        kfs put -r "$1/all/sub/." made; rm made/{a,b}.tmp
        test "$(kfs shell <<<$'pwd\nls made\ncd sub\npwd')" = $'/work [1]\ncopy\n/work [1]/sub'
        kfs sync "$1/copy" --init made --once; test -e "$1/copy/copy"
        silent kfs rm plan; silent kfs rm --glob './sub/a.*'; silent kfs find . -name '*.tmp' -delete
        test "$(cd ..; kfs find . -type f | xargs -d '\n')" = './old.tmp ./plan ./work [1]/got ./work [1]/made/copy'

        echo first >file; kfs snapshot create s; echo second >file
        kfs restore file; grep first file
        fails 'choose a version with --at' kfs restore made
        fails 'no earlier version' kfs restore got
        fails 'add --at WHEN' kfs restore .kfs-history/s/file
        silent kfs flush; says online kfs status; test "$(wc -l <<<"$said")" = 1
        touch .file.swp file~; kfs snapshot create t; rm file .file.swp file~
        says file kfs ls --deleted; test -z "$(grep 'swp\|~' <<<"$said")"; says file.swp kfs ls -a --deleted"#;
    script(shared(), "relative", mount.path(), body);
}

#[test]
fn a_relative_path_in_a_mount_never_starts_at_the_root() {
    let mount = mounted("rooted");
    shared().user_add("rooted-other").unwrap();
    let body = r#"
        mkdir -p backup old/data data; echo root | tee lock data/file; echo inner | tee old/{new,a.tmp}; cd old
        kfs rm -f lock; kfs mkdir -p backup/today; kfs put new backup/; kfs cp /lock lock; kfs rm --glob '*.tmp'
        kfs shell <<<'DELETE lock'; kfs get -rT --delete backup "$1/mirror"; test -e "$1/mirror/new"
        for command in 'put new' 'put new new' 'get new'; do fails 'onto itself' kfs $command; done
        fails 'onto itself' kfs shell <<<'UPLOAD new new'
        fails 'leads out of' kfs rm ../../elsewhere
        test "$(cd ..; echo lock */* old/*/*)" = 'lock data/file old/backup old/data old/new old/backup/new old/backup/today'

        export KFS_USER=rooted-other KFS_PASSWORD_FILE=$passwords/rooted-other.password
        kfs put new /lock; grep root ../lock
        fails 'another login' kfs mv /lock moved
        kfs mv new moved; test -e moved"#;
    script(shared(), "rooted", mount.path(), body);
}

#[test]
fn with_a_connection_flag_a_change_refuses_what_the_shell_sees() {
    let mount = mounted("flagged");
    let body = r#"
        mkdir project; echo root | tee notes other; echo inner | tee project/{notes,new}; cd project
        for command in 'rm /notes' 'mv /notes' 'put new' undelete 'restore --at now' 'history purge --yes'; do
            for path in notes ./notes; do fails 'sees /project/notes' kfs $command --user flagged $path; done
        done
        fails 'sees /project' kfs share . nobody --user flagged
        fails 'sees /project/dir' kfs mkdir ./dir --user flagged
        test "$(kfs cat notes --user flagged)" = root
        kfs put new new --user flagged; kfs rm other --user flagged; kfs snapshot create kept --user flagged
        cd ..; kfs rm ./notes --user flagged; test "$(echo *)" = 'new project'"#;
    script(shared(), "flagged", mount.path(), body);
}

#[test]
fn simultaneous_logins_get_their_own_names() {
    shared().user_add("racer").unwrap();
    let body = r#"
        for machine in {1..6}; do XDG_CONFIG_HOME=$1/$machine kfs login & pids+=($!); done
        for pid in "${pids[@]}"; do wait $pid; done
        test "$(grep -rh '^device = ' "$1" | sort -u | wc -l)" = 6"#;
    script(shared(), "racer", shared().dir(), body);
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
        mkdir -p old synced/{public,private}; touch synced/{public/notes,private/diary}; kfs snapshot create s
        cd old; kfs mv /old /new; kfs mkdir -p /old/work
        fails moved kfs restore . --delete --at s
        test -d "$2/old/work"

        cd "$1"; kfs sync . --init /synced --once
        mv public hidden; mv private public
        fails 'no user nobody' kfs share ./public nobody
        test "$(kfs ls /synced/public)" = diary
        kfs restore ./public --at now
        (cd "$2/synced"; mv public other; mv hidden public)
        fails 'sync is behind' kfs share ./public nobody"#;
    script(shared(), "renamed-dot", mount.path(), body);
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to act as another user")]
fn a_home_on_kfs_lends_its_login_to_its_owner() {
    shared().user_add("home-owner").unwrap();
    let mount = shared().mount_for_all("home-owner", "allow_other,idmap=user,uid=54321,gid=54321").unwrap();
    let body = r#"
        export HOME=$PWD; unset XDG_STATE_HOME XDG_CONFIG_HOME XDG_RUNTIME_DIR KFS_USER KFS_PASSWORD_FILE KFS_CONFIG
        as() { setpriv --reuid $1 --regid $1 --clear-groups "${@:2}"; }
        head -c 3M /dev/urandom >file; says current as 54321 kfs versions file
        cd /; as 54321 kfs put - /copy <~/file; as 54321 kfs cat /copy | cmp - ~/file
        fails 'belongs to root' as 54322 kfs ls /
        mount -i -o remount,bind,ro ~; fails 'login of your own' as 54321 kfs versions ~/file"#;
    script(shared(), "home-owner", mount.path(), body);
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
#[cfg_attr(unprivileged, ignore = "needs root, to whose mounts the kernel passes syncfs")]
fn sync_of_the_filesystem_stores_open_files() {
    if fuse_minor_version() < 47 {
        return eprintln!("SKIPPED: this kernel passes no syncfs to FUSE");
    }
    let mut cluster = Cluster::start(&executable()).unwrap();
    cluster.user_add("ann").unwrap();
    let mount = cluster.mount_with("ann", "hard,timeout=5s").unwrap();
    let body = r#"
        exec 3>file; echo text >&3; sync -f .; says '"dirty_bytes":0' kfs status --json .
        trap 'kill -CONT $server' EXIT; kill -STOP $server
        echo more >&3; fails 'timed out' sync -f .
        kill -CONT $server; exec 3>&-; kfs flush ."#;
    let body = format!("server={}\n{body}", cluster.server().pid());
    script(&cluster, "ann", mount.path(), &body);
}

/// Reads the kernel's greeting to a mount that never answers.
fn fuse_minor_version() -> u32 {
    use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
    use std::{ffi::CString, io::Read, os::fd::AsRawFd};
    const MINOR_OFFSET: usize = 44;
    let dir = Scratch::new("fuse-version");
    let mut device = std::fs::File::options().read(true).write(true).open("/dev/fuse").unwrap();
    let options = CString::new(format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd())).unwrap();
    mount("probe", dir.path(), "fuse", MountFlags::empty(), options.as_c_str()).unwrap();
    let mut greeting = vec![0; 1 << 20];
    assert!(device.read(&mut greeting).unwrap() > MINOR_OFFSET);
    drop(device);
    unmount(dir.path(), UnmountFlags::DETACH).unwrap();
    u32::from_ne_bytes(*greeting[MINOR_OFFSET..].first_chunk().unwrap())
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
