//! The rows of the benchmark at a distance, and their data. No task needs another to have run.

use crate::at_least;
use anyhow::Result;
use harness::Scratch;
use harness::tree::Random;
use std::fs;

/// In the data's directory: what the servers hold from the start.
pub const STORED: &str = "stored";
/// In [`STORED`]: the large file.
pub const VIDEO: &str = "video";
/// In the data's directory: a large file that no server has seen.
pub const UPLOAD: &str = "upload";

#[derive(clap::Args)]
pub struct Sizes {
    /// Files of the source tree.
    #[arg(long, default_value_t = 100, value_parser = at_least(1))]
    files: usize,
    /// The number of photos.
    #[arg(long, default_value_t = 40, value_parser = at_least(1))]
    photos: usize,
    /// Size of each photo, in KiB.
    #[arg(long = "photo-size", value_name = "KIB", default_value_t = 1500, value_parser = at_least(64))]
    photo_kib: usize,
    /// Size of the large file, in MiB.
    #[arg(long = "bulk", value_name = "MIB", default_value_t = 64, value_parser = at_least(1))]
    bulk_mib: usize,
}

impl Sizes {
    pub fn make_data(&self) -> Result<Scratch> {
        let (data, mut random) = (Scratch::new("distant"), Random::new(1));
        let source = (0..self.files).map(|number| (format!("{STORED}/source/{}/{number}.c", number / 10), 8 << 10));
        let photos = (0..self.photos).map(|number| (format!("{STORED}/photos/{number:04}.jpg"), self.photo_kib << 10));
        let large = [format!("{STORED}/{VIDEO}"), UPLOAD.to_owned()].map(|path| (path, self.bulk_mib << 20));
        for (path, bytes) in source.chain(photos).chain(large).chain([(format!("{STORED}/1/2/3/4/5/6/7/8/file"), 100)])
        {
            let path = data.join(path);
            path.parent().map(fs::create_dir_all).transpose()?;
            fs::write(path, random.bytes(bytes))?;
        }
        Ok(data)
    }
}

/// Tasks run in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Task {
    Copy,
    Tar,
    Rsync,
    Rm,
    Deep,
    Headers,
    Previews,
    Photos,
    Sqlite,
    Write,
    Read,
    Put,
    Get,
    Mount,
    Versions,
}

impl Task {
    pub fn name(self, Sizes { photos, photo_kib, bulk_mib, .. }: &Sizes) -> String {
        match self {
            Task::Copy => "copy in a source tree and sync it".into(),
            Task::Tar => "tar of the source tree".into(),
            Task::Rsync => "rsync with nothing to copy".into(),
            Task::Rm => "rm -r of the source tree".into(),
            Task::Deep => "read a file eight levels deep".into(),
            Task::Headers => format!("read the first 100 bytes of {photos} photos"),
            Task::Previews => format!("read the first 64 KiB of {photos} photos"),
            Task::Photos => format!("read {photos} photos, {} MiB", (photos * photo_kib).div_ceil(1024)),
            Task::Sqlite => "20 SQLite transactions".into(),
            Task::Write => format!("write {bulk_mib} MiB and fsync"),
            Task::Read => format!("read {bulk_mib} MiB"),
            Task::Put => format!("`kfs put` of {bulk_mib} MiB"),
            Task::Get => format!("`kfs get` of {bulk_mib} MiB"),
            Task::Mount => "mount".into(),
            Task::Versions => "`kfs versions` in a mount".into(),
        }
    }

    /// The script of a task that runs in a mount. `$1` is the data's directory.
    pub fn script(self) -> Option<&'static str> {
        Some(match self {
            Task::Copy => r#"cp -r "$1/stored/source" copy; sync copy"#,
            Task::Tar => "tar c source | wc -c",
            Task::Rsync => r#"rsync -r --size-only "$1/stored/source" ."#,
            Task::Rm => "rm -r source; sync .",
            Task::Deep => "cat 1/2/3/4/5/6/7/8/file",
            Task::Headers => "head -c 100 photos/* >/dev/null",
            Task::Previews => "head -c 64K photos/* >/dev/null",
            Task::Photos => "cat photos/* >/dev/null",
            Task::Sqlite => r#"sqlite3 log.db "create table log(n); $(printf 'insert into log values(%s);' {2..20})""#,
            Task::Write => r#"cp "$1/upload" written; sync written"#,
            Task::Read => "cat video >/dev/null",
            Task::Versions => "kfs versions video",
            Task::Put | Task::Get | Task::Mount => return None,
        })
    }

    /// Whether the task moves enough data to compete for the CPU.
    pub fn is_large(self) -> bool {
        matches!(self, Task::Photos | Task::Write | Task::Read | Task::Put | Task::Get)
    }

    /// The program that kfs is compared with.
    pub fn peer(self) -> &'static str {
        if matches!(self, Task::Put | Task::Get) { "scp" } else { "sshfs" }
    }
}
