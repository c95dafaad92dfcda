//! Sets `cfg(unprivileged)` unless root builds the tests, so that tests which need root report themselves as ignored.
//! Sets `cfg(unoptimised)` in a debug build, and links its programs at a fixed address.

use std::os::unix::fs::MetadataExt;

fn main() -> std::io::Result<()> {
    println!("cargo::rustc-check-cfg=cfg(unprivileged, unoptimised)");
    println!("cargo::rerun-if-env-changed=USER");
    if std::fs::metadata("/proc/self")?.uid() != 0 {
        println!("cargo::rustc-cfg=unprivileged");
    }
    if std::env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        // Otherwise each start of `kfs` in a test spends most of its time on half a million relocations.
        println!("cargo::rustc-link-arg=-no-pie");
        println!("cargo::rustc-cfg=unoptimised");
    }
    Ok(())
}
