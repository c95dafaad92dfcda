//! Gives remote paths the spelling of the argument that they came from, so that the shell can use a command's output.

use kfs_engines::remote::join;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

/// The arguments by their remote paths.
#[derive(Default)]
pub struct Spellings(HashMap<PathBuf, OsString>);

impl Spellings {
    pub(super) fn new(remote: &[OsString], given: &[OsString]) -> Spellings {
        if remote == given {
            return Spellings::default();
        }
        Spellings(remote.iter().map(PathBuf::from).zip(given.iter().cloned()).collect())
    }

    pub fn of(&self, path: &OsStr) -> OsString {
        if self.0.is_empty() {
            return path.into();
        }
        let path = Path::new(path);
        let spell = |above: &Path| {
            let given = self.0.get(above)?;
            let below = path.strip_prefix(above).ok()?.as_os_str();
            Some(if below.is_empty() { given.clone() } else { join(given, below) })
        };
        path.ancestors().find_map(spell).unwrap_or_else(|| path.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_starts_as_the_nearest_argument_does() {
        let remote = ["/work/.", "/work/a/", "/work/b"].map(OsString::from);
        let spellings = Spellings::new(&remote, &[".", "a/", "/mnt/work/b"].map(OsString::from));
        let spelled = ["/work/.", "/work/./x", "/work/a/x", "/work/b/x", "/other", "name"];
        assert_eq!(
            spelled.map(|path| spellings.of(path.as_ref())),
            [".", "./x", "a/x", "/mnt/work/b/x", "/other", "name"]
        );
    }
}
