//! Lowers the kernel's read-ahead while the server is far away, and leaves the rest to the mount's own.
//!
//! With the full window, reading 64 KiB makes the kernel request 672 KiB. The mount cannot tell those requests from the
//! ones that a program waits for.

use kfs_fs::Fs;
use kfs_sys::mountinfo::MountIdentity;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

const FAR_KIB: &[u8] = b"32";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns once the server is near. The shortest round trip counts, and the first few can be slow anywhere. A change
/// applies to the files that are opened afterwards.
pub fn follow_link(identity: &MountIdentity, fs: Fs) -> io::Result<impl Future<Output = io::Result<()>> + use<>> {
    let (major, minor) = identity.device;
    // Kept open, because another mount can get this device number after an unmount.
    let setting = std::fs::File::options()
        .read(true)
        .write(true)
        .open(format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb"))?;
    let mut before = [0; 32];
    let len = setting.read_at(&mut before, 0)?;
    let was_far = fs.files().is_far();
    if was_far {
        setting.write_all_at(FAR_KIB, 0)?;
    }
    Ok(async move {
        while fs.files().is_far() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        if was_far { setting.write_all_at(&before[..len], 0) } else { Ok(()) }
    })
}
