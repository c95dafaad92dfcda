//! Writes a file as a stream, reads it and lists its directory.

use mount::{Access, Kfs};
use std::io::{self, Write};

pub fn main() -> mount::Result<()> {
    // Uses the saved login. A service sets `Access::credential` instead.
    let kfs = Kfs::connect(&Access::default())?;
    kfs.create_dir_all("/kfs-example")?;

    let mut file = kfs.create("/kfs-example/hello.txt")?;
    writeln!(file, "Hello from Rust")?;
    file.commit()?;

    io::copy(&mut kfs.open("/kfs-example/hello.txt")?, &mut io::stdout())?;
    for entry in kfs.list("/kfs-example")? {
        println!("{:?} has {} bytes", entry.name, entry.metadata.size);
    }
    kfs.close()
}
