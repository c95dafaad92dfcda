//! The mount option `bwlimit=`. Only lower bounds on time are checked, which hold on a busy machine too.

use crate::shared;
use crate::sharing::shares::User;
use std::time::Instant;

#[test]
fn the_home_and_a_share_have_one_limit_in_each_direction() {
    let user = User::new("throttled");
    shared().user_add("throttledpeer").unwrap();
    let setup = "mkdir team; kfs share team throttledpeer
        for file in own team/shared; do head -c 1M /dev/urandom >$file; done; kfs flush .";
    user.run(setup, &[]);
    let limited = shared().mount_with("throttled", "bwlimit=512K").unwrap();
    let seconds = |script| {
        let start = Instant::now();
        user.run(script, &[limited.path()]);
        start.elapsed().as_secs_f64()
    };
    // The limiter charges for a chunk after its transfer, so the first one is not delayed.
    assert!(seconds(r#"cmp own "$1/own" & cmp team/shared "$1/team/shared"; wait $!"#) > 2.5);
    assert!(seconds(r#"cp own "$1/copy" & split -b 64K own "$1/team/part"; wait $!; kfs flush "$1""#) > 3.5);
    user.run("cmp own copy; cat team/part* | cmp own", &[]);
}

/// The write and the second chunk each wait 16 s, which exceeds both the timeout and a lease.
#[test]
fn waiting_for_the_limit_causes_no_timeout_and_keeps_the_session() {
    let user = User::new("crawling");
    user.run("head -c 1M /dev/urandom >file; kfs flush .", &[]);
    let limited = shared().mount_with("crawling", "bwlimit=32K,timeout=10s").unwrap();
    // The kernel would hide a timeout of a buffered read by retrying.
    let script = r#"dd if=file of="$1/copy" bs=512K count=1 conv=fsync &
        dd if="$1/file" bs=1M iflag=direct | cmp file; wait $!; cmp -n 512K file copy"#;
    user.run(script, &[limited.path()]);
    let counters = ["sessions", "reads", "chunks_uploaded"].map(|name| shared().counter(&limited, name).unwrap());
    assert_eq!(counters[..2], [1, 2]);
    assert!(counters[2] <= 1);
}
