//! Lowers the kernel's read-ahead while the link is thin.
//!
//! With the full window, reading 64 KiB makes the kernel request 672 KiB. The mount cannot tell those requests from the
//! ones that a program waits for.

use kfs_sys::mountinfo::MountIdentity;
use std::io;
use std::os::unix::fs::FileExt;
use tokio::sync::watch;

const THIN_LINK_KIB: &[u8] = b"64";

/// Runs until the filesystem ends. A change applies to the files that are opened afterwards.
pub async fn follow_link(identity: MountIdentity, mut is_thin: watch::Receiver<bool>) -> io::Result<()> {
    let (major, minor) = identity.device;
    // Kept open, because another mount can get this device number after an unmount.
    let setting = std::fs::File::options()
        .read(true)
        .write(true)
        .open(format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb"))?;
    while is_thin.wait_for(|is_thin| *is_thin).await.is_ok() {
        let mut before = [0; 32];
        let len = setting.read_at(&mut before, 0)?;
        setting.write_all_at(THIN_LINK_KIB, 0)?;
        if is_thin.wait_for(|is_thin| !is_thin).await.is_err() {
            break;
        }
        setting.write_all_at(&before[..len], 0)?;
    }
    Ok(())
}
