//! After a transfer, the giver's folder is a symlink, so her jobs spare the new owner's files.

use crate::sharing::shares::User;

#[test]
fn the_givers_mount_and_commands_remove_only_her_link() {
    let [giver, taker] = ["linkgiver", "linktaker"].map(User::new);
    let body = r#"mkdir $T/empty
        for top in a b c d; do
            mkdir -p $top/team; echo kept >$top/team/plan; kfs share $top/team linktaker --name $top
            test -d $top/team -a ! -L $top/team; kfs share $top/team --transfer linktaker; test -L $top/team
            grep kept $top/team/plan
        done
        test "$(kfs shares --json | grep -c '"folder":null')" = 4
        mkdir -p $T/new/team; fails 'link to a share' login kfs put -rT --delete $T/new /d
        login kfs rm -f --glob '/c/*/*'
        rm -r a; rsync -r --delete $T/empty/ b/; login kfs rm -r /c; login kfs put -rT --delete --yes $T/empty /d
        soon 'test "$(find a b c d | xargs)" = "b d"'"#;
    giver.run(body, &[]);
    assert_eq!(taker.run("cat Shared/linkgiver/{a,b,c,d}/plan", &[]), "kept\n".repeat(4));
}

#[test]
fn a_mirror_does_not_empty_a_folder_that_it_cannot_replace() {
    let [owner, _member] = ["clashowner", "clashmember"].map(User::new);
    let body = r#"mkdir -p top/team $T/new; echo kept >top/team/plan; kfs share top/team clashmember; touch $T/new/team
        fails 'is a directory' login kfs put -rT --delete --yes $T/new /top; grep kept top/team/plan"#;
    owner.run(body, &[]);
}

#[test]
fn an_open_file_outlasts_a_transfer_and_a_transfer_back_returns_the_folder() {
    let [giver, taker] = ["backgiver", "backtaker"].map(User::new);
    let body = r#"mkdir team; kfs share team backtaker; exec 3>team/log; echo before >&3
        kfs share team --transfer backtaker; test -L team; echo after >&3; exec 3>&-; kfs flush ."#;
    giver.run(body, &[]);
    taker.run("kfs share Shared/backgiver/team --transfer backgiver", &[]);
    let body = r#"soon 'test ! -L team'; test "$(xargs <team/log)" = 'before after'
        fails 'with members' login kfs rm -r /team"#;
    giver.run(body, &[]);
}

#[test]
fn a_move_to_another_filesystem_takes_the_files_only_if_it_names_the_share() {
    let [giver, taker] = ["movegiver", "movetaker"].map(User::new);
    let body = r#"mkdir -p top/team; echo kept >top/team/plan; kfs share top/team movetaker; test -d top/team
        login kfs share /top/team --transfer movetaker; mv top $T/top; test -L $T/top/team
        team=Shared/movegiver/team; grep kept $team/plan
        fails 'cannot remove' mv $team $T/moved; grep kept $T/moved/plan; test -z "$(ls $team)"
        kfs undelete $team/plan; kfs flush ."#;
    giver.run(body, &[]);
    assert_eq!(taker.run("cat Shared/movegiver/team/plan", &[]), "kept\n");
}
