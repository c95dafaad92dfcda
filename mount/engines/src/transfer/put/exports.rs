//! Finds the directories in which other machines can write through this machine's NFS server.
//!
//! NFSv3 has no open files, so no lease shows such a writer. Directories are compared by their place in their
//! filesystem, because servers often export a bind mount.

use crate::error::{Hint, Result, bail, message};
use kfs_base::escape::shown;
use kfs_sys::mountinfo::{self, MountEntry};
use std::path::{Path, PathBuf};

/// The table of `exportfs`, and the kernel's cache of the exports in recent use. Every user can normally read both.
const TABLES: [&str; 2] = ["/var/lib/nfs/etab", "/proc/fs/nfs/exports"];

#[derive(Default)]
pub struct Exports {
    writable: Vec<Export>,
    mounts: Vec<MountEntry>,
}

struct Export {
    path: PathBuf,
    /// Clients also reach the filesystems that are mounted below it.
    crosses_mounts: bool,
}

impl Exports {
    pub fn read() -> Result<Exports> {
        let tables = TABLES.map(|table| std::fs::read(table).unwrap_or_default());
        let writable = parse(&tables.join(&b'\n'));
        Ok(Exports { mounts: if writable.is_empty() { Vec::new() } else { mountinfo::read()? }, writable })
    }

    /// Fails if NFS clients can write in `dir`.
    pub fn check(&self, dir: &Path) -> Result<()> {
        if !self.writable.is_empty()
            && let Some(export) = self.containing(&dir.canonicalize()?)
        {
            let export = shown(export);
            let unknown =
                message!("this machine exports {export} by NFS, so kfs cannot tell whether a client is still writing");
            bail!(unknown.with_hint(Hint::AllowNfsExport));
        }
        Ok(())
    }

    fn containing(&self, dir: &Path) -> Option<&Path> {
        let (device, inner) = self.locate(dir);
        let contains = |top: &Path| {
            let (top_device, top_inner) = self.locate(top);
            top_device == device && inner.starts_with(top_inner)
        };
        let reaches = |export: &&Export| {
            let mountpoints = self.mounts.iter().map(|mount| mount.mountpoint.as_path());
            let mut below = mountpoints.filter(|mountpoint| mountpoint.starts_with(&export.path));
            contains(&export.path) || export.crosses_mounts && below.any(contains)
        };
        self.writable.iter().find(reaches).map(|export| export.path.as_path())
    }

    /// The device of a path's filesystem, and the path from that filesystem's root.
    fn locate(&self, path: &Path) -> (Option<(u32, u32)>, PathBuf) {
        let place = path.ancestors().find_map(|above| {
            let mount = mountinfo::at(&self.mounts, above)?;
            Some((Some(mount.device), mount.root.join(path.strip_prefix(above).ok()?)))
        });
        // In a chroot, the table can lack the root.
        place.unwrap_or_else(|| (None, path.to_owned()))
    }
}

/// The writable exports among lines of the form `PATH<tab>CLIENT(OPTION,...)`.
fn parse(table: &[u8]) -> Vec<Export> {
    let export = |line: &[u8]| {
        let (path, client) = line.split_at(line.iter().position(|byte| *byte == b'\t')?);
        let has = |option: &[u8]| client.split(|byte| b"(,)".contains(byte)).skip(1).any(|word| word == option);
        (path.starts_with(b"/") && has(b"rw"))
            .then(|| Export { path: mountinfo::unescape(path).into(), crosses_mounts: has(b"crossmnt") })
    };
    table.split(|byte| *byte == b'\n').filter_map(export).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writable_export_covers_what_its_clients_reach() {
        let table = b"# Path Client(Flags) # IPs\n\
            /\t*(ro,root_squash,v4root,fsid=0)\n\
            /srv/out\\040box\t10.0.0.0/8(rw,sync,hide,nocrossmnt)\n\
            /srv/public\trw(ro,sync)\n\
            /srv/secure\t*(ro,sec=sys,ro,sec=krb5,rw)\n\
            /nfs/bound\t*(rw,sync)\n\
            /tree\t*(rw,crossmnt)\n";
        let mounts = b"1 0 8:1 / / rw - ext4 a rw\n\
            2 1 8:2 / /data rw - ext4 b rw\n\
            3 1 8:2 /one /nfs/bound rw - ext4 b rw\n\
            4 1 8:2 /two /tree/two rw - ext4 b rw\n\
            5 1 8:3 / /srv/secure/disk rw - ext4 c rw\n";
        let exports = Exports { writable: parse(table), mounts: mountinfo::parse(mounts) };
        for (dir, export) in [
            ("/srv/out box", Some("/srv/out box")),
            ("/srv/out box/sub", Some("/srv/out box")),
            ("/srv/out boxes", None),
            ("/srv", None),
            ("/srv/public", None),
            ("/srv/secure", Some("/srv/secure")),
            ("/srv/secure/disk", None),
            ("/data/one/sub", Some("/nfs/bound")),
            ("/data/two", Some("/tree")),
            ("/data/three", None),
            ("/one", None),
        ] {
            assert_eq!(exports.containing(dir.as_ref()), export.map(Path::new), "{dir}");
        }
    }

    #[test]
    fn a_symlink_does_not_hide_an_export() {
        let dir = tempfile::tempdir().unwrap();
        let (outbox, link) = (dir.path().canonicalize().unwrap().join("outbox"), dir.path().join("link"));
        std::fs::create_dir(&outbox).unwrap();
        std::os::unix::fs::symlink(&outbox, &link).unwrap();
        let writable = vec![Export { path: outbox, crosses_mounts: false }];
        let exports = Exports { writable, mounts: mountinfo::read().unwrap() };
        assert_eq!(exports.check(&link).unwrap_err().hints(), [Hint::AllowNfsExport]);
        exports.check(dir.path()).unwrap();
    }
}
