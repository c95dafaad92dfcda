//! The jobs of the scenarios, as a user of each interface would write them. Remote paths have no leading slash.

use super::{Cell, Outcome};
use crate::shared;
use harness::Mount;
use mount::{FileKind, Kfs};
use std::fs;
use std::path::Path;

pub type Connect = fn(&Cell) -> Box<dyn Adapter>;

pub const ADAPTERS: [(&str, Connect); 5] = [
    ("Mount", |cell| Box::new(Mounted(shared().mount(&cell.owner).unwrap()))),
    ("Sync", |cell| {
        // The pairing fails if the tree has a bad entry.
        cell.job("kfs sync folder --init / --once");
        Box::new(Synced)
    }),
    ("Commands", |_| Box::new(Commands)),
    ("Rust", |_| Box::new(Rust)),
    ("Python", |_| Box::new(Python)),
];

pub trait Adapter {
    /// Uploads a local tree to a new directory.
    fn store(&self, cell: &Cell, local: &str, remote: &str) -> Outcome;

    /// Downloads a tree to a new directory.
    fn fetch(&self, cell: &Cell, remote: &str, local: &str) -> Outcome;

    fn copy_file(&self, cell: &Cell, from: &str, to: &str) -> Outcome;

    fn rename(&self, cell: &Cell, from: &str, to: &str) -> Outcome;

    /// Removes a directory, and makes it again from a local tree.
    fn rebuild(&self, cell: &Cell, local: &str, remote: &str) -> Outcome;

    /// Makes a directory equal to a local tree. `None` if the interface has no mirror.
    fn mirror(&self, _: &Cell, _local: &str, _remote: &str) -> Option<Outcome> {
        None
    }

    /// False if the adapter's own loops stand in for uploads and downloads of trees.
    fn transfers_trees(&self) -> bool {
        true
    }

    /// Completes a failed `rebuild`, which has kept the shared folder.
    fn finish_rebuild(&self, cell: &Cell, failure: &Outcome, local: &str, remote: &str) {
        assert!(failure.text.contains("resource busy") || failure.text.contains("kfs unshare"), "{failure:?}");
        cell.sh(&format!("kfs put -rT --delete --yes {local} /{remote}"));
    }
}

struct Mounted(Mount);

impl Mounted {
    fn job(&self, cell: &Cell, script: &str) -> Outcome {
        let mount = self.0.path().display();
        cell.job(&format!("M={mount}; status=0; ({script}) || status=$?; kfs flush $M; exit $status"))
    }
}

impl Adapter for Mounted {
    fn store(&self, cell: &Cell, local: &str, remote: &str) -> Outcome {
        self.job(cell, &format!("cp -r {local} $M/{remote}"))
    }

    fn fetch(&self, cell: &Cell, remote: &str, local: &str) -> Outcome {
        self.job(cell, &format!("cp -r $M/{remote} {local}"))
    }

    fn copy_file(&self, cell: &Cell, from: &str, to: &str) -> Outcome {
        self.job(cell, &format!("cp $M/{from} $M/{to}"))
    }

    fn rename(&self, cell: &Cell, from: &str, to: &str) -> Outcome {
        self.job(cell, &format!("mv $M/{from} $M/{to}"))
    }

    fn rebuild(&self, cell: &Cell, local: &str, remote: &str) -> Outcome {
        self.job(cell, &format!("rm -r $M/{remote} && cp -r {local} $M/{remote}"))
    }

    fn mirror(&self, cell: &Cell, local: &str, remote: &str) -> Option<Outcome> {
        Some(self.job(cell, &format!("rsync -a --delete {local}/ $M/{remote}")))
    }
}

struct Synced;

impl Synced {
    fn job(cell: &Cell, script: &str) -> Outcome {
        cell.job(&format!("{script}; kfs flush folder || {{ kfs status folder; exit 1; }}"))
    }
}

impl Adapter for Synced {
    fn store(&self, cell: &Cell, local: &str, remote: &str) -> Outcome {
        // Hard links keep a file unreadable, where a copy would lack it.
        Synced::job(cell, &format!("cp -rl {local} folder/{remote}"))
    }

    fn fetch(&self, cell: &Cell, remote: &str, local: &str) -> Outcome {
        Synced::job(cell, &format!("cp -a folder/{remote} {local}"))
    }

    fn copy_file(&self, cell: &Cell, from: &str, to: &str) -> Outcome {
        Synced::job(cell, &format!("cp folder/{from} folder/{to}"))
    }

    fn rename(&self, cell: &Cell, from: &str, to: &str) -> Outcome {
        Synced::job(cell, &format!("mv folder/{from} folder/{to}"))
    }

    fn rebuild(&self, cell: &Cell, local: &str, remote: &str) -> Outcome {
        Synced::job(cell, &format!("rm -r folder/{remote}; cp -r {local} folder/{remote}"))
    }

    fn mirror(&self, cell: &Cell, local: &str, remote: &str) -> Option<Outcome> {
        Some(Synced::job(cell, &format!("rsync -a --delete {local}/ folder/{remote}")))
    }

    fn finish_rebuild(&self, cell: &Cell, failure: &Outcome, _local: &str, _remote: &str) {
        failure.failed_with("--allow-");
        cell.sh("kfs sync folder --once --allow-uploads --allow-deletes; kfs flush folder");
    }
}

struct Commands;

impl Adapter for Commands {
    fn store(&self, cell: &Cell, local: &str, remote: &str) -> Outcome {
        cell.job(&format!("kfs put -r {local} /{remote}"))
    }

    fn fetch(&self, cell: &Cell, remote: &str, local: &str) -> Outcome {
        cell.job(&format!("kfs get -r /{remote} {local}"))
    }

    fn copy_file(&self, cell: &Cell, from: &str, to: &str) -> Outcome {
        cell.job(&format!("kfs cp /{from} /{to}"))
    }

    fn rename(&self, cell: &Cell, from: &str, to: &str) -> Outcome {
        cell.job(&format!("kfs mv /{from} /{to}"))
    }

    fn rebuild(&self, cell: &Cell, local: &str, remote: &str) -> Outcome {
        cell.job(&format!("kfs rm -r /{remote}; kfs put -r {local} /{remote}"))
    }

    fn mirror(&self, cell: &Cell, local: &str, remote: &str) -> Option<Outcome> {
        Some(cell.job(&format!("kfs put -rTup --delete {local} /{remote}")))
    }
}

struct Rust;

impl Rust {
    fn job(cell: &Cell, work: impl FnOnce(&Kfs) -> mount::Result<()>) -> Outcome {
        let kfs = Kfs::connect(&crate::library::access(&cell.owner)).unwrap();
        let result = work(&kfs).and_then(|()| kfs.close());
        Outcome { is_ok: result.is_ok(), text: result.err().map(|error| error.to_string()).unwrap_or_default() }
    }

    fn upload(kfs: &Kfs, local: &Path, remote: &Path) -> mount::Result<()> {
        if local.is_file() {
            return kfs.write(remote, fs::read(local)?);
        }
        kfs.create_dir_all(remote)?;
        for entry in fs::read_dir(local)? {
            let name = entry?.file_name();
            Rust::upload(kfs, &local.join(&name), &remote.join(&name))?;
        }
        Ok(())
    }
}

impl Adapter for Rust {
    fn store(&self, cell: &Cell, local: &str, remote: &str) -> Outcome {
        Rust::job(cell, |kfs| Rust::upload(kfs, &cell.dir.join(local), remote.as_ref()))
    }

    fn fetch(&self, cell: &Cell, remote: &str, local: &str) -> Outcome {
        Rust::job(cell, |kfs| {
            let mut result = Ok(());
            for (path, metadata) in kfs.walk_all(remote, usize::MAX)? {
                let target = cell.dir.join(local).join(path.strip_prefix(remote).unwrap());
                match metadata {
                    Ok(metadata) if metadata.kind == FileKind::Dir => fs::create_dir_all(target)?,
                    Ok(_) => fs::write(target, kfs.read(path)?)?,
                    Err(error) => result = Err(error),
                }
            }
            result
        })
    }

    fn copy_file(&self, cell: &Cell, from: &str, to: &str) -> Outcome {
        Rust::job(cell, |kfs| kfs.copy(from, to))
    }

    fn rename(&self, cell: &Cell, from: &str, to: &str) -> Outcome {
        Rust::job(cell, |kfs| kfs.rename(from, to))
    }

    fn rebuild(&self, cell: &Cell, local: &str, remote: &str) -> Outcome {
        Rust::job(cell, |kfs| {
            kfs.remove_all(remote)?;
            Rust::upload(kfs, &cell.dir.join(local), remote.as_ref())
        })
    }

    fn transfers_trees(&self) -> bool {
        false
    }
}

struct Python;

impl Python {
    fn job(cell: &Cell, code: &str) -> Outcome {
        let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let python = top.join("target/python/bin/python");
        assert!(python.exists(), "run this test with tests/run, which installs the Python package");
        let code = format!("import fsspec; fs = fsspec.filesystem('kfs'); {code}");
        cell.job(&format!(r#"KFS_PROGRAM=$(command -v kfs) {} -B -c "{code}""#, python.display()))
    }
}

impl Adapter for Python {
    fn store(&self, cell: &Cell, local: &str, remote: &str) -> Outcome {
        Python::job(cell, &format!("fs.put('{local}', '/{remote}', recursive=True)"))
    }

    fn fetch(&self, cell: &Cell, remote: &str, local: &str) -> Outcome {
        Python::job(cell, &format!("fs.get('/{remote}', '{local}', recursive=True)"))
    }

    fn copy_file(&self, cell: &Cell, from: &str, to: &str) -> Outcome {
        Python::job(cell, &format!("fs.copy('/{from}', '/{to}')"))
    }

    fn rename(&self, cell: &Cell, from: &str, to: &str) -> Outcome {
        Python::job(cell, &format!("fs.mv('/{from}', '/{to}')"))
    }

    fn rebuild(&self, cell: &Cell, local: &str, remote: &str) -> Outcome {
        let make = format!("fs.makedirs('/{remote}', exist_ok=True); fs.put('{local}/', '/{remote}', recursive=True)");
        Python::job(cell, &format!("fs.rm('/{remote}', recursive=True); {make}"))
    }
}
