//! `/Shared` in a member's mount: people can browse it, and jobs enter a share only by naming it.

use crate::sharing::shares::{User, mount_with};

/// The owner of `team`, and a member who may write to it.
fn team(owner: &'static str, member: &'static str) -> [User; 2] {
    let users = [owner, member].map(User::new);
    let body =
        r#"mkdir -p team/sub; echo one > team/sub/plan; touch -d 2020-01-01 team/sub/plan; kfs share team "$1" --rw"#;
    users[0].run(body, &[member.as_ref()]);
    users[1].run(r#"soon 'test "$(ls -A)" = Shared'"#, &[]);
    users
}

#[test]
fn jobs_on_the_root_succeed_and_stay_out() {
    let [owner, member] = team("jobowner", "jobmember");
    let body = r#"test "$(readlink Shared) $(ls Shared/) $(ls Shared/jobowner)" = '.kfs-shared jobowner team'
        test "$(find . | xargs)" = '. ./Shared'; test "$(du -a | grep -c plan)" = 0
        find . -type f -mtime +30 -delete; find . -mindepth 1 -delete; rm -rf ./*; chown -hR "$(id -u)" .
        mkdir $T/disk; echo mine > $T/disk/own; rsync -a --delete $T/disk/ ./
        test "$(ls -A | xargs)" = 'Shared own'; grep one Shared/jobowner/team/sub/plan
        mkdir -p $T/disk/Shared/jobowner/team; fails denied rsync -a --delete $T/disk/ ./
        cd Shared/jobowner/team; kfs versions sub/plan | grep current; kfs flush ."#;
    member.run(body, &[]);
    owner.run("grep one team/sub/plan", &[]);
}

#[test]
fn a_backup_of_the_root_can_be_restored() {
    let [_owner, member] = team("backupowner", "backupmember");
    let body = r#"echo mine > own; rsync -a ./ $T/copy/; tar cf $T/all.tar .; test "$(tar tf $T/all.tar | wc -l)" = 3
        plan=Shared/backupowner/team/sub/plan; touch -h -d @1 $T/copy/Shared
        for restore in "rsync -a $T/copy/ ./" "tar xf $T/all.tar" "cp -a $T/copy/. ."; do
            rm -r ./*; timeout 60 $restore
            test "$(ls -A | xargs)" = 'Shared own'; grep one $plan; login kfs cat /$plan | grep one
        done"#;
    member.run(body, &[]);
}

#[test]
fn a_members_move_of_a_share_deletes_nothing() {
    let [owner, member] = team("moveowner", "movemember");
    let body = r#"for source in Shared/moveowner/team Shared/moveowner; do fails Read-only mv $source mine; done
        for source in Shared .kfs-shared; do fails 'not permitted' mv $source mine; done
        test "$(ls -A)" = Shared"#;
    member.run(body, &[]);
    owner.run("grep one team/sub/plan", &[]);
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to set any group")]
fn a_members_groups_show_unless_they_would_admit_other_local_users() {
    let [_owner, member] = team("groupowner", "groupmember");
    let body = r#"mkdir $T/source; touch $T/source/plan; chgrp -R 4242 $T/source; chmod 660 $T/source/plan
        copy=Shared/groupowner/team/copy; rsync -a $T/source/ $copy/; test -z "$(rsync -ai $T/source/ $copy/)"
        test "$(stat -c '%a %g' $copy/plan)" = '660 4242'
        test "$(stat -c '%a %g' "$1/$copy/plan")" = "600 $(stat -c %g "$1")""#;
    member.run(body, &[mount_with("groupmember", &member.state, "", "allow_other").path()]);
}

#[test]
fn df_in_a_share_shows_its_limit() {
    let [owner, member] = team("dfowner", "dfmember");
    let size = r#"size() { df -B1M --output=size "$1" | tail -1 | xargs; }"#;
    owner.run(&format!(r#"{size}; kfs share team --limit 15M; test $(size team) = 15; test $(size .) -gt 15"#), &[]);
    member.run(&format!("{size}; test $(size Shared/dfowner/team/sub) = 15"), &[]);
}
