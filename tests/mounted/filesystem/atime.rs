//! Access times follow the relatime rules that programs rely on.

use crate::{mounted, shared};
use harness::sh;

/// Like a mail program, bash's `-N` tests whether a file was written since it was last read.
const SCRIPT: &str = r#"
    new() { [[ -N $1 ]] || { echo "$1 is not new"; stat "$1"; exit 1; }; }
    old() { [[ ! -N $1 ]] || { echo "$1 is new"; stat "$1"; exit 1; }; }
    echo one > mail; new mail; sleep 0.02
    cat mail; old mail; atime=$(stat -c %x mail)
    sleep 0.02; cat mail; [[ $(stat -c %x mail) = "$atime" ]]
    echo two >> mail; new mail; sleep 0.02
    # The kernel still has the pages.
    cat mail; old mail
    chmod 600 mail; sleep 0.02; atime=$(stat -c %x mail); cat mail; [[ $(stat -c %x mail) > "$atime" ]]
    touch -a -d '2001-02-03 04:05:06.789 UTC' mail; [[ $(stat -c %X mail) = 981173106 ]]
    sleep 0.02; dd if=mail iflag=noatime of=/dev/null status=none; [[ $(stat -c %X mail) = 981173106 ]]
    # Older than a day.
    touch -d '2001-01-01' mail; touch -a -d '2001-01-02' mail; sleep 0.02; cat mail; old mail
    (( $(stat -c %X mail) > 1000000000 ))

    mkdir d; touch ref; sleep 0.02; echo > d/a; ln -s a d/l; sleep 0.02
    ls d > /dev/null; cat d/a; readlink d/l
    [[ $(find . -anewer ref | sort | tr '\n' ' ') = *"./d ./d/a ./d/l "* ]]
    [[ $(ls -tu d | head -n 1) = l ]]
    mtime=$(stat -c %y%z d/a); sleep 0.1; [[ $(stat -c %y%z d/a) = "$mtime" ]]
"#;

#[test]
fn a_read_moves_atime_by_the_relatime_rules() {
    let mount = mounted("atime");
    sh(mount.path(), SCRIPT, &[]).unwrap();
    let script = r#"
        echo > other; sleep 0.02; stat "$1"/other > /dev/null; cat other; atime=$(stat -c %x other)
        # The other mount sees the new atime although it has cached the attributes.
        for i in $(seq 1000); do
            [[ $(stat -c %x "$1"/other) != "$atime" ]] || exit 0
            sleep 0.05
        done
        exit 1
    "#;
    let other = shared().mount("atime").unwrap();
    sh(mount.path(), script, &[other.path()]).unwrap();
    // An unmount sends the pending atime updates.
    let script = "echo > last; sleep 0.02; cat last; stat -c %x last";
    let atime = sh(mount.path(), script, &[]).unwrap();
    mount.unmount().unwrap();
    let seen = sh(other.path(), "echo; stat -c %x last", &[]).unwrap();
    assert_eq!(seen, atime);
}

#[test]
fn noatime_never_updates_atime() {
    shared().user_add("noatime").unwrap();
    let mount = shared().mount_with("noatime", "noatime").unwrap();
    let script = r#"
        echo > f; mkdir d; echo > d/f; ln -s f l
        before=$(stat -c %x f d l); sleep 0.02; cat f; ls d; readlink l; [[ $(stat -c %x f d l) = "$before" ]]
    "#;
    sh(mount.path(), script, &[]).unwrap();
}

#[test]
fn an_unmount_in_an_outage_does_not_wait_for_access_times() {
    let mut cluster = harness::Cluster::start(&crate::executable()).unwrap();
    cluster.user_add("reader").unwrap();
    cluster.kfs("reader", &["put", "-", "/note"]).input("text").finish().unwrap();
    let mount = cluster.mount_with("reader", "offline_reads,umount_timeout=3600s").unwrap();
    sh(mount.path(), "dd if=note iflag=noatime", &[]).unwrap();
    cluster.kill_server();
    sh(mount.path(), "cat note", &[]).unwrap();
    mount.unmount().unwrap();
    cluster.start_server().unwrap();
}
