//! Private directories that take the place of a share.

use crate::sharing::shares::User;
use harness::setup::SHARE_LINKS;

#[test]
fn a_swap_is_found_after_the_share_has_moved() {
    let [owner, member, _] = ["swapper", "swapreader", "swapguest"].map(User::new);
    let body = r#"mkdir -p draft www/new; echo old | tee draft/{index,stale}; echo new >www/new/index
        kfs share draft swapreader --name site; mv draft www/site; kfs snapshot create moved
        mkdir draft; fails 'kfs share --primary /www/site' kfs flush .
        kfs share --primary www/site; kfs flush .
        mv www/site www/old; mv www/new www/site; kfs snapshot create swapped; rm -r www/old
        fails 'kfs share --adopt /www/site' kfs flush .
        kfs shares --json | grep -F '"displaced_by":["/www/site"]'
        echo other | login kfs put - /other
        fails 'is a private directory' login kfs cp /other /www/site/
        fails 'has other members' kfs share www/site swapguest --name site
        login kfs put /dev/null /Shared/swapper/site/reply
        fails '1, such as reply.*--yes' kfs share www/site swapreader
        kfs share www/site swapreader --yes
        kfs flush .; test "$(ls -A www) $(cat www/site/index)" = 'site new'
        echo later >www/site/later; kfs flush ."#;
    owner.run(body, &[]);
    member.run("test \"$(ls Shared/swapper/site | xargs)\" = 'index later other'", &[]);
}

#[test]
fn a_swap_is_found_while_the_old_folder_exists() {
    let [owner, member] = ["deployer", "deployreader"].map(User::new);
    let body = r#"mkdir site site.new; echo old >site/index; echo new >site.new/index; kfs share site deployreader
        mv site other; kfs flush .; mv other site; mkdir other; kfs flush .
        login kfs mv /site /site.old
        fails 'now at /site.old.*--adopt /site`' login kfs mv /site.new /site
        fails 'kfs share --adopt /site`' kfs flush .
        fails 'kfs share --adopt /site`' kfs share site deployreader; grep old site.old/index
        kfs share --adopt site; test ! -e site.old; kfs flush .; test ! -L site"#;
    owner.run(body, &[]);
    member.run("grep new Shared/deployer/site/index", &[]);
}

#[test]
fn a_new_link_and_unshare_end_the_warning() {
    let owner = User::with_options("rebuilder", SHARE_LINKS);
    let member = User::new("rebuildreader");
    let body = r#"mkdir site; echo old >site/index; kfs share site rebuildreader
        rm site; kfs flush .; mkdir site; fails private kfs flush .
        rmdir site; ln -s .kfs-shared/rebuilder/site site; kfs flush .
        rm site; login kfs mkdir /site 2>&1 | grep warning; echo secret >site/index
        fails 'kfs unshare /site rebuildreader' kfs flush ."#;
    owner.run(body, &[]);
    member.run("grep old Shared/rebuilder/site/index", &[]);
    owner.run(
        "kfs unshare site rebuildreader; kfs flush .; fails 'not a directory in the place' kfs share --adopt site",
        &[],
    );
}

#[test]
fn a_share_from_an_earlier_release_is_found_too() {
    let owner = User::unprotected("unrecorded", "rw");
    let _member = User::new("unrecordedreader");
    let body = r#"forget() { getfattr -m share-link . | grep ^user | xargs -n1 -I{} setfattr -x {} .; }
        rebuild() { rm -r "$1"; mkdir "$1"; fails "adopt /$1" kfs flush .; kfs share --adopt "$1"; kfs flush .; }
        mkdir -p deep/site; kfs share deep/site unrecordedreader
        # History has the moment of sharing.
        forget; rebuild deep/site
        # History starts after it.
        kfs history purge --yes; forget; rebuild deep/site
        # A check finds the link in time.
        kfs history purge --yes; forget; kfs shares; rm -r deep/site; mkdir deep/site; kfs history purge --yes
        fails 'adopt /deep/site' kfs flush ."#;
    owner.run(body, &[]);
}
