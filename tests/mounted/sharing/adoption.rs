//! `kfs share --adopt` and `--primary`, which give a share another folder.

use crate::sharing::shares::User;

#[test]
fn members_follow_a_renamed_folder_until_its_successor_is_adopted() {
    let [owner, member] = ["deployer", "deployreader"].map(User::new);
    let body = r#"mkdir site site.new; echo old | tee site/{index,stale}; echo new >site.new/index
        kfs share site deployreader; mv site site.old; mv site.new site; kfs flush .
        kfs shares --json | grep -F '"folder":"/site.old"' | grep -F '"displaced_by":[]'
        fails '1, such as stale.*--yes' kfs share --adopt site"#;
    owner.run(body, &[]);
    member.run("grep old Shared/deployer/site/index", &[]);
    let body = r#"kfs share --adopt site --yes; soon 'test "$(ls -A | grep -v Shared)" = site'
        test ! -L site; echo later >site/later; kfs flush ."#;
    owner.run(body, &[]);
    member.run(r#"cd Shared/deployer/site; test "$(ls | xargs) $(cat index)" = 'index later new'"#, &[]);
}

#[test]
fn a_directory_of_another_name_is_adopted_by_naming_the_share() {
    let [owner, member] = ["swapper", "swapreader"].map(User::new);
    let body = r#"mkdir -p draft www/new; echo old >draft/index; echo new >www/new/index
        kfs share draft swapreader --name site
        fails 'no share with the name.*--name' kfs share --adopt www/new; grep old draft/index
        for run in first repeated; do kfs share --adopt www/new --name site; done
        soon 'test ! -e draft'; kfs shares --json | grep -F '"folder":"/www/new"'"#;
    owner.run(body, &[]);
    member.run("grep new Shared/swapper/site/index", &[]);
}

#[test]
fn a_share_without_a_folder_gets_a_new_directory_only_on_request() {
    let [owner, member, _] = ["rebuilder", "rebuildreader", "rebuildguest"].map(User::new);
    let body = r#"mkdir site; echo old >site/index; kfs share site rebuildreader; kfs unshare site rebuildreader
        rm -r site; mkdir site; echo new >site/index; kfs flush .
        login kfs share /Shared/rebuilder/site rebuildreader
        kfs shares 2>&1 | grep 'no folder.*--adopt DIR --name site'
        fails 'has other members' kfs share site rebuildguest"#;
    owner.run(body, &[]);
    member.run("test -z \"$(ls Shared/rebuilder/site)\"", &[]);
    let body = r#"echo kept | login kfs put - /Shared/rebuilder/site/index
        fails 'replaces the files.*--name' kfs share site rebuildreader
        kfs share site rebuildreader --yes; test -z "$(kfs shares 2>&1 >/dev/null)""#;
    owner.run(body, &[]);
    member.run("grep new Shared/rebuilder/site/index", &[]);
}

#[test]
fn primary_exchanges_the_roles_of_a_symlink_and_the_folder() {
    let [owner, _member] = ["chooser", "choosereader"].map(User::new);
    let body = r#"mkdir team plain; echo one >team/plan; kfs share team choosereader
        ln -s .kfs-shared/chooser/team chosen; test -L chosen
        fails 'not a link' kfs share --primary plain; fails 'not a link' kfs share --primary team/plan
        ln chosen twin; fails 'hard link' kfs share --primary chosen; rm twin
        kfs share --primary chosen; soon 'test -L team -a ! -L chosen'
        rm team; grep one chosen/plan; fails busy rm -r chosen"#;
    owner.run(body, &[]);
}
