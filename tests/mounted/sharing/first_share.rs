//! The first `kfs share` of a folder harms neither history nor running programs.

use crate::shared;
use crate::sharing::shares::{User, mount};

#[test]
fn sharing_refuses_until_history_has_space_for_the_original() {
    let owner = User::unprotected("roomowner", "rw");
    shared().user_add("roompeer").unwrap();
    shared().server_command(&["user", "history", "roomowner", "--limit", "1M"]).finish().unwrap();
    let body = r#"mkdir team; for file in team/film old; do head -c 600K /dev/urandom > $file; done
        kfs versions old; rm old; soon 'kfs history --json | grep -E "\"bytes\":6[0-9]{5}"'
        fails 'would expire.*history purge.*--limit 3M' kfs share team roompeer
        test -z "$(kfs shares)"; test "$(kfs ls --deleted)" = old
        kfs history purge --yes old; kfs share team roompeer; kfs shares | grep roompeer"#;
    owner.run(body, &[]);
}

#[test]
fn sharing_waits_for_writers_on_any_mount_and_names_those_that_stay() {
    let owner = User::new("busyowner");
    shared().user_add("busypeer").unwrap();
    let other = mount("busyowner", &owner.state, "");
    let body = r#"mkdir -p team/sub; touch team/{read,sub/idle}
        exec 3>> team/log 4<> "$1/team/sub/idle" 5< team/read 6> outside
        fails 'machine: /team/log, /team/sub/idle;' kfs share team busypeer; test -z "$(kfs shares)"
        exec 4>&-; kfs share team busypeer 3>&- 2> $T/said &
        soon 'grep waiting $T/said'; echo last >&3; exec 3>&-; wait $!
        grep last Shared/busyowner/team/log; soon 'grep last team/log'"#;
    owner.run(body, &[other.path()]);
}

#[test]
fn small_files_keep_their_content_and_attributes() {
    let owner = User::new("smallowner");
    shared().user_add("smallpeer").unwrap();
    let body = r#"mkdir -p team/sub; cd team; seq 70 | split -l 1; touch empty; truncate -s 9K hole; echo x > sub/plain
        for n in $(seq 20); do echo $n >> pieces; sync pieces; done
        chmod 400 xaa; setfacl -d -m u:5:r . sub; cd ..
        state() (cd team; find . -type f -printf '%p %m %s %b %T@\n' -exec md5sum {} + -exec getfacl -ns {} + | sort)
        fails locked flock team/empty kfs share --yes team smallpeer
        mv team/sub old; mkdir team/sub; mv old/plain team/sub/; mv team/xab team/renamed
        state > $T/before; kfs share --yes team smallpeer; state | diff $T/before -"#;
    owner.run(body, &[]);
}

#[test]
fn only_the_user_who_shared_a_folder_undeletes_what_it_had_before() {
    let [owner, member] = ["lateowner", "latemember"].map(User::new);
    let body = r#"mkdir -p team/{sub/deep,private}; cd team
        echo old | tee db db-wal gone later moved sub/{kept,lost,deep/file} private/{a,b}; kfs versions gone
        rm -r db-wal gone sub/{lost,deep} private; cd ..; kfs share team latemember --rw
        cd team; rm later; mv moved renamed; mv sub dir; mkdir sub
        test "$(kfs ls --deleted | xargs)" = 'db-wal gone later private'; kfs ls --deleted -l | grep '^@home.* gone'
        test "$(kfs ls --deleted dir | xargs), $(kfs ls --deleted private | xargs)" = 'deep lost, a b'
        test "$(kfs ls --deleted sub | grep -c kept)" = 0"#;
    owner.run(body, &[]);
    let body = r#"cd Shared/lateowner/team; test "$(kfs ls --deleted)" = later; fails 'no such' kfs undelete gone"#;
    member.run(body, &[]);
    let body = r#"cd team; kfs undelete -r . < /dev/null; test "$(ls | xargs)" = 'db dir later renamed sub'
        kfs undelete gone dir/deep/file; test "$(cat gone dir/deep/file | xargs)" = 'old old'
        fails 'could publish' kfs undelete private < /dev/null
        fails 'nothing was restored' script -qec 'kfs undelete private' /dev/null <<< n
        script -qec 'kfs undelete -r .' /dev/null <<< n; test ! -e private
        script -qec 'kfs undelete -r .' /dev/null <<< y
        test "$(cat private/{a,b} dir/lost | xargs)" = 'old old old'; test ! -e db-wal"#;
    owner.run(body, &[]);
}
